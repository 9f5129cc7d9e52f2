"""Writes tables for pandas and spreadsheets."""

from __future__ import annotations

import codecs
import csv
import json
import math
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from ray_gossip.system.storage import open_atomic


def write_csv(path: Path, columns: Sequence[str], rows: Iterable[Iterable[Any]]) -> None:
    """Writes the file atomically, and holds one row at a time. None and nan are empty cells. Raises OSError."""
    with open_atomic(str(path.parent), path.name) as file:
        writer = csv.writer(codecs.getwriter("utf-8")(file, "backslashreplace"))
        writer.writerow(map(_format_cell, columns))
        writer.writerows(map(_format_cell, row) for row in rows)


def _format_cell(value: Any) -> Any:
    if isinstance(value, str) and value.lstrip(" ").startswith(("=", "+", "-", "@", "\t", "\r")):
        return f"'{value}"  # a spreadsheet would run it as a formula
    if isinstance(value, float) and math.isnan(value):
        return None
    if isinstance(value, (list, tuple, dict)):
        return json.dumps(value, ensure_ascii=False)
    return value
