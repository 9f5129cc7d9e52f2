"""Gives the mean of normalized updates the length that its members have.

Adam divides by the size of each peer's own noisy gradient. So the mean of M updates is shorter than the update of DDP:
by up to sqrt(M) where noise dominates, and not at all where the peers agree. No learning rate suits both.

References:
    Maleki et al., Scaling Distributed Training with Adaptive Summation, https://arxiv.org/abs/2006.02924: a related
    rule, which adds orthogonal updates and averages parallel ones.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

NORMALIZING_OPTIMIZERS = ("Adam", "AdamW", "Adamax", "NAdam", "RAdam", "RMSprop", "Muon")  # of torch.optim


class OptimizerUpdate(NamedTuple):
    """What the latest local step has done to the parameters, in the order of the state."""

    sizes: Sequence[int]  # of the tensors
    decay_factors: Sequence[float]  # by which decoupled weight decay has multiplied each
    is_normalized: Sequence[bool]  # its step has a size that does not depend on that of the gradient

    def normalized_blocks(self, blocks: range, block_size: int) -> NDArray[np.bool_]:
        """Returns for each of these blocks whether all its values are normalized."""
        mask, ends = np.ones(len(blocks), bool), np.cumsum(self.sizes)
        for end, size, is_normalized in zip(ends, self.sizes, self.is_normalized, strict=True):
            if size and not is_normalized:
                first, stop = (end - size) // block_size, -(-end // block_size)
                mask[max(0, first - blocks.start) : max(0, stop - blocks.start)] = False
        return mask


def rescale_factors(
    mean: NDArray[np.float32], updates: Mapping[str, NDArray[np.float32]], weights: Mapping[str, float]
) -> NDArray[np.float32]:
    """Returns the factor for each block of the mean, [..., block]: from 1 to the square root of the group's size.

    Args:
        weights: of all members. One without an update counts as zero.
    """
    with np.errstate(all="ignore"):  # 0 / 0 where nothing trains, and squares beyond float32
        squares = sum(weights[member] * np.einsum("...i,...i", each, each) for member, each in updates.items())
        ratios = squares / (sum(weights.values()) * np.einsum("...i,...i", mean, mean))
    factors: NDArray[np.float32] = np.sqrt(np.nan_to_num(ratios, nan=1.0).clip(1, len(weights)), dtype=np.float32)
    return factors
