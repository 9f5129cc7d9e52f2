"""Detects a clip of the gradients' norm that is active in most steps. It never waits for the device.

Such a clip normalizes SGD's updates, so their mean is shorter than DDP's update. A gain cannot correct that: DDP's
smaller gradient may or may not reach the limit, and a peer does not see the norm before the clip.
"""

from __future__ import annotations

from collections import deque

import numpy as np
import torch
from torch.optim import Optimizer

from ray_gossip.state.tensors.device import HostCopy, is_capturing_graph, without_cpu_autocast
from ray_gossip.state.tensors.tensor_memory import is_plain

_NUM_SAMPLES, _MIN_CLIPPED = 16, 12
_FIRST_INTERVAL, _INTERVAL = 3, 61  # steps; the first samples must be ready for the first notice
_TOLERANCE = 1e-3  # of a clipped norm, for the rounding in long sums
_MAX_VARIANCE_RATIO = 0.05  # it is about 1 for independent tensors, and higher for real ones without a clip


class ClipDetector:
    """Samples the norms of one optimizer's gradients."""

    def __init__(self) -> None:
        self._samples = deque[HostCopy](maxlen=_NUM_SAMPLES)  # each has the norms of all tensors
        self._num_steps = 0
        self._tolerance = _TOLERANCE

    def count_step(self) -> bool:
        """Returns whether this step should be sampled."""
        self._num_steps += 1
        interval = _FIRST_INTERVAL if self._num_steps <= _NUM_SAMPLES * _FIRST_INTERVAL else _INTERVAL
        return self._num_steps % interval == 0

    @torch.no_grad()
    def sample(self, optimizer: Optimizer) -> None:
        """Call it before the update, which may change the gradients. It ignores sharded and sparse gradients."""
        gradients = [each.grad for group in optimizer.param_groups for each in group["params"]]
        present = [each for each in gradients if each is not None]
        if not present or not all(map(is_plain, present)) or is_capturing_graph():
            return
        self._tolerance = max(_TOLERANCE, *(2 * torch.finfo(each.dtype).eps for each in present))

        with without_cpu_autocast():
            norms = torch._foreach_norm(present)
            zero, remaining = torch.zeros_like(norms[0]), iter(norms)
            padded = [zero if each is None else next(remaining).to(zero.device) for each in gradients]
            self._samples.append(HostCopy(torch.stack(padded)))

    def active_limit(self) -> float | None:
        """Returns the norm to which most of the latest samples were clipped, or None."""
        samples = [each.result().double().numpy() for each in self._samples if each.has_arrived]
        samples = [each for each in samples if len(each) == len(samples[-1]) and np.isfinite(each).all()]
        if len(samples) < _MIN_CLIPPED:
            return None

        squares = np.square(samples)  # [samples, tensors]
        norms = np.sqrt(squares.sum(axis=1))
        clipped = squares[norms >= (1 - self._tolerance) * norms.max()]
        if len(clipped) < _MIN_CLIPPED:
            return None

        # The norm of many noisy values is steady too. But only a clip makes one tensor shrink when another grows.
        is_held = clipped.sum(axis=1).var() < _MAX_VARIANCE_RATIO * clipped.var(axis=0).sum()
        return float(np.median(norms)) if is_held else None
