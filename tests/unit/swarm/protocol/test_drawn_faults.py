"""Joins, freezes, cuts and deaths on limited links, in the simulation. `benchmarks/simulation.py` runs more seeds."""

import pytest

from benchmarks.support.drawn_faults import FaultRun, draw_faults

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("seed", [2, 4, 16, 20, 23, 25, 35, 67, 76, 97, 140, 548])
def test_faults_cost_the_larger_side_neither_work_nor_references(seed):
    assert FaultRun(draw_faults(seed), seed=seed).findings == {}
