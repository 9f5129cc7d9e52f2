"""Simulates rounds on arrays, without a network, for swarms of thousands of peers.

Tests compare real rounds with `average_round`. `simulate` shows how a schedule, failures, overlap, momentum or a codec
affect the spread.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from ray_gossip.mixing.outer_momentum import OuterMomentum
from ray_gossip.mixing.schedule import Groups, Schedule, groups_for_round

Codec = Callable[[NDArray[Any]], NDArray[Any]]
"""Compresses and decompresses each row of an array [num_peers, size]."""

FailureMode = Literal["regroup", "rest", "void", "slice"]
"""How a round handles members that fail, each independently with the same probability.

regroup: the survivors form new random groups of at least M. rest: the rest of each group continues. void: a group with
a failure averages nothing. slice: the slice that a failed member should reduce stays unchanged, and the other slices
are averaged over the survivors.
"""

Overlap = Literal["none", "serial", "pipelined"]
""" none: local steps wait for the round.

serial: they continue, and the delta is added before the next snapshot. pipelined: the next snapshot is taken before the
delta is added, which hardly mixes at alpha 1.
"""


@dataclass(frozen=True, kw_only=True)
class Failures:
    """Each member fails with `probability` in each round, for that round only; it then keeps its values."""

    probability: float = 0.0
    mode: FailureMode = "rest"


@dataclass(frozen=True, kw_only=True)
class Simulation:
    """The result of `simulate`."""

    snapshots: NDArray[np.float64]  # [num_rounds, size], squared spread of each coordinate before the round
    arrived: NDArray[np.float64]  # [num_rounds, size], the same when the next local steps begin
    values: NDArray[np.float64]  # [num_peers, size], at the end

    @property
    def before(self) -> NDArray[np.float64]:
        """Squared spread of the snapshots, [num_rounds]."""
        spread: NDArray[np.float64] = self.snapshots.sum(axis=1)
        return spread

    @property
    def after(self) -> NDArray[np.float64]:
        """Squared spread when the next local steps begin, [num_rounds]."""
        spread: NDArray[np.float64] = self.arrived.sum(axis=1)
        return spread


def lossless(values: NDArray[Any]) -> NDArray[Any]:
    """Returns the values unchanged. This is the default codec."""
    return values


def average_round(values: NDArray[Any], groups: Groups, alpha: float = 1.0, *, codec: Codec = lossless) -> NDArray[Any]:
    """Returns x + alpha (group mean - x) for values [num_peers, size]. A peer in no group keeps its values.

    The codec applies both to the values that peers send and to the deltas that they get back, as in hivemind.
    """
    sent = codec(values)
    return values + alpha * codec(_group_means(sent, groups) - sent)


def simulate(
    values: NDArray[Any],
    *,
    schedule: Schedule,
    group_size: int,
    num_rounds: int,
    alpha: float = 1.0,
    noise: float = 0.0,
    drift: NDArray[Any] | float = 0.0,
    failures: Failures | None = None,
    outer: Callable[[NDArray[Any]], OuterMomentum] | None = None,
    codec: Codec = lossless,
    overlap: Overlap = "none",
    nodes: Sequence[Hashable] | None = None,
    cross_every: int = 4,
    seed: int = 0,
) -> Simulation:
    """Simulates `num_rounds` rounds of a swarm that starts at values [num_peers, size].

    Args:
        noise: standard deviation per coordinate of the change that local steps make between two rounds.
        drift: the constant part of that change [num_peers, size], as caused by skewed data.
        outer: creates a peer's outer momentum from its initial values. Leave alpha at 1 with it.
        nodes: the node of each peer, for the schedule `local`.
        cross_every: `local` forms groups across nodes once in this many rounds.
        seed: of schedule, noise and failures.
    """
    rng = np.random.default_rng(seed)
    failures = failures or Failures()
    values = values.astype(np.float64)
    outers = [outer(row) for row in values] if outer else []
    pending = np.zeros_like(values)
    before, after = np.empty((2, num_rounds, values.shape[1]))
    for round in range(num_rounds):
        local = noise * rng.standard_normal(values.shape) + drift
        snapshot = values + local if overlap == "none" else values
        met = groups_for_round(
            schedule,
            round=round,
            num_members=len(values),
            group_size=group_size,
            seed=seed,
            nodes=nodes,
            cross_every=cross_every,
        )
        alive = rng.random(len(values)) >= failures.probability
        survived = _surviving_groups(met, alive, failures.mode, group_size, rng)
        sent = codec(snapshot)
        means = (
            _group_means_skipping_failed_reducers(sent, met, alive)
            if failures.mode == "slice"
            else _group_means(sent, survived)
        )
        target = snapshot + codec(means - sent)
        if outers:
            for peer in itertools.chain.from_iterable(group for group in survived if len(group) > 1):
                target[peer] = outers[peer].step(target[peer])
        delta = alpha * (target - snapshot)
        if overlap == "pipelined":
            delta, pending = pending, delta
        values = (snapshot if overlap == "none" else snapshot + local) + delta
        before[round], after[round] = snapshot.var(axis=0), values.var(axis=0)
    return Simulation(snapshots=before, arrived=after, values=values)


def _surviving_groups(
    met: Groups, alive: NDArray[np.bool_], mode: FailureMode, group_size: int, rng: np.random.Generator
) -> Groups:
    """Returns the groups that average when only some members are alive."""
    if mode == "regroup":
        survivors = rng.permutation(np.flatnonzero(alive))
        num_groups = len(survivors) // group_size
        return tuple(tuple(group.tolist()) for group in np.array_split(survivors, num_groups)) if num_groups else ()
    if mode == "void":
        return tuple(group for group in met if alive[list(group)].all())
    rests = (tuple(peer for peer in group if alive[peer]) for group in met)
    return tuple(rest for rest in rests if rest)


def _group_means(values: NDArray[Any], met: Groups) -> NDArray[Any]:
    """Returns each peer's group mean [num_peers, size], or its own values if it is in no group."""
    means = values.copy()
    if met:
        peers = np.concatenate(met)
        sizes = np.array([len(group) for group in met])
        sums = np.add.reduceat(values[peers], np.cumsum(sizes) - sizes, axis=0)
        means[peers] = np.repeat(sums / sizes[:, None], sizes, axis=0)
    return means


def _group_means_skipping_failed_reducers(values: NDArray[Any], met: Groups, alive: NDArray[np.bool_]) -> NDArray[Any]:
    """Returns the means over the survivors of each group. A slice whose reducer has failed stays unchanged."""
    means = values.copy()
    for group in met:
        survivors = [peer for peer in group if alive[peer]]
        for reducer, columns in zip(group, np.array_split(np.arange(values.shape[1]), len(group)), strict=True):
            if alive[reducer]:
                part = np.ix_(survivors, columns)
                means[part] = values[part].mean(axis=0)
    return means
