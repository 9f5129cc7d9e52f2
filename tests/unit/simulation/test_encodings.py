"""What groups send on links of different rates, and how they keep their references."""

import time
from unittest import mock

import pytest

from benchmarks.support.simulation.network import Link
from benchmarks.support.simulation.runner import simulated
from ray_gossip.swarm.codec.codec import Codec
from tests.unit.simulation.loops import Training, share_averaged

pytestmark = pytest.mark.thorough

SIZE, STEP_S = 2**17, 1.0


def link(uncompressed_steps):
    """Returns a link on which twice the weights take so many steps."""
    return Link(2 * 32 * SIZE / 1e6 / (uncompressed_steps * STEP_S))


def start(num_peers, uncompressed_steps, **gossip):
    links = {index: link(uncompressed_steps.get(index, 0.2)) for index in range(num_peers)}
    return Training([STEP_S] * num_peers, links=links, size=SIZE, low_rank=False, **gossip)


def averaged_since(trainer, at_s):
    return [each for each in trainer.reports_since(at_s) if each.outcome == "averaged"]


def sent_bits(report):
    return report.bits * report.fragment_share


@simulated
def test_each_group_sends_what_its_slowest_link_allows():
    training = start(4, {0: 20}, group_size=2)
    training.run(40)
    recent = [each for trainer in training.trainers for each in trainer.reports_since(training.now_s - 15)]
    assert {sent_bits(each) for each in recent if 0 in each.group} == {2}
    assert {sent_bits(each) for each in recent if 0 not in each.group} == {4}


@pytest.mark.slow
@simulated
def test_very_slow_link_keeps_its_references_when_a_peer_joins():
    training = start(7, {6: 25}, group_size=4)
    for uncompressed_steps in (50, 100, 200):  # a whole first round would silence it, and it would be left out
        training.run(8)
        training.machines[6].link = link(uncompressed_steps)
    training.run(8)
    joined_at_s = training.now_s
    training.add(STEP_S, link(0.2))
    training.run(80)
    averaged = averaged_since(training.trainers[6], joined_at_s)
    assert len(averaged) > 80 / 8
    assert {each.bits for each in averaged} == {2}
    assert any(7 in each.group for each in averaged[-2:])


@pytest.mark.slow
@simulated
def test_very_slow_link_builds_references_in_fragments_and_keeps_averaging():
    training = start(8, {0: 200}, group_size=4)
    training.run(30)
    died_at_s = training.now_s
    for machine in training.machines[1:3]:  # the others form another grid
        machine.kill()
    training.run(900)
    averaged = averaged_since(training.trainers[0], died_at_s)
    assert len(averaged) > 900 / 4

    assert {each.fragment_share for each in averaged if each.bits == 32} == {1 / 32}
    assert averaged[-1].bits == 2
    fewest_steps = min(len(each.steps) for each in training.living)
    assert fewest_steps * STEP_S > 0.9 * training.now_s, "nobody waits for that link"


@pytest.mark.slow
@simulated
def test_swarm_on_mixed_links_keeps_its_groups_and_its_speed_through_a_death():
    training = start(16, {0: 20, 7: 5, 14: 5}, group_size=4)
    training.run(40)
    before = {each: {frozenset(report.group) - {3} for report in each.reports[-4:]} for each in training.trainers}
    training.machines[3].kill()
    training.run(50)

    for trainer in training.living:
        recent = trainer.reports_since(training.now_s - 30)
        assert {frozenset(each.group) for each in recent} == before[trainer]
        assert max(each.allreduce_s for each in recent) < 2 * STEP_S
        assert len(trainer.steps) > 0.9 * 90
    assert share_averaged([each for trainer in training.living for each in trainer.reports]) >= 0.95


@simulated
def test_none_of_several_equal_links_is_called_slower_than_the_others():
    training = Training([0.5] * 4, links=dict.fromkeys(range(4), Link(0.2)), size=SIZE // 2)
    training.run(55)
    assert len(training.trainers[0].reports) > 96, "so many decide"
    assert training.notices("slow_link") == []


@pytest.mark.slow
@simulated
def test_only_groups_without_a_member_of_a_slow_group_wait():
    groups = [[[0, 1, 2], [3, 4]], [[0, 1, 2], [3, 4]], [[2, 3], [4, 5]]]
    training = Training([STEP_S] * 6, links={5: Link(0.1)}, size=SIZE, groups=groups, low_rank=False)
    training.run(200)

    reports = [each for trainer in training.trainers for each in averaged_since(trainer, 0)]
    assert {each.group for each in reports if each.staleness_steps == 0} == {(0, 1, 2), (2, 3)}
    assert len(training.trainers[4].steps) > 0.8 * 200


@pytest.mark.slow
@simulated
def test_joiner_whose_host_replays_more_slowly_than_gpus_train_still_averages_soon():
    replay = Codec.apply_missed_round

    def replay_in_four_steps(*arguments):
        time.sleep(0.04)
        replay(*arguments)

    with mock.patch.object(Codec, "apply_missed_round", replay_in_four_steps):
        training = Training([0.01] * 2, size=2**14, compression="4bit", steps=1)
        training.run(1)
        joiner = training.add(0.01, Link(50, 0.001))
        assert training.wait_until(lambda: averaged_since(joiner, 0), within_s=6)
    assert training.trainers[0].longest_gap_s < 0.1
