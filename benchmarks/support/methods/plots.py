"""The plots of `page.py`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from matplotlib import rc_context
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullFormatter

from support.methods.catalogue import BF16, DDP, DILOCO, OURS, POWER_SGD, SYNCHRONOUS
from support.methods.tables import Results, Row, best_runs, fastest_method

CONDITION = "slow"
LINES = {  # label and colour
    OURS: ("ray_gossip", "#c2410c"),
    DDP: ("DDP", "#334155"),
    DILOCO: ("DiLoCo of torchft", "#0284c7"),
    BF16: ("DDP with bfloat16 gradients", "#94a3b8"),
}
IMAGE_METHODS = {  # of `images.py`
    DDP: "DDP",
    "default": "ray_gossip",
    "killed": "ray_gossip, one peer killed",
    "late": "ray_gossip, two bits, in the background",
}


def draw_losses(results: Results, path: Path) -> None:
    """Draws the first seed of each method on the slow link."""
    lines = dict(LINES)
    if power_sgd := fastest_method(results, POWER_SGD, CONDITION):
        lines[power_sgd] = (f"DDP with PowerSGD of rank {POWER_SGD[power_sgd]}", "#15803d")
    figure = Figure(figsize=(7.0, 3.6), layout="constrained")
    axes = figure.subplots()
    for method, (label, colour) in lines.items():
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
    _save(figure, path)


def draw_accuracies(rows: Sequence[Row], path: Path) -> None:
    """Draws a bar for each run of `images.py`."""
    rows = sorted(rows, key=lambda row: ([*IMAGE_METHODS].index(row["method"]), row["seed"]))
    figure = Figure(figsize=(7.0, 2.4), layout="constrained")
    axes = figure.subplots()
    bars = axes.barh(
        [f"{IMAGE_METHODS[row['method']]} (seed {row['seed']})" for row in rows],
        [100 * row["accuracy"] for row in rows],
        color=[LINES[DDP if row["method"] == DDP else OURS][1] for row in rows],
    )
    axes.bar_label(bars, fmt="%.2f", padding=3)
    axes.invert_yaxis()
    axes.set_xlim(0, 100)
    axes.set_xlabel("test accuracy in %")
    axes.set_title("A small ResNet on CIFAR-10, eight workers", fontsize=10)
    _save(figure, path)


def _save(figure: Figure, path: Path) -> None:
    figure.axes[0].spines[["top", "right"]].set_visible(False)
    with rc_context({"svg.hashsalt": path.stem}):  # the same data give the same file
        figure.savefig(path, metadata={"Date": None})
