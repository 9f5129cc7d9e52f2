"""Predicts by simulation how well a schedule will mix a swarm."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from statistics import stdev

import numpy as np
from numpy.typing import NDArray

from ray_gossip.mixing.outer_momentum import OuterMomentum
from ray_gossip.mixing.schedule import Schedule, groups_for_round
from ray_gossip.mixing.simulation import Simulation, simulate

MOST_SIMULATED = 512  # peers; larger swarms behave the same per peer, unless the schedule mixes slowly
_MAX_WITH_OUTER = 128  # fewer, because each peer's outer momentum takes time to simulate
_MAX_WITHOUT_STEPS = 1 << 14  # peers for the simulation without local steps; more need at most one more round
_MAX_ROUNDS = 100  # limit for reaching agreement
_ROUND_LIMITS = (16, 32, _MAX_ROUNDS)  # tried in turn; most swarms agree within the first
_AGREED = 1e-4  # of the initial squared spread, which is a hundredth of the distance
_SETTLING = 40  # minimum rounds until the steady state; an outer momentum of 0.9 has decayed to 0.015 by then
_VALUES = 1 << 12  # simulated values over all peers; _STEADY rounds then give distances to within 0.01
_STEADY = 100  # rounds; small swarms get more, because their grouping varies more
_MEETINGS = 1 << 12
_DIRECTIONS = 9  # in which data pulls peers apart, assuming ten randomly sharded classes
_NINE_IN_TEN = 1.645  # standard deviations to each side
_ALL = slice(None)


@dataclass(frozen=True, kw_only=True)
class SteadyState:
    """The steady state of a training swarm."""

    distance: float  # before a round, in units of the distance that one interval adds; inf if it diverges
    contraction: float  # mean factor of the squared spread per round


@dataclass(frozen=True, kw_only=True)
class Forecast:
    """The predicted mixing of a swarm."""

    rounds_to_agree: int | None  # until the distance is a hundredth, without local steps; None if over 100
    fresh: SteadyState  # if local steps move a peer in a new direction each time, as batch noise does
    lasting: SteadyState  # if they move it in the same direction, as skewed data does; real training lies between
    contraction: tuple[float, float]  # range for nine in ten swarms; on a grid it depends on whose data differ
    num_groupmates: float  # mean per peer and round, counting 0 for a lone peer
    part_sent: float  # share of the state that a peer sends in a round with groupmates: 2 (1 - K / N) for K groups


def forecast(
    *,
    schedule: Schedule,
    num_peers: int,
    group_size: int,
    peers_per_node: int = 1,
    cross_every: int = 4,
    alpha: float = 1.0,
    outer: partial[OuterMomentum] | None = None,
    fragments: int = 1,
) -> Forecast:
    """Simulates a swarm with local steps (at most 512 peers) and without them (more peers).

    Args:
        num_peers: 2 or more.
        peers_per_node: for the schedule `local`.
        outer: creates a peer's outer momentum from its initial values.
        fragments: the number of pieces in which the state is averaged, one per round.
    """

    nodes = [peer // peers_per_node for peer in range(min(num_peers, max(_MAX_WITHOUT_STEPS, 4 * group_size)))]

    def initial_values_and_simulator(most: int) -> tuple[NDArray[np.float64], Callable[..., Simulation]]:
        """Returns random initial values and a function that simulates rounds on them."""
        simulated = min(num_peers, max(most, 4 * group_size) if schedule != "all" else most)
        if not isinstance(schedule, str):  # a part of the listed peers would have another topology
            simulated = num_peers
        apart = np.random.default_rng(0).standard_normal((simulated, max(1, _VALUES // simulated)))
        return apart, partial(
            simulate,
            schedule=schedule,
            group_size=group_size,
            alpha=alpha,
            outer=outer,
            nodes=nodes[:simulated],
            cross_every=cross_every,
        )

    apart, rounds = initial_values_and_simulator(MOST_SIMULATED if outer is None else _MAX_WITH_OUTER)
    simulated, size = apart.shape
    meet = partial(groups_for_round, schedule, group_size=group_size, nodes=nodes[:simulated], cross_every=cross_every)
    cycle = min(_SETTLING, 4 * cross_every) if isinstance(schedule, str) else len(schedule)
    met = [len(group) for round in range(cycle) for group in meet(round=round, num_members=simulated)]
    if schedule == "all":
        met = [num_peers]
    num_groupmates = sum(size**2 for size in met) / sum(met) - 1
    with_others = [size for size in met if size > 1]
    with np.errstate(all="ignore"):  # a diverging swarm may overflow
        num_rounds = _count_rounds_until_peers_agree(
            *(initial_values_and_simulator(_MAX_WITHOUT_STEPS) if outer is None else (apart, rounds))
        )
        if num_rounds is not None and outer is None and schedule != "all":  # correct for peers that were not simulated
            # k rounds of groups of M leave 1 / M^k - 1 / N of the squared spread at least
            num_rounds = max(num_rounds, math.ceil(-math.log(_AGREED + 1 / num_peers, group_size)))
        last = float(rounds(apart, num_rounds=_MAX_ROUNDS).after[-1]) if num_rounds is None else 0.0
    unit = apart.var(axis=0)  # of each coordinate
    if not last <= unit.sum():
        growth = (last / float(unit.sum())) ** (1 / _MAX_ROUNDS) if math.isfinite(last) else math.inf
        fresh = lasting = SteadyState(distance=math.inf, contraction=growth)
        of_swarms = [growth]
    else:
        settling = max(_SETTLING, num_rounds or _MAX_ROUNDS)
        steady = settling + max(_STEADY, _MEETINGS // simulated)
        train = partial(rounds, np.zeros_like(apart), num_rounds=steady)
        of_noise = np.full(size, 1 - 1 / simulated)
        fresh = _steady_state(train(noise=1.0), settling, unit=of_noise, fragments=fragments, is_lasting=False)
        drifted = train(drift=apart)
        of_drift = partial(_steady_state, drifted, settling, unit=unit, fragments=fragments, is_lasting=True)
        lasting = of_drift()
        swarms = [slice(first, first + _DIRECTIONS) for first in range(0, size - _DIRECTIONS + 1, _DIRECTIONS)]
        of_swarms = [of_drift(coordinates=each).contraction for each in swarms] or [lasting.contraction]
    deviation = _NINE_IN_TEN * stdev(of_swarms) if len(of_swarms) > 1 else 0.0
    return Forecast(
        rounds_to_agree=None if num_rounds is None else num_rounds * fragments,
        fresh=fresh,
        lasting=lasting,
        contraction=(
            min(fresh.contraction, max(0.0, lasting.contraction - deviation)),
            max(fresh.contraction, lasting.contraction + deviation),
        ),
        num_groupmates=num_groupmates,
        part_sent=2 * (1 - len(with_others) / sum(with_others)) / fragments if with_others else 0.0,
    )


def _count_rounds_until_peers_agree(apart: NDArray[np.float64], rounds: Callable[..., Simulation]) -> int | None:
    for num_rounds in _ROUND_LIMITS:
        fading = rounds(apart, num_rounds=num_rounds)
        agreed = np.flatnonzero(fading.after <= _AGREED * fading.before[0])
        if len(agreed):
            return int(agreed[0]) + 1
    return None


def _steady_state(
    run: Simulation,
    settling: int,
    *,
    unit: NDArray[np.float64],
    fragments: int,
    is_lasting: bool,
    coordinates: slice = _ALL,
) -> SteadyState:
    """Returns the steady state of a state with n fragments, each of which was last averaged 0 to n - 1 rounds ago.

    Args:
        unit: [size], squared spread that local steps add between two rounds.
        is_lasting: local steps add the same drift each time, so it also correlates with the remaining spread.
        coordinates: the coordinates to include.
    """
    added = float(unit[coordinates].sum())
    before, after = (
        float(each[settling:, coordinates].sum(axis=1).mean()) / added for each in (run.snapshots, run.arrived)
    )
    n = fragments
    on_top = (before - after - 1) / 2 if is_lasting else 0.0
    left = after * (n**2 if is_lasting else n)

    def spread(rounds_behind: int) -> float:
        since = rounds_behind**2 if is_lasting else rounds_behind
        return left + 2 * on_top * n * rounds_behind + since

    just_before = sum(map(spread, range(1, n + 1))) / n
    just_after = sum(map(spread, range(n))) / n
    return SteadyState(distance=math.sqrt(just_before), contraction=just_after / just_before)
