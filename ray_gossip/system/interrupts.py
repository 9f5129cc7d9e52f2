"""Handles Ctrl-C, SIGTERM and SIGHUP: a command stops gracefully, or exits when a deadline has passed."""

from __future__ import annotations

import contextlib
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

_MISSED_AFTER_S = 0.5  # an interrupt counts as missed if no stop has begun after this long
_SNAPSHOT_S = 10.0  # for the driver to fetch the snapshot of a peer that has saved and left


def is_duplicate_signal(number: int, previous_at: float) -> bool:
    """Returns whether a signal only repeats the previous one: `timeout` signals its child, and then its whole group."""
    return number != signal.SIGINT and 0 <= time.monotonic() - previous_at < 5.0  # a handler may run late


class GracefulStop:
    """A context in which stop signals raise KeyboardInterrupt in the main thread.

    The signals are SIGINT (Ctrl-C), SIGTERM (`kill`, `ray job stop`, `timeout`) and SIGHUP (a closed terminal). An
    ignored signal, as under nohup, stays ignored. The stop may hang if Ray's processes got the signal too, so the
    process exits `exit_timeout_s` after the signal in any case.

    Args:
        always_handle: the name of a signal to handle even if it is ignored. A Ray job needs this for its stop signal:
            if the cluster was started in the background of a shell, all its processes ignore SIGINT.
    """

    exit_timeout_s = 14.0
    signal = signal.SIGINT  # the latest stop signal
    signal_received_at = math.inf  # when it arrived, by the monotonic clock
    delays_next_interrupt = False  # see `delay_interrupt`

    def __init__(self, *, always_handle: str | None = None) -> None:
        self._always_handle = always_handle

    def __enter__(self) -> GracefulStop:
        self._old_handlers = {
            number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
        }
        self._exit_timers: list[threading.Timer] = []
        GracefulStop.signal_received_at = math.inf
        for number, handler in self._old_handlers.items():
            if handler is not signal.SIG_IGN or signal.Signals(number).name == self._always_handle:
                signal.signal(number, self._handle_signal)
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._old_handlers.items():
            signal.signal(number, handler)
        for timer in self._exit_timers:
            timer.cancel()

    def _handle_signal(self, number: int, frame: Any) -> None:
        if is_duplicate_signal(number, GracefulStop.signal_received_at):
            return
        GracefulStop.signal_received_at = time.monotonic()
        timer = threading.Timer(self.exit_timeout_s, os._exit, [128 + number])
        timer.daemon = True
        timer.start()
        self._exit_timers.append(timer)
        self.signal = signal.Signals(number)
        if GracefulStop.delays_next_interrupt:
            GracefulStop.delays_next_interrupt = False
            return
        raise KeyboardInterrupt  # not a subclass, because Ray's C++ code would replace it with a plain one


@contextlib.contextmanager
def delay_interrupt() -> Iterator[None]:
    """Makes `GracefulStop` raise a first interrupt after this block instead of in it."""
    received_at = GracefulStop.signal_received_at
    GracefulStop.delays_next_interrupt = True
    try:
        yield
    finally:
        GracefulStop.delays_next_interrupt = False
    if GracefulStop.signal_received_at != received_at:
        raise KeyboardInterrupt


def reraise_swallowed_keyboard_interrupt() -> None:
    """Raises KeyboardInterrupt again if an earlier one was swallowed. Call it only where no stop has begun.

    Python ignores exceptions in finalizers, and pydantic ignores those that are raised while it inspects a value.
    """
    if time.monotonic() > GracefulStop.signal_received_at + _MISSED_AFTER_S:
        GracefulStop.signal_received_at = math.inf
        raise KeyboardInterrupt


@contextlib.contextmanager
def exit_on_sigterm(*, within_s: float) -> Iterator[None]:
    """Makes SIGTERM raise SystemExit, as under Ray, unless the script has its own handler.

    By default SIGTERM would kill the process before anything is saved. If the stop hangs, the process exits after
    `within_s`.
    """
    has_no_handler = signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    if not has_no_handler or threading.current_thread() is not threading.main_thread():
        yield
        return
    exit_timer = threading.Timer(within_s, os._exit, [128 + signal.SIGTERM])
    exit_timer.daemon = True
    received_at = math.inf

    def stop(number: int, _: object) -> None:
        nonlocal received_at
        if received_at == math.inf:
            received_at = time.monotonic()
            exit_timer.start()
            sys.exit(128 + number)
        if not is_duplicate_signal(number, received_at):
            os._exit(128 + number)

    signal.signal(signal.SIGTERM, stop)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        exit_timer.cancel()


def handle_sigterm_in_peer(leave: Callable[[], None], *, stop_s: float) -> None:
    """Makes the first SIGTERM call `leave`, and end this process once it has had the time to save and to move.

    Later ones do nothing: a scheduler signals this process, and also its launcher, which passes the signal on.
    """
    pid = os.getpid()
    is_leaving = False

    def handle(number: int, _: object) -> None:
        nonlocal is_leaving
        if os.getpid() != pid:  # in a forked child, called by a trainer's handler that has replaced this one
            signal.signal(number, signal.SIG_DFL)
            signal.raise_signal(number)
        elif not is_leaving:
            is_leaving = True
            timer = threading.Timer(stop_s + _SNAPSHOT_S, os._exit, [128 + number])
            timer.daemon = True
            timer.start()
            leave()

    signal.signal(signal.SIGTERM, handle)


def unblock_sigterm() -> None:
    """Lets this thread, and all that it starts, receive SIGTERM. Ray's workers may have inherited a blocked one."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


# A forked child must not inherit this module's handlers of SIGTERM. Python runs no handler while the child is in C
# code, so `terminate()` would not end it.

_forking_thread = threading.local()


def _hold_sigterm_for_fork() -> None:
    """Python would drop a signal that the child gets before its handler is reset."""
    has_our_handler = getattr(signal.getsignal(signal.SIGTERM), "__module__", None) == __name__
    _forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]) if has_our_handler else None


def _release_sigterm_after_fork(*, is_child: bool) -> None:
    mask = vars(_forking_thread).pop("mask", None)
    if mask is not None:
        if is_child:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


os.register_at_fork(
    before=_hold_sigterm_for_fork,
    after_in_parent=lambda: _release_sigterm_after_fork(is_child=False),
    after_in_child=lambda: _release_sigterm_after_fork(is_child=True),
)
