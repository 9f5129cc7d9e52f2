"""A peer joins while members that it has heard of are dead."""

import pytest

from benchmarks.support.simulation.runner import simulated
from tests.unit.simulation.loops import Training, slow

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("average", ["weights", slow("gradients")])
@simulated
def test_replacements_do_not_wait_for_machines_that_have_just_vanished(average):
    training = Training([1.0] * 3, average=average)
    training.run(5)
    for number in range(4):
        training.trainers[number].machine.kill(with_machine=True)
        training.run(2)
        replacement = training.add(1.0)
        training.run(13)
        assert replacement.peer is not None

    assert training.wait_until(lambda: replacement.steps, within_s=10)
    assert float(replacement.weights.mean()) > 15, "the model has outlived all founders"
