"""Command line and output of a benchmark: tables, then one JSON line."""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from typing import Any


def make_parser(description: str | None) -> argparse.ArgumentParser:
    """Returns a parser whose help shows `description` with its line breaks."""
    return argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)


def print_table(title: str, header: Sequence[str], rows: Sequence[Sequence[Any]]) -> None:
    """Prints aligned columns, with three significant digits for floats."""
    cells = [[_cell(value) for value in row] for row in (header, *rows)]
    widths = [max(len(row[column]) for row in cells) for column in range(len(header))]
    print(f"\n{title}")
    for number, row in enumerate(cells):
        print("  " + "  ".join(cell.rjust(width) for cell, width in zip(row, widths, strict=True)).rstrip())
        if number == 0:
            print("  " + "  ".join("-" * width for width in widths))
    print(end="", flush=True)


def conclude(figures: dict[str, Any], failures: Sequence[str]) -> int:
    """Prints the missed targets and the JSON line. Returns the exit code."""
    for failure in failures:
        print(f"target missed: {failure}")
    print(json.dumps(_rounded({**figures, "holds": not failures})))
    return 1 if failures else 0


def _rounded(value: Any) -> Any:
    """Rounds all floats in a nested value to four significant digits."""
    if isinstance(value, float):
        return float(f"{value:.4g}")
    if isinstance(value, dict):
        return {key: _rounded(item) for key, item in value.items()}
    return [_rounded(item) for item in value] if isinstance(value, list | tuple) else value


def _cell(value: Any) -> str:
    return f"{value:.3g}" if isinstance(value, float) else str(value)
