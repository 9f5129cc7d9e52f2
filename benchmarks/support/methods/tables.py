"""The results of `compare.py` as tables, for the terminal and for `page.py`.

A row of the JSON file is one run. A synchronous method has runs that give its loss (`LOSS_ONLY`), and for each
condition a short run that gives the time and the traffic of a step.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from support.methods.catalogue import CONDITIONS, DDP, DILOCO, EARLIER, LOSS_ONLY, OURS, RESCALED, SYNCHRONOUS

Row = dict[str, Any]
Results = dict[str, Any]  # the contents of a JSON file

METHODS = (OURS, RESCALED, EARLIER, DDP, DILOCO)
ROUND_COLUMNS = {
    "bits": "bits",
    "fragment_share": "fragment",
    "interval": "interval",
    "staleness": "staleness",
    "averaged": "averaged",
}


class Table(NamedTuple):
    header: list[str]
    rows: list[list[str]]


def search_rows(rows: Sequence[Row], method: str) -> list[Row]:
    """Returns the runs among which a method's setting is chosen: those of the first seed in its first condition."""
    own = [row for row in rows if row["method"] == method and row["seed"] == 0 and "loss" in row]
    return [row for row in own if row["condition"] == own[0]["condition"]]


def best_setting(rows: Sequence[Row], method: str) -> dict[str, Any] | None:
    """Returns the setting with the lowest loss, or None if the method has not run."""
    tried = search_rows(rows, method)
    best = min(tried, key=lambda row: math.inf if math.isnan(row["loss"]) else row["loss"], default=None)
    return None if best is None else best["setting"]


def best_runs(results: Results, method: str, condition: str) -> list[Row]:
    """Returns one run for each seed, with the best setting. A synchronous method's times are extrapolated."""
    setting = best_setting(results["rows"], method)
    own = [row for row in results["rows"] if row["method"] == method and row["setting"] == setting]
    runs = [row for row in own if row["condition"] == condition]
    if method not in SYNCHRONOUS or not runs:
        return runs
    step_s = runs[0]["step_s"]
    step_megabytes = runs[0]["step_megabytes"]
    steps = results["settings"]["steps"]
    timing = {
        "timed_steps": runs[0]["timed_steps"],
        "seconds": steps * step_s,
        "steps_per_s": 1 / step_s,
        "megabytes": None if step_megabytes is None else steps * step_megabytes,
    }
    return [
        row | timing | {"curve": [point | {"seconds": point["step"] * step_s} for point in row["curve"]]}
        for row in own
        if row["condition"] == LOSS_ONLY
    ]


def results_table(results: Results) -> Table:
    """Returns a line for each condition and method, with means over the seeds. Empty columns are left out."""
    header = ["condition", "Mbit/s", "method", "seeds", "loss", "accuracy", "seconds", "steps/s", "MB", "samples"]
    header += [*ROUND_COLUMNS.values(), "note"]
    lines = []
    for condition in CONDITIONS:
        for method in METHODS:
            if not (runs := best_runs(results, method, condition)):
                continue
            rounds = [run.get("rounds", {}) for run in runs]
            lines.append(
                [
                    condition,
                    _format_mean([results["links"].get(condition)]),
                    method,
                    str(len(runs)),
                    _format_score([run["loss"] for run in runs]),
                    "-" if results["settings"]["text"] else _format_score([run["accuracy"] for run in runs]),
                    *(_format_mean(run[key] for run in runs) for key in ("seconds", "steps_per_s", "megabytes")),
                    f"{min(run['samples'] for run in runs):,}",
                    *(_format_mean(each.get(key) for each in rounds) for key in ROUND_COLUMNS),
                    _note(runs),
                ]
            )
    columns = [column for column in range(len(header)) if any(line[column] != "-" for line in lines)]
    return Table([header[column] for column in columns], [[line[column] for column in columns] for line in lines])


def settings_table(results: Results) -> Table:
    """Returns the loss of every setting that was tried."""
    lines = [
        [
            method,
            ", ".join(f"{key}={value:g}" for key, value in row["setting"].items()),
            f"{row['loss']:.3f}",
            "yes" if row["setting"] == best_setting(results["rows"], method) else "",
        ]
        for method in METHODS
        for row in search_rows(results["rows"], method)
    ]
    return Table(["method", "setting", "loss, first seed", "chosen"], lines)


def _note(runs: Sequence[Row]) -> str:
    if "timed_steps" in runs[0]:
        return f"timed for {runs[0]['timed_steps']} steps"
    outcomes = {outcome for run in runs for outcome in run["final"]} - {"averaged"}
    return f"final average: {', '.join(sorted(outcomes))}" if outcomes else "-"


def _format_score(values: Sequence[float]) -> str:
    has_deviation = len(values) > 1 and all(map(math.isfinite, values))
    return f"{statistics.fmean(values):.3f}" + (f" ± {statistics.stdev(values):.3f}" if has_deviation else "")


def _format_mean(values: Iterable[float | None]) -> str:
    """Formats the mean with three significant digits and no exponent. Returns `-` if no value is known."""
    known = [value for value in values if value is not None]
    return f"{float(f'{statistics.fmean(known):.3g}'):g}" if known else "-"
