"""The results of `compare.py` as plots, for `page.py`."""

from __future__ import annotations

import json
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from support.methods.tables import ALONE, best_rows, by_method

if TYPE_CHECKING:
    from matplotlib.axes import Axes

OURS = "ours"
COLOUR, OTHERS = "#c2410c", "#64748b"
OURS_COLOURS = {
    OURS: COLOUR,
    "ours, all": "#fb923c",
    "ours, every 5 steps": "#fdba74",
    "ours, every 20 steps": "#fed7aa",
    "ours, fp16": "#7c2d12",
    "ours, int8": "#a8a29e",
}
INCHES = (8.0, 4.2)


def name_of(path: Path, condition: str) -> str:
    return f"{path.stem}-{condition.replace(' ', '-')}.svg"


def has_plots(settings: dict[str, Any]) -> bool:
    """Returns False for runs with a single snapshot, which have no curve."""
    return settings.get("marks") != 1


def draw(path: Path) -> None:
    """Draws one plot for each condition of a JSON file, next to that file."""
    from matplotlib import rcParams
    from matplotlib.figure import Figure

    rcParams["svg.hashsalt"] = path.stem  # the same data give the same file
    found: dict[str, Any] = json.loads(path.read_text())
    for name in dict.fromkeys(row["condition"] for row in found["rows"]):
        rows = [row for row in best_rows(name, found["rows"]) if not row["why_not"]]
        if not rows or not has_plots(found["settings"]):
            continue
        figure = Figure(figsize=INCHES, layout="constrained")
        axes = figure.subplots()
        if rows[0]["marks"]:
            _accuracy(axes, rows)
        else:
            _rates(axes, rows)
        settings = found["settings"]
        task = f"{settings['data'] or 'digits'}, {settings['model']}, {settings['peers']} processes"
        axes.set_title(
            f"{name}: {task}, {1000 * settings['step_s']:g} ms per local step, {found['machine']}", fontsize=9
        )
        for side in ("top", "right"):
            axes.spines[side].set_visible(False)
        figure.savefig(path.with_name(name_of(path, name)), metadata={"Date": None})


def _methods(rows: Sequence[dict[str, Any]]) -> list[str]:
    return [name for name, _ in by_method(rows)]


def _accuracy(axes: Axes, rows: Sequence[dict[str, Any]]) -> None:
    """Plots the accuracy of the processes' own models over time, averaged over the seeds."""
    from matplotlib.ticker import LogFormatter

    curves = {}
    for method in _methods(rows):
        runs = [row["marks"] for row in rows if row["method"] == method]
        seconds = [statistics.fmean(mark["seconds"] for mark in marks) for marks in zip(*runs, strict=False)]
        own = [statistics.fmean(statistics.fmean(m["own"]) for m in marks) for marks in zip(*runs, strict=False)]
        curves[method] = (seconds, own)
        is_ours = method.startswith(OURS)
        axes.plot(seconds, own, linewidth=2.4 if is_ours else 1.2, color=OURS_COLOURS.get(method), label=method)
    lowest = min(own[-1] for _, own in curves.values()) - 0.1
    axes.set_ylim(lowest, 1.0)
    axes.set_xscale("log")  # the slowest takes twenty times as long as the fastest
    shown = (at for curve in curves.values() for at, own_now in zip(*curve, strict=True) if own_now > lowest)
    axes.set_xlim(left=0.8 * min(shown))
    axes.xaxis.set_major_formatter("{x:g}")
    axes.xaxis.set_minor_formatter(LogFormatter(minor_thresholds=(2, 0.5)))
    axes.tick_params(axis="x", which="both", labelsize=8)
    axes.legend(fontsize=7, frameon=False, loc="upper left", bbox_to_anchor=(1.0, 1.0))
    axes.set_xlabel("seconds of training", fontsize=8)
    axes.set_ylabel("accuracy of a process's own model", fontsize=8)


def _rates(axes: Axes, rows: Sequence[dict[str, Any]]) -> None:
    """Plots the samples per second, relative to no communication."""
    rates = {
        method: statistics.fmean(row["samples_per_s"] for row in rows if row["method"] == method)
        for method in _methods(rows)
    }
    baseline = rates.get(ALONE)
    shown = sorted((name for name in rates if name != ALONE), key=lambda name: rates[name])
    values = [rates[name] / baseline if baseline else rates[name] for name in shown]
    bars = axes.barh(shown, values, color=[COLOUR if name.startswith(OURS) else OTHERS for name in shown])
    axes.bar_label(bars, fmt="%.2f", fontsize=8, padding=3)
    axes.set_xlim(0, 1.08 * max(values))  # room for the last label
    axes.set_xlabel(
        "samples per second, relative to no communication" if baseline else "samples per second", fontsize=8
    )
