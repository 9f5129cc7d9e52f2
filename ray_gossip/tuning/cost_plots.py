"""Plots the methods of a sweep: their score over steps or costs, and their time to the target over the bandwidth."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullFormatter
from matplotlib.transforms import ScaledTranslation

from ray_gossip.telemetry.outputs.status_text import shorten
from ray_gossip.tuning.baselines import DDP, ONE_PEER
from ray_gossip.tuning.conditions import RATE_KEY, format_condition, format_numbers
from ray_gossip.tuning.names import format_short
from ray_gossip.tuning.outcome import Outcome, Ranking, Setting, best_of_each_method
from ray_gossip.tuning.settings import objective_metric_name
from ray_gossip.tuning.spread import Spread, spread_of
from ray_gossip.tuning.spread_plot import NARROW_INCHES, add_spread_legend, draw_band, draw_mean
from ray_gossip.tuning.sweep import Sweep
from ray_gossip.tuning.target import Score

_MAX_PANELS = 24
_MAX_SETTINGS = 6  # in a panel of a sweep without variants, besides the default and the baselines
_MAX_NEIGHBOURS = 8  # the best values of a key, which get a curve each
_SHORT_NAME = 20  # characters
_LOG_RATIO = 8  # an axis is logarithmic if its values differ by this factor
MARKERS = "os^Dv<>P"
_CHARACTERS_PER_INCH, _HANDLE_CHARACTERS = 16, 7  # of a legend with a font of 8 points
_COSTS = {
    "bytes_sent": ("megabytes sent by all peers", 1e6),
    "train_s": ("seconds of training", 1.0),
    "local_step": ("step", 1.0),
}


class _Dot(NamedTuple):
    """A method's result on one link."""

    position: float
    spread: Spread
    setting: Setting


def make_panels(titles: Sequence[str], *, width: float = 4.4, height: float = 4.0) -> tuple[Figure, list[Axes]]:
    """Returns a figure with a panel for each of the first `_MAX_PANELS` titles."""
    shown = titles[:_MAX_PANELS]
    num_columns = 2 if len(shown) == 4 else min(3, len(shown))
    num_rows = math.ceil(len(shown) / num_columns)
    figure = Figure(figsize=(max(6.5, width * num_columns), 0.5 + height * num_rows), dpi=150, layout="constrained")
    if len(titles) > len(shown):
        figure.suptitle(f"The first {len(shown)} of {len(titles)} conditions")
    return figure, [
        figure.add_subplot(num_rows, num_columns, 1 + at, title=shorten(title, 44)) for at, title in enumerate(shown)
    ]


def objective_label(sweep: Sweep) -> str:
    """Names the first objective on an axis."""
    objective, split = sweep.settings.tune.objectives[0], sweep.base.data.evaluated_split
    labels = {
        "merged_accuracy": f"{split} accuracy",
        "merged_loss": f"{split} loss",
        "peer_accuracy": f"{split} accuracy of the peers",
        "seconds_to_target": "seconds to the target",
        "bytes_to_target": "bytes to the target",
        "bytes_sent": "bytes sent by all peers",
        "train_s": "seconds of training",
    }
    return labels.get(objective, objective_metric_name(objective))


def plot_score_over_cost(sweep: Sweep, rankings: Sequence[Ranking], cost: str) -> Figure:
    """Plots a panel for each condition, with the best setting of each method."""
    score, target = sweep.settings.score, sweep.settings.target
    figure, panels = make_panels([each.label for each in rankings])
    styles = _choose_styles(sweep, [setting for each in rankings for setting in _settings_to_show(sweep, each)])
    for axes, ranking in zip(panels, rankings, strict=False):
        for setting in _settings_to_show(sweep, ranking):
            if cost == "train_s" or setting.kind is not ONE_PEER:
                _draw_curves(axes, setting, score, cost, styles[_line_name(setting)])
        if target is not None and target.score == score:
            axes.axhline(target.value, color="0.3", linestyle=":", linewidth=1.0, label=" target")

        axes.set(xlabel=_COSTS[cost][0], ylabel=score.label)
        _choose_scales(axes, may_log_score=not score.is_maximized)
        axes.grid(alpha=0.3)
    return figure


