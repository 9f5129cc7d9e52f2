"""Tests whether the difference between two settings is larger than the noise of their seeds."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean

import numpy as np

from ray_gossip.tuning.outcome import Setting
from ray_gossip.tuning.settings import (
    Objective,
    is_maximized,
)

_SIGNIFICANCE = 0.05  # the chance that a sweep whose settings do not differ names a better one
_ROUNDING = 1e-12  # equal means of other values differ by less, relative to those values


@dataclass(frozen=True)
class Comparison:
    """Two settings on the seeds that both have finished. For the seconds to a target, it has their logarithms."""

    gain: float  # of the first, in the direction of the objective
    noise: float  # a gain up to this may be luck; infinite with one seed
    num_seeds: int

    @property
    def may_be_luck(self) -> bool:
        return abs(self.gain) <= self.noise


def compare(one: Setting, other: Setting, settings: Sequence[Setting], objective: Objective) -> Comparison | None:
    """Compares two of a sweep's settings by a paired t-test. Returns None if they have no seed in common.

    The best of many settings is partly the luckiest, so the level is divided by the number of those with a result
    (Bonferroni). Two settings with three seeds say little about the noise, so all repeated settings estimate it, unless
    this pair is noisier.
    """
    from scipy.special import stdtrit

    seeds = sorted(one.values(objective).keys() & other.values(objective).keys())
    if not seeds:
        return None
    pair = [_tested_values(one, objective), _tested_values(other, objective)]
    gain = fmean(pair[0][seed] - pair[1][seed] for seed in seeds) * (1 if is_maximized(objective) else -1)
    if abs(gain) <= _ROUNDING * max(abs(pair[0][seed]) for seed in seeds):
        gain = 0.0
    if len(seeds) == 1:
        return Comparison(gain, math.inf, 1)
    others = [
        _tested_values(each, objective) for each in settings if not (each.baseline or each is one or each is other)
    ]
    pooled = pair + [values for values in others if values.keys() >= {*seeds}]
    variance = max(_residual_variance([[values[seed] for seed in seeds] for values in rows]) for rows in (pair, pooled))
    num_rivals = sum(bool(each.values(objective)) for each in settings) - 1
    threshold = stdtrit((len(pooled) - 1) * (len(seeds) - 1), 1 - _SIGNIFICANCE / 2 / num_rivals)
    return Comparison(gain, float(threshold * math.sqrt(2 * variance / len(seeds))), len(seeds))


def _tested_values(setting: Setting, objective: Objective) -> dict[int, float]:
    """The noise of a time grows with it, so that of a slow method would hide the differences of the fast ones."""
    values = setting.values(objective)
    if objective != "seconds_to_target":
        return values
    return {seed: math.log(max(value, 1e-3)) for seed, value in values.items()}


def _residual_variance(rows: list[list[float]]) -> float:
    """Returns the variance of a table, [settings, seeds], that neither the setting nor the seed explains."""
    table = np.array(rows)
    residuals = table - table.mean(axis=0) - table.mean(axis=1, keepdims=True) + table.mean()
    return float(np.square(residuals).sum()) / ((table.shape[0] - 1) * (table.shape[1] - 1))
