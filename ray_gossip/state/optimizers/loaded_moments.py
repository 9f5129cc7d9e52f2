"""Measures how far loaded second moments fall short of this peer's squared gradients.

DDP's second moments are those of the mean gradient, which is smaller than a peer's. An optimizer that has loaded them
takes longer steps by itself, until it has forgotten them, so the whole gain would overshoot.

No gradient is read. If each step keeps the share b of a moment v, then k steps have added v_k - b^k v_0.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ray_gossip.state.optimizers.optimizer_group import Divisor

_MIN_LOADED_STEPS = 16  # a peer also misses a few steps of a new optimizer, such as those at a learning rate of 0


class _Sample(NamedTuple):
    total: float  # of the sampled moments
    step: float
    num_loaded_steps: float


class LoadedMoments:
    """Compares each tensor's samples with its first one after the load.

    Attributes:
        ratios: by position, the second moment over the mean square of the gradients since the load, from 0 to 1. It is
            0 until the second sample, because too short a step does less harm. Tensors without a load have no entry.
    """

    def __init__(self) -> None:
        self.ratios: dict[int, float] = {}
        self._first_samples: dict[int, _Sample] = {}

    def record(self, position: int, divisor: Divisor, *, num_seen_steps: int) -> None:
        """Takes a sample on the host. `num_seen_steps` counts the optimizer's steps in this peer."""
        step = np.asarray(divisor.step).item()
        now = _Sample(float(np.sum(divisor.values - (divisor.floor or 0.0))), step, step - num_seen_steps)
        if divisor.retention is None or now.num_loaded_steps < _MIN_LOADED_STEPS or not np.isfinite(now.total):
            self.ratios.pop(position, None)
            self._first_samples.pop(position, None)
            return

        first = self._first_samples.get(position)
        if first is None or step <= first.step or now.num_loaded_steps >= first.num_loaded_steps + _MIN_LOADED_STEPS:
            self._first_samples[position] = now
            self.ratios[position] = 0.0
            return

        retention, num_steps = np.asarray(divisor.retention).item(), step - first.step
        overall = now.total / _total_weight(retention, step)
        recent = (now.total - retention**num_steps * first.total) / _total_weight(retention, num_steps)
        self.ratios[position] = overall / recent if 0 < overall < recent else 1.0


def _total_weight(retention: float, num_steps: float) -> float:
    return num_steps if retention == 1 else float((1 - retention**num_steps) / (1 - retention))