def plot_score_over_steps(sweep: Sweep, rankings: Sequence[Ranking]) -> Figure:
    """Plots a panel for each condition and swept key, in which only that key varies, and the baselines."""
    contents = [(ranking, *panel) for ranking in rankings for panel in _vary_each_key(sweep, ranking)]
    # A figure is shown at the width of a page, so narrow panels have larger text. But a legend must fit below each.
    names = [_curve_name(setting, key) for _, key, settings in contents for setting in settings]
    width = 3.0 if max(map(len, names), default=0) <= _SHORT_NAME else 4.6
    figure, panels = make_panels([ranking.label for ranking, _, _ in contents], width=width, height=4.4)
    score, left_edge = sweep.settings.score, panels[0].get_position().x0
    for axes, (ranking, key, settings) in zip(panels, contents, strict=False):
        styles = _choose_styles(sweep, settings)
        for setting in settings:
            label = f" {_curve_name(setting, key)}"
            final = spread_of(each.final_value(f"max:{score.of_merged}") for each in setting.by_seed.values())
            if key is not None and final.num_seeds:  # the curves often end too close to each other to read it
                label += f": {final}"
            _draw_curves(axes, setting, score, "local_step", styles[_line_name(setting)] | {"label": label})

        if key is not None:
            others = {name: settings[0].point.get(name) for name in _searched_keys(sweep) if name != key}
            lines = [key, ranking.label, format_short(others)]
            axes.set_title("\n".join(shorten(line, 40) for line in lines if line), fontsize=10)
        if axes.lines:
            below = axes.transAxes + ScaledTranslation(0, -0.45, figure.dpi_scale_trans)  # inches, for any height
            axes.legend(fontsize=9, loc="upper center", bbox_to_anchor=(0.5, 0), bbox_transform=below, frameon=False)
        if axes is not panels[0]:
            axes.sharey(panels[0])
        is_leftmost = axes.get_position().x0 == left_edge
        axes.set(xlabel="step", ylabel=score.label if is_leftmost else "")
        axes.tick_params(labelleft=is_leftmost)
        axes.grid(alpha=0.3)
    panels[0].autoscale()  # to the curves of all panels
    large = "large marks and numbers" if any(key for _, key, _ in contents) else "large marks"
    note = f"lines: the mean of the peers; {large}: the averaged model"
    add_spread_legend(figure, title=note if score.of_merged != score.of_peers else None)
    return figure


def _curve_name(setting: Setting, key: str | None) -> str:
    if setting.baseline:  # only DDP's costs are calculated, and not its scores
        return setting.kind.title
    return shorten(_line_name(setting), 50) if key is None else shorten(format_short({key: setting.point.get(key)}), 36)


def _searched_keys(sweep: Sweep) -> list[str]:
    return [key for key in sweep.choices_of(None) if key != "seed"]


def _vary_each_key(sweep: Sweep, ranking: Ranking) -> list[tuple[str | None, list[Setting]]]:
    """Returns each key with settings that differ only in it, among them the best that has such neighbours.

    Variants and random draws have no neighbours. They get one panel without a key, with the leading settings.
    """
    keys = [] if sweep.settings.tune.variants else _searched_keys(sweep)
    searched = [each for each in ranking.settings if not each.baseline]
    baselines = [each for each in ranking.settings if each.baseline]

    panels: list[tuple[str | None, list[Setting]]] = []
    for key in keys:
        by_other_values: dict[str, list[Setting]] = {}
        for setting in searched:
            other_values = repr([setting.point.get(name) for name in keys if name != key])
            by_other_values.setdefault(other_values, []).append(setting)
        neighbours = next((each[:_MAX_NEIGHBOURS] for each in by_other_values.values() if len(each) > 1), [])

        with contextlib.suppress(TypeError):  # the values may have no order
            neighbours = sorted(neighbours, key=lambda each: each.point.get(key, math.inf))
        if neighbours:
            panels.append((key, [*neighbours, *baselines]))
    return panels or [(None, _settings_to_show(sweep, ranking))]


def split_by_other_conditions(sweep: Sweep, rankings: Sequence[Ranking]) -> dict[str, list[Ranking]]:
    """Returns the rankings that differ only in the bandwidth, by a text with what they have in common."""
    by_title: dict[str, list[Ranking]] = {}
    for ranking in rankings:
        others = tuple(item for item in (*ranking.condition, *sweep.fixed_condition) if item[0] != RATE_KEY)
        by_title.setdefault(format_condition(others), []).append(ranking)
    return by_title


