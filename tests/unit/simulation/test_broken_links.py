"""Some pairs of peers cannot reach each other, while all others can."""

import pytest
import torch

from benchmarks.support.simulation.runner import simulated
from tests.unit.simulation.loops import Training, slow

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("cut_s", [slow(5), 15])
@simulated
def test_peer_whose_links_return_one_by_one_does_not_split_the_others(cut_s):
    training = Training([0.5] * 6, compression="4bit")
    training.run(3)
    *healthy, victim = training.trainers
    training.cut([victim.machine], cut_s)
    training.cut([victim.machine], cut_s + 6, from_only=[each.machine for each in healthy[-2:]])
    training.run(cut_s + 20)

    groups = [{*report.group} for each in healthy for report in each.reports if report.outcome == "averaged"]
    assert all(group >= {each.index for each in healthy} for group in groups)
    assert victim.index in groups[-1]
    assert {line.machine for line in training.notices("missed_rounds")} <= {victim.machine.number}


def break_link(training, one, other, for_s=10_000):
    training.cut([training.trainers[one].machine], for_s, from_only=[training.trainers[other].machine])


def share_work(trainer):
    loader = trainer.peer.loader(range(150))
    for _ in loader.epochs(2):
        for _ in loader:
            trainer.step()


def take_steps(trainer):
    while trainer.peer.local_step < 100:
        trainer.step()


def assert_one_result(training):
    first, *others = training.trainers
    assert all(torch.equal(each.weights, first.weights) for each in others)
    assert sum(each.peer.is_leader for each in training.trainers) == 1


@pytest.mark.parametrize("average", ["weights", "gradients"])
@simulated
def test_one_of_a_pair_sits_out_until_its_link_is_back(average):
    training = Training([0.5] * 4, average=average)
    training.run(3)
    break_link(training, 0, 2, for_s=20)
    training.run(19)

    group = training.trainers[1].reports[-1].group
    (unlinked,) = {0, 2} - {*group}
    assert {1, 3} < {*group}
    for index in group:
        assert {report.group for report in training.trainers[index].reports_since(training.now_s - 5)} == {group}
    assert {line.text.split(",")[0] for line in training.notices("unreachable_peer")} == {
        "peer-00 and peer-02 cannot reach each other"
    }

    training.run(25)
    assert all(each.reports[-1].group == (0, 1, 2, 3) for each in training.trainers)
    assert {line.machine for line in training.notices("missed_rounds")} <= {unlinked}


@pytest.mark.parametrize(
    ("script", "gossip"),
    [
        (share_work, {}),
        slow(share_work, {"average": "gradients"}),
        slow(take_steps, {"equal_steps": True}),
        slow(take_steps, {"average": "gradients"}),
        slow(share_work, {"compression": "none", "steps": 4}),
    ],
)
@simulated
def test_peer_that_sits_out_to_the_end_gets_the_result(script, gossip):
    training = Training([0.2] * 3, script=script, **gossip)
    training.run(3)
    break_link(training, 0, 1)
    training.wait_until_all_end(within_s=50)
    assert_one_result(training)


@pytest.mark.slow
@simulated
def test_peer_with_several_broken_links_sits_out_alone():
    training = Training([0.5] * 5, script=share_work)
    training.run(3)
    break_link(training, 0, 3)
    break_link(training, 0, 4)
    training.run(20)
    assert training.trainers[4].reports[-1].group == (1, 2, 3, 4)

    training.wait_until_all_end(within_s=35)
    assert_one_result(training)
    assert training.trainers[0].steps[-1][0] < 25, "it has left the work to the others"


@simulated
def test_peer_that_cannot_follow_the_gradients_ends_with_the_others():
    training = Training([0.2] * 3, script=share_work, average="gradients")
    training.run(3)
    break_link(training, 0, 2)
    training.run(12)
    training.trainers[2].pause(25)
    training.wait_until_all_end(within_s=35)
    assert_one_result(training)
