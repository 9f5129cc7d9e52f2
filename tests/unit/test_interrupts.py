"""Ctrl-C and SIGTERM while Ray starts, and when their KeyboardInterrupt is swallowed."""

import contextlib
import signal
import subprocess
import sys
import time

import pytest
import ray

from ray_gossip import interrupts
from ray_gossip.interrupts import GracefulStop, raise_missed_interrupt
from ray_gossip.swarm.cluster import local_ray, preserve_signal_handlers


@pytest.fixture(autouse=True)
def _same_handlers_afterwards():
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    for number, handler in before.items():
        signal.signal(number, handler)


def _start(*numbers, error=None):
    """Raises these signals during a start that ends with this error. Returns the signals that it survived."""
    survived = []
    with contextlib.suppress(KeyboardInterrupt), preserve_signal_handlers(hold_ctrl_c=True):
        for number in numbers:
            signal.raise_signal(number)
            survived.append(number)
        if error is not None:
            raise error
    return survived


def test_a_first_ctrl_c_waits_until_ray_has_started_and_a_second_does_not():
    assert _start(signal.SIGINT) == [signal.SIGINT]
    assert _start(signal.SIGINT, signal.SIGINT) == [signal.SIGINT]


def test_ctrl_c_takes_priority_over_an_error_that_would_retry_the_start():
    error = RuntimeError("The current node timed out during startup")
    assert _start(signal.SIGINT, error=error) == [signal.SIGINT]


def test_a_sigterm_that_ray_handled_reaches_our_handler_and_other_exits_propagate():
    seen = []
    signal.signal(signal.SIGTERM, lambda number, _: seen.append(number))
    with preserve_signal_handlers(hold_ctrl_c=True):
        sys.exit(signal.SIGTERM)  # as Ray's handler does
    assert seen == [signal.SIGTERM]
    with pytest.raises(SystemExit, match="1"), preserve_signal_handlers(hold_ctrl_c=True):
        sys.exit(1)


def test_a_failed_start_kills_only_the_processes_that_it_started(monkeypatch):
    other = subprocess.Popen(["sleep", "60"])  # which was there before
    started = []

    def fail(**_):
        started.append(subprocess.Popen(["sleep", "60"]))
        raise Exception("The current node timed out during startup")

    monkeypatch.setattr(ray, "init", fail)
    try:
        with pytest.raises(RuntimeError, match="timed out"), local_ray():
            pytest.fail("it has not started")
        assert started[0].wait(timeout=10.0) == -signal.SIGKILL
        assert other.poll() is None
    finally:
        for process in (other, *started):
            process.kill()
            process.wait()


def test_a_swallowed_interrupt_is_raised_again_once():
    with GracefulStop():
        raise_missed_interrupt()
        with contextlib.suppress(KeyboardInterrupt):  # as in a finalizer
            signal.raise_signal(signal.SIGINT)
        raise_missed_interrupt()  # the interrupt may still be propagating
        time.sleep(interrupts._MISSED_AFTER_S)
        with pytest.raises(KeyboardInterrupt):
            raise_missed_interrupt()
        raise_missed_interrupt()
    with contextlib.suppress(KeyboardInterrupt), GracefulStop():
        signal.raise_signal(signal.SIGINT)
    time.sleep(interrupts._MISSED_AFTER_S)
    with GracefulStop():
        raise_missed_interrupt()  # another command in the same process
