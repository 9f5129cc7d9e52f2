"""Runs the driver of a Ray job in a child process, and starts it again if it is killed. Ray never retries a job."""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
import time
from argparse import Namespace
from collections.abc import Callable
from functools import partial

from ray_gossip.cli.commands import handle_stop
from ray_gossip.system.linux import request_signal_on_parent_death
from ray_gossip.system.screen import failsafe_stream

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)  # those that Ray can send
_POLL_S = 0.2
_MAX_RESTARTS = 5  # in a row
_STABLE_S = 600.0  # a driver that has lived this long resets that count
_FORWARD_AFTER_S = 0.5  # most senders signal both processes, and a second signal would cut the graceful stop short


def run_with_restarts(run_command: Callable[[Namespace], int], options: Namespace) -> int:
    """Runs `train` or `tune`, and after a restart with --resume. Returns the exit code."""

    def drive(is_restart: bool) -> int:
        if not is_restart:  # `ray-gossip stop` waits for a job's first line, because an earlier signal may be lost
            print("ray-gossip: starting", file=failsafe_stream(sys.stderr), flush=True)
        options.resume = options.resume or is_restart
        return run_command(options)

    def stop_peers() -> None:
        if options.command == "train":
            run_command(Namespace(handler=handle_stop, run_dir=options.run_dir, address=None))

    return restart_while_killed(drive, stop_peers=stop_peers, is_resumed=options.resume)


def restart_while_killed(
    drive: Callable[[bool], int], *, stop_peers: Callable[[], None], is_resumed: bool = False
) -> int:
    """Returns the exit code of the last driver. One that exits by itself, or was told to stop, is not restarted.

    Args:
        drive: runs in a child process, and returns its exit code. Its argument says whether this is a restart.
        stop_peers: called after a stop that may not have reached the peers.
        is_resumed: the first driver too may have to take over peers.
    """
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)  # so that none is lost between two drivers
    num_restarts = 0
    while True:
        began_at = time.monotonic()
        code, is_stopped = _run_driver(partial(drive, num_restarts > 0))
        num_restarts = 1 if time.monotonic() - began_at > _STABLE_S else num_restarts + 1
        if code >= 0 or is_stopped:
            break
        then = "starting it again" if num_restarts <= _MAX_RESTARTS else "giving up; continue with --resume"
        print(f"ray-gossip: the driver died of signal {-code}: {then}", file=failsafe_stream(sys.stderr), flush=True)
        if num_restarts > _MAX_RESTARTS:
            break
        is_resumed = True
    if is_stopped and (code < 0 or is_resumed):
        stop_peers()
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    return code if code >= 0 else 128 - code


def _run_driver(run: Callable[[], int]) -> tuple[int, bool]:
    """Returns the driver's exit code, which is -n if it died of signal n, and whether it was told to stop."""
    read_end, write_end = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)

    def drive() -> None:
        request_signal_on_parent_death(signal.SIGTERM)  # the job has then failed, and Ray can no longer stop it
        signal.set_wakeup_fd(write_end)  # Python writes the number of each signal there
        signal.signal(signal.SIGINT, signal.default_int_handler)  # a job may inherit that it is ignored
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)
        sys.exit(run())

    driver = multiprocessing.get_context("fork").Process(target=drive, name="driver")
    driver.start()
    is_stopped = False
    with os.fdopen(read_end, "rb", buffering=0) as signals_of_driver, os.fdopen(write_end, "wb"):
        while driver.is_alive():
            if received := signal.sigtimedwait(_STOP_SIGNALS, _POLL_S):
                is_stopped = True
                time.sleep(_FORWARD_AFTER_S)
                if not signals_of_driver.read() and driver.pid is not None:
                    os.kill(driver.pid, received.si_signo)
        code = driver.exitcode or 0
        seen = {-code, *signal.sigpending(), *(signals_of_driver.read() or b"")}
        return code, is_stopped or not seen.isdisjoint(_STOP_SIGNALS)