def plot_time_over_bandwidth(sweep: Sweep, rankings: Sequence[Ranking]) -> Figure:
    return _plot_over_bandwidth(
        sweep, rankings, "seconds to the target", lambda _, trial: trial.final_value("seconds_to_target")
    )


def plot_speedup_over_bandwidth(sweep: Sweep, rankings: Sequence[Ranking]) -> Figure:
    figure = _plot_over_bandwidth(sweep, rankings, "speedup over one machine", Ranking.speedup)
    for axes in figure.axes:
        axes.set_yscale("linear")
        axes.set_ylim(bottom=0)
    return figure


def add_legend(figure: Figure) -> None:
    """Puts one legend above the panels, and that of the seeds below. Call it once the figure has its size."""
    add_spread_legend(figure)
    lines = {label: line for axes in figure.axes for line, label in zip(*axes.get_legend_handles_labels(), strict=True)}
    if lines:
        width = max(map(len, lines)) + _HANDLE_CHARACTERS
        size = 9 if figure.get_figwidth() > NARROW_INCHES else 8
        num_columns = max(1, int(figure.get_figwidth() * _CHARACTERS_PER_INCH * 8 / size / width))
        figure.legend(
            [*lines.values()],
            [*lines],
            loc="outside upper center",
            ncols=num_columns,
            fontsize=size,
            frameon=False,
            columnspacing=1,
        )


def _plot_over_bandwidth(
    sweep: Sweep, rankings: Sequence[Ranking], label: str, value_of: Callable[[Ranking, Outcome], float]
) -> Figure:
    """Plots a line for each method, in a panel for each combination of the other conditions."""
    by_title = split_by_other_conditions(sweep, rankings)
    rates = sweep.rates
    positions = {rate: float(np.min(rate)) for rate in rates if rate is not None}
    if None in rates:
        positions[None] = 10 * max(positions.values(), default=1.0)

    figure, panels = make_panels([*by_title])
    for axes, alike in zip(panels, by_title.values(), strict=False):
        by_method: dict[str | None, list[_Dot]] = {}
        for ranking in alike:
            position = positions[dict(ranking.condition)[RATE_KEY]]
            for setting in best_of_each_method(ranking.settings):
                spread = spread_of(value_of(ranking, each) for each in setting.by_seed.values())
                # A speedup is that of the mean time, as in the verdict, and not the mean of the seeds' speedups.
                dot = _Dot(position, spread._replace(mean=value_of(ranking, setting.mean)), setting)
                by_method.setdefault(setting.method, []).append(dot)

        styles = _choose_styles(sweep, [line[0].setting for line in by_method.values()])
        for method, line in by_method.items():
            style = styles[_line_name(line[0].setting)] | ({} if method else {"label": " the best setting"})
            _draw_dots(axes, sorted(line, key=lambda each: each.position), style)

        axes.set_xlim(min(positions.values()) / 1.5, max(positions.values()) * 1.5)
        _choose_scales(axes, may_log_score=True)
        axes.set(xscale="log", xlabel="bandwidth in Mbit/s", ylabel=label)
        axes.set_xticks([*positions.values()], ["real" if rate is None else format_numbers(rate) for rate in positions])
        axes.set_xticks([], minor=True)
        axes.grid(alpha=0.3)
    return figure


def _settings_to_show(sweep: Sweep, ranking: Ranking) -> list[Setting]:
    if sweep.settings.tune.variants:
        return best_of_each_method(ranking.settings)
    return [each for at, each in enumerate(ranking.settings) if at < _MAX_SETTINGS or each.baseline or each.is_default]


def _line_name(setting: Setting) -> str:
    """A method's line stands for its best setting, whose values the verdict has."""
    if setting.baseline:
        return setting.kind.title + ", calculated" * setting.kind.is_calculated
    return setting.method or setting.name


