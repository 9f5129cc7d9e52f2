"""Lengthens the mean of Adam-like updates to the typical length of one member's update.

Adam divides by the size of each peer's own noisy gradient. So the mean of M updates is shorter than the update of DDP:
by up to sqrt(M) where noise dominates, and not at all where the peers agree. No learning rate suits both. So the owner
of a slice measures f for each block: the root mean square of the members' lengths over the mean's own length
(`codec/slice_mean.py`). It multiplies the block by

    1 / (a / f + s)        a = (1 - s) sqrt(k / M)

Here k members have updated the tensor, and s is the share of `eps` in Adam's divisor. That share does not shrink with
DDP's gradient, so it makes the update linear. Usually k is M and s is 0, and the factor is f.

References:
    Maleki et al., Scaling Distributed Training with Adaptive Summation, https://arxiv.org/abs/2006.02924: a related
    rule, which adds orthogonal updates and averages parallel ones.
"""

from __future__ import annotations

import functools
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

# Classes of torch.optim. Not Adagrad or Rprop: their step size depends on how often this peer has updated a tensor.
NORMALIZING_OPTIMIZERS = ("Adam", "AdamW", "Adamax", "NAdam", "RAdam", "SparseAdam", "Adafactor", "Muon", "RMSprop")
MIN_SECOND_MOMENT = 2.0**-110  # a smaller one is sent as this value, because 0 means that a member has none
LINEAR = 100  # the share s, in percent, of an update that is linear in the gradient, as SGD's is
PLAIN, UNUSED = 254, 255  # in place of a share: the tensor needs the plain mean; no optimizer has updated it


class OptimizerUpdate(NamedTuple):
    """What the latest local step has done to each tensor, in the order of the state."""

    decay_factors: bytes = b""  # float32, by which decoupled weight decay has multiplied it
    linear_shares: bytes = b""  # uint8: s in percent, or PLAIN, or UNUSED


@functools.lru_cache(8)
def rescaling_terms(shares_by_member: tuple[bytes, ...]) -> NDArray[np.float32]:
    """Returns a and s for each tensor, [tensors, 2]."""
    shares = np.array([np.frombuffer(each, np.uint8) for each in shares_by_member])
    is_used = shares != UNUSED
    is_plain = (is_used & (shares > LINEAR)).any(axis=0) | ~is_used.any(axis=0)
    linear = np.where(is_plain, 1.0, (shares * is_used).sum(axis=0) / is_used.sum(axis=0).clip(1) / LINEAR)
    return np.stack([(1 - linear) * np.sqrt(is_used.mean(axis=0)), linear], axis=1).astype(np.float32)


@functools.lru_cache(8)
def mean_linear_shares(shares_by_member: tuple[bytes, ...]) -> bytes:
    """Returns s of a group's mean, for the next axis of a grid. The mean has less noise, so `eps` counts more."""
    normalized, linear = rescaling_terms(shares_by_member).T
    shares = np.rint(LINEAR * linear / (normalized / len(shares_by_member) ** 0.5 + linear)).astype(np.uint8)
    shares[np.min([np.frombuffer(each, np.uint8) for each in shares_by_member], axis=0) == UNUSED] = UNUSED
    return bytes(shares)


def mean_decay_factors(updates: list[OptimizerUpdate], num_listeners: int) -> bytes:
    """Returns each tensor's mean decay over the members that have updated it: DDP decays it if any rank has used it.

    A listener has taken no step, so it dilutes the decay.
    """
    if not num_listeners and len({each.decay_factors for each in updates}) == 1:
        return updates[0].decay_factors
    factors = np.array([np.frombuffer(each.decay_factors, np.float32) for each in updates], np.float64)
    is_used = np.array([np.frombuffer(each.linear_shares, np.uint8) for each in updates]) != UNUSED
    decays = ((1 - np.nan_to_num(factors, nan=1).clip(0, 1)) * is_used).sum(axis=0) / is_used.sum(axis=0).clip(1)
    return bytes((1 - decays * len(updates) / (len(updates) + num_listeners)).astype(np.float32).data)
