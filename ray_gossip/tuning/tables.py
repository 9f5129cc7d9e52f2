"""Writes the tables of a sweep, `results.csv` and `curves.csv`. Both name a trial by the same columns."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from ray_gossip.system.csv_files import write_csv
from ray_gossip.tuning.baselines import NO_BASELINE, VARIANT
from ray_gossip.tuning.metrics import user_metric_names
from ray_gossip.tuning.outcome import Outcome, Ranking, Setting
from ray_gossip.tuning.sweep import Sweep

_CURVE_METRICS = (
    *("peer_accuracy", "peer_loss", "train_loss", "consensus_distance", "bytes_sent", "train_s"),
    *("merged_accuracy", "merged_loss", "merged_test_accuracy", "merged_test_loss"),
)


def write_results_csv(sweep: Sweep, rankings: Sequence[Ranking], path: Path) -> None:
    """Writes a row for each trial and condition, in the order of the conditions and their rankings."""
    rows = []
    for ranking, setting, trial in _ranked_trials(rankings):
        row = _describe_trial(sweep, ranking, setting, trial) | {
            "rank": ranking.rank_of(setting),
            "is_best": setting is ranking.winner,
            **({"speedup": ranking.speedup(trial)} if ranking.one_peer else {}),
            "end": trial.end,
            "cause": trial.cause,
        }
        rows.append(row | {f"reported/{name}" if name in row else name: value for name, value in trial.metrics.items()})

    columns = [*dict.fromkeys(name for row in rows for name in row)] or ["trial"]
    write_csv(path, columns, (map(row.get, columns) for row in rows))


def write_curves_csv(sweep: Sweep, rankings: Sequence[Ranking], path: Path) -> None:
    """Writes a row for each trial, condition, evaluation and metric."""
    trials = [(_describe_trial(sweep, *each), each[-1]) for each in _ranked_trials(rankings)]
    columns = [*dict.fromkeys(name for description, _ in trials for name in description)] or ["trial"]

    def rows() -> Iterator[list[Any]]:
        for description, trial in trials:
            cells = [description.get(name) for name in columns]
            for (metric, step), value in _curve_values(trial).items():
                yield [*cells, metric, step, value]

    write_csv(path, [*columns, "metric", "step", "value"], rows())


def _ranked_trials(rankings: Sequence[Ranking]) -> Iterator[tuple[Ranking, Setting, Outcome]]:
    for ranking in rankings:
        for setting in ranking.settings:
            for trial in sorted(setting.trials, key=lambda each: each.name):
                yield ranking, setting, trial


def _describe_trial(sweep: Sweep, ranking: Ranking, setting: Setting, trial: Outcome) -> dict[str, Any]:
    keys = [*sweep.swept_keys, *dict(sweep.fixed_condition), "seed"]
    return {
        "trial": trial.name,
        VARIANT: setting.method or NO_BASELINE,
        **dict.fromkeys(keys),
        **sweep.effective_values_at(trial.point, keys),
        **dict((*ranking.condition, *sweep.fixed_condition)),
        "setting": setting.label,
    }


def _curve_values(trial: Outcome) -> dict[tuple[str, int], float]:
    """Returns the known values by metric and step.

    The results between two evaluations repeat the step of the first, or 0, but have the figures of later steps. So the
    first result of a step counts, except for the last result of a finished trial.
    """
    values: dict[tuple[str, int], float] = {}
    for result in trial.history:
        step = int(result["local_step"])
        if not step and not result.get("finished"):
            continue
        for metric in (*_CURVE_METRICS, *user_metric_names(result)):
            value = result.get(metric, math.nan)
            if not math.isnan(value) and (result.get("finished") or (metric, step) not in values):
                values[metric, step] = value
    return values
