"""The seconds of a trial leave out evaluations, but no training and no round."""

import math
import time
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from ray_gossip.config.emulate import EmulateConfig
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import ClockReading
from ray_gossip.loop.compute_timer import ComputeTimer
from ray_gossip.loop.link_check import LinkCheck
from ray_gossip.loop.training_clock import TrainingClock
from ray_gossip.migrations.sweeps import upgrade_result
from ray_gossip.tuning.metrics import Scores
from ray_gossip.tuning.swarm_clock import SwarmClock, join_clocks
from ray_gossip.tuning.trial import metrics_of_earlier_attempts
from tests.unit.telemetry_records import a_swarm, fold, progress, report

CPU = torch.device("cpu")


@pytest.fixture
def loop(monkeypatch):
    """A loop whose time passes only when the test says so. It has taken three steps of a second."""
    loop = SimpleNamespace(now=0.0, timer=ComputeTimer())
    loop.clock = TrainingClock(loop.timer)
    for name in ("time", "monotonic", "perf_counter"):
        monkeypatch.setattr(time, name, lambda: loop.now)
    monkeypatch.setattr("ray_gossip.loop.compute_timer.core_wait_s", lambda: 0.0)
    for _ in range(3):
        step(loop, 1)
    return loop


def step(loop, seconds, *, allreduce_s=None):
    """Returns the time on the clock. A round begins after each step."""
    loop.now += seconds
    loop.timer.end_step(CPU)
    if allreduce_s:
        loop.clock.record_rounds([replace(report(0, 1), wall_time=loop.now, allreduce_s=allreduce_s, blocked_s=0)])
    loop.clock.end_step(CPU, round_sent_at_s=loop.now)
    loop.timer.begin_step(CPU)
    return loop.clock.reading.wall_time - loop.clock.reading.evaluation_s


@pytest.mark.parametrize("is_own_loop", [False, True])
@pytest.mark.parametrize(("allreduce_s", "counted_s"), [(0.9, 1), (4, 4)])
def test_round_takes_no_time_from_an_evaluation(loop, is_own_loop, allreduce_s, counted_s):
    loop.now += 30
    loop.clock.end_evaluation(may_have_trained=is_own_loop)
    assert step(loop, 1, allreduce_s=allreduce_s) == pytest.approx(3 + counted_s)


def test_report_within_a_step_does_not_hide_that_step(loop):
    loop.now += 0.9
    loop.clock.end_evaluation(may_have_trained=True)
    assert step(loop, 0.1) == pytest.approx(4)


@pytest.mark.parametrize(("waited_s", "stopped_s"), [(0, 4), (8, 8), (50, 8)])
def test_wait_is_left_out_only_as_far_as_another_peer_has_evaluated(waited_s, stopped_s):
    by_peer = SwarmClock().advance({0: ClockReading(100, 8, 0), 1: ClockReading(100, 0, waited_s)})
    assert join_clocks({0: 100}, by_peer, shares_work=True) == 100 - stopped_s


@pytest.mark.parametrize("shares_work", [False, True])
def test_unequal_evaluations_cost_nothing_even_if_a_peer_waits_only_later(shares_work):
    clock = SwarmClock()
    by_peer = clock.advance({0: ClockReading(18, 8, 0), 1: ClockReading(12, 2, 0)})
    assert join_clocks({0: 18, 1: 12}, by_peer, shares_work=shares_work) == 10
    by_peer = clock.advance({0: ClockReading(29, 9, 0), 1: ClockReading(29, 3, 6)})
    assert join_clocks({0: 29, 1: 29}, by_peer, shares_work=shares_work) == 20


@pytest.mark.parametrize(("stored", "evaluation_s"), [({"evaluation_s": 1.0}, 7), ({}, math.nan)])
def test_resumed_trial_leaves_out_evaluations_and_marks_stored_seconds_that_include_them(stored, evaluation_s):
    result = upgrade_result({"config": {}, "local_step": 5, "train_s": 20.0, **stored})
    before = metrics_of_earlier_attempts([result], None, saved_at=0.0)
    state = a_swarm(1)
    fold(state, [progress(0, 1, wall_time=1000), replace(progress(0, 9, wall_time=1010), clock=ClockReading(1010, 6))])

    metrics = Scores(state, before=before).compute_trial_metrics(local_step=9)
    assert metrics["train_s"] == 20 + 4
    assert metrics["evaluation_s"] == pytest.approx(evaluation_s, nan_ok=True)


@pytest.mark.parametrize(("fastest_s", "num_notices"), [(1.1, 0), (2.0, 1)])
def test_link_that_never_nears_its_rate_says_so_once(fastest_s, num_notices):
    notices = []
    check = LinkCheck(EmulateConfig(mbit_per_s=80), Notifier(notices.append))
    for seconds in [3, 3, fastest_s] * 5:
        check.record_round(replace(report(0, 1), bytes_sent=10**7, allreduce_s=seconds))
    assert ["only 40 of the 80 Mbit/s" in each.text for each in notices] == [True] * num_notices
