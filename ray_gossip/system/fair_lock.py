"""A lock that a busy loop shares with other threads."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator


class FairLock:
    """A lock that alternates between threads. A plain lock would mostly go back to the loop that has just freed it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._next_in_line = threading.Lock()

    @contextlib.contextmanager
    def hold(self, *, timeout_s: float = -1) -> Iterator[None]:
        """Holds the lock. After the timeout, if there is one, it goes on without."""
        with self._next_in_line:
            is_held = self._lock.acquire(timeout=timeout_s)
        try:
            yield
        finally:
            if is_held:
                self._lock.release()
