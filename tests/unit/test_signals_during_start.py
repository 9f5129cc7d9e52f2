"""Ctrl-C and SIGTERM: while Ray starts, and where what they raise is lost on its way."""

import contextlib
import signal
import subprocess
import sys
import time

import pytest
import ray

from ray_gossip import interrupts
from ray_gossip.interrupts import OrderlyStop, raise_missed_interrupt
from ray_gossip.swarm.cluster import local_ray, own_signal_handlers


@pytest.fixture(autouse=True)
def _same_handlers_afterwards():
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    for number, handler in before.items():
        signal.signal(number, handler)


def _start(*numbers, error=None):
    """Get these signals during a start that ends with this error. Returns the signals after which it went on."""
    survived = []
    with contextlib.suppress(KeyboardInterrupt), own_signal_handlers(hold_ctrl_c=True):
        for number in numbers:
            signal.raise_signal(number)
            survived.append(number)
        if error is not None:
            raise error
    return survived


def test_a_first_ctrl_c_waits_until_ray_has_started_and_a_second_does_not():
    assert _start(signal.SIGINT) == [signal.SIGINT]
    assert _start(signal.SIGINT, signal.SIGINT) == [signal.SIGINT]


def test_ctrl_c_counts_where_ray_could_not_start_and_would_be_started_again():
    _start(signal.SIGINT, error=RuntimeError("The current node timed out during startup"))


def test_sigterm_that_ray_has_answered_reaches_our_handler_and_another_exit_goes_on():
    seen = []
    signal.signal(signal.SIGTERM, lambda number, _: seen.append(number))
    with own_signal_handlers(hold_ctrl_c=True):
        sys.exit(signal.SIGTERM)  # as Ray's handler does
    assert seen == [signal.SIGTERM]
    with pytest.raises(SystemExit, match="1"), own_signal_handlers(hold_ctrl_c=True):
        sys.exit(1)


def test_what_a_failed_start_leaves_is_ended_before_the_next(monkeypatch):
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


def test_a_stop_that_has_gone_astray_is_raised_again_once():
    with OrderlyStop():
        raise_missed_interrupt()
        with contextlib.suppress(KeyboardInterrupt):  # as in a finalizer
            signal.raise_signal(signal.SIGINT)
        raise_missed_interrupt()  # it may be on its way still
        time.sleep(interrupts._ASTRAY_S)
        with pytest.raises(KeyboardInterrupt):
            raise_missed_interrupt()
        raise_missed_interrupt()
    with contextlib.suppress(KeyboardInterrupt), OrderlyStop():
        signal.raise_signal(signal.SIGINT)
    time.sleep(interrupts._ASTRAY_S)
    with OrderlyStop():
        raise_missed_interrupt()  # another command in the same process
