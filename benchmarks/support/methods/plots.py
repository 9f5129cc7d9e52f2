"""The plot of validation loss over time, for `page.py`."""

from __future__ import annotations

from pathlib import Path

from support.methods.catalogue import DDP, DILOCO, OURS, SYNCHRONOUS
from support.methods.tables import Results, best_runs

CONDITION = "slow"
LINES = {  # label and colour
    OURS: ("ray_gossip", "#c2410c"),
    DDP: ("DDP", "#334155"),
    DILOCO: ("DiLoCo of torchft", "#0284c7"),
}


def draw(results: Results, path: Path) -> None:
    """Draws the first seed of each method on the slow link."""
    from matplotlib import rcParams
    from matplotlib.figure import Figure
    from matplotlib.ticker import LogLocator, NullFormatter

    rcParams["svg.hashsalt"] = path.stem  # the same data give the same file
    figure = Figure(figsize=(7.0, 3.6), layout="constrained")
    axes = figure.subplots()
    for method, (label, colour) in LINES.items():
        for run in best_runs(results, method, CONDITION)[:1]:
            axes.plot(
                [point["seconds"] for point in run["curve"]],
                [point["loss"] for point in run["curve"]],
                color=colour,
                linewidth=2.4 if method == OURS else 1.4,
                marker="o",
                markevery=[-1],
                label=f"{label}, time extrapolated" if method in SYNCHRONOUS else label,
            )
    axes.set_xscale("log")  # DDP takes ten times as long
    axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    axes.xaxis.set_major_formatter("{x:g}")
    axes.xaxis.set_minor_formatter(NullFormatter())
    axes.set_xlabel("seconds")
    axes.set_ylabel("validation loss")
    axes.set_title(f"A small GPT on four peers with {results['links'][CONDITION]:.0f} Mbit/s each", fontsize=10)
    axes.legend(frameon=False, fontsize=8)
    axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, metadata={"Date": None})
