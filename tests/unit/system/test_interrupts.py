"""Ctrl-C and SIGTERM while Ray starts, and when their KeyboardInterrupt is swallowed."""

import contextlib
import math
import signal
import subprocess
import sys
import time

import pytest
import ray

from ray_gossip.driver.cluster import local_ray, preserve_signal_handlers
from ray_gossip.system import interrupts
from ray_gossip.system.interrupts import GracefulStop, delay_interrupt, reraise_swallowed_keyboard_interrupt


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


def test_only_first_ctrl_c_is_deferred_during_ray_startup():
    assert _start(signal.SIGINT) == [signal.SIGINT]
    assert _start(signal.SIGINT, signal.SIGINT) == [signal.SIGINT]


def test_ctrl_c_takes_priority_over_retryable_startup_error():
    error = RuntimeError("The current node timed out during startup")
    assert _start(signal.SIGINT, error=error) == [signal.SIGINT]


def test_sigterm_caught_by_ray_is_forwarded_and_other_exits_propagate():
    seen = []
    signal.signal(signal.SIGTERM, lambda number, _: seen.append(number))
    with preserve_signal_handlers(hold_ctrl_c=True):
        sys.exit(signal.SIGTERM)  # as Ray's handler does
    assert seen == [signal.SIGTERM]
    with pytest.raises(SystemExit, match="1"), preserve_signal_handlers(hold_ctrl_c=True):
        sys.exit(1)


def test_failed_ray_startup_kills_only_its_own_processes(monkeypatch):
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


@pytest.mark.thorough
def test_swallowed_keyboard_interrupt_is_reraised_once():
    with GracefulStop():
        reraise_swallowed_keyboard_interrupt()
        with contextlib.suppress(KeyboardInterrupt):  # as in a finalizer
            signal.raise_signal(signal.SIGINT)
        reraise_swallowed_keyboard_interrupt()  # the interrupt may still be propagating
        time.sleep(interrupts._MISSED_AFTER_S)
        with pytest.raises(KeyboardInterrupt):
            reraise_swallowed_keyboard_interrupt()
        reraise_swallowed_keyboard_interrupt()
    with contextlib.suppress(KeyboardInterrupt), GracefulStop():
        signal.raise_signal(signal.SIGINT)
    time.sleep(interrupts._MISSED_AFTER_S)
    with GracefulStop():
        reraise_swallowed_keyboard_interrupt()  # another command in the same process


def test_script_survives_the_second_sigterm_of_timeout():
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    with interrupts.exit_on_sigterm(within_s=600):
        with pytest.raises(SystemExit):
            signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)


TERMINATES_CHILDREN = """
import multiprocessing, signal, sys, time
from ray_gossip.system.interrupts import GracefulStop, exit_on_sigterm, handle_sigterm_in_peer

def terminate_children():
    for delay_s in (0, 0, 0, 0.05):
        child = multiprocessing.get_context("fork").Process(target=sum, args=[range(10**15)])  # one call of C code
        child.start()
        time.sleep(delay_s)
        child.terminate()
        child.join(5)
        child.kill()
        assert child.exitcode == -signal.SIGTERM, child.exitcode

with GracefulStop():
    terminate_children()
with exit_on_sigterm(within_s=60):
    terminate_children()
handle_sigterm_in_peer(lambda: print("the parent leaves"), stop_s=60)
terminate_children()
signal.raise_signal(signal.SIGTERM)
"""


def test_terminate_ends_forked_child_within_c_code():
    done = subprocess.run([sys.executable, "-c", TERMINATES_CHILDREN], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (0, "the parent leaves\n"), done


def test_delayed_interrupt_comes_after_its_block(monkeypatch):
    monkeypatch.setattr(GracefulStop, "signal_received_at", math.inf)  # restores it for other tests
    done = []
    with GracefulStop(), pytest.raises(KeyboardInterrupt), delay_interrupt():
        done.append(signal.raise_signal(signal.SIGTERM))
    assert done
