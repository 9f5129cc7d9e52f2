"""What `compare.py` found, as tables: for the screen and for the page in `docs/benchmarks`."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from methods.catalogue import CONDITIONS, METHODS

ALONE = "no communication"
TARGET = 0.97  # of the best final accuracy of any method: time is measured to this accuracy

Row = dict[str, Any]


class Table(NamedTuple):
    header: list[str]
    rows: list[list[str]]
    missing: dict[str, str]  # method -> why it has no row, or what became of it


def best_lr(rows: Sequence[Row], method: str) -> float | None:
    """The learning rate with which the mean of a method's parameters became best in training with the first seed."""
    tried = [
        row
        for row in rows
        if row["method"] == method
        and row["seed"] == 0
        and row["marks"]
        and not CONDITIONS[row["condition"]].counts_samples
    ]
    best = max(tried, key=lambda row: row["marks"][-1]["merged"], default=None)
    return None if best is None else best.get("lr")


def table_of(condition: str, rows: Sequence[Row]) -> Table:
    """Of one condition; means over the seeds, with deviations. Each method has its best learning rate."""
    lrs = {name: best_lr(rows, name) for name in METHODS}
    mine = [row for row in rows if row["condition"] == condition and lrs.get(row["method"]) in (None, row.get("lr"))]
    done = [row for row in mine if not row["why_not"]]
    header, lines = _rates(done) if CONDITIONS[condition].counts_samples else _trainings(done)
    if any("lr" in row for row in done):
        header.insert(1, "learning rate")
        for line, (_, own) in zip(lines, by_method(done), strict=True):
            line.insert(1, f"{own[0]['lr']:g}" if "lr" in own[0] else "-")
    return Table(header, lines, {row["method"]: said for row in mine if (said := row["why_not"] or row["ended"])})


def _trainings(rows: Sequence[Row]) -> tuple[list[str], list[list[str]]]:
    target = TARGET * max((row["marks"][-1]["merged"] for row in rows), default=0.0)
    lines = []
    for name, own in by_method(rows):
        last = [row["marks"][-1] for row in own]
        lines.append(
            [
                name,
                mean(statistics.fmean(mark["own"]) for mark in last),
                mean(min(mark["own"]) for mark in last),
                mean(mark["merged"] for mark in last),
                mean(reached(row["marks"], target, "seconds") for row in own),
                mean(reached(row["marks"], target, "samples") for row in own),
                mean(reached(row["marks"], target, "megabytes") for row in own),
                mean(row["seconds"] for row in own),
                mean(row["samples_per_s"] for row in own),
                mean(row["megabytes"] for row in own),
                mean(row["start_s"] for row in own),
                mean(row["memory_mb"] for row in own),
            ]
        )
    accuracies = ["accuracy", "of the worst", "of the mean"]
    speeds = [f"s to {target:.3f}", "samples to it", "MB to it", "s in all", "samples/s"]
    return ["", *accuracies, *speeds, "MB sent", "s to start", "MB a process"], lines


def _rates(rows: Sequence[Row]) -> tuple[list[str], list[list[str]]]:
    alone = [row["samples_per_s"] for row in rows if row["method"] == ALONE]
    lines = []
    for name, own in by_method(rows):
        rates = [row["samples_per_s"] for row in own]
        share = f"{statistics.fmean(rates) / statistics.fmean(alone):.3f}" if alone else "-"
        accuracy = mean(row.get("accuracy") for row in own)
        lines.append([name, accuracy, mean(rates), share, mean(row["memory_mb"] for row in own)])
    header = ["", "accuracy of the mean", "samples/s", f"of {ALONE}", "MB a process"]
    known = [column for column in range(len(header)) if any(line[column] != "-" for line in lines)] or [0]
    return [header[column] for column in known], [[line[column] for column in known] for line in lines]


def reached(marks: Sequence[Row], target: float, what: str) -> float | None:
    """Seconds, samples or megabytes until the processes' own models are that good on average; between two marks, on a
    straight line. None: they never are, or it is not known."""
    at_before, before = 0.0, 0.0
    for mark in marks:
        own = statistics.fmean(mark["own"])
        if mark[what] is None:
            return None
        if own >= target:
            share = (target - before) / (own - before)
            return float(at_before + share * (mark[what] - at_before))
        at_before, before = mark[what], own
    return None


def by_method(rows: Sequence[Row]) -> list[tuple[str, list[Row]]]:
    found = {name: [row for row in rows if row["method"] == name] for name in METHODS}
    return [(name, own) for name, own in found.items() if own]


def mean(values: Iterable[float | None]) -> str:
    """With the deviation, where there are several; `-` where one of them is not known, or was never reached."""
    all_values = [*values]
    known = [value for value in all_values if value is not None]
    if not known or len(known) < len(all_values):
        return "-"
    deviation = f" ± {statistics.stdev(known):.2g}" if len(known) > 1 else ""
    return f"{statistics.fmean(known):.3g}{deviation}"
