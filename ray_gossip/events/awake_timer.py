"""Measures waits without the time in which the waiting process was suspended."""

from __future__ import annotations

from collections.abc import Callable


class AwakeTimer:
    """Ctrl-Z or a paused machine may also stop what a process waits for, so that time must not end the wait.

    Args:
        max_lap_s: a longer gap between two calls of `lap_s` means a suspension, and counts as this long.
    """

    def __init__(self, clock: Callable[[], float], *, max_lap_s: float = 5.0) -> None:
        self._clock = clock
        self._max_lap_s = max_lap_s
        self._lap_began_at = clock()

    def lap_s(self) -> float:
        """Returns the seconds since the previous call, or since the timer was made."""
        began_at, self._lap_began_at = self._lap_began_at, self._clock()
        return min(self._lap_began_at - began_at, self._max_lap_s)
