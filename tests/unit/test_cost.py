"""How often peers average that decide it themselves."""

import threading
import time
from concurrent.futures import Future

import pytest

from ray_gossip.config import GossipConfig, parse
from ray_gossip.errors import ConfigError
from ray_gossip.gossip.pace import Cost, Pace, Waiting, resumed

STEP_S = 0.1


def after(num_rounds, **record):
    """The interval after so many rounds that took so long."""
    cost, local_step = Cost(), 0
    for _ in range(num_rounds):
        local_step += cost.interval
        cost.record(**{"processor_s": 0.0, "local_step": local_step, "usual_step_s": STEP_S, **record})
    return cost.interval


def test_rounds_that_cost_next_to_nothing_run_at_every_step():
    assert after(10, blocked_s=0.001) == 1


def test_local_steps_stand_still_for_two_percent_of_the_time_at_most():
    assert after(10, blocked_s=0.02) == 10
    assert after(20, blocked_s=1.0) == 500


def test_a_first_round_that_takes_long_does_not_delay_the_second_for_long():
    assert after(1, blocked_s=5.0) == 2


def test_quick_steps_have_a_round_every_now_and_then():
    assert after(10, blocked_s=0.0, usual_step_s=0.001) == 50


def test_processor_time_counts_where_there_are_more_threads_than_cores(monkeypatch, tmp_path):
    def interval(waited_share):
        cost, scheduled = Cost(), tmp_path / "schedstat"
        monkeypatch.setattr("ray_gossip.gossip.pace._SCHEDULED", scheduled)
        for step in range(1, 20):
            until = time.process_time() + 0.002  # of its own for each local step
            while time.process_time() < until:
                pass
            scheduled.write_text(f"{step * 1_000_000} {int(step * 1_000_000 * waited_share)} {step}\n")
            cost.record(blocked_s=0.0, processor_s=0.002, local_step=step, usual_step_s=STEP_S)
        return cost.interval

    assert interval(0.0) == 1
    assert 5 <= interval(1.0) <= 12  # as much as a step: every tenth


def mean_after(seconds):
    """What a round that takes so long answers."""
    result = Future()
    threading.Timer(seconds, result.set_result, args=[None]).start()
    return result


def test_local_steps_wait_for_a_mean_that_comes_at_once(monkeypatch):
    monkeypatch.setattr("ray_gossip.gossip.pace._idle_s", time.monotonic)  # nobody else needs the processors
    waiting = Waiting()
    for _ in range(50):
        result = mean_after(0.002)
        waiting.wait(result, usual_step_s=0.5, interval_s=0.5)
        assert result.done()


def test_local_steps_wait_no_longer_where_that_costs_more_than_it_is_worth(monkeypatch):
    monkeypatch.setattr("ray_gossip.gossip.pace._idle_s", time.monotonic)
    waiting, never, lost = Waiting(), Future(), []
    for _ in range(200):
        lost.append(waiting.wait(never, usual_step_s=0.01, interval_s=0.01) > 0.0)
    assert lost == [True] * 16 + [False] * 64 + [True] * 16 + [False] * 104


def test_on_a_full_machine_a_wait_costs_nothing(monkeypatch):
    monkeypatch.setattr("ray_gossip.gossip.pace._idle_s", lambda: 0.0)
    waiting = Waiting()
    for _ in range(20):
        result = mean_after(0.005)
        assert waiting.wait(result, usual_step_s=0.02, interval_s=0.02) == 0.0
        assert result.done()


def test_the_interval_of_a_pace_is_what_rounds_allow():
    pace = Pace(GossipConfig(), position=0.0)
    assert pace.is_due(1.0)
    pace.cost.interval = 7
    assert (pace.is_due(6.0), pace.is_due(7.0)) == (False, True)
    fixed = Pace(GossipConfig(steps=3), position=0.0)
    fixed.cost.interval = 7
    assert fixed.is_due(3.0)


def test_who_goes_on_counts_from_there():
    assert not resumed(GossipConfig(), 100).is_due(100.0)
    assert resumed(GossipConfig(), 100).is_due(101.0)


def test_outer_momentum_keeps_its_interval():
    """It is made for many local steps between two rounds."""
    assert Pace(GossipConfig(outer="nesterov"), position=0.0).interval(0) == 20


@pytest.mark.parametrize("steps", ["often", 0, 2.5])
def test_other_words_are_refused(steps):
    with pytest.raises(ConfigError, match=r"gossip\.steps"):
        parse({"gossip": {"steps": steps}})
