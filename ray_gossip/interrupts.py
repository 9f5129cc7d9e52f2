"""How a command is stopped from outside: once in order, and not for ever."""

from __future__ import annotations

import contextlib
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any, NoReturn

_ASTRAY_S = 0.5  # after which a stop has begun, where it was heard


class OrderlyStop:
    """Within this context, Ctrl-C, SIGTERM (`kill`, `ray job stop`, `timeout`) and SIGHUP (a closed terminal) raise
    KeyboardInterrupt in the main thread. A signal that is ignored, as under nohup, stays so.

    If the stop itself hangs, because Ray's processes got the signal too, the process ends `limit_s` after it.

    Args:
        heeds: name of a signal that counts though it is ignored. A Ray job has to heed the one that ends it: where the
            cluster was started in the background of a shell, every process of it ignores SIGINT.
    """

    limit_s = 14.0
    signal = signal.SIGINT  # the latest that asked for a stop
    asked_at = math.inf  # when it did, by the monotonic clock

    def __init__(self, *, heeds: str | None = None) -> None:
        self._heeds = heeds

    def __enter__(self) -> OrderlyStop:
        self._before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
        self._last_resorts: list[threading.Timer] = []
        OrderlyStop.asked_at = math.inf
        for number, handler in self._before.items():
            if handler is not signal.SIG_IGN or signal.Signals(number).name == self._heeds:
                signal.signal(number, self._stop)
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)
        for timer in self._last_resorts:
            timer.cancel()

    def _stop(self, number: int, frame: Any) -> NoReturn:
        timer = threading.Timer(self.limit_s, os._exit, [128 + number])
        timer.daemon = True
        timer.start()
        self._last_resorts.append(timer)
        self.signal = signal.Signals(number)
        OrderlyStop.asked_at = time.monotonic()
        raise KeyboardInterrupt  # no class of our own: Ray's C++ would raise a plain one in its stead


def raise_missed_interrupt() -> None:
    """Where no stop has begun: raise KeyboardInterrupt again if one has gone astray. Python passes over what is raised
    in a finalizer, and pydantic over what is raised while it looks at a value: a run then went on to its end."""
    if time.monotonic() > OrderlyStop.asked_at + _ASTRAY_S:
        OrderlyStop.asked_at = math.inf
        raise KeyboardInterrupt


@contextlib.contextmanager
def exits_on_sigterm(*, within_s: float) -> Iterator[None]:
    """Within this context SIGTERM raises SystemExit, as Ray has it, in a script that has no handler of its own: else it
    would end the process at once, and nothing would be saved. If the stop itself hangs, the process ends all the same.
    """
    is_free = signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    if not is_free or threading.current_thread() is not threading.main_thread():
        yield
        return
    last_resort = threading.Timer(within_s, os._exit, [128 + signal.SIGTERM])
    last_resort.daemon = True

    def stop(*_: object) -> NoReturn:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)  # once more ends it at once
        last_resort.start()
        sys.exit(128 + signal.SIGTERM)

    signal.signal(signal.SIGTERM, stop)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        last_resort.cancel()


def terminate_after_grace_period() -> None:
    """Delays the effect of a SIGTERM that a peer is handling, so that the driver can fetch its snapshot."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    timer = threading.Timer(10.0, os.kill, [os.getpid(), signal.SIGTERM])  # most senders wait longer before they kill
    timer.daemon = True
    timer.start()
