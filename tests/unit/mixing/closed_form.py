"""Closed forms for the effect of a round on the squared spread Xi^2 = (1/N) sum ||x_i - mean||^2.

N peers (2 or more) meet in groups of M and move by alpha to their group's mean. A *contraction* is the factor of
E[Xi^2] per round: 0 is agreement, 1 no progress, above 1 divergence. It holds for groups drawn afresh each round,
independent of the values, every peer with the same chances: the schedule `random` when M divides N, any schedule in
its first round.

All formulas follow from one argument. Let Q x = x - W x be the part that averaging removes, where W maps each peer to
its group mean. Around the swarm mean, E[Q] = c I with c = (N - K) / (N - 1) for K groups, and Q Q = Q. A round z' = (F
+ G Q) z of a peer's state z (parameters, momentum, ...) therefore maps its second moments S to

    S' = F S F^T + c (F S G^T + G S F^T + G S G^T),

and the contraction is the spectral radius of this map. Plain averaging is F = 1, G = -alpha.

References:
    Ryabinin et al., Moshpit SGD, https://arxiv.org/abs/2103.03239: random groups, alpha = 1.
    Kong et al., Consensus Control, https://arxiv.org/abs/2102.04828: why Xi matters.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ray_gossip.mixing.simulation import FailureMode

_Matrix = Sequence[Sequence[float]]


class SteadySpread(NamedTuple):
    """Squared spread in the steady state, just before and just after a round."""

    before: float
    after: float


def contraction(num_peers: int, num_groups: float, alpha: float = 1.0) -> float:
    """Returns lambda = 1 - alpha (2 - alpha) (N - K) / (N - 1). K includes lone peers and may be a mean."""
    return 1 - alpha * (2 - alpha) * _within_group_spread_fraction(num_peers, num_groups)


def grid_contraction(radices: Sequence[int], num_rounds: int) -> float:
    """Returns the factor of E[Xi^2] over k rounds of a full grid: (N / (r_1 ... r_k) - 1) / (N - 1), 0 when k = d.

    An upper bound where the schedule joins lines, i.e. where a side is at most half of group_size.
    """
    num_peers = math.prod(radices)
    return contraction(num_peers, num_peers / math.prod(radices[:num_rounds]))


def contraction_with_failures(
    num_peers: int, group_size: int, failure_p: float, mode: FailureMode, alpha: float = 1.0
) -> float:
    """Returns the contraction if members fail with probability p: 1 - alpha (2 - alpha) B N / (N - 1). M divides N.

    Failed members keep their values and count in the spread. With q = 1 - p and A ~ Binomial(N, q):

        regroup  B = E[(A - floor(A/M)) 1(A >= M)] / N
        rest     B = q - (1 - p^M) / M
        void     B = (1 - 1/M) q^M
        slice    B = (1 - 1/M) q^2
    """
    p, q = failure_p, 1 - failure_p
    if mode == "regroup":
        moved = sum(
            _binomial_pmf(alive, num_peers, q) * (alive - alive // group_size)
            for alive in range(group_size, num_peers + 1)
        )
        share = moved / num_peers
    elif mode == "rest":
        share = q - (1 - p**group_size) / group_size
    else:
        share = (1 - 1 / group_size) * q ** (group_size if mode == "void" else 2)
    return contraction(num_peers, num_peers * (1 - share), alpha)


def pipelined_contraction(num_peers: int, num_groups: float, alpha: float = 1.0) -> float:
    """Returns the contraction if each snapshot is taken before the delta of the previous round is added.

    x_{r+1} = x_r - alpha Q x_{r-1}. With alpha = 1 and one group the result is 1, so the spread never shrinks.
    """
    # The state is x_r and x_{r-1}.
    stay: _Matrix = [[1, 0], [1, 0]]
    leave: _Matrix = [[0, -alpha], [0, 0]]
    return _spectral_radius(stay, leave, _within_group_spread_fraction(num_peers, num_groups))


def outer_contraction(num_peers: int, num_groups: float, *, lr: float, momentum: float, nesterov: bool = True) -> float:
    """Returns the contraction of `OuterMomentum` on group means, without local steps.

    Heavy ball diverges in pairs (1.086 for N = 16, lr 0.7, momentum 0.9).

    References:
        Douillard et al., DiLoCo, https://arxiv.org/abs/2311.08105 (one group).
        Kolehmainen et al., NoLoCo, https://arxiv.org/abs/2506.10911 (pairs).
    """
    of_gradient, of_velocity = (1 + momentum, momentum**2) if nesterov else (1, momentum)
    # The state is the reference parameters r and the velocity. The gradient is Q r.
    stay: _Matrix = [[1, -lr * of_velocity], [0, momentum]]
    leave: _Matrix = [[-lr * of_gradient, 0], [1, 0]]
    return _spectral_radius(stay, leave, _within_group_spread_fraction(num_peers, num_groups))


def injected_spread(num_peers: int, local_steps: int, lr: float, noise_variance: float) -> float:
    """Returns the squared spread S = H eta^2 s^2 (1 - 1/N) that H local SGD steps add on a flat loss.

    Args:
        noise_variance: s^2, the total variance of one stochastic gradient.
    """
    return local_steps * lr**2 * noise_variance * (1 - 1 / num_peers)


def steady_spread(injected: float, contraction: float) -> SteadySpread:
    """Returns S / (1 - lambda) before a round and lambda times that after it. With overlap, `before` always holds."""
    before = injected / (1 - contraction)
    return SteadySpread(before=before, after=contraction * before)


def _within_group_spread_fraction(num_peers: int, num_groups: float) -> float:
    """Returns c, the share of the squared spread that lies within groups."""
    return (num_peers - num_groups) / (num_peers - 1)


def _binomial_pmf(successes: int, trials: int, p: float) -> float:
    """Returns the binomial probability, computed with logarithms so that it works for thousands of trials."""
    if p in (0, 1):
        return float(successes == trials * p)
    failures = trials - successes
    log_count = math.lgamma(trials + 1) - math.lgamma(successes + 1) - math.lgamma(failures + 1)
    return math.exp(log_count + successes * math.log(p) + failures * math.log1p(-p))


def _spectral_radius(stay: _Matrix, leave: _Matrix, taken_away: float) -> float:
    f, g = np.array(stay), np.array(leave)
    moments = np.kron(f, f) + taken_away * (np.kron(f, g) + np.kron(g, f) + np.kron(g, g))
    return float(np.abs(np.linalg.eigvals(moments)).max())
