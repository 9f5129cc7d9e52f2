"""Draws a mean over seeds with its spread, alike in all pictures, and the legend that explains these marks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from ray_gossip.tuning.spread import Spread

# The texts of the legend. Each is also the id of the marks that it explains, so a legend lists only what was drawn.
SEVERAL_SEEDS = "mean ± standard deviation of the seeds"
ONE_SEED = "one seed"
SOME_MISS = "some seeds miss or fail"

_MARKS: dict[str, dict[str, Any]] = {
    SEVERAL_SEEDS: {},
    ONE_SEED: {"marker": "x", "markeredgewidth": 1.6},
    SOME_MISS: {"markerfacecolor": "white"},
}
_SHORT_TEXTS = {SEVERAL_SEEDS: "mean ± std. deviation", ONE_SEED: ONE_SEED, SOME_MISS: "some miss"}
_BAND: dict[str, Any] = {"alpha": 0.15, "linewidth": 0, "gid": SEVERAL_SEEDS}
NARROW_INCHES = 5.0  # a narrower figure, such as a card for TensorBoard, gets a smaller legend


def draw_mean(
    axes: Axes, x: Spread | float, y: Spread | float, style: dict[str, Any], *, has_misses: bool = False
) -> None:
    """Draws a dot with a bar along each coordinate that is a `Spread`. One seed gets a cross instead.

    Args:
        style: has the `color`, and may have a `marker` and a `markersize`.
        has_misses: further seeds have ended without a result, so the dot is hollow.
    """
    num_seeds = min(each.num_seeds for each in (x, y) if isinstance(each, Spread))
    if not num_seeds:
        return
    kind = SEVERAL_SEEDS if num_seeds > 1 else ONE_SEED
    if has_misses:
        kind = SOME_MISS

    x_mean, y_mean = (each.mean if isinstance(each, Spread) else each for each in (x, y))
    size = style.get("markersize", 5.5)
    if num_seeds > 1:
        x_std, y_std = (each.std if isinstance(each, Spread) else None for each in (x, y))
        bars: dict[str, Any] = {"ecolor": style["color"], "elinewidth": 1.1, "capsize": 0.6 * size}
        axes.errorbar(x_mean, y_mean, y_std, x_std, fmt="none", gid=SEVERAL_SEEDS, **bars)

    dot = {"color": style["color"], "marker": style.get("marker", "o"), "markersize": size} | _MARKS[kind]
    if kind == ONE_SEED:
        dot["markersize"] = 1.4 * size  # a cross has little ink
    axes.plot(x_mean, y_mean, linestyle="none", gid=kind, zorder=3, **dot)


def draw_band(axes: Axes, positions: Sequence[float], spreads: Sequence[Spread], colour: Any) -> None:
    """Shades the spread around a line."""
    if any(each.num_seeds > 1 for each in spreads):
        lows, highs = [each.mean - each.std for each in spreads], [each.mean + each.std for each in spreads]
        axes.fill_between(positions, lows, highs, color=colour, **_BAND)


def draw_level(axes: Axes, spread: Spread, label: str, linestyle: Any, *, is_vertical: bool = False) -> None:
    """Draws a baseline as a line across the panel, in a band."""
    line, band = (axes.axvline, axes.axvspan) if is_vertical else (axes.axhline, axes.axhspan)
    if spread.num_seeds > 1:
        band(spread.mean - spread.std, spread.mean + spread.std, color="0.25", **_BAND)
    if spread.num_seeds:
        note = f", {ONE_SEED}" if spread.num_seeds == 1 else ""
        line(spread.mean, color="0.25", linestyle=linestyle, linewidth=1, label=f" {label}{note}")


def add_spread_legend(figure: Figure, *, title: str | None = None) -> None:
    """Explains below the panels the marks that they have. Call it once the figure has its size."""
    drawn = {artist.get_gid() for axes in figure.axes for artist in axes.get_children()}
    handles: dict[str, Any] = {kind: _legend_handle(kind) for kind in _MARKS if kind in drawn}
    is_narrow = figure.get_figwidth() < NARROW_INCHES
    if handles:
        size = 8 if is_narrow else 9
        figure.legend(
            [*handles.values()],
            [_SHORT_TEXTS[kind] if is_narrow else kind for kind in handles],
            title=title,
            loc="outside lower center",
            ncols=len(handles),
            fontsize=size,
            title_fontsize=size,
            frameon=False,
            borderpad=0,
            handlelength=1,
            handletextpad=0.3,
            columnspacing=1,
        )


def _legend_handle(kind: str) -> tuple[Artist, ...]:
    style: dict[str, Any] = {"color": "0.25", "linestyle": "none", "marker": "o", "markersize": 5}
    dot = Line2D([], [], **(style | _MARKS[kind]))
    bar = Line2D([], [], **(style | {"marker": "|", "markersize": 12}))
    return (dot, bar) if kind == SEVERAL_SEEDS else (dot,)
