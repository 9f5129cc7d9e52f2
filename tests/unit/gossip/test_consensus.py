"""Consensus control with the real controller, views and schedules, but without a network."""

import functools
import math
from dataclasses import replace

import numpy as np
import pytest

from ray_gossip.gossip.round_timing import MAX_INTERVAL_MULTIPLIER
from ray_gossip.mixing import Sketch, average_round, consensus_distance, folded
from ray_gossip.mixing.schedule import groups_for_round
from ray_gossip.protocol.consensus_control import (
    ConsensusControl,
    ConsensusDistance,
    parameter_summary,
    relative_consensus_distance,
)
from ray_gossip.protocol.members import Member, MembershipView

NUM_PEERS, GROUP_SIZE, SIZE = 16, 4, 200
NUM_INTERVALS = 300
NODES = [peer // 4 for peer in range(NUM_PEERS)]
SCHEDULES = ("grid", "random", "ring", "local", "all")
TARGET = 0.1


def noise(rng):
    """Returns the change of one interval at a learning rate of 1, [NUM_PEERS, SIZE]."""
    return rng.standard_normal((NUM_PEERS, SIZE))


def skewed(rng):
    """Returns a drift per peer and per node, most of which a group within one node cannot see."""
    own = np.random.default_rng(99)
    there = own.standard_normal((NUM_PEERS, SIZE)) + 2 * own.standard_normal((4, SIZE))[NODES]
    there -= there.mean(axis=0)
    return there + 0.25 * rng.standard_normal((NUM_PEERS, SIZE))


def falling(interval):
    """Returns a learning rate that falls from 1 to 0 along a cosine."""
    return 0.5 + 0.5 * math.cos(math.pi * interval / NUM_INTERVALS)


class Peer:
    """One peer's declaration, controller and resulting interval multiplier."""

    def __init__(self, index, target):
        self.control, self.stretch = ConsensusControl(target), 1
        self.declared = Member(peer_id=f"{index:02d}", peer_index=index)

    def begin(self, round, state, sketch):
        declared = parameter_summary(state.astype(np.float32), sketch)
        self.declared = replace(self.declared, round=round, summary=declared, stretch=self.control.proposal)

    def look(self, seen):
        self.control.on_round(
            MembershipView(tuple(seen)).consensus_distance, present=MembershipView(tuple(seen)).interval_multiplier
        )
        others = [member for member in seen if member.peer_id != self.declared.peer_id]
        self.stretch = MembershipView(
            (*others, replace(self.declared, stretch=self.control.proposal))
        ).interval_multiplier


@functools.cache
def sketching():
    """Returns the matrix of the sketch, which is linear."""
    return np.array([Sketch(SIZE)(row) for row in np.eye(SIZE)])


def train(schedule, drift, rate=falling, *, scale, target, seed=0):
    """Returns the true relative distance before each round, and the largest multiplier of any peer in it.

    Each peer sees, at random, another peer's declaration of this round or of the previous one.
    """
    rng, distances, multipliers = np.random.default_rng(seed), [], []
    values = np.tile(rng.standard_normal(SIZE), (NUM_PEERS, 1))
    peers = [Peer(index, target) for index in range(NUM_PEERS)] if target is not None else []
    since = round = 0
    for interval in range(NUM_INTERVALS):
        values = values + scale * rate(interval) * drift(rng)
        since += 1
        if peers and since < min(peer.stretch for peer in peers):
            continue  # else the peer that is due calls the others to the round
        distances.append(consensus_distance(values) / float(np.linalg.norm(values, axis=1).mean()))
        multipliers.append(max((peer.stretch for peer in peers), default=1))
        last = [peer.declared for peer in peers]
        sketches = np.einsum("ps,sd->pd", values, sketching())  # without threads, unlike @
        for peer, state, sketch in zip(peers, values, sketches, strict=False):
            peer.begin(round, state, sketch)
        for i, peer in enumerate(peers):
            late = rng.random(NUM_PEERS) < 0.5
            peer.look([last[j] if late[j] and j != i else peers[j].declared for j in range(NUM_PEERS)])
        met = groups_for_round(schedule, round=round, num_members=NUM_PEERS, group_size=GROUP_SIZE, nodes=NODES)
        values = average_round(values, met)
        since, round = 0, round + 1
    return distances, multipliers


def scale_for(schedule, drift, *, distance):
    """Returns the scale at which a swarm without consensus control peaks at this distance."""
    return 1e-3 * distance / max(train(schedule, drift, scale=1e-3, target=None)[0])


@pytest.mark.parametrize("drift", [noise, skewed])
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_consensus_control_saves_rounds_and_keeps_distance_below_target(schedule, drift):
    scale = scale_for(schedule, drift, distance=TARGET / 2)
    distances, multipliers = train(schedule, drift, scale=scale, target=TARGET)
    assert len(distances) <= 0.75 * NUM_INTERVALS
    assert max(distances) < TARGET
    assert max(multipliers) == MAX_INTERVAL_MULTIPLIER


@pytest.mark.slow
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_distance_stays_below_target_under_constant_drift(schedule):
    scale = scale_for(schedule, skewed, distance=TARGET / 5)
    distances, multipliers = train(schedule, skewed, lambda _: 1.0, scale=scale, target=TARGET)
    assert max(distances) < TARGET
    assert multipliers[-1] == 2


def proposals(control, distances):
    """Returns the proposal after each round of a swarm that follows it."""
    found = []
    for round, distance in enumerate(distances):
        control.on_round(ConsensusDistance(round, distance), present=control.proposal)
        found.append(control.proposal)
    return found


CALM = [0.2] * 40


@pytest.mark.parametrize(
    ("distances", "last"),
    [
        (CALM, [8]),
        ([1e-3 * round for round in range(100)], [1] * 100),  # still rising, however small
        ([*CALM, *[0.3, 0.9, 0.5] * 20], [8] * 60),
        ([*CALM, *[1.1] * 4], [4, 2, 1, 1]),
    ],
    ids=["calm", "rises", "near the target", "above the target"],
)
def test_interval_multiplier_doubles_at_low_distance_and_halves_above_target(distances, last):
    assert proposals(ConsensusControl(1.0), distances)[-len(last) :] == last


@pytest.mark.parametrize("nothing", [None, ConsensusDistance(39, 0.2), ConsensusDistance(99, math.nan)])
def test_interval_multiplier_resets_if_consensus_distance_is_unknown_for_several_rounds(nothing):
    control = ConsensusControl(1.0)
    proposals(control, CALM)
    seen = []
    for _ in range(6):
        control.on_round(nothing, present=MAX_INTERVAL_MULTIPLIER)
        seen.append(control.proposal)
    assert seen == [8, 8, 8, 1, 1, 1]


def test_joining_peer_adopts_interval_multiplier_of_swarm():
    joining_peer = ConsensusControl(1.0)
    for round in range(10):
        joining_peer.on_round(ConsensusDistance(round, 0.5), present=4)
    assert joining_peer.proposal == 4


def states(num_peers, size=5000):
    """Peers that are 1 % of their norm apart [num_peers, size]."""
    rng = np.random.default_rng(0)
    common, own = rng.standard_normal(size), rng.standard_normal((num_peers, size))
    return (common + 0.01 * own).astype(np.float32)


def summaries(values):
    sketch = Sketch(values.shape[1])
    return [parameter_summary(row, sketch(row)) for row in values]


def test_distance_can_be_estimated_from_half_of_peers():
    declared = summaries(states(16))
    assert relative_consensus_distance(declared, num_peers=16) == pytest.approx(0.01, rel=0.15)
    assert relative_consensus_distance(declared[::2], num_peers=16) == pytest.approx(0.01, rel=0.2)


@pytest.mark.parametrize("state", [states(1), np.zeros((1, 10), dtype=np.float32)])
def test_identical_peers_have_zero_distance(state):
    assert relative_consensus_distance(summaries(np.tile(state, (4, 1))), num_peers=4) == 0.0


@pytest.mark.parametrize("value", [math.nan, 3e38])
def test_sketch_summary_is_empty_if_parameters_are_not_finite(value):
    assert summaries(np.full((1, 100), value, dtype=np.float32)) == [b""]


def test_shrinking_sketch_gives_same_result_as_computing_smaller_sketch_directly():
    values = np.random.default_rng(0).standard_normal(70_000)
    np.testing.assert_allclose(folded(Sketch(70_000)(values), 32), Sketch(70_000, dim=32)(values), atol=1e-9)


def member(index, round, declared):
    return Member(peer_id=f"{index}", peer_index=index, round=round, summary=declared)


def test_distance_uses_latest_round_reported_by_half_of_members():
    declared = summaries(states(5))
    early = [member(index, 7, declared[index]) for index in range(3)]
    assert MembershipView((*early, member(3, 8, declared[3]))).consensus_distance == ConsensusDistance(
        7, relative_consensus_distance(declared[:3], num_peers=4)
    )
    both = MembershipView((*early[:2], member(2, 8, declared[2]), member(3, 8, declared[3])))
    assert both.consensus_distance == ConsensusDistance(8, relative_consensus_distance(declared[2:4], num_peers=4))


def test_distance_is_unknown_with_too_few_summaries():
    declared = summaries(states(5))
    assert (
        MembershipView().consensus_distance is MembershipView((member(0, 7, declared[0]),)).consensus_distance is None
    )
    assert MembershipView((member(0, 7, declared[0]), member(1, 7, b""))).consensus_distance is None
    assert MembershipView(tuple(member(index, index, declared[index]) for index in range(5))).consensus_distance is None


def test_distance_ignores_joining_and_departed_peers():
    declared = summaries(states(2))
    new = Member(peer_id="8", peer_index=8, round=19, from_round=20)
    gone = [replace(member(index, 9, b""), left=True) for index in (5, 6, 7)]
    view = MembershipView((member(0, 9, declared[0]), member(1, 9, declared[1]), new, *gone))
    assert view.consensus_distance == ConsensusDistance(9, relative_consensus_distance(declared, num_peers=2))
