"""The interval of `gossip.steps=auto`, and the wait for the mean."""

import threading
import time
from concurrent.futures import Future

import pytest

from ray_gossip.config import GossipConfig, parse
from ray_gossip.errors import ConfigError
from ray_gossip.gossip.pace import Cost, Pace, Waiting, resumed

STEP_S = 0.1


@pytest.mark.parametrize(
    ("num_rounds", "blocked_s", "step_s", "interval"),
    [(10, 0.001, 0.1, 1), (10, 0.02, 0.1, 10), (20, 1.0, 0.1, 500), (1, 5.0, 0.1, 2), (10, 0.0, 0.001, 50)],
    ids=["cheap rounds", "two percent", "slow rounds", "slow first round", "very fast steps"],
)
def test_the_automatic_interval_follows_the_blocked_time(num_rounds, blocked_s, step_s, interval):
    cost, local_step = Cost(), 0
    for _ in range(num_rounds):
        local_step += cost.interval
        cost.record(blocked_s=blocked_s, processor_s=0.0, local_step=local_step, usual_step_s=step_s)
    assert cost.interval == interval


def test_cpu_time_counts_if_threads_outnumber_cores(monkeypatch, tmp_path):
    def interval(waited_share):
        cost, scheduled = Cost(), tmp_path / "schedstat"
        monkeypatch.setattr("ray_gossip.gossip.pace._SCHEDULED", scheduled)
        for step in range(1, 20):
            until = time.process_time() + 0.002  # CPU time of one local step
            while time.process_time() < until:
                pass
            scheduled.write_text(f"{step * 1_000_000} {int(step * 1_000_000 * waited_share)} {step}\n")
            cost.record(blocked_s=0.0, processor_s=0.002, local_step=step, usual_step_s=STEP_S)
        return cost.interval

    assert interval(0.0) == 1
    assert 5 <= interval(1.0) <= 12  # a round costs as much as a step, so one per ten steps


def mean_after(seconds):
    """Returns a future that completes after `seconds`."""
    result = Future()
    threading.Timer(seconds, result.set_result, args=[None]).start()
    return result


def test_local_steps_wait_for_a_fast_mean(monkeypatch):
    monkeypatch.setattr("ray_gossip.gossip.pace._idle_s", time.monotonic)  # an idle machine
    waiting = Waiting()
    for _ in range(50):
        result = mean_after(0.002)
        waiting.wait(result, usual_step_s=0.5, interval_s=0.5)
        assert result.done()


def test_local_steps_stop_waiting_if_it_costs_too_much(monkeypatch):
    monkeypatch.setattr("ray_gossip.gossip.pace._idle_s", time.monotonic)
    waiting, never, lost = Waiting(), Future(), []
    for _ in range(200):
        lost.append(waiting.wait(never, usual_step_s=0.01, interval_s=0.01) > 0.0)
    assert lost == [True] * 16 + [False] * 64 + [True] * 16 + [False] * 104


def test_waiting_is_free_on_a_saturated_machine(monkeypatch):
    monkeypatch.setattr("ray_gossip.gossip.pace._idle_s", lambda: 0.0)
    waiting = Waiting()
    for _ in range(20):
        result = mean_after(0.005)
        assert waiting.wait(result, usual_step_s=0.02, interval_s=0.02) == 0.0
        assert result.done()


def test_the_measured_cost_sets_only_an_automatic_interval():
    pace = Pace(GossipConfig(), position=0.0)
    assert pace.is_due(1.0)
    pace.cost.interval = 7
    assert (pace.is_due(6.0), pace.is_due(7.0)) == (False, True)
    fixed = Pace(GossipConfig(steps=3), position=0.0)
    fixed.cost.interval = 7
    assert fixed.is_due(3.0)


def test_a_resumed_automatic_interval_starts_at_the_resumed_step():
    assert not resumed(GossipConfig(), 100).is_due(100.0)
    assert resumed(GossipConfig(), 100).is_due(101.0)


def test_outer_momentum_defaults_to_a_fixed_interval():
    """It is designed for many local steps between two rounds."""
    assert Pace(GossipConfig(outer="nesterov"), position=0.0).interval(0) == 20


@pytest.mark.parametrize("steps", ["often", 0, 2.5])
def test_invalid_values_of_steps_are_refused(steps):
    with pytest.raises(ConfigError, match=r"gossip\.steps"):
        parse({"gossip": {"steps": steps}})
