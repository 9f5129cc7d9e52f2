"""A slow or late peer listens to the rounds of its groups, so it neither holds them up nor loses their references."""

import random
from statistics import fmean

import pytest

from benchmarks.support.simulation.runner import simulated
from tests.unit.simulation.loops import NOISE, Training, listened_rounds, slow

pytestmark = pytest.mark.thorough

STEP_S = 0.2


def start(slowness, **gossip):
    return Training([STEP_S * each for each in slowness], **gossip)


def listened_axes(listener, training, num_axes):
    return {round % num_axes for round in listened_rounds(listener, training.trainers)}


@pytest.mark.parametrize(
    ("slowness", "group_size", "alpha", "max_spread"),
    [
        ([1, 1, 1, 5], 2, 1.0, 20),
        slow([1, 1, 5, 5], 2, 0.5, 60),  # 30 to 55, by how the slow steps fall on the axes; 96 if the rows never mix
        slow([1] * 8 + [5], 3, 0.5, 40),
        slow([1] * 6 + [5] * 3, 3, 1.0, 20),
        slow([1] * 6 + [1.9] * 3, 3, 1.0, 20),
        slow([1, 1, 3.9] * 3, 3, 0.5, 40),
    ],
    ids=["one of four", "row of two", "one of nine", "row", "even row", "column"],
)
@simulated
def test_slow_peers_hold_up_no_group_and_the_swarm_keeps_their_steps(slowness, group_size, alpha, max_spread):
    training = start(slowness, group_size=group_size, alpha=alpha)
    trainers, spreads = training.trainers, []
    for _ in range(160):
        training.run(STEP_S)
        weights = [float(each.weights.mean()) for each in trainers]
        spreads.append(max(weights) - min(weights))
    assert len(trainers[0].reports) > 0.7 * len(trainers[0].steps) > 0.7 * 130
    assert {(each.outcome, len(each.group)) for peer in trainers for each in peer.reports} == {("averaged", group_size)}
    assert fmean(spreads[80:]) < max_spread  # it rises and falls between the rounds of a slow peer

    # The swarm's mean is off while only some members have applied a round, so the models first come together.
    training.is_learning, num_steps = False, fmean(len(each.steps) for each in trainers)
    training.run(80 * STEP_S)
    assert fmean(float(each.weights.mean()) for each in trainers) == pytest.approx(num_steps, rel=0.03)


@simulated
def test_peer_that_is_late_once_listens():
    training = start([1] * 4, group_size=2)
    training.run(4)
    training.trainers[1].pause(4 * STEP_S)
    training.run(3)
    assert listened_axes(training.trainers[1], training, 2) == {0, 1}
    assert training.outcomes_since(0) == {("averaged", ())}


@pytest.mark.parametrize(("steps", "listens"), [("auto", True), (2, False)])
@simulated
def test_late_member_costs_no_round_and_packets_only_if_it_cannot_listen(steps, listens):
    training = start([0.5] * 3, steps=steps, compression="4bit")
    training.run(4)
    training.trainers[2].pause(1)
    assert (training.count_packets(2) == 0) == listens
    assert training.count_packets(2) == 0
    assert {(each.outcome, each.group) for peer in training.trainers for each in peer.reports} == {
        ("averaged", (0, 1, 2))
    }


@pytest.mark.slow
@simulated
def test_listed_ring_sends_few_bits_and_its_slow_peer_listens():
    training = start([1, 1, 1, 5], groups=[[[0, 1], [2, 3]], [[1, 2], [3, 0]]], size=2**19)
    training.run(6)
    assert {each.bits <= 4 for each in training.trainers[0].reports} == {True}
    assert listened_axes(training.trainers[3], training, 2) == {0, 1}


@pytest.mark.slow
@pytest.mark.parametrize("gossip", [{}, {"group_size": 2, "alpha": 0.5}, {"compression": "none"}], ids=str)
@simulated
def test_peer_that_returns_from_a_long_pause_sets_nobody_back(gossip):
    training = start([1] * 4, **gossip)
    away, other, *_ = training.trainers
    training.run(2)
    away.pause(120 * STEP_S)
    training.run(150 * STEP_S)
    for trainer in training.trainers:
        assert float(trainer.weights.mean()) == pytest.approx(len(other.steps), abs=12), "a plain mean loses 30 steps"


@pytest.mark.slow
@pytest.mark.search(0)
@pytest.mark.parametrize(("num_peers", "group_size", "num_axes"), [(4, 16, 1), (4, 2, 2), (8, 2, 3)])
@simulated
def test_references_never_split_while_listeners_die_hang_and_return(seed, num_peers, group_size, num_axes):
    """Peers whose references differ would stay apart by that difference, however often they average."""
    rng = random.Random(seed)
    slowness = rng.sample([2] * (num_peers - 2) + [5, 10], k=num_peers)
    training = start(slowness, group_size=group_size, alpha=rng.choice([1.0, 0.7]))
    listeners = [each for each in training.trainers if each.step_s > 2 * STEP_S]
    training.run(12)
    assert set().union(*(listened_axes(each, training, num_axes) for each in listeners)) == {*range(num_axes)}

    for fault in rng.sample(["death", "broken connection", *["freeze", "pause"] * 2], k=5):
        training.run(rng.uniform(0, 3))  # to any point of a round
        victim = rng.choice(listeners)
        if fault == "death":
            victim.machine.kill(with_machine=rng.random() < 0.5)
        elif fault == "broken connection":
            victim.machine.break_connections()
        else:
            getattr(victim, fault)(rng.choice([0.1, 1.0, 4.0, 15.0]))
    training.run(20)

    training.is_learning = False
    training.run(80)
    assert training.outcomes_since(training.now_s - 10) == {("averaged", ())}
    first, *others = training.living
    assert max(float((each.weights - first.weights).abs().mean()) for each in others) < NOISE / 100
