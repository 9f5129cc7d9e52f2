"""Estimates how much each swept key matters, from scores that the trials have had after equally many steps."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from ray_gossip.tuning.baselines import Point, baseline_of
from ray_gossip.tuning.outcome import Outcome
from ray_gossip.tuning.settings import COST_OBJECTIVES, TARGET_OBJECTIVES, is_maximized
from ray_gossip.tuning.space import Distribution, Range
from ray_gossip.tuning.sweep import Sweep

_MIN_TRIALS = 6  # with fewer trials, importances are noise
_SIGNIFICANCE = 0.05  # the chance that one of a sweep's keys gets a share although none has an effect


class EqualScores(NamedTuple):
    """The values of a metric that can be compared, with the point of each trial."""

    name: str  # such as "merged_accuracy" or "test accuracy at step 50"
    is_maximized: bool
    points: list[Point]
    values: list[float]


def scores_at_equal_steps(sweep: Sweep, outcomes: Sequence[Outcome]) -> EqualScores:
    """Returns the first objective of all trials but baselines, or an earlier score if a scheduler has interfered."""
    settings, objective = sweep.settings, sweep.settings.tune.objectives[0]
    trials = [each for each in outcomes if each.end in ("finished", "stopped_early") and not baseline_of(each.point)]
    is_population = settings.tune.scheduler == "pbt"
    is_stopped = any(each.end == "stopped_early" for each in trials)

    if not is_population and (not is_stopped or objective in COST_OBJECTIVES | TARGET_OBJECTIVES):
        trials = [each for each in trials if math.isfinite(each.final_value(objective))]
        values = [each.final_value(objective) for each in trials]
        name = settings.metric_label(objective)
        return EqualScores(name, is_maximized(objective), [each.point for each in trials], values)

    # A population's trials have their own values and weights only until they are first compared.
    last_step = max(settings.perturb_steps, settings.grace_steps) if is_population else math.inf
    curves = [(each, curve) for each in trials if (curve := _curve(each, settings.score.of_peers))]
    common = set.intersection(*({*curve} for _, curve in curves)) if curves else set()
    step = max((each for each in common if each <= last_step), default=min(common, default=0))
    curves = [(each, curve) for each, curve in curves if step in curve]
    points = [each.point | (each.first_point or {}) if is_population else each.point for each, _ in curves]
    name = f"{settings.score.label} at step {step:.0f}"
    return EqualScores(name, settings.score.is_maximized, points, [curve[step] for _, curve in curves])


def _curve(trial: Outcome, metric: str) -> dict[float, float]:
    by_step = {result["local_step"]: result.get(metric, math.nan) for result in reversed(trial.history)}
    return {step: value for step, value in by_step.items() if step and math.isfinite(value)}


def hyperparameter_importance(sweep: Sweep, outcomes: Sequence[Outcome]) -> dict[str, float]:
    """Returns the share of the variance between trials that only each key explains, largest first.

    It is an analysis of variance without interactions, and a key whose share may be luck gets 0. Returns nothing if
    there are too few trials, or if they do not differ. The same holds for several variants or conditions, whose
    variance would count for the keys.
    """
    from scipy.special import fdtrc

    scores = scores_at_equal_steps(sweep, outcomes)
    values = np.array(scores.values)
    if len(values) < _MIN_TRIALS or not np.ptp(values) or len(sweep.contests) > 1:
        return {}

    space = sweep.space_of(sweep.variants[0])
    columns = {key: _encode([point.get(key) for point in scores.points], each) for key, each in space.items()}
    columns = {key: each for key, each in columns.items() if np.ptp(each, axis=0).any()}
    total, _ = _fit([], values)
    unexplained, num_free = _fit([*columns.values()], values)
    if num_free < 1:
        return {}

    shares, noise = {}, max(unexplained, 1e-12 * total) / num_free
    keys = [key for key in columns if key != "seed"]  # nobody tunes it, but to fit it lowers the noise
    for key in keys:
        without, num_free_without = _fit([each for other, each in columns.items() if other != key], values)
        explained, num_used = without - unexplained, num_free_without - num_free
        chance = fdtrc(num_used, num_free, explained / num_used / noise) if num_used else 1.0
        shares[key] = (explained - num_used * noise) / total if chance < _SIGNIFICANCE / len(keys) else 0.0
    return dict(sorted(shares.items(), key=lambda item: -item[1]))


def _encode(values: Sequence[Any], distribution: Distribution) -> np.ndarray:
    """Returns a column for each choice, or those of a parabola for a range. [num_trials, num_columns]"""
    if isinstance(distribution, Range):
        numbers = np.array(values, dtype=float)
        numbers = np.log(numbers) if distribution.kind == "loguniform" else numbers
        numbers = (numbers - numbers.mean()) / (np.ptp(numbers) or 1.0)
        return np.stack([numbers, numbers**2], axis=1)
    return np.array([[value == choice for choice in distribution.values] for value in values], dtype=float)


def _fit(columns: Sequence[np.ndarray], values: np.ndarray) -> tuple[float, int]:
    """Returns the sum of squares that a linear model leaves, and its degrees of freedom."""
    design = np.hstack([np.ones((len(values), 1)), *columns])
    weights, _, rank, _ = np.linalg.lstsq(design, values, rcond=1e-9)
    return float(np.square(values - design @ weights).sum()), len(values) - int(rank)
