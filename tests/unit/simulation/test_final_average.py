"""How long the final average waits. `swarm/protocol/test_final_average.py` tests its tree, on larger swarms."""

import random
import time

import pytest
import torch

from benchmarks.support.simulation.network import Link
from benchmarks.support.simulation.runner import simulated
from ray_gossip.events.causes import Code
from ray_gossip.swarm.codec.final_values import FinalValues
from ray_gossip.swarm.protocol import final_average
from tests.unit.simulation.loops import Training, named

pytestmark = pytest.mark.thorough


def take_three_steps(trainer):
    for _ in range(3):
        trainer.step()
    trainer.trained = trainer.weights.clone()


def assert_exact_mean(trainers, causes=()):
    mean = torch.stack([each.trained for each in trainers]).mean(0)
    for trainer in trainers:
        assert (trainer.peer.final.outcome, named(trainer.peer.final.causes)) == ("averaged", list(causes))
        assert torch.equal(trainer.weights, trainers[0].weights)
        torch.testing.assert_close(trainer.weights, mean)


@simulated
def test_peers_with_their_own_data_that_end_early_leave_the_lead_to_the_last():
    def script(trainer):
        for _ in range(40 if trainer.index == 2 else 5):
            trainer.step()

    training = Training([0.5] * 3, script=script, swarm={"final_s": 10})
    training.wait_until_all_end()
    assert [each.peer.final.outcome for each in training.trainers] == ["partial", "partial", "alone"]
    assert [each.peer.is_leader for each in training.trainers] == [False, False, True]


@simulated
def test_final_average_waits_for_slower_peer():
    training = Training([15.0, 0.1, 0.1], script=take_three_steps, steps=1000, compression="none")
    training.wait_until_all_end(within_s=50)
    assert_exact_mean(training.trainers)


@simulated
def test_peer_missing_final_deadline_is_reported_late_and_finishes_alone():
    options = {"steps": 1000, "compression": "none", "swarm": {"final_s": 5.0}}
    training = Training([15.0, 0.1, 0.1], script=take_three_steps, **options)
    late, *others = training.trainers
    assert training.wait_until(lambda: training.living == [late], within_s=10)
    assert_exact_mean(others, [(Code.TOO_LATE, 0)])

    training.wait_until_all_end(within_s=50)
    assert late.peer.final.outcome == "alone"
    assert torch.equal(late.weights, late.trained)


@simulated
def test_majority_that_misses_the_deadline_does_not_report_a_second_result():
    options = {"steps": 1000, "compression": "none", "swarm": {"final_s": 5.0}}
    training = Training([15.0, 15.0, 15.0, 0.1, 0.1], script=take_three_steps, **options)
    training.wait_until_all_end(within_s=60)
    assert [each.peer.final.outcome for each in training.trainers] == ["partial"] * 3 + ["averaged"] * 2
    assert [each.index for each in training.trainers if each.peer.is_leader] == [3]


@pytest.mark.search(0, 35)
@simulated
def test_tree_of_three_levels_waits_for_no_member_that_has_withdrawn(seed):
    """A member withdraws from a step if it learns that another one holds the same partial mean."""
    draw, begin_step = random.Random(seed), FinalValues.begin_step

    def begin_as_with_a_large_model(*arguments):
        time.sleep(1.0)
        return begin_step(*arguments)

    final_average.ARITY, FinalValues.begin_step = 2, begin_as_with_a_large_model
    links = {index: Link(latency_s=draw.choice([0.001, 0.01, 0.05])) for index in range(5)}
    training = Training([0.1] * 5, script=take_three_steps, links=links, steps=1000, compression="none")
    training.wait_until_all_end(within_s=20)
    assert_exact_mean(training.trainers)


@simulated
def test_transfer_that_advances_is_not_aborted_however_long_it_takes():
    links = dict.fromkeys(range(3), Link(mbit_per_s=0.1))  # the weights need 42 s
    options = {"steps": 1000, "compression": "none", "allreduce_s": 10.0, "swarm": {"final_s": 10.0}}
    training = Training([0.1] * 3, script=take_three_steps, links=links, size=2**17, **options)
    training.wait_until_all_end(within_s=120)
    assert training.now_s > 42
    assert_exact_mean(training.trainers)
