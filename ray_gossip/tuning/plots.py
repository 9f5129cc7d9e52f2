"""Draws the pictures of a sweep: those of `cost_plots.py` and `effects_plot.py`, the ranking, and the verdict."""

from __future__ import annotations

import io
import math
import textwrap
import warnings
from collections.abc import Sequence
from typing import Any

from matplotlib import colormaps, rc_context
from matplotlib.axes import Axes
from matplotlib.colors import Normalize
from matplotlib.figure import Figure

from ray_gossip.telemetry.outputs.status_text import shorten
from ray_gossip.text import format_count
from ray_gossip.tuning.baselines import VARIANT
from ray_gossip.tuning.conditions import RATE_KEY
from ray_gossip.tuning.cost_plots import (
    add_legend,
    make_panels,
    objective_label,
    plot_score_over_cost,
    plot_score_over_steps,
    plot_speedup_over_bandwidth,
    plot_time_over_bandwidth,
    split_by_other_conditions,
)
from ray_gossip.tuning.effects_plot import choose_layout, plot_effects
from ray_gossip.tuning.importance import EqualScores, scores_at_equal_steps
from ray_gossip.tuning.names import format_value
from ray_gossip.tuning.outcome import Ranking, Setting, distinct_trials
from ray_gossip.tuning.settings import (
    COST_OBJECTIVES,
    TARGET_OBJECTIVES,
)
from ray_gossip.tuning.space import Choice, Distribution, Range
from ray_gossip.tuning.spread_plot import add_spread_legend, draw_level, draw_mean
from ray_gossip.tuning.sweep import PLOT_FORMATS, Sweep

_MAX_NAMED = 10  # settings in the plot of the ranking, besides the default
# Users' names may contain $, and publishers reject matplotlib's own fonts of type 3.
_STYLE: dict[Any, Any] = {"text.parse_math": False, "text.usetex": False, "pdf.fonttype": 42}
_CARD_INCHES, _CARD_DPI = (3.7, 2.7), 80  # TensorBoard may shrink a larger picture, and drops pixels then
_UNUSED_HEIGHT, _SPREAD = -0.25, 0.08  # in parallel coordinates, whose axes run from 0 to 1
_MAX_CARD_LINES = 16
_MAX_CARD_CONDITIONS = 4


def draw_plots(sweep: Sweep, rankings: Sequence[Ranking]) -> dict[str, bytes]:
    """Returns the plots that say something about this sweep, in each format, by file name."""
    settings = [setting for each in rankings for setting in each.settings if setting.mean.metrics]
    if not settings:
        return {}

    with rc_context(_STYLE):
        figures = {}
        if layout := choose_layout(sweep, rankings):
            figures["effects"] = plot_effects(sweep, rankings, layout)
        if _has_times_at_several_rates(rankings):
            figures["bandwidth"] = plot_time_over_bandwidth(sweep, rankings)
            if _has_speedups(rankings):
                figures["speedup"] = plot_speedup_over_bandwidth(sweep, rankings)
        for name, cost in _compared_costs(sweep).items():
            figures[name] = plot_score_over_cost(sweep, rankings, cost)
        for figure in figures.values():
            add_legend(figure)

        if any(trial.history for setting in settings for trial in setting.trials):
            figures["curves"] = plot_score_over_steps(sweep, rankings)
        if any(setting.values(sweep.settings.tune.objectives[0]) for each in rankings for setting in each.measured):
            figures["ranking"] = _plot_rankings(sweep, rankings)
        scores = scores_at_equal_steps(sweep, distinct_trials(rankings))
        if layout is None and any(map(sweep.choices_of, sweep.variants)) and (space := _varied_keys(sweep, scores)):
            figures["parallel"] = _plot_parallel_coordinates(sweep, scores, space)
        return {f"{name}.{kind}": _render(figure, kind) for name, figure in figures.items() for kind in PLOT_FORMATS}


