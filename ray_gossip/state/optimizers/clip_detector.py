"""Detects a clip of the gradients' norm that acts. It never waits for the device.

Each peer clips its own gradient. So a rare sample is clipped that DDP's mean would have diluted, and SGD's steps are
shorter than DDP's. A gain cannot correct either, because a peer does not see the norm before the clip.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch.optim import Optimizer

from ray_gossip.state.tensors.device import HostCopy, is_capturing_graph, without_cpu_autocast
from ray_gossip.state.tensors.tensor_memory import is_plain

_NUM_SAMPLES = 128
_FIRST_STEPS, _INTERVAL = 60, 61  # all of the first steps are sampled, to be ready for the first notice
_TOLERANCE = 1e-3  # of a clipped norm, for the rounding in long sums


class _Evidence(NamedTuple):
    """What shows a clip: several of the latest samples have the largest norm, although their tensors' norms vary."""

    num_samples: int
    min_clipped: int
    max_variance_ratio: float  # it is about 1 for independent tensors, and higher for real ones without a clip


# The largest few of many norms are close to each other by chance, so they must agree much better.
_FREQUENT_CLIP, _RARE_CLIP = _Evidence(16, 12, 0.05), _Evidence(_NUM_SAMPLES, 6, 3e-4)


class ClipDetector:
    """Samples the norms of one optimizer's gradients."""

    def __init__(self) -> None:
        self._samples = deque[HostCopy](maxlen=_NUM_SAMPLES)  # each has the norms of all tensors
        self._num_steps = 0
        self._tolerance = _TOLERANCE

    def count_step(self) -> bool:
        """Returns whether this step should be sampled."""
        self._num_steps += 1
        return self._num_steps <= _FIRST_STEPS or self._num_steps % _INTERVAL == 0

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
        """Returns the norm to which several of the latest samples were clipped, or None."""
        samples = [each.result().double().numpy() for each in self._samples if each.has_arrived]
        samples = [each for each in samples if len(each) == len(samples[-1]) and np.isfinite(each).all()]
        return self._find_limit(samples, _FREQUENT_CLIP) or self._find_limit(samples, _RARE_CLIP)

    def _find_limit(self, samples: list[NDArray[np.float64]], evidence: _Evidence) -> float | None:
        if len(samples) < evidence.min_clipped:
            return None

        squares = np.square(samples[-evidence.num_samples :])  # [samples, tensors]
        norms = np.sqrt(squares.sum(axis=1))
        clipped = squares[norms >= (1 - self._tolerance) * norms.max()]
        if len(clipped) < evidence.min_clipped:
            return None

        # The norm of many noisy values is steady too. But only a clip makes one tensor shrink when another grows.
        is_held = clipped.sum(axis=1).var() < evidence.max_variance_ratio * clipped.var(axis=0).sum()
        return float(np.median(clipped.sum(axis=1)) ** 0.5) if is_held else None
