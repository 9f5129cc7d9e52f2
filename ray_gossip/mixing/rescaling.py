"""Gives the mean of normalized updates the length that its members have.

Adam divides by the size of each peer's own noisy gradient. So the mean of M updates is shorter than the update of DDP:
by up to sqrt(M) where noise dominates, and not at all where the peers agree. No learning rate suits both. So
the owner of a slice multiplies each block of the mean by the root mean square of the members' lengths over the mean's
own length (`codec/slice_mean.py`).

References:
    Maleki et al., Scaling Distributed Training with Adaptive Summation, https://arxiv.org/abs/2006.02924: a related
    rule, which adds orthogonal updates and averages parallel ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

NORMALIZING_OPTIMIZERS = ("Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "Muon")  # of torch.optim


class OptimizerUpdate(NamedTuple):
    """What the latest local step has done to the parameters, in the order of the state."""

    sizes: Sequence[int]  # of the tensors
    decay_factors: Sequence[float]  # by which decoupled weight decay has multiplied each
    is_normalized: Sequence[bool]  # its step has a size that does not depend on that of the gradient

    def plain_blocks(self, block_size: int) -> list[range]:
        """Returns the ranges of the blocks that hold a value which is not normalized."""
        ranges, end = list[range](), 0
        for size, is_normalized in zip(self.sizes, self.is_normalized, strict=True):
            first, end = end // block_size, end + size
            if size and not is_normalized:
                first = ranges.pop().start if ranges and ranges[-1].stop >= first else first
                ranges.append(range(first, -(-end // block_size)))
        return ranges
