"""What the schedules send with the default compression, also after their members have changed."""

import pytest

from benchmarks.support.simulation.runner import simulated
from tests.unit.simulation.loops import Training, slow

pytestmark = pytest.mark.thorough

SIZE = 2**14  # a smaller model gets more bits, because they cost no time


def bits_since(training, at_s):
    assert training.outcomes_since(at_s) == {("averaged", ())}
    return {report.bits for trainer in training.living for report in trainer.reports_since(at_s)}


@pytest.mark.parametrize(
    ("gossip", "bits"),
    [
        ({"schedule": "ring"}, 4),
        ({"schedule": "local"}, 4),
        slow({"schedule": "local", "cross_every": 1}, 4),
        slow({"schedule": "local", "cross_every": 10}, 4),
        slow({"schedule": "local", "fragments": 2, "compression": "4bit"}, 4),
        ({"schedule": "random"}, 32),
    ],
    ids=str,
)
@simulated
def test_lasting_groups_send_four_bits_and_random_groups_float32(gossip, bits):
    training = Training([0.5] * 5, size=SIZE, group_size=2, peers_per_node=2, **gossip)
    training.run(40)  # the first round of each group has two bits
    assert bits_since(training, training.now_s - 15) == {bits}


@simulated
def test_local_groups_leave_their_node_in_every_fourth_round():
    training = Training([0.5] * 4, size=SIZE, schedule="local", peers_per_node=2)
    training.run(10)
    for trainer in training.trainers:
        node = (0, 1) if trainer.index < 2 else (2, 3)
        assert len(trainer.reports) > 12
        for report in trainer.reports:
            assert report.group == ((0, 1, 2, 3) if report.round % 4 == 3 else node)


@pytest.mark.slow
@pytest.mark.parametrize(("schedule", "bits"), [("ring", 4), ("local", 4), ("random", 32)])
@simulated
def test_swarm_that_outgrows_one_group_and_shrinks_again_keeps_averaging(schedule, bits):
    training = Training([0.5] * 3, size=SIZE, schedule=schedule, group_size=3, peers_per_node=2)
    training.run(15)
    assert bits_since(training, training.now_s - 5) == {4}

    training.add(0.5)
    training.run(50)
    assert bits_since(training, training.now_s - 10) == {bits}

    training.machines[0].kill()
    training.run(60)
    assert bits_since(training, training.now_s - 10) == {4}