def _choose_styles(sweep: Sweep, settings: Sequence[Setting]) -> dict[str, dict[str, Any]]:
    """Returns the style of each line by its name. A variant has the same in all pictures."""
    styles: dict[str, dict[str, Any]] = {}
    names = [*sweep.settings.tune.variants, *(_line_name(each) for each in settings)]
    for number, name in enumerate(dict.fromkeys(names)):
        styles[name] = {
            "label": f" {shorten(name, 50)}",  # matplotlib hides a label that begins with an underscore
            "color": colormaps["tab10"](number % 10),
            "linestyle": "-" if number < 10 else "-.",
            "marker": MARKERS[number % len(MARKERS)],
        }
    for setting in settings:
        if not setting.kind.is_swarm:
            colour, line = ("black", "--") if setting.kind is DDP else ("0.5", "-.")
            styles[_line_name(setting)] |= {"color": colour, "linestyle": line, "marker": "."}
    return styles


def _draw_curves(axes: Axes, setting: Setting, score: Score, cost: str, style: dict[str, Any]) -> None:
    trials = [each for each in setting.by_seed.values() if each.end == "finished"] or setting.trials[:1]
    curves = [curve for each in trials if len(curve := _curve(each, score, cost))]
    if not curves:
        return

    # The seeds of a user's loop may report at different steps, and a trial may end at the target.
    steps = max(curves, key=len)[:, 0]
    costs, scores = (np.array([np.interp(steps, each[:, 0], each[:, at]) for each in curves]) for at in (1, 2))
    note = "" if setting.mean.end == "finished" else f", {setting.mean.end.replace('_', ' ')}"
    positions = costs.mean(axis=0).tolist()
    spreads = [spread_of(at_step) for at_step in scores.T]
    axes.plot(positions, [each.mean for each in spreads], **(style | {"label": style["label"] + note, "markevery": []}))
    if setting.kind is DDP and len(curves) > 1:  # more bands would overlap
        draw_band(axes, positions, spreads, style["color"])
    else:
        for at in range(0, len(steps), 1 + len(steps) // 8):
            draw_mean(axes, positions[at], spreads[at], style | {"markersize": 3})

    if setting.mean.end == "finished":
        final = spread_of(each.metrics.get(score.of_merged, math.nan) for each in trials)
        end = spread_of(each[-1, 1] for each in curves)
        draw_mean(axes, end if end.std > 0 else end.mean, final, {"color": style["color"], "markersize": 6})


def _curve(trial: Outcome, score: Score, cost: str) -> np.ndarray:
    """Returns the step, the cost and the score of each evaluation, [num_evaluations, 3]."""
    by_step = {}
    for result in trial.history:
        point = (
            result["local_step"],
            result.get(cost, math.nan) / _COSTS[cost][1],
            result.get(score.of_peers, math.nan),
        )
        if all(map(math.isfinite, point)):
            by_step[point[0]] = point
    return np.array(sorted(by_step.values()))


def _draw_dots(axes: Axes, line: Sequence[_Dot], style: dict[str, Any]) -> None:
    positions, spreads = [dot.position for dot in line], [dot.spread for dot in line]
    note = "" if any(each.num_seeds for each in spreads) else ", never"
    axes.plot(positions, [each.mean for each in spreads], **(style | {"label": style["label"] + note, "markevery": []}))
    if line[0].setting.kind is DDP:
        draw_band(axes, positions, spreads, style["color"])
    for position, spread, setting in line:
        draw_mean(axes, position, spread, style, has_misses=setting.num_misses("seconds_to_target") > 0)


def _choose_scales(axes: Axes, *, may_log_score: bool) -> None:
    """On linear axes, DDP's bytes would squeeze all other methods into a corner, and a first loss all later ones."""
    limits = axes.dataLim
    if limits.x1 > _LOG_RATIO * limits.minposx:
        axes.set_xscale("log", nonpositive="mask")
        _label_log_axis(axes.xaxis, ratio=limits.x1 / limits.minposx)
    if may_log_score and limits.y1 > _LOG_RATIO * limits.y0 > 0:
        axes.set_yscale("log")
        _label_log_axis(axes.yaxis, ratio=limits.y1 / limits.y0)


def _label_log_axis(axis: Axis, *, ratio: float) -> None:
    """Writes plain numbers, because formulas are turned off for the sake of users' names."""
    axis.set_major_locator(LogLocator(subs=(1, 2, 5) if ratio < 200 else (1,)))
    axis.set_major_formatter("{x:,g}")
    axis.set_minor_formatter(NullFormatter())
