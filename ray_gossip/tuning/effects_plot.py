"""Plots the effect of each swept key on the first objective and on the consensus distance."""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from ray_gossip.telemetry.outputs.status_text import shorten
from ray_gossip.tuning.baselines import Point
from ray_gossip.tuning.cost_plots import MARKERS, objective_label
from ray_gossip.tuning.names import format_short, format_value
from ray_gossip.tuning.outcome import Outcome, Ranking, Setting
from ray_gossip.tuning.space import Choice, Range
from ray_gossip.tuning.spread import spread_of
from ray_gossip.tuning.spread_plot import draw_level, draw_mean
from ray_gossip.tuning.sweep import Sweep

_MAX_LINES, _MAX_COLUMNS = 8, 4
_LEVEL_STYLES = ("--", ":", "-.", (0, (5, 1, 1, 1, 1, 1)))
_ROUNDING_DISTANCE = 1e-6  # the models of one group with alpha = 1 differ by less
_SHIFT = 0.04  # between two lines, so that their bars do not hide each other


class Layout(NamedTuple):
    """The swept keys that the x-axis, the lines and the columns stand for."""

    x_key: str
    line_key: str | None = None
    column_key: str | None = None


def choose_layout(sweep: Sweep, rankings: Sequence[Ranking]) -> Layout | None:
    """Returns None if one picture cannot show all keys that differ between the settings with a result."""
    if sweep.settings.tune.variants or sweep.settings.tune.scheduler == "pbt":
        return None
    space = {key: each for key, each in sweep.choices_of(None).items() if key != "seed"}
    settings = [setting for each in rankings for setting in _searched_settings(sweep, each)]
    counts = {key: len({repr(each.point.get(key)) for each in settings}) for key in space}

    keys = sorted((key for key in space if counts[key] > 1), key=lambda key: not isinstance(space[key], Range))
    if not 1 <= len(keys) <= len(Layout._fields) or any(isinstance(space[key], Range) for key in keys[1:]):
        return None
    layout = Layout(*keys)
    num_columns = len(rankings) * counts.get(layout.column_key or "", 1)
    return layout if counts.get(layout.line_key or "", 1) <= _MAX_LINES and num_columns <= _MAX_COLUMNS else None


def plot_effects(sweep: Sweep, rankings: Sequence[Ranking], layout: Layout, *, is_small: bool = False) -> Figure:
    """Plots the mean and the spread of each setting's seeds, and the baselines as level lines in bands."""
    objective = sweep.settings.tune.objectives[0]
    rows: dict[str, Callable[[Outcome], float]] = {objective_label(sweep): lambda trial: trial.final_value(objective)}
    trials = [trial for each in rankings for setting in _searched_settings(sweep, each) for trial in setting.trials]
    if not is_small and any(_mean_distance(each) > _ROUNDING_DISTANCE for each in trials):
        rows["consensus distance"] = _mean_distance

    columns = [
        (each, value) for each in rankings for value in _values_of(layout.column_key, _searched_settings(sweep, each))
    ]
    size = max(6.0, 2.0 + 3.0 * len(columns)), 3.8 + 1.4 * (len(rows) - 1)
    figure = Figure(figsize=size, dpi=150, layout="constrained")
    heights = [2, 1][: len(rows)]
    panels = figure.subplots(len(rows), len(columns), sharex=True, sharey="row", squeeze=False, height_ratios=heights)
    for row, (label, value_of) in zip(panels, rows.items(), strict=True):
        for axes, (ranking, value) in zip(row, columns, strict=True):
            settings = [each for each in _searched_settings(sweep, ranking) if _value(each, layout.column_key) == value]
            _draw_lines(axes, settings, layout, value_of, sweep)
            _draw_levels(axes, sweep, ranking, value_of)
            axes.grid(alpha=0.3)
        row[0].set_ylabel(label)

    for axes, (ranking, value) in zip(panels[0], columns, strict=True):
        titles = [ranking.label, format_short({layout.column_key: value}) if layout.column_key else ""]
        axes.set_title(shorten(", ".join(filter(None, titles)), 44), fontsize=10)
        fixed = dict(ranking.condition) | ({layout.column_key: value} if layout.column_key else {})
        _name_invalid_values(axes, sweep, layout, fixed)
    for axes in panels[-1]:
        axes.set_xlabel(layout.x_key)
    for row in panels[1:]:
        row[0].set_ylim(bottom=0)
    return figure


