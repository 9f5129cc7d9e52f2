"""Plots the methods of a sweep: their score over seconds or bytes, and their time to the target over the bandwidth."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean
from typing import Any

import numpy as np
from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullFormatter

from ray_gossip.telemetry.outputs.status_text import shorten
from ray_gossip.tuning.conditions import RATE_KEY, format_condition, format_numbers
from ray_gossip.tuning.outcome import Outcome, Ranking, Setting, best_of_each_method
from ray_gossip.tuning.sweep import Sweep
from ray_gossip.tuning.target import Score

_MAX_PANELS = 24
_MAX_SETTINGS = 6  # in a panel of a sweep without variants, besides the default and the baselines
_LOG_RATIO = 8  # an axis is logarithmic if its values differ by this factor
_COSTS = {"bytes_sent": ("megabytes sent by all peers", 1e6), "train_s": ("seconds of training", 1.0)}


def make_panels(titles: Sequence[str], *, height: float = 4.0) -> tuple[Figure, list[Axes]]:
    """Returns a figure with a panel for each of the first `_MAX_PANELS` titles."""
    shown = titles[:_MAX_PANELS]
    num_columns = 2 if len(shown) == 4 else min(3, len(shown))
    num_rows = math.ceil(len(shown) / num_columns)
    figure = Figure(figsize=(max(6.5, 4.4 * num_columns), 0.5 + height * num_rows), dpi=150, layout="constrained")
    if len(titles) > len(shown):
        figure.suptitle(f"The first {len(shown)} of {len(titles)} conditions")
    return figure, [
        figure.add_subplot(num_rows, num_columns, 1 + at, title=shorten(title, 44)) for at, title in enumerate(shown)
    ]


def plot_score_over_cost(sweep: Sweep, rankings: Sequence[Ranking], cost: str) -> Figure:
    """Plots a panel for each condition, with the best setting of each method."""
    score, target = sweep.settings.score, sweep.settings.target
    figure, panels = make_panels([each.label for each in rankings])
    for axes, ranking in zip(panels, rankings, strict=False):
        for place, setting in enumerate(_settings_to_show(sweep, ranking)):
            _draw_curves(axes, setting, score, cost, _style(sweep, setting, place))
        if target is not None and target.score == score:
            axes.axhline(target.value, color="0.3", linestyle=":", linewidth=1.0, label=" target")

        axes.set(xlabel=_COSTS[cost][0], ylabel=score.label)
        _choose_scales(axes, may_log_score=not score.is_maximized)
        _finish_panel(axes)

    figure.supxlabel("Lines: the peers' models, mean and range of the seeds. Dots: the final result.", fontsize=8)
    return figure


def split_by_other_conditions(sweep: Sweep, rankings: Sequence[Ranking]) -> dict[str, list[Ranking]]:
    """Returns the rankings that differ only in the bandwidth, by a text with what they have in common."""
    by_title: dict[str, list[Ranking]] = {}
    for ranking in rankings:
        others = tuple(item for item in (*ranking.condition, *sweep.fixed_condition) if item[0] != RATE_KEY)
        by_title.setdefault(format_condition(others), []).append(ranking)
    return by_title


def plot_time_over_bandwidth(sweep: Sweep, rankings: Sequence[Ranking]) -> Figure:
    """Plots a line for each method, in a panel for each combination of the other conditions."""
    by_title = split_by_other_conditions(sweep, rankings)
    rates = sweep.space[RATE_KEY].values_to_validate()
    positions = {rate: float(np.min(rate)) for rate in rates if rate is not None}
    if None in rates:
        positions[None] = 10 * max(positions.values(), default=1.0)

    figure, panels = make_panels([*by_title])
    for axes, alike in zip(panels, by_title.values(), strict=False):
        by_method: dict[str | None, list[tuple[float, Setting]]] = {}
        for ranking in alike:
            for setting in best_of_each_method(ranking.settings):
                by_method.setdefault(setting.method, []).append((positions[dict(ranking.condition)[RATE_KEY]], setting))
        for place, line in enumerate(by_method.values()):
            _draw_times(axes, sorted(line, key=lambda each: each[0]), _style(sweep, line[0][1], place))

        axes.set_xlim(min(positions.values()) / 1.5, max(positions.values()) * 1.5)
        _choose_scales(axes, may_log_score=True)
        axes.set(xscale="log", xlabel="bandwidth in Mbit/s", ylabel="seconds to the target")
        axes.set_xticks([*positions.values()], ["real" if rate is None else format_numbers(rate) for rate in positions])
        axes.set_xticks([], minor=True)
        _finish_panel(axes)

    figure.supxlabel("Mean and range of the seeds. Hollow: some seeds miss the target. No dot: all do.", fontsize=8)
    return figure


def _settings_to_show(sweep: Sweep, ranking: Ranking) -> list[Setting]:
    if sweep.settings.tune.variants:
        return best_of_each_method(ranking.settings)
    return [each for at, each in enumerate(ranking.settings) if at < _MAX_SETTINGS or each.baseline or each.is_default]


def _style(sweep: Sweep, setting: Setting, place: int) -> dict[str, Any]:
    """A variant has the same colour in all pictures."""
    if setting.baseline == "ddp":
        return {"color": "black", "linestyle": "--"}
    methods = [*sweep.settings.tune.variants, *sweep.settings.tune.baselines, None]
    number = methods.index(setting.method) if sweep.settings.tune.variants else place
    return {"color": colormaps["tab10"](number % 10), "linestyle": "-" if number < 10 else "-."}


def _draw_curves(axes: Axes, setting: Setting, score: Score, cost: str, style: dict[str, Any]) -> None:
    trials = [each for each in setting.by_seed.values() if each.end == "finished"] or setting.trials[:1]
    curves = [curve for each in trials if len(curve := _curve(each, score, cost))]
    if not curves:
        return

    # The seeds of a user's loop may report at different steps.
    steps = curves[0][:, 0]
    costs, scores = (np.array([np.interp(steps, each[:, 0], each[:, at]) for each in curves]) for at in (1, 2))
    note = ", calculated" if setting.baseline == "ddp" else ""
    if setting.mean.end != "finished":
        note += f", {setting.mean.end.replace('_', ' ')}"
    axes.plot(costs.mean(axis=0), scores.mean(axis=0), label=f" {shorten(setting.name, 60)}{note}", **style)
    band: dict[str, Any] = {"color": style["color"], "alpha": 0.15, "linewidth": 0}
    axes.fill_between(costs.mean(axis=0), scores.min(axis=0), scores.max(axis=0), **band)
    axes.fill_betweenx(scores.mean(axis=0), costs.min(axis=0), costs.max(axis=0), **band)

    finals = [value for each in trials if math.isfinite(value := each.metrics.get(score.of_merged, math.nan))]
    if finals and setting.mean.end == "finished":
        ends = [each[-1, 1] for each in curves]
        axes.errorbar(fmean(ends), fmean(finals), _range(finals), _range(ends), marker="o", color=style["color"])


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


def _draw_times(axes: Axes, line: Sequence[tuple[float, Setting]], style: dict[str, Any]) -> None:
    means = []
    for position, setting in line:
        times = [*setting.values("seconds_to_target").values()]
        means.append(fmean(times) if times else math.nan)
        if times:
            face = "white" if setting.num_misses("seconds_to_target") else style["color"]
            axes.errorbar(position, means[-1], _range(times), marker="o", capsize=3, markerfacecolor=face, **style)

    first = line[0][1]
    name = "DDP, calculated" if first.baseline == "ddp" else first.method or "the best setting"
    note = "" if any(map(math.isfinite, means)) else ", never"
    axes.plot([position for position, _ in line], means, label=f" {name}{note}", zorder=1, **style)


def _range(values: Sequence[float]) -> list[list[float]]:
    """Returns the lengths of an error bar around the mean."""
    return [[max(0.0, fmean(values) - min(values))], [max(0.0, max(values) - fmean(values))]]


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


def _finish_panel(axes: Axes) -> None:
    """Labels begin with a space, because matplotlib hides those that begin with an underscore."""
    axes.grid(alpha=0.3)
    if axes.get_legend_handles_labels()[0]:
        axes.legend(fontsize=8, loc="best").set_in_layout(False)
