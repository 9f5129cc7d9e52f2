"""The score that trials should reach, and what it has cost a trial to reach it. Imports nothing heavy."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

COSTS_TO_TARGET = {"seconds_to_target": "train_s", "bytes_to_target": "bytes_sent", "steps_to_target": "local_step"}
TARGET_METRICS = (*COSTS_TO_TARGET, "best_score", "target")


@dataclass(frozen=True)
class Score:
    """The metric of a trial's quality."""

    label: str  # such as "test loss"
    of_peers: str  # the metric with the mean over the peers' own models
    of_merged: str  # that of the averaged model; the same for a user's metric
    is_maximized: bool

    def best_of(self, *values: float) -> float:
        """Returns the best finite value, or nan."""
        choose = max if self.is_maximized else min
        return choose(filter(math.isfinite, values), default=math.nan)

    def best_in(self, result: Mapping[str, float]) -> float:
        return self.best_of(result.get(self.of_peers, math.nan), result.get(self.of_merged, math.nan))


@dataclass(frozen=True)
class Target:
    """A value of a score."""

    score: Score
    value: float

    @property
    def key(self) -> str:
        return "tune.target_accuracy" if self.score.is_maximized else "tune.target_loss"

    def is_reached_by(self, score: float) -> bool:
        return score >= self.value if self.score.is_maximized else score <= self.value

    def metrics_after(self, earlier: Mapping[str, float], result: Mapping[str, float]) -> dict[str, float]:
        """Returns the `TARGET_METRICS` of a trial after one more result.

        Args:
            earlier: these metrics before the result; empty for the first.
        """
        best_before = earlier.get("best_score", math.nan)
        best = self.score.best_of(best_before, self.score.best_in(result))

        costs = {name: earlier.get(name, math.nan) for name in COSTS_TO_TARGET}
        if self.is_reached_by(best) and not self.is_reached_by(best_before):
            costs = {name: result.get(cost, math.nan) for name, cost in COSTS_TO_TARGET.items()}
        return costs | {"best_score": best, "target": self.value}
