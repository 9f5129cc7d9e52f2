"""Plots the trials of a sweep, and estimates the importance of each key."""

from __future__ import annotations

import math
import textwrap
import warnings
from collections.abc import Sequence
from importlib.util import find_spec
from itertools import count
from typing import Any, NamedTuple

from matplotlib import colormaps, rc_context
from matplotlib.axes import Axes
from matplotlib.cm import ScalarMappable
from matplotlib.colors import Normalize
from matplotlib.figure import Figure

from ray_gossip.errors import to_masked_printable_line
from ray_gossip.telemetry.outputs.status_text import shorten
from ray_gossip.telemetry.run_log import figure_to_png
from ray_gossip.tuning.metrics import comparable_objective_value
from ray_gossip.tuning.outcome import Outcome, Setting, label_with_values
from ray_gossip.tuning.settings import COST_OBJECTIVES, is_maximized, is_user_metric, objective_metric_name
from ray_gossip.tuning.space import Choice, Distribution, Range
from ray_gossip.tuning.sweep import PLOT_FILES, RANKING_PLOT, Sweep, is_spared

_MIN_TRIALS = 6  # with fewer trials, importances are noise
_MAX_NAMED = 10  # settings in a legend, or in the plot of the ranking


def hyperparameter_importance(sweep: Sweep, outcomes: Sequence[Outcome]) -> dict[str, float]:
    """Returns each key's share of the variance between trials (fANOVA), largest first.

    Returns nothing if there are too few trials, if they do not differ, or if Optuna is not installed.
    """
    objective = sweep.settings.tune.objectives[0]
    ends = ("finished",) if objective in COST_OBJECTIVES else ("finished", "stopped_early")
    varied = [outcome for outcome in outcomes if outcome.end in ends and not is_spared(outcome.point)]
    scored = [(outcome.point, comparable_objective_value(objective, outcome.metrics)) for outcome in varied]
    scored = [(point, value) for point, value in scored if math.isfinite(value)]
    if len(scored) < _MIN_TRIALS or len({value for _, value in scored}) < 2 or find_spec("optuna") is None:
        return {}
    import optuna

    optuna.logging.set_verbosity(optuna.logging.ERROR)
    distributions = {key: _to_optuna_distribution(distribution) for key, distribution in sweep.space.items()}
    study = optuna.create_study(direction="maximize" if is_maximized(objective) else "minimize")
    for point, value in scored:
        params = {key: _to_primitive(point[key]) for key in distributions}
        study.add_trial(optuna.trial.create_trial(params=params, distributions=distributions, value=value))
    evaluator = optuna.importance.FanovaImportanceEvaluator(seed=0)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        shares: dict[str, float] = optuna.importance.get_param_importances(study, evaluator=evaluator)
    return shares


def _to_optuna_distribution(distribution: Distribution) -> Any:
    from optuna import distributions

    if isinstance(distribution, Choice):
        return distributions.CategoricalDistribution([_to_primitive(value) for value in distribution.values])
    if distribution.kind == "randint":
        return distributions.IntDistribution(int(distribution.low), int(distribution.high))
    return distributions.FloatDistribution(distribution.low, distribution.high, log=distribution.kind == "loguniform")


def _to_primitive(value: Any) -> Any:
    return value if value is None or isinstance(value, (bool, int, float, str)) else str(value)


_AXES = {"bytes_sent": ("megabytes sent by all peers", 1e6), "train_s": ("seconds of training", 1.0)}


def draw_plots(
    sweep: Sweep, settings: Sequence[Setting], *, front: Sequence[str] = (), verdict: Sequence[str] = ()
) -> dict[str, bytes]:
    """Returns the plots that have data, as PNGs by file name.

    Args:
        settings: ranked.
        front: the trials that stand for the settings on the Pareto front.
    """
    shown = [each for each in settings if each.mean.metrics]
    if not shown:
        return {}
    measure = _quality_metric(sweep)
    varied = [trial for each in shown for trial in each.trials if trial.metrics and not is_spared(trial.point)]
    with rc_context({"text.parse_math": False, "text.usetex": False}):  # users' names may contain $
        pictures = {
            PLOT_FILES[0]: _plot_quality_vs_cost("bytes_sent", measure, shown, front=front),
            PLOT_FILES[1]: _plot_quality_vs_cost("train_s", measure, shown, front=front),
        }
        if varied and sweep.space:
            pictures[PLOT_FILES[2]] = _plot_parallel_coordinates(sweep, varied)
        if shown[0].baseline != "ddp" and shown[0].values(sweep.settings.tune.objectives[0]):
            pictures[RANKING_PLOT] = _plot_ranking(sweep, shown, verdict)
        return {name: _render(figure) for name, figure in pictures.items()}


