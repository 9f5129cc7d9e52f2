"""Formats `results.csv`: a row for each trial and condition, with its swept keys and its metrics."""

from __future__ import annotations

import csv
import io
import json
import math
from collections.abc import Iterator, Sequence
from typing import Any

from ray_gossip.tuning.baselines import NO_BASELINE, VARIANT
from ray_gossip.tuning.outcome import Ranking
from ray_gossip.tuning.sweep import Sweep


def format_results_csv(sweep: Sweep, rankings: Sequence[Ranking]) -> str:
    """Returns the rows in the order of the conditions and their rankings. An unknown value is an empty cell."""
    rows = [row for ranking in rankings for row in _rows_of_condition(sweep, ranking)]
    columns = [*dict.fromkeys(name for row in rows for name in row)] or ["trial"]

    text = io.StringIO()
    writer = csv.writer(text)
    writer.writerow(map(_format_cell, columns))
    writer.writerows([_format_cell(row.get(name)) for name in columns] for row in rows)
    return text.getvalue()


def _rows_of_condition(sweep: Sweep, ranking: Ranking) -> Iterator[dict[str, Any]]:
    keys = [*sweep.swept_keys, *dict(sweep.fixed_condition), "seed"]
    for setting in ranking.settings:
        for trial in sorted(setting.trials, key=lambda each: each.name):
            row = {
                "trial": trial.name,
                VARIANT: setting.method or NO_BASELINE,
                **dict.fromkeys(keys),
                **sweep.effective_values_at(trial.point, keys),
                **dict((*ranking.condition, *sweep.fixed_condition)),
                "setting": setting.label,
                "rank": ranking.rank_of(setting),
                "is_best": setting is ranking.winner,
                **({"speedup": ranking.speedup(trial)} if ranking.one_peer else {}),
                "end": trial.end,
                "cause": trial.cause,
            }
            yield row | {f"reported/{name}" if name in row else name: value for name, value in trial.metrics.items()}


def _format_cell(value: Any) -> Any:
    if isinstance(value, float) and math.isnan(value):
        return None
    if isinstance(value, (list, tuple, dict)):
        return json.dumps(value, ensure_ascii=False)
    if isinstance(value, str) and value.startswith(("=", "+", "-", "@", "\t", "\r")):
        return f"'{value}"  # a spreadsheet would run it as a formula
    return value
