"""Waiting for a condition, with a deadline.

Up to 20 s are promises, and hold on any machine. What is longer only ends a test that hangs: later on a slower one.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

Value = TypeVar("Value")
USUAL_S = 0.05  # of a processor at 3 GHz, for a million additions in a loop
PROMISED_S = 20.0
MARGIN = 2.0  # deadlines are written for a busy machine, but a test takes longer still beside the heaviest others
MOST = 4.0  # a machine that is slower still is no place for these tests


def _slowness() -> float:
    """How many times longer this machine takes for the same, however busy it is; 1 at least. Machines of CI have taken
    three times as long as others, and missed each deadline that was promised for those now and then."""
    started, total = time.process_time(), 0
    for number in range(1_000_000):
        total += number
    return min(MOST, max(1.0, (time.process_time() - started) / USUAL_S))


SLOWNESS = _slowness()


def allowed(seconds: float) -> float:
    """What a deadline of so many seconds is on this machine."""
    return seconds if seconds <= PROMISED_S else seconds * MARGIN * SLOWNESS


def wait_for(condition: Callable[[], Value], *, within_s: float, what: str | Callable[[], str]) -> Value:
    """Wait until the condition holds, at most until the deadline; returns its value."""
    within_s = allowed(within_s)
    deadline = time.monotonic() + within_s
    while not (value := condition()):
        assert time.monotonic() < deadline, f"not within {within_s:g} s: {what if isinstance(what, str) else what()}"
        time.sleep(0.1)
    return value
