"""The rule for outages of a bucket.

A request that fails with a passing error is repeated with backoff, until the outage has lasted `OUTAGE_S`. All requests
of a process share that time, so their waits do not add up. After it, each gets one attempt until one succeeds.

pyarrow's `retry_strategy` cannot do this. Nothing interrupts its retries, and a process does not exit before they have
ended, even from a daemon thread, so a stop would take minutes. Its standard strategy also has only 100 retries for all
requests of a client: eight uploads use them up in 150 s. So pyarrow retries for seconds, and we for minutes.
"""

from __future__ import annotations

import contextlib
import math
import random
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from typing import TypeVar

from ray_gossip.errors import first_line, to_masked_printable_line

OUTAGE_S = 300.0
MAX_BACKOFF_S = 10.0

_MIN_BACKOFF_S = 0.5
_QUIET_S = 5.0  # a shorter outage is not worth a line
_FORGET_S = 120.0  # without a request for this long, the service may have been back meanwhile
_POLL_S = 0.1

T = TypeVar("T")


class Patience:
    """A context in which the requests of this thread give up sooner. With 0 seconds, each gets one attempt."""

    def __init__(self, within_s: float = math.inf) -> None:
        self.deadline = time.monotonic() + within_s

    def __enter__(self) -> None:
        self._token = _patiences.set((*_patiences.get(), self))

    def __exit__(self, *_: object) -> None:
        _patiences.reset(self._token)

    def shorten(self, within_s: float) -> None:
        """Also affects a request that is waiting. Thread-safe."""
        self.deadline = min(self.deadline, time.monotonic() + within_s)


PROCESS_PATIENCE = Patience()  # holds in all threads, also those of a library; for a process that is about to end
_patiences: ContextVar[tuple[Patience, ...]] = ContextVar("patiences", default=(PROCESS_PATIENCE,))


@contextlib.contextmanager
def request_pool(num_threads: int) -> Iterator[ThreadPoolExecutor]:
    """Yields threads with the caller's patience. They give up when the context ends, so that Ctrl-C stays prompt."""
    patience = Patience()
    patiences = (*_patiences.get(), patience)
    with ThreadPoolExecutor(num_threads, initializer=_patiences.set, initargs=(patiences,)) as pool:
        try:
            yield pool
        finally:
            patience.shorten(0.0)


class Service:
    """Knows since when a bucket has been failing."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._down_since: float | None = None
        self._failed_at = -math.inf
        self._announced_outage: float | None = None  # its beginning

    def call(self, request: Callable[[], T], *, is_passing: Callable[[OSError], bool]) -> T:
        """Returns the result of a request that is safe to repeat, or raises its last error."""
        if time.monotonic() - self._failed_at > _FORGET_S:
            self._down_since = None

        down_since = math.inf  # of this request, which may keep failing while others succeed
        while True:
            try:
                result = request()
            except OSError as error:
                if not is_passing(error):
                    self._down_since = None
                    raise
                down_since = min(down_since, self._note_failure(error))
                if not _wait_for_next_attempt(down_since):
                    raise
            else:
                self._down_since = None
                return result

    def _note_failure(self, error: OSError) -> float:
        """Returns when the outage began."""
        now = time.monotonic()
        down_since = self._down_since or now
        self._failed_at = now
        self._down_since = down_since

        if now - down_since > _QUIET_S and self._announced_outage != down_since:
            self._announced_outage = down_since
            announce_wait(f"{self._name} has failed ({first_line(error)}); trying again for up to {OUTAGE_S:g} s")
        return down_since


def backoff_s(down_s: float) -> float:
    """Returns the pause before the next attempt. It is random, so that the peers do not all return at once."""
    share = random.SystemRandom().uniform(0.5, 1.0)  # the global generator belongs to the training
    return share * min(MAX_BACKOFF_S, max(_MIN_BACKOFF_S, down_s))


def announce_wait(text: str) -> None:
    """Prints why a command takes longer. This is no notice, because the run's log may not be open."""
    with contextlib.suppress(OSError):  # a closed terminal must not end the upload
        print(to_masked_printable_line(text), file=sys.stderr, flush=True)


def _wait_for_next_attempt(down_since: float) -> bool:
    """Returns False if no time is left for one."""
    now = time.monotonic()
    if now >= down_since + OUTAGE_S:
        return False

    attempt_at = min(now + backoff_s(now - down_since), down_since + OUTAGE_S)
    while all(time.monotonic() < patience.deadline for patience in _patiences.get()):
        if time.monotonic() >= attempt_at:
            return True
        time.sleep(_POLL_S)
    return False
