"""Some pairs of peers cannot reach each other, while all others can."""

import pytest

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