def draw_cards(sweep: Sweep, rankings: Sequence[Ranking], verdict: Sequence[str]) -> dict[str, bytes]:
    """Returns small PNGs for TensorBoard's first screen, by titles that sort as they should be shown."""
    shown = [each for each in rankings if each.best is not None][:_MAX_CARD_CONDITIONS]
    with rc_context(_STYLE):
        figures = {"1. verdict": _plot_sentences(verdict)}
        alike = next(iter(split_by_other_conditions(sweep, rankings).values()))
        if _has_times_at_several_rates(alike) and _has_speedups(alike):
            figures["2. speedup over one machine"] = plot_speedup_over_bandwidth(sweep, alike)
        elif _has_times_at_several_rates(alike):
            figures["2. time to the target"] = plot_time_over_bandwidth(sweep, alike)
        elif len(rankings) == 1 and (layout := choose_layout(sweep, rankings)):
            figures["2. effects"] = plot_effects(sweep, rankings, layout, is_small=True)
        for group, (name, cost) in enumerate(_compared_costs(sweep).items(), start=3):
            for number, ranking in enumerate(shown, start=1):
                figures[f"{group}.{number} score over {name}"] = plot_score_over_cost(sweep, [ranking], cost)

        for figure in figures.values():
            figure.set(size_inches=_CARD_INCHES, dpi=_CARD_DPI)
            add_legend(figure)
        return {title: _render(figure, "png") for title, figure in figures.items()}


def _compared_costs(sweep: Sweep) -> dict[str, str]:
    """Returns the metric of each cost that the sweep asks about, by the name of its picture."""
    settings = sweep.settings
    is_race = bool(settings.target or settings.tune.variants or sweep.conditions[0] or sweep.fixed_condition)
    costs = {"seconds": "train_s", "bytes": "bytes_sent"}
    return {name: cost for name, cost in costs.items() if is_race or cost in settings.tune.objectives}


def _has_times_at_several_rates(rankings: Sequence[Ranking]) -> bool:
    rates = {dict(each.condition).get(RATE_KEY) for each in rankings}
    return len(rates) > 1 and any(setting.values("seconds_to_target") for each in rankings for setting in each.settings)


def _has_speedups(rankings: Sequence[Ranking]) -> bool:
    return any(each.one_peer and each.one_peer.values("seconds_to_target") for each in rankings)


def _ranked_rows(ranking: Ranking) -> list[Setting]:
    return [each for at, each in enumerate(ranking.measured) if at < _MAX_NAMED or each.is_default]


def _plot_rankings(sweep: Sweep, rankings: Sequence[Ranking]) -> Figure:
    """Plots the mean and the spread of the leading settings and the default, and DDP as a line in a band."""
    objective = sweep.settings.tune.objectives[0]
    num_rows = max(len(_ranked_rows(each)) for each in rankings)
    figure, panels = make_panels([each.label for each in rankings], height=1.0 + 0.45 * num_rows)
    for axes, ranking in zip(panels, rankings, strict=False):
        for height, setting in enumerate(_ranked_rows(ranking)):
            spread = setting.spread(objective)
            colour = "tab:green" if setting is ranking.winner else "0.35"
            draw_mean(axes, spread, height, {"color": colour}, has_misses=setting.num_misses(objective) > 0)

            num_without = len(setting.by_seed) - spread.num_seeds
            note = f", {format_count(num_without, 'seed')} without a result" if num_without else ""
            place: dict[str, Any] = {"transform": axes.get_yaxis_transform(), "fontsize": 8, "color": colour}
            name = f"{ranking.rank_of(setting)}. {shorten(setting.name, 90)}{note}"
            axes.text(0.01, height - 0.25, name, clip_on=True, bbox={"color": "white", "pad": 0.5}, **place)

        if ranking.ddp is not None and ranking.ddp.values(objective):
            label = "DDP, calculated" if objective in TARGET_OBJECTIVES | COST_OBJECTIVES else "DDP"
            draw_level(axes, ranking.ddp.spread(objective), label, "--", is_vertical=True)
            axes.legend(fontsize=8, loc="upper right")
        axes.set_ylim(num_rows - 0.5, -0.7)
        axes.set(yticks=[], xlabel=objective_label(sweep))
    add_spread_legend(figure)
    return figure


def _plot_sentences(sentences: Sequence[str]) -> Figure:
    """TensorBoard's first screen shows no text."""
    lines = "\n\n".join(textwrap.fill(shorten(each, 300), 47) for each in sentences).splitlines()
    if len(lines) > _MAX_CARD_LINES:
        lines = [line for line in lines if line]
    if len(lines) > _MAX_CARD_LINES:
        lines = [*lines[: _MAX_CARD_LINES - 1], "... The Text tab has the rest."]
    figure = Figure()
    figure.text(0.01, 0.99, "\n".join(lines), size=10, va="top")
    return figure


def _render(figure: Figure, kind: str) -> bytes:
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing")  # a box stands in for a character of a swept value
        figure.savefig(buffer := io.BytesIO(), format=kind, dpi=figure.dpi)
    return buffer.getvalue()


