"""Consensus control with the real state machines and schedules."""

import functools
import math

import numpy as np
import pytest

from ray_gossip.mixing.schedule import groups_for_round
from ray_gossip.mixing.simulation import average_round
from ray_gossip.mixing.spread import Sketch, consensus_distance, folded
from ray_gossip.swarm.protocol.consensus_control import (
    ConsensusDistance,
    IntervalController,
    parameter_summary,
    relative_consensus_distance,
)
from ray_gossip.swarm.protocol.members import MAX_INTERVAL_MULTIPLIER
from ray_gossip.swarm.protocol.messages import ParameterSummary
from tests.unit.members import joined_peer, member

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


class Swarm:
    """Peers whose packets arrive when `deliver` is called."""

    def __init__(self, num_peers, target):
        self.now = 0.0
        members = [member(str(index), index) for index in range(num_peers)]
        self.peers = [joined_peer(own, *members, clock=lambda: self.now, consensus_target=target) for own in members]
        self.controls = [peer.consensus_control for peer in self.peers]
        self.deliver()

    def deliver(self):
        self.now += 0.3  # beyond the pause between two batches of news
        for peer in self.peers:
            peer.advance()
        while senders := [peer.membership for peer in self.peers if peer.membership.outbox]:
            for sender in senders:
                peer_id, packet = sender.outbox.pop(0)
                self.peers[int(peer_id)].receive(sender.own.peer_id, packet)
                self.peers[int(peer_id)].advance()

    def run_round(self, round, summaries, *, late=()):
        """Returns each peer's multiplier. The summaries of the `late` peers arrive after the round has ended."""
        for index, control in enumerate(self.controls):
            if index not in late:
                control.begin_round(round, summaries[index])
        self.deliver()
        multipliers = [control.end_round() for control in self.controls]
        for index in late:
            self.controls[index].begin_round(round, summaries[index])
        self.deliver()
        return multipliers


@functools.cache
def sketching():
    """Returns the matrix of the sketch, which is linear."""
    return np.array([Sketch(SIZE)(row) for row in np.eye(SIZE)])


def train(schedule, drift, rate=falling, *, scale, target, seed=0):
    """Returns the true relative distance before each round, and the largest multiplier of any peer in it.

    Half of the summaries, at random, arrive only after their round.
    """
    rng, distances, multipliers = np.random.default_rng(seed), [], []
    values = np.tile(rng.standard_normal(SIZE), (NUM_PEERS, 1))
    swarm = Swarm(NUM_PEERS, target) if target is not None else None
    current = [1]
    since = round = 0
    for interval in range(NUM_INTERVALS):
        values = values + scale * rate(interval) * drift(rng)
        since += 1
        if since < min(current):
            continue  # else the peer that is due calls the others to the round
        distances.append(consensus_distance(values) / float(np.linalg.norm(values, axis=1).mean()))
        multipliers.append(max(current))
        if swarm is not None:
            sketches = np.einsum("ps,sd->pd", values, sketching())  # without threads, unlike @
            sent = [*map(parameter_summary, np.linalg.norm(values, axis=1), sketches)]
            current = swarm.run_round(round, sent, late=[index for index in range(1, NUM_PEERS) if rng.random() < 0.5])
        met = groups_for_round(schedule, round=round, num_members=NUM_PEERS, group_size=GROUP_SIZE, nodes=NODES)
        values = average_round(values, met)
        since, round = 0, round + 1
    return distances, multipliers


def scale_for(schedule, drift, *, distance):
    """Returns the scale at which a swarm without consensus control peaks at this distance."""
    return 1e-3 * distance / max(train(schedule, drift, scale=1e-3, target=None)[0])


@pytest.mark.thorough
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


def multipliers_after(control, distances):
    """Returns the multiplier after each round."""
    found = []
    for round, distance in enumerate(distances):
        control.on_round(ConsensusDistance(round, distance))
        found.append(control.multiplier)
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
    assert multipliers_after(IntervalController(1.0), distances)[-len(last) :] == last


