"""The results of `compare.py` as tables, for the terminal and for `page.py`."""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from support.methods.catalogue import CONDITIONS, METHODS

ALONE = "no communication"
TARGET = 0.97  # the target accuracy, as a share of the best final accuracy of any method

Row = dict[str, Any]


class Table(NamedTuple):
    header: list[str]
    rows: list[list[str]]
    notes: dict[str, str]  # by method: why it has no row, or that it crashed


def best_lr(rows: Sequence[Row], method: str) -> float | None:
    """Returns the learning rate that gave a method its best averaged model with the first seed."""
    tried = [
        row
        for row in rows
        if row["method"] == method and row["seed"] == 0 and row["marks"] and not CONDITIONS[row["condition"]].is_timed
    ]
    best = max(tried, key=lambda row: row["marks"][-1]["merged"], default=None)
    return None if best is None else best.get("lr")


def best_rows(condition: str, rows: Sequence[Row]) -> list[Row]:
    """Returns the rows of one condition in which each method has its best learning rate."""
    lrs = {name: best_lr(rows, name) for name in METHODS}
    return [row for row in rows if row["condition"] == condition and lrs.get(row["method"]) in (None, row.get("lr"))]


def table_of(condition: str, rows: Sequence[Row]) -> Table:
    """Returns the table of one condition, with means over the seeds. Empty columns are left out."""
    best = best_rows(condition, rows)
    done = [row for row in best if not row["why_not"]]
    header, lines = _rates(done) if CONDITIONS[condition].is_timed else _trainings(done)
    header.insert(1, "lr")
    for line, (_, own) in zip(lines, by_method(done), strict=True):
        line.insert(1, f"{own[0]['lr']:g}" if "lr" in own[0] else "-")
    columns = [column for column in range(len(header)) if any(line[column] != "-" for line in lines)] or [0]
    return Table(
        [header[column] for column in columns],
        [[line[column] for column in columns] for line in lines],
        {row["method"]: note for row in best if (note := _note(row))},
    )


def _note(row: Row) -> str:
    if row["ended"]:  # the row keeps the error message
        return "a remaining process crashed"
    return CONDITIONS[row["condition"]].excludes(METHODS[row["method"]]) or row["why_not"]


def lr_table(rows: Sequence[Row]) -> Table | None:
    """Returns the first seed's accuracy by method and learning rate, or None if only one rate was tried."""
    tried = [row for row in rows if row["seed"] == 0 and row["marks"] and "lr" in row]
    tried = [row for row in tried if row["condition"] == tried[0]["condition"]]
    lrs = sorted({row["lr"] for row in tried})
    if len(lrs) < 2:
        return None
    lines = []
    for name, own in by_method(tried):
        accuracies = [mean(row["marks"][-1]["merged"] for row in own if row["lr"] == lr) for lr in lrs]
        lines.append([name, *accuracies, f"{best_lr(rows, name):g}"])
    return Table(["", *(f"lr {lr:g}" for lr in lrs), "chosen"], lines, {})


def _trainings(rows: Sequence[Row]) -> tuple[list[str], list[list[str]]]:
    target = TARGET * max((row["marks"][-1]["merged"] for row in rows), default=0.0)
    lines = []
    for name, own in by_method(rows):
        last = [row["marks"][-1] for row in own]
        curves = [row["marks"] for row in own if len(row["marks"]) > 2]  # `--marks 1` gives only the end, twice
        lines.append(
            [
                name,
                mean(statistics.fmean(mark["own"]) for mark in last),
                mean(mark["merged"] for mark in last),
                *(
                    mean(reached(marks, target, what) for marks in curves)
                    for what in ("seconds", "samples", "megabytes")
                ),
                mean(row["seconds"] for row in own),
                mean(row["samples_per_s"] for row in own),
                mean((row["megabytes"] for row in own), deviation=False),
                mean(row["start_s"] for row in own),
                mean((row["memory_mb"] for row in own), deviation=False),
            ]
        )
    accuracies = ["accuracy", "averaged model"]
    speeds = [f"s to {target:.3f}", "samples to target", "MB to target", "total s", "samples/s"]
    return ["", *accuracies, *speeds, "MB sent", "start-up s", "memory MB"], lines


def _rates(rows: Sequence[Row]) -> tuple[list[str], list[list[str]]]:
    alone = [row["samples_per_s"] for row in rows if row["method"] == ALONE]
    lines = []
    for name, own in by_method(rows):
        rates = [row["samples_per_s"] for row in own]
        share = f"{statistics.fmean(rates) / statistics.fmean(alone):.3f}" if alone else "-"
        accuracy = mean(row.get("accuracy") for row in own)
        lines.append([name, accuracy, mean(rates), share, mean((row["memory_mb"] for row in own), deviation=False)])
    header = ["", "averaged model", "samples/s", "relative speed", "memory MB"]
    return header, lines


def reached(marks: Sequence[Row], target: float, what: str) -> float | None:
    """Returns the seconds, samples or megabytes until the mean accuracy of the processes reaches `target`.

    It interpolates between snapshots, and returns None if the target is missed or the quantity was not measured.
    """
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


def mean(values: Iterable[float | None], *, deviation: bool = True) -> str:
    """Formats the mean, with the standard deviation of several values. Returns `-` if a value is missing."""
    all_values = [*values]
    known = [value for value in all_values if value is not None]
    if not known or len(known) < len(all_values):
        return "-"
    suffix = f" ± {_number(statistics.stdev(known), 2)}" if deviation and len(known) > 1 else ""
    return f"{_number(statistics.fmean(known), 3)}{suffix}"


def _number(value: float, digits: int) -> str:
    """Formats a value without an exponent, with `digits` significant digits but at most four decimals."""
    rounded = float(f"{value:.{digits}g}")
    return f"{rounded:.0f}" if rounded >= 1000 else f"{round(rounded, 4):g}"
