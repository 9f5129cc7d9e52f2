"""The compute time of a step, on a made-up clock."""

from types import SimpleNamespace

import pytest

from ray_gossip.loop import compute_timer
from ray_gossip.loop.compute_timer import ComputeTimer
from ray_gossip.state.tensors import device
from ray_gossip.state.tensors.device import CPU


@pytest.fixture
def take_steps(monkeypatch):
    """Returns a function that takes steps with a long round after each, and returns the timer's sleeps."""
    sleeps = []
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now, sleep=sleeps.append)
    monkeypatch.setattr(device, "time", clock)
    monkeypatch.setattr(compute_timer, "time", clock)

    def take(timer, steps_s):
        for step_s in steps_s:
            clock.now += step_s
            timer.end_step(CPU)
            clock.now += 5000
            timer.begin_step(CPU)
        return sleeps

    return take


def test_mean_step_includes_long_ones(take_steps):
    timer = ComputeTimer()
    assert take_steps(timer, [9000] + [100, 100, 100, 700] * 50 + [250] * 30) == []
    assert timer.mean_s() == pytest.approx(250, rel=0.01)


def test_first_steps_are_reported_one_by_one_but_rarely(take_steps):
    timer, reports = ComputeTimer(), []
    for step in range(1000):
        take_steps(timer, [100 + step % 3])
        reports.append(timer.take_first_steps_s())
    assert [*filter(None, reports)][-1] == pytest.approx([100 + step % 3 for step in range(1, 257)], abs=0.1)
    assert sum(map(len, reports)) < 1000


def test_second_step_gives_the_first_value(take_steps):
    timer = ComputeTimer()
    take_steps(timer, [9000])
    assert timer.mean_s() is None
    take_steps(timer, [100])
    assert timer.mean_s() == pytest.approx(100, rel=0.01)


def test_slowdown_lengthens_neither_compilations_nor_evaluations_nor_rounds(take_steps):
    timer = ComputeTimer(slowdown=3)
    assert take_steps(timer, [9000, 9000, 100, 100, 700, 100]) == pytest.approx([200, 200, 200, 200], rel=0.01)
    assert timer.mean_s() == pytest.approx((9000 + 100 + 100 + 700 + 100 + 4 * 200) / 5, rel=0.01)