def _searched_settings(sweep: Sweep, ranking: Ranking) -> list[Setting]:
    """Returns those with a result, but not the baselines, or a default outside the space."""
    objective, space = sweep.settings.tune.objectives[0], sweep.choices_of(None)
    settings = [each for each in ranking.settings if not each.baseline and each.values(objective)]
    return [each for each in settings if all(key == "seed" or space[key].contains(_value(each, key)) for key in space)]


def _value(setting: Setting, key: str | None) -> Any:
    return setting.point.get(key or "")


def _values_of(key: str | None, settings: Sequence[Setting]) -> list[Any]:
    return _in_order([*{repr(_value(each, key)): _value(each, key) for each in settings}.values()])


def _in_order(values: Sequence[Any]) -> list[Any]:
    with contextlib.suppress(TypeError):  # they may have no order
        return sorted(values)
    return [*values]


def _mean_distance(trial: Outcome) -> float:
    """The last distance would say little, because a decaying rate ends all drift."""
    return trial.final_value("min:mean_consensus_distance")


def _name_invalid_values(axes: Axes, sweep: Sweep, layout: Layout, fixed: Point) -> None:
    """Explains the gap in a panel that no trial can fill, such as that of pairs with a minimum of four."""
    space = sweep.choices_of(None)
    along_x = space[layout.x_key]
    others = {key: each.values_to_validate() for key, each in space.items() if key not in (layout.x_key, *fixed)}
    for position, value in enumerate(_in_order(along_x.values) if isinstance(along_x, Choice) else []):
        points = (dict(zip(others, each, strict=True)) for each in itertools.product(*others.values()))
        if not any(sweep.is_valid(point | fixed | {layout.x_key: value}) for point in points):
            place: dict[str, Any] = {"transform": axes.get_xaxis_transform(), "ha": "center", "va": "center"}
            axes.text(position, 0.45, "not a valid setting", rotation=90, color="0.45", fontsize=9, **place)


def _draw_lines(
    axes: Axes,
    settings: Sequence[Setting],
    layout: Layout,
    value_of: Callable[[Outcome], float],
    sweep: Sweep,
) -> None:
    space, objective = sweep.choices_of(None), sweep.settings.tune.objectives[0]
    along_x = space[layout.x_key]
    ticks = _in_order(along_x.values) if isinstance(along_x, Choice) else []
    lines = _in_order(space[layout.line_key].values_to_validate()) if layout.line_key else [None]
    for number, line in enumerate(lines):
        shift = _SHIFT * (number - (len(lines) - 1) / 2)
        style: dict[str, Any] = {"color": colormaps["tab10"](number % 10), "marker": MARKERS[number % len(MARKERS)]}
        dots = []
        for setting in settings:
            value, spread = _value(setting, layout.x_key), spread_of(map(value_of, setting.by_seed.values()))
            if _value(setting, layout.line_key) == line and spread.num_seeds:
                position = ticks.index(value) + shift if ticks else value
                draw_mean(axes, position, spread, style, has_misses=setting.num_misses(objective) > 0)
                dots.append((position, spread.mean))
        if dots:
            label = f" {shorten(format_short({layout.line_key: line}), 50)}" if layout.line_key else None
            axes.plot(*zip(*sorted(dots), strict=True), label=label, linewidth=1.3, markevery=[], **style)

    if ticks:
        axes.set_xticks(range(len(ticks)), [shorten(format_value(each), 20) for each in ticks])
        axes.set_xlim(-0.25, len(ticks) - 0.75)
    elif isinstance(along_x, Range) and along_x.kind == "loguniform":
        axes.set_xscale("log")
        axes.xaxis.set_major_formatter("{x:g}")
        axes.xaxis.set_minor_formatter("")


def _draw_levels(axes: Axes, sweep: Sweep, ranking: Ranking, value_of: Callable[[Outcome], float]) -> None:
    searched = _searched_settings(sweep, ranking)
    others = [each for each in ranking.settings if (each.baseline or each.is_default) and each not in searched]
    for number, setting in enumerate(sorted(others, key=lambda each: each.name)):
        spread = spread_of(map(value_of, setting.by_seed.values()))
        draw_level(axes, spread, shorten(setting.name, 50), _LEVEL_STYLES[number % len(_LEVEL_STYLES)])
