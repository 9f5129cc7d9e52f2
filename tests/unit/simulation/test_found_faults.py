"""Scenarios in which the search has found a fault. They are written out, so that a change of the draw keeps them."""

import pytest

from benchmarks.support.search.invariants import find_violations
from benchmarks.support.search.run import Run
from benchmarks.support.search.scenarios import Event, Scenario
from benchmarks.support.simulation.runner import simulate

pytestmark = pytest.mark.slow


def violations(scenario, *, seed):
    return simulate(lambda: find_violations(Run(scenario)), seed=seed)


def test_joiners_that_count_dead_members_do_not_dilute_the_work_of_the_last_founder():
    events = (
        Event("replacement", "majority", "download", 9.3, 25.0, victims=(2, 7, 0, 4, 5, 3, 6)),
        Event("cut", "majority", "download", 12.42, 25.0, victims=(1,)),
    )
    settings = {"message": "2bit", "pace": "exact rounds", "optimizer": "Adam", "links": "slow", "latency": "far"}
    scenario = Scenario(peers=8, events=events, steps_s=(1.04,) * 8, slow_mbit_per_s=4.0, **settings)
    assert violations(scenario, seed=153) == []
