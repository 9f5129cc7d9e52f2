"""The promises of docs/fault-tolerance.md, with default settings."""

import pytest

from benchmarks.support.search.invariants import find_violations
from benchmarks.support.search.promises import find_leaders
from benchmarks.support.search.run import Run
from benchmarks.support.search.scenarios import Event, Scenario
from benchmarks.support.simulation.runner import simulated
from tests.unit.simulation.loops import slow

pytestmark = pytest.mark.thorough


def strike(kind, *victims, at_s=8.3, for_s=25.0):
    return Event(kind, "minority", "any", at_s, for_s, victims)


def run_without_violation(*events, steps_s=(0.8,) * 3, **settings):
    run = Run(Scenario(peers=len(steps_s), steps_s=steps_s, events=events, slow_mbit_per_s=0.25, **settings))
    assert find_violations(run) == []
    return run


@pytest.mark.parametrize("mode", ["weights", slow("gradients")])
@simulated
def test_peers_that_end_early_do_not_lead(mode):
    run = run_without_violation(strike("early end", 0, 1), steps_s=(1.5,) * 4, mode=mode, duration_s=90.0)

    assert [each.outcome for each in run.peers] == ["partial", "partial", "averaged", "averaged"]
    assert find_leaders(run) in ([run.peers[2]], [run.peers[3]])


@pytest.mark.parametrize("kind", ["cut", slow("death"), slow("NaN"), slow("wave")])
@simulated
def test_lost_training_is_repeated_on_a_slow_link(kind):
    run = run_without_violation(strike(kind, 0, at_s=20.3), links="slow")

    (leader,) = find_leaders(run)
    assert leader.model.samples.min() > 0.05
    assert run.samples.total() < 1.25 * run.num_samples


@pytest.mark.slow
@simulated
def test_work_of_peers_that_all_die_during_the_evaluation_of_the_last_is_repeated():
    events = strike("evaluation", 0, at_s=8.3, for_s=60.0), strike("death", 1, 2, at_s=55.3)
    run = run_without_violation(*events, duration_s=90.0)

    assert find_leaders(run)[0].model.samples.min() > 0.05


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["weights", "gradients"])
@pytest.mark.parametrize("pause_s", [20.0, 60.0])
@simulated
def test_long_first_step_and_last_evaluation_drop_nothing(mode, pause_s):
    events = strike("long first step", 0, for_s=pause_s), strike("evaluation", 1, at_s=95.0, for_s=pause_s)
    run = run_without_violation(*events, mode=mode, duration_s=80.0 if pause_s < 30 else 50.0)

    assert not run.swarm.notices("missed_rounds")
    assert find_leaders(run)[0].model.samples.min() > 0.05


@pytest.mark.slow
@simulated
def test_training_is_repeated_if_a_broken_link_has_split_the_group():
    events = strike("NaN", 2, at_s=20.59), Event("broken link", "one", "download", 22.04, 25.0, (1,))
    run_without_violation(*events, steps_s=(0.462, 0.123, 1.233), speeds=10, latency="far")