def _plot_ranking(sweep: Sweep, settings: Sequence[Setting], verdict: Sequence[str]) -> Figure:
    """Plots the seeds and the mean of the leading settings and the default, and DDP's mean as a line."""
    objective = sweep.settings.tune.objectives[0]
    finished = [each for each in settings if each.values(objective)]
    rows = [each for rank, each in enumerate(finished) if rank < _MAX_NAMED or each.is_default]
    rows = [each for each in rows if each.baseline != "ddp"]
    figure = Figure(figsize=(9.0, 1.5 + 0.5 * len(rows)), dpi=110, layout="constrained")
    axes = figure.subplots()
    for height, setting in enumerate(rows):
        values = [*setting.values(objective).values()]
        colour = "tab:green" if not height else "0.35"
        axes.plot(values, [height] * len(values), "|", color=colour, markersize=9)
        axes.plot(sum(values) / len(values), height, "o", color=colour)
        place: dict[str, Any] = {"transform": axes.get_yaxis_transform(), "fontsize": 9, "color": colour}
        axes.text(0.01, height - 0.25, f"{height + 1}. {shorten(setting.label, 120)}", **place)
    if finished[-1].baseline == "ddp":
        axes.axvline(finished[-1].mean.metrics[objective_metric_name(objective)], linestyle="--", label="DDP")
        axes.legend(fontsize=8, loc="lower right")
    axes.set_ylim(len(rows) - 0.5, -0.7)
    axes.set_yticks([])
    direction = "higher" if is_maximized(objective) else "lower"
    axes.set_xlabel(f"{objective_metric_name(objective)}: seeds and mean; {direction} is better", fontsize=9)
    axes.set_title(textwrap.fill(shorten("".join(verdict[:1]), 300), 110), fontsize=10)
    return figure


def draw_verdict(best: Setting, verdict: Sequence[str]) -> bytes:
    """Returns the best setting and the verdict as a PNG of the size of a card, since those show no text."""
    figure = Figure(figsize=(3.8, 2.2), dpi=100)
    style: dict[str, Any] = {"parse_math": False, "usetex": False, "va": "top"}
    label = shorten(label_with_values(best.label, best.point), 110)
    figure.text(0.01, 0.98, textwrap.fill(f"Best is {label}", 34), size=12, weight="bold", **style)
    first = "".join(verdict[:1]).replace("the default" if best.is_default else best.label, "It", 1)
    figure.text(0.01, 0.5, textwrap.fill(shorten(first, 220), 44), size=11, **style)
    return _render(figure)


def _render(figure: Figure) -> bytes:
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing")  # a box stands in for a character of a swept value
        return figure_to_png(figure)


class _Measure(NamedTuple):
    """The metric of a trial's quality, during training and at the end."""

    label: str
    peers: str  # metric: mean over the peers
    merged: str | None  # metric of the averaged model, if it is evaluated


def _quality_metric(sweep: Sweep) -> _Measure:
    compared = sweep.settings.scheduler_objective
    if is_user_metric(compared):
        return _Measure(objective_metric_name(compared), objective_metric_name(compared), None)
    if compared == "merged_loss":
        return _Measure("test loss", "peer_loss", "merged_loss")
    return _Measure("test accuracy", "peer_accuracy", "merged_accuracy")