@pytest.mark.parametrize("nothing", [None, ConsensusDistance(39, 0.2), ConsensusDistance(99, math.nan)])
def test_interval_multiplier_resets_if_consensus_distance_is_unknown_for_several_rounds(nothing):
    control = IntervalController(1.0)
    multipliers_after(control, CALM)
    seen = []
    for _ in range(6):
        control.on_round(nothing)
        seen.append(control.multiplier)
    assert seen == [8, 8, 8, 1, 1, 1]


def test_joining_peer_adopts_interval_multiplier_of_swarm():
    joining_peer = joined_peer(member("B", 1), member("A", 0, interval_multiplier=4), consensus_target=1.0)
    assert joining_peer.consensus_control.end_round() == 4


def states(num_peers, size=5000):
    """Peers that are 1 % of their norm apart [num_peers, size]."""
    rng = np.random.default_rng(0)
    common, own = rng.standard_normal(size), rng.standard_normal((num_peers, size))
    return (common + 0.01 * own).astype(np.float32)


def summaries(values):
    sketch = Sketch(values.shape[1])
    return [parameter_summary(np.linalg.norm(row.astype(np.float64)), sketch(row)) for row in values]


def test_distance_can_be_estimated_from_half_of_peers():
    sent = summaries(states(16))
    assert relative_consensus_distance(sent, num_peers=16) == pytest.approx(0.01, rel=0.15)
    assert relative_consensus_distance(sent[::2], num_peers=16) == pytest.approx(0.01, rel=0.2)


@pytest.mark.parametrize("state", [states(1), np.zeros((1, 10), dtype=np.float32)])
def test_identical_peers_have_zero_distance(state):
    assert relative_consensus_distance(summaries(np.tile(state, (4, 1))), num_peers=4) == 0.0


@pytest.mark.parametrize("value", [math.nan, 3e38])
def test_sketch_summary_is_empty_if_parameters_are_not_finite(value):
    assert summaries(np.full((1, 100), value, dtype=np.float32)) == [b""]


def test_shrinking_sketch_gives_same_result_as_computing_smaller_sketch_directly():
    values = np.random.default_rng(0).standard_normal(70_000)
    np.testing.assert_allclose(folded(Sketch(70_000)(values), 32), Sketch(70_000, dim=32)(values), atol=1e-9)


def latest_distance(rounds, sent, *others):
    """Returns the first member's estimate, after member i has sent `sent[i]` in `rounds[i]` unless that is None."""
    members = [member(str(index), index) for index in range(len(rounds))]
    control = joined_peer(*members, *others, consensus_target=1.0).consensus_control
    for sender, round, summary in zip(members, rounds, sent, strict=True):
        if round is not None:
            control.receive(sender.peer_id, ParameterSummary(round, summary))
    return control._latest_distance()


def test_distance_uses_latest_round_reported_by_half_of_members():
    sent = summaries(states(4))
    assert latest_distance([7, 7, 7, 8], sent) == (7, relative_consensus_distance(sent[:3], num_peers=4))
    assert latest_distance([7, 7, 8, 8], sent) == (8, relative_consensus_distance(sent[2:], num_peers=4))


@pytest.mark.parametrize("rounds", [[None], [7], [7, None], [0, 1, 2, 3, 4], [7, 7, None, None, None]], ids=str)
def test_distance_is_unknown_with_too_few_summaries(rounds):
    assert latest_distance(rounds, summaries(states(len(rounds)))) is None


def test_distance_ignores_finished_and_departed_peers():
    sent = summaries(states(2))
    gone = [member("5", 5, status="left"), member("6", 6, status="dead"), member("7", 7, is_done=True)]
    assert latest_distance([9, 9], sent, *gone) == (9, relative_consensus_distance(sent, num_peers=2))
