"""Computes the *gain* by which a peer lengthens its Adam-like steps, so that their mean is as long as DDP's.

Adam divides by the size of each peer's own noisy gradient. So the mean of N updates is shorter than the update of DDP:
by sqrt(N) where noise dominates, and not at all where the peers agree. No learning rate suits both. With the
*agreement* rho, the correlation of two peers' updates of a tensor, the gain of that tensor is

    f = 1 / sqrt(rho + (1 - rho) / N)

The agreement changes slowly, and any two peers can estimate it (`update_samples.py`). So the gain does not depend on
who averages with whom, and rounds take the plain mean.

References:
    Maleki et al., Scaling Distributed Training with Adaptive Summation, https://arxiv.org/abs/2006.02924: a related
    rule, which adds orthogonal updates and averages parallel ones.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from ray_gossip.config.gossip import RARE_CYCLE, RARE_INTERVAL
from ray_gossip.mixing.update_samples import Comparison

# Classes of torch.optim. Not Rprop, whose step size depends on how often this peer's gradient has changed its sign.
_ADAM_FAMILY = ("Adam", "AdamW", "Adamax", "NAdam", "RAdam", "SparseAdam")
NORMALIZING_OPTIMIZERS = (*_ADAM_FAMILY, "Adafactor", "Adagrad", "Muon", "RMSprop")

_MAX_PEERS = 64  # the estimate of the agreement has an error of about 1 / 64, so a larger N would only amplify that
_FREQUENT_INTERVAL, _SHORT_CYCLE = 2, 9  # steps, up to which the whole gain helps
# What a comparison leaves of the earlier ones. It sees hundreds of values for the agreement, but few peers for the use.
_KEPT_AGREEMENT, _KEPT_USE = 0.7, 0.95

Vector = NDArray[np.float32]  # [tensors]


class GainEstimator:
    """Turns comparisons with groupmates into gains. They are 1 until the first comparison.

    Attributes:
        state: float32 [5, tensors], for checkpoints and joining peers. The other arrays are views of it.
        linear_shares: the share of `eps` in the optimizer's divisor. That share of an update is linear in the
            gradient, as SGD's update is, and needs no gain.
    """

    def __init__(self, num_tensors: int) -> None:
        self.state = np.zeros((len(Comparison._fields) + 1, num_tensors), np.float32)
        self._sums = Comparison(*self.state[:-1])
        self.linear_shares: Vector = self.state[-1]
        # The share of the peers that use each tensor. It only steadies `state`, so it is not saved.
        self._use_rates = np.zeros(num_tensors, np.float32)
        self._num_comparisons = 0

    @property
    def has_compared(self) -> bool:
        return bool(self._sums.is_compared.any())

    def add(self, comparison: Comparison) -> None:
        kept_agreement = np.where(comparison.is_compared, _KEPT_AGREEMENT, 1.0)
        kept_use = np.where(comparison.used_by_one, _KEPT_USE, 1.0)
        sums = self.state[:-1]
        sums *= Comparison(kept_agreement, kept_agreement, kept_use, kept_use)
        sums += comparison

        self._num_comparisons += 1
        weight = max(1 / self._num_comparisons, 1 - _KEPT_USE)
        self._use_rates += weight * (comparison.used_by_one - self._use_rates)

    def compute(
        self,
        num_peers: int,
        *,
        strength: float | Vector = 1.0,
        intermittent: Mapping[int, float] | None = None,
        with_eps_under_root: Sequence[int] = (),
        moment_ratios: Mapping[int, float] | None = None,
    ) -> tuple[Vector, Vector]:
        """Returns each tensor's gain, and how many times a step should apply its weight decay.

        If only n of the N peers have a gradient for a tensor, DDP still takes a whole step and decays it. The mean
        divides by N, so these n peers multiply both by N / n.

        Args:
            strength: from 0 for the optimizer's own step to 1 for the whole gain.
            intermittent: the tensors that this peer uses in some steps only, so that their n varies by chance. Each has
                its `OptimizerGroup.divisor_bias`.
            with_eps_under_root: the tensors whose linear share is a share of the divisor's square.
            moment_ratios: see `LoadedMoments`.
        """
        intermittent = intermittent or {}
        sums, num_peers = self._sums, min(num_peers, _MAX_PEERS)
        agreement = _divide_or_one(sums.agreement, sums.is_compared)
        is_compared = sums.is_compared > 0
        if is_compared.any():  # samples can miss the few rows or steps in which a tensor trains
            agreement[~is_compared] = agreement[is_compared].mean()

        use = self._estimate_use([*intermittent])
        users_with_this_peer = 1 + (num_peers - 1) * use  # the mean of n over the steps in which this peer is a user
        num_users = users_with_this_peer.copy()  # and over those in which any peer is
        for index in intermittent:  # the harmonic mean of 1 + Binomial(N - 1, use)
            num_users[index] = num_peers / np.sum((1 - use[index]) ** np.arange(num_peers))
        dilution = num_peers / num_users

        # Gradients that agree add up to n times their size, so DDP's second moment grows with the mean of n squared.
        spread = users_with_this_peer / num_users  # E[n^2] / E[n]^2
        mean_length = np.sqrt(agreement * spread + (1 - agreement) / num_users) / dilution
        for index, bias in intermittent.items():  # DDP has updated the tensor more often, and so has less bias
            mean_length[index] *= np.sqrt((1 - bias ** float(dilution[index])) / (1 - bias))

        linear_shares = self.linear_shares.clip(0, 1)
        gains = 1 / ((1 - linear_shares) * mean_length + linear_shares)
        for index in with_eps_under_root:
            gains[index] = ((1 - linear_shares[index]) * mean_length[index] ** 2 + linear_shares[index]) ** -0.5
        for index, ratio in (moment_ratios or {}).items():  # too small a divisor has lengthened the step already
            gains[index] = max(1.0, gains[index] * ratio**0.5)
        return 1 + strength * (gains - 1), (1 + strength * (dilution - 1)).astype(np.float32)

    def _estimate_use(self, intermittent: list[int]) -> Vector:
        """Returns the chance that another peer uses a tensor in a step in which this peer does.

        Two peers seldom use a rare tensor at once, so the count of such pairs is noisy, and a low count makes steps too
        long. The rate of use is steadier, but it equals that chance only for peers that are alike and independent. So
        it raises a lower estimate halfway. The limit keeps the estimate at 0 for peers that take turns.
        """
        use = _divide_or_one(self._sums.used_by_both, self._sums.used_by_one)
        from_pairs = use[intermittent]
        from_rates = self._use_rates[intermittent].clip(from_pairs, 2 * from_pairs)
        use[intermittent] = (from_pairs + from_rates) / 2
        return use


def gain_strength(interval: float, *, cycle: float = 1.0) -> float:
    """Returns how much of the gain to apply, from 0 to 1.

    Longer steps also drive the peers apart faster. With rare rounds, that costs as much as the gain wins. Small rounds
    at every step hold them together for much longer.

    Args:
        interval: the steps between two rounds.
        cycle: the steps in which rounds mix the whole model once.
    """
    by_interval = (RARE_INTERVAL - interval) / (RARE_INTERVAL - _FREQUENT_INTERVAL)
    by_cycle = math.log(cycle / RARE_CYCLE) / math.log(_SHORT_CYCLE / RARE_CYCLE)
    return max(0.0, min(1.0, by_interval, by_cycle))


def _divide_or_one(part: Vector, whole: Vector) -> Vector:
    share: Vector = np.divide(part, whole, out=np.ones_like(part), where=whole > 0).clip(0, 1)
    return share