def _plot_parallel_coordinates(sweep: Sweep, scores: EqualScores, space: dict[str, Distribution]) -> Figure:
    """Plots parallel coordinates: a line through each trial's values, coloured by its rank."""
    low, high = min(scores.values), max(scores.values)
    scale = Normalize(low, high)
    figure = Figure(figsize=(max(6.0, 1.9 * (len(space) + 1)), 4.0), dpi=150, layout="constrained")
    axes = figure.subplots()

    # The best trials are drawn last, and so on top. Each is shifted a little, so that it hides no other.
    trials = zip(scores.points, scores.values, strict=True)
    ranked = sorted(trials, key=lambda each: each[1], reverse=not scores.is_maximized)
    has_unused_keys = False
    for number, (point, value) in enumerate(ranked):
        values, share = sweep.effective_values_at(point, space), (number + 0.5) / len(ranked)
        heights = [_axis_position(each, values.get(key)) for key, each in space.items()]
        has_unused_keys |= any(map(math.isnan, heights))
        heights = [(_UNUSED_HEIGHT if math.isnan(each) else each) + _SPREAD * (share - 0.5) for each in heights]
        heights.append(float(scale(value)) if high > low else 0.5)
        axes.plot(heights, color=colormaps["viridis_r"](share), marker="o", markersize=3)

    for height, value in [(0.0, low), (1.0, high)] if high > low else [(0.5, low)]:
        _draw_text_label(axes, len(space), height, f"{value:.4g}")
    for position, distribution in enumerate(space.values()):
        axes.axvline(position, color="0.3", linewidth=1.0)
        for height, text in _axis_ticks(distribution):
            _draw_text_label(axes, position, height, text)
    axes.axvline(len(space), color="0.3", linewidth=1.0)
    axes.set_xticks(range(len(space) + 1), [*space, scores.name], fontsize=9)
    axes.set_yticks([_UNUSED_HEIGHT] * has_unused_keys, ["not swept"] * has_unused_keys)
    axes.set_ylim(_UNUSED_HEIGHT * has_unused_keys - _SPREAD, 1 + _SPREAD)
    axes.set_xlim(-0.15, len(space) + 0.15)
    axes.spines[["left", "right", "top", "bottom"]].set_visible(False)
    return figure


def _varied_keys(sweep: Sweep, scores: EqualScores) -> dict[str, Distribution]:
    """Returns the axes on which these trials differ."""
    space = _axes_of_swept_keys(sweep)
    points = [sweep.effective_values_at(each, space) for each in scores.points]
    return {key: each for key, each in space.items() if len({repr(point[key]) for point in points if key in point}) > 1}


def _axes_of_swept_keys(sweep: Sweep) -> dict[str, Distribution]:
    """Returns what all variants together try of each key."""
    axes: dict[str, Distribution] = {VARIANT: Choice(tuple(sweep.variants))} if sweep.settings.tune.variants else {}
    for key in (key for key in sweep.swept_keys if key != "seed"):
        parts = [each[key] for each in (sweep.space, *sweep.own_spaces.values()) if key in each]
        values = [*{repr(value): value for each in parts for value in each.values_to_validate()}.values()]
        numbers = [each for each in values if isinstance(each, int | float)]
        ranges = [each for each in parts if isinstance(each, Range)]
        if ranges:
            axes[key] = Range(ranges[0].kind if len(parts) == 1 else "uniform", min(numbers), max(numbers))
        else:
            axes[key] = Choice(tuple(values))
    return axes


def _axis_position(distribution: Distribution, value: Any) -> float:
    if not distribution.contains(value):  # its variant sets the key
        return math.nan
    if isinstance(distribution, Range):
        low, high = distribution.low, distribution.high
        if distribution.kind == "loguniform":
            low = math.log(low)
            high = math.log(high)
            value = math.log(value)
        return float((value - low) / (high - low))
    try:
        distinct = sorted(distribution.values)
    except TypeError:  # the values have no order
        distinct = list(distribution.values)
    return distinct.index(value) / (len(distinct) - 1) if len(distinct) > 1 else 0.5


def _axis_ticks(distribution: Distribution) -> list[tuple[float, str]]:
    if isinstance(distribution, Range):
        return [(0.0, f"{distribution.low:g}"), (1.0, f"{distribution.high:g}")]
    return [(_axis_position(distribution, each), shorten(format_value(each), 40)) for each in distribution.values]


def _draw_text_label(axes: Axes, position: float, height: float, text: str) -> None:
    axes.annotate(
        text,
        (position, height),
        xytext=(4, 0),
        textcoords="offset points",
        fontsize=8,
        va="center",
        bbox={"boxstyle": "round,pad=0.1", "facecolor": "white", "edgecolor": "none", "alpha": 0.8},
    )