def _plot_quality_vs_cost(
    metric: str, measure: _Measure, settings: Sequence[Setting], *, front: Sequence[str]
) -> Figure:
    """Plots each setting's quality over a cost: a line for the peers of one seed, and a dot for the averaged models."""
    figure = Figure(figsize=(9.0, 5.5), dpi=110, layout="constrained")
    axes = figure.subplots()
    label, unit = _AXES[metric]
    colours = (colormaps["tab10"](index % 10) for index in count())
    for rank, setting in enumerate(settings):
        outcome = setting.mean
        merged = outcome.metrics.get(measure.merged, math.nan) if measure.merged is not None else math.nan
        if setting.baseline == "ddp" and math.isfinite(merged):
            axes.axhline(merged, color="0.4", linestyle="-.", linewidth=1.0, label="DDP's result")
        points = [(each[metric] / unit, each.get(measure.peers, math.nan)) for each in outcome.history]
        points = [point for point in points if all(map(math.isfinite, point))]
        if not points or math.isnan(outcome.metrics[metric]):
            continue
        stopped = outcome.end != "finished"
        style: dict[str, Any] = {"color": "0.75", "linewidth": 1.0} if stopped else {"color": next(colours)}
        style |= {"linestyle": "--"} if setting.baseline else {}
        style |= {} if rank else {"color": "black", "linewidth": 2.2, "zorder": 3}
        is_named = not rank or (not stopped and (rank < _MAX_NAMED or setting.baseline or setting.is_default))
        name = shorten(setting.label, 80) + ("" if rank else " (best)")
        axes.plot(*zip(*points, strict=True), label=name if is_named else None, **style)
        if math.isfinite(merged):
            spread = setting.standard_deviation(measure.merged or "")
            marker = "*" if outcome.name in front else "o"
            axes.errorbar(outcome.metrics[metric] / unit, merged, spread, marker=marker, color=style["color"])
        elif stopped:
            axes.plot(*points[-1], marker="x", color="0.5")
    axes.set_xlabel(label)
    axes.set_ylabel(measure.label)
    dots = "Dots: the averaged model, over the seeds. " if measure.merged is not None else ""
    axes.set_title(f"Lines: mean of the peers' own models. {dots}Crosses: stopped early", fontsize=10)
    if measure.label.endswith("accuracy"):
        axes.set_ylim(top=1.01)
    costs = [cost / unit for each in settings if (cost := each.mean.metrics.get(metric, 0.0)) > 0]
    if costs and max(costs) > 30 * min(costs):  # beside DDP's bytes, all others would be one line
        axes.set_xscale("symlog", linthresh=min(costs))
    axes.set_xlim(left=0.0)
    axes.grid(alpha=0.3)
    if axes.get_legend_handles_labels()[0]:
        axes.legend(fontsize=8, loc="best")
    return figure


def _plot_parallel_coordinates(sweep: Sweep, outcomes: Sequence[Outcome]) -> Figure:
    """Plots parallel coordinates: a line through each trial's values, coloured by the first objective."""
    objective = sweep.settings.tune.objectives[0]
    values = {outcome.name: comparable_objective_value(objective, outcome.metrics) for outcome in outcomes}
    finite = [value for value in values.values() if math.isfinite(value)] or [0.0, 1.0]
    low, high = min(finite), max(finite)
    scale = Normalize(low, high)
    figure = Figure(figsize=(max(6.0, 1.9 * (len(sweep.space) + 1)), 5.0), dpi=110, layout="constrained")
    axes = figure.subplots()
    for outcome in sorted(outcomes, key=lambda each: values[each.name]):
        value = values[outcome.name]
        heights = [_axis_position(distribution, outcome.point[key]) for key, distribution in sweep.space.items()]
        heights.append(float(scale(value)) if math.isfinite(value) and high > low else 0.5)
        finished = outcome.end == "finished"
        colour = colormaps["viridis"](scale(value)) if math.isfinite(value) else "0.8"
        axes.plot(heights, color=colour, linewidth=2.0 if finished else 1.0, linestyle="-" if finished else ":")
    for position, distribution in enumerate(sweep.space.values()):
        axes.axvline(position, color="0.3", linewidth=1.0)
        for height, text in _axis_ticks(distribution):
            _draw_text_label(axes, position, height, text)
    axes.axvline(len(sweep.space), color="0.3", linewidth=1.0)
    axes.set_xticks(range(len(sweep.space) + 1), [*sweep.space, objective], fontsize=9)
    axes.set_yticks([])
    axes.set_ylim(-0.05, 1.05)
    axes.set_xlim(-0.15, len(sweep.space) + 0.15)
    axes.spines[["left", "right", "top", "bottom"]].set_visible(False)
    axes.set_title("Every trial's values; dotted: stopped early", fontsize=10)
    label = objective if is_user_metric(objective) else objective.replace("_", " ")
    figure.colorbar(ScalarMappable(norm=scale, cmap="viridis"), ax=axes, label=label)
    return figure


def _axis_position(distribution: Distribution, value: Any) -> float:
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
    return [(_axis_position(distribution, each), to_masked_printable_line(str(each))) for each in distribution.values]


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
