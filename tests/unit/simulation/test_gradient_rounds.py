"""Rounds that carry gradients, with deaths, pauses, broken connections and partitions."""

import random

import pytest

from benchmarks.support.simulation.network import Link
from benchmarks.support.simulation.runner import simulated
from ray_gossip.swarm.protocol.membership import DEAD_S
from tests.unit.simulation.loops import Training, slow

pytestmark = [pytest.mark.thorough, pytest.mark.parametrize("seed", [0, slow(1)])]

STEP_S = 0.25
FAR = Link(latency_s=0.04)  # a round takes about as long as a step, so half of the faults strike one


def start(seed, num_peers=3, *, quorum=2, **gossip):
    """Returns the swarm at a drawn moment, and its peers in a drawn order."""
    rng = random.Random(seed)
    steps_s = [STEP_S * rng.uniform(0.5, 1.5) for _ in range(num_peers)]
    links = dict.fromkeys(range(num_peers), FAR)
    training = Training(steps_s, links=links, average="gradients", min_group_size=quorum, **gossip)
    training.run(rng.uniform(2, 3))
    return training, rng.sample(training.trainers, num_peers)


def assert_one_model(training):
    """All live peers train together, and have had the same weights after each of their latest steps."""
    living = training.living
    step = min(each.peer.local_step for each in living)
    assert max(each.peer.local_step for each in living) <= step + 1
    sums_by_step = [{number: total for _, number, total in each.steps} for each in living]
    assert len({(sums[step - 2], sums[step - 1]) for sums in sums_by_step}) == 1
    for trainer in living:
        assert {*trainer.reports[-1].group} == {each.index for each in living}
        assert trainer.steps[-1][0] > training.now_s - 2
        assert float(trainer.weights.mean()) == pytest.approx(trainer.peer.local_step, abs=0.5), "each mean counts once"


def has_downloaded_model(trainer):
    return trainer.calls["OfferRequest"] > 0


def group_sizes(trainers):
    return {len(each.group) for trainer in trainers for each in trainer.reports}


@simulated
def test_healthy_rounds_need_only_their_headers(seed):
    training, _ = start(seed)
    training.run(3)  # each peer announces its speed once
    assert training.count_packets(5) < 10
    assert_one_model(training)


@pytest.mark.parametrize(("with_machine", "max_gap_s"), [(False, 2.0), (True, 2 * DEAD_S)])
@simulated
def test_others_pause_briefly_after_a_kill_and_await_a_silent_machine_until_it_is_dead(seed, with_machine, max_gap_s):
    training, (victim, *others) = start(seed)
    victim.machine.kill(with_machine=with_machine)
    training.run(max_gap_s + 5)
    assert_one_model(training)
    assert max(each.longest_gap_s for each in others) < max_gap_s
    assert not any(map(has_downloaded_model, others))


@simulated
def test_short_freeze_costs_no_gradient(seed):
    training, trainers = start(seed)
    trainers[0].freeze(7)
    training.run(11)
    assert_one_model(training)
    assert group_sizes(trainers) == {3}


@pytest.mark.parametrize("fault", ["freeze", "pause"])
@simulated
def test_peer_takes_the_model_after_a_long_pause_and_never_steps_alone(seed, fault):
    training, (victim, *others) = start(seed, max_pause_s=15)
    getattr(victim, fault)(25)
    training.run(34)
    assert_one_model(training)
    assert has_downloaded_model(victim)
    assert min(group_sizes([victim])) > 1
    assert not any(map(has_downloaded_model, others))


@simulated
def test_peer_replays_a_few_missed_means_instead_of_taking_a_model(seed):
    training, (victim, *others) = start(seed, max_pause_s=5)
    for trainer in others:
        trainer.step_s = 1.0
    victim.pause(10)
    training.run(22)
    assert_one_model(training)
    assert sum(victim.index not in each.group for each in others[0].reports) > 1
    assert [number for _, number, _ in victim.steps] == [*range(1, len(victim.steps) + 1)]
    assert not has_downloaded_model(victim)


@simulated
def test_new_peers_take_the_model_after_a_death(seed):
    training, (victim, *others) = start(seed)
    victim.machine.kill()
    newcomers = [training.add(STEP_S, FAR) for _ in range(2)]
    training.run(20)
    assert_one_model(training)
    assert all(map(has_downloaded_model, newcomers))
    assert not any(map(has_downloaded_model, others))


@simulated
def test_members_of_a_split_round_get_its_mean_from_the_others(seed):
    training, trainers = start(seed)
    for victim in trainers:
        for delay_s in (0.04, 0.085, 0.1, 0.15):
            victim.break_connections_after_next_mean(delay_s)
            training.run(3)
    training.run(4)
    assert_one_model(training)
    assert any(each.calls["PartRequest"] for each in trainers)
    assert not any(map(has_downloaded_model, trainers))
    assert group_sizes(trainers) == {3}


@simulated
def test_healed_partition_ends_with_the_model_that_has_more_members(seed):
    training, trainers = start(seed, 5)
    smaller, larger = trainers[:2], trainers[2:]
    training.cut([each.machine for each in smaller], 30)
    for trainer in trainers:
        trainer.step_s = 2.0 if trainer in larger else 0.5
    training.run(29)
    assert {*smaller[0].reports[-1].group} == {each.index for each in smaller}

    training.run(30)
    assert_one_model(training)
    assert all(map(has_downloaded_model, smaller))
    assert not any(map(has_downloaded_model, larger))


@pytest.mark.parametrize("num_cut_off", [1, slow(2)], ids=["one side", "both sides"])
@simulated
def test_side_below_the_quorum_takes_no_step_until_the_partition_heals(seed, num_cut_off):
    training, trainers = start(seed, 4, quorum=3)
    below = trainers[:num_cut_off]
    training.cut([each.machine for each in below], 15)
    training.run(34)
    assert_one_model(training)
    assert min(group_sizes(trainers)) >= 3
    assert all(each.longest_gap_s > 14 for each in below)


@pytest.mark.slow
@simulated
def test_any_sequence_of_faults_ends_with_one_model(seed):
    training, founders = start(seed, 5)
    rng = random.Random(seed)
    for _ in range(10):
        machine = rng.choice([each.machine for each in founders if each.machine.is_running])
        match rng.choice(["death", "freeze", "join", "cut", "broken connection"]):
            case "death" if sum(each.machine.is_running for each in founders) > 3:
                machine.kill(with_machine=rng.random() < 0.3)
            case "freeze":
                machine.freeze(rng.uniform(0, 20))
            case "join":
                training.add(STEP_S, FAR)
            case "cut":
                training.cut(rng.sample(training.running, 2), rng.uniform(0, 20))
            case "broken connection":
                machine.break_connections()
        training.run(rng.choice([0.3, 10]) * rng.random())
    training.run(70)
    assert_one_model(training)
