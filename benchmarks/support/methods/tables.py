"""The results of `compare.py` as tables, for the terminal and for `page.py`.

A row of the JSON file is one run. A synchronous method has runs that give its loss (`LOSS_ONLY`), and for each
condition a short run that gives the time and the traffic of a step.
"""

from __future__ import annotations

import bisect
import itertools
import math
import statistics
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from support.methods.catalogue import (
    BF16,
    CONDITIONS,
    DDP,
    EARLIER,
    LOSS_ONLY,
    OURS,
    PLAIN,
    POWER_SGD,
    POWER_SGD_START,
    SHORTER,
    SYNCHRONOUS,
)

Row = dict[str, Any]
Results = dict[str, Any]  # the contents of a JSON file

METHODS = (OURS, PLAIN, EARLIER, *SYNCHRONOUS)
ROUND_COLUMNS = {
    "bits": "bits",
    "fragment_share": "fragment",
    "interval": "interval",
    "staleness": "staleness",
    "averaged": "averaged",
    "on_time": "on time",
    "rescaled": "rescaled",
}


class Table(NamedTuple):
    header: list[str]
    rows: list[list[str]]

    def select(self, columns: Sequence[str]) -> Table:
        """Returns those of these columns that the table has."""
        indices = [self.header.index(column) for column in columns if column in self.header]
        return Table(
            [self.header[index] for index in indices], [[row[index] for index in indices] for row in self.rows]
        )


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
    steps = results["settings"]["steps"]
    timed = timed_start = runs[0]
    if method in POWER_SGD:  # it starts as plain DDP
        if not (plain := [row for row in results["rows"] if (row["method"], row["condition"]) == (DDP, condition)]):
            return []
        timed_start = plain[-1]

    def total(key: str, num_steps: int) -> float | None:
        num_first = min(num_steps, POWER_SGD_START * steps)
        return None if timed[key] is None else num_first * timed_start[key] + (num_steps - num_first) * timed[key]

    timing = {
        "timed_steps": timed["timed_steps"],
        "seconds": total("step_s", steps),
        "megabytes": total("step_megabytes", steps),
    }
    return [
        row | timing | {"curve": [point | {"seconds": total("step_s", point["step"])} for point in row["curve"]]}
        for row in own
        if row["condition"] == LOSS_ONLY
    ]


class Baseline:
    """DDP's loss as a function of its samples: linear in their logarithm, between runs with whole schedules."""

    def __init__(self, results: Results, seed: int) -> None:
        setting = best_setting(results["rows"], DDP)
        runs = {
            (row["condition"], row["seed"]): row
            for row in results["rows"]
            if row["method"] == DDP and row["setting"] == setting
        }
        self.run = runs.get((LOSS_ONLY, seed))
        first = [runs[name, 0] for name in (LOSS_ONLY, *SHORTER) if (name, 0) in runs]
        # The shorter runs have only the first seed, so each seed gets their distance from the whole run.
        offset = self.run["loss"] - first[0]["loss"] if self.run else 0.0
        self._losses = [row["loss"] + offset for row in first]
        self._log_samples = [math.log(row["samples"]) for row in first]

    def loss_at(self, samples: int) -> float | None:
        if self.run is None or samples == self.run["samples"]:
            return self.run and self.run["loss"]
        return _interpolate(-math.log(samples), [-each for each in self._log_samples], self._losses)

    def samples_for(self, loss: float) -> float | None:
        log_samples = _interpolate(loss, self._losses, self._log_samples) if self.run else None
        return None if log_samples is None else math.exp(log_samples)


def _interpolate(x: float, xs: Sequence[float], ys: Sequence[float]) -> float | None:
    """Extends the first and the last segment. Returns None unless `xs` rise."""
    if len(xs) < 2 or not all(a < b for a, b in itertools.pairwise(xs)) or not math.isfinite(x):
        return None
    end = min(max(1, bisect.bisect(xs, x)), len(xs) - 1)
    return ys[end - 1] + (ys[end] - ys[end - 1]) * (x - xs[end - 1]) / (xs[end] - xs[end - 1])


def _against_ddp(results: Results, run: Row) -> tuple[float | None, float | None, float | None]:
    """Returns a run's loss above DDP's in percent, DDP's share of its samples, and its time to DDP's loss."""
    baseline = Baseline(results, run["seed"])
    loss, samples = baseline.loss_at(run["samples"]), baseline.samples_for(run["loss"])
    return (
        loss and 100 * (run["loss"] / loss - 1),
        samples and samples / run["samples"],
        samples and baseline.run and run["seconds"] * baseline.run["samples"] / samples,
    )


def _seconds_to_ddp_loss(results: Results, method: str, condition: str) -> list[float]:
    return [each for run in best_runs(results, method, condition) if (each := _against_ddp(results, run)[2])]


def fastest_method(results: Results, methods: Iterable[str], condition: str) -> str | None:
    """Returns the method that reaches DDP's loss first, or None if none has been timed."""
    seconds = {method: found for method in methods if (found := _seconds_to_ddp_loss(results, method, condition))}
    return min(seconds, key=lambda method: statistics.fmean(seconds[method]), default=None)


def results_table(results: Results) -> Table:
    """Returns a line for each condition and method, with means over the seeds. Empty columns are left out."""
    header = ["condition", "Mbit/s", "method", "seeds", "loss", "accuracy", "norm", "seconds", "MB", "samples"]
    header += ["% above DDP", "DDP's samples", "s to DDP's loss", *ROUND_COLUMNS.values(), "note"]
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
                    *(_format_mean(run.get(key) for run in runs) for key in ("norm", "seconds", "megabytes")),
                    f"{min(run['samples'] for run in runs):,}",
                    *map(_format_mean, zip(*(_against_ddp(results, run) for run in runs), strict=True)),
                    *(_format_mean(each.get(key) for each in rounds) for key in ROUND_COLUMNS),
                    _note(runs),
                ]
            )
    columns = [column for column in range(len(header)) if any(line[column] != "-" for line in lines)]
    return Table([header[column] for column in columns], [[line[column] for column in columns] for line in lines])


def rivals_table(results: Results) -> Table:
    """Returns the seconds to DDP's loss and a run's traffic. PowerSGD has the rank that is fastest on each link."""

    def cell(methods: Iterable[str], condition: str) -> str:
        if (method := fastest_method(results, methods, condition)) is None:
            return "-"
        seconds = _format_mean(_seconds_to_ddp_loss(results, method, condition))
        megabytes = _format_mean(run["megabytes"] for run in best_runs(results, method, condition))
        return f"{seconds} s, {megabytes} MB" + (f", rank {POWER_SGD[method]}" if method in POWER_SGD else "")

    columns = {OURS: [OURS], DDP: [DDP], BF16: [BF16], "PowerSGD": [*POWER_SGD]}
    lines = [[condition, *(cell(each, condition) for each in columns.values())] for condition in CONDITIONS]
    return Table(["condition", *columns], [line for line in lines if "-" not in line])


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
