"""Decides whether local steps wait for the round in flight.

Applying the mean one step late halves the largest learning rate at which peers stay together, and each further step
costs more. So with `gossip.steps=auto` a peer waits for the mean at once, or else after the next step, as long as that
costs at most a tenth of its time. Such waits also keep groupmates in step. With a fixed interval it waits when the next
round is due, so that the interval holds on a slow network.
"""

from __future__ import annotations

import statistics
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ray_gossip.gossip.network_client import NetworkClient
from ray_gossip.gossip.round_result import RoundResult

WAIT_BUDGET = 0.1  # share of its time that a peer may lose by waiting, with `gossip.steps=auto`
_MAX_CREDIT = 2.0  # local steps that it may lose beyond that share
_MIN_PAUSE, _MAX_PAUSE = 16, 1024  # rounds without a wait that has proved too costly
_WAIT_PER_ALLREDUCE = 4.0  # a peer that waits at once also waits for its slowest groupmate, and for both processes
_SATURATED = 0.25  # a thread that waits for a core for this share of its time is on a saturated machine
_SMOOTHING = 0.1  # the weight of the latest round in that share

_ALLREDUCE_WAIT_FACTOR = 2.0  # times the usual all-reduce, because one may hang
_FIRST_ALLREDUCE_WAIT_S = 5.0  # until the first all-reduce has finished
_LATE_AFTER_S = 0.05  # a groupmate that has not arrived by then counts as late
_POLL_S, _DEVICE_POLL_S = 0.5, 0.0005
_SCHEDULED = Path("/proc/thread-self/schedstat")  # nanoseconds spent on a core, and waiting for one


@dataclass
class _Trial:
    """When a peer may wait at one staleness, in rounds."""

    resumes_at: int = 0
    pause: int = _MIN_PAUSE


class RoundWaitPolicy:
    """Makes the training thread wait for rounds. Its methods return the seconds of training that were lost.

    Args:
        is_device_behind: returns whether the device has more than so many local steps still to finish. Waiting is free
            while it has work.
    """

    def __init__(self, network: NetworkClient, *, is_device_behind: Callable[[int], bool]) -> None:
        self._network = network
        self._is_device_behind = is_device_behind
        self._matchmaking_s = deque[float](maxlen=16)
        self._allreduce_s = deque[float](maxlen=16)
        self._num_rounds = 0
        self._credit = _MAX_CREDIT
        self._trials = (_Trial(), _Trial())  # by staleness
        self._has_late_groupmates = False  # in the round in flight
        self._core_wait_share = 0.0
        self._sampled_at = time.monotonic(), core_wait_s()

    def record_round(self, result: RoundResult) -> None:
        """Records a round that has ended."""
        self._num_rounds += 1
        self._credit = min(_MAX_CREDIT, self._credit + WAIT_BUDGET)
        self._has_late_groupmates = False
        if result.outcome == "averaged":  # a failed all-reduce says nothing about durations
            self._matchmaking_s.append(result.matchmaking_s)
            self._allreduce_s.append(result.allreduce_s)
        (before_s, waited_s), self._sampled_at = self._sampled_at, (time.monotonic(), core_wait_s())
        share = (self._sampled_at[1] - waited_s) / max(self._sampled_at[0] - before_s, 1e-9)
        self._core_wait_share += _SMOOTHING * (min(1.0, max(0.0, share)) - self._core_wait_share)

    def hold_host(self, result: Future[Any]) -> None:
        """Keeps the host at most one step ahead of the device: it can queue a mean only behind the queued steps."""
        self._wait_while(result, lambda: self._is_device_behind(1))

    def wait_if_cheap(self, result: Future[Any], *, staleness: int, step_s: float, is_cpu: bool) -> float:
        """Waits for at most one local step, for `gossip.steps=auto`.

        Args:
            staleness: local steps since the round began.
            is_cpu: local steps run on the CPU. If threads outnumber its cores, other peers use the time.
        """
        if result.done():
            return 0.0
        price = max(0.0, 1.0 - self._core_wait_share / _SATURATED) if is_cpu else 1.0
        earliest = self._earliest_staleness(step_s, price=price)
        if not earliest <= staleness < len(self._trials):
            return 0.0
        self._wait_while(result, lambda: self._is_device_behind(0))
        started = time.monotonic()
        wait([result], timeout=step_s)
        lost_s = price * min(step_s, time.monotonic() - started)
        self._credit -= lost_s / step_s
        if self._credit < 0.0:
            trial = self._trials[earliest]
            if self._num_rounds - trial.resumes_at > 8 * _MIN_PAUSE:  # it has worked for long, so this was bad luck
                trial.pause = _MIN_PAUSE
            trial.resumes_at = self._num_rounds + trial.pause
            trial.pause = min(_MAX_PAUSE, 2 * trial.pause)
            self._credit = _MAX_CREDIT
        return lost_s

    def wait_for_allreduce(self, result: Future[Any], *, sent_at_s: Callable[[], float], blocked_s: float) -> float:
        """Waits for a running all-reduce, for a fixed interval. It never waits for late groupmates.

        Args:
            sent_at_s: returns when the network process got the round.
            blocked_s: how long this round has blocked local steps already.
        """
        usual_s = statistics.median(self._allreduce_s) if self._allreduce_s else None
        started = time.monotonic()
        deadline = started - blocked_s + (_ALLREDUCE_WAIT_FACTOR * usual_s if usual_s else _FIRST_ALLREDUCE_WAIT_S)
        while not result.done() and not self._network.is_leaving and (now := time.monotonic()) < deadline:
            self._has_late_groupmates |= not self._network.signals.is_in_allreduce and now - sent_at_s() > _LATE_AFTER_S
            if self._has_late_groupmates:
                break
            wait([result], timeout=min(_POLL_S, deadline - now))
            self._network.signals.record_activity()
            self._network.restart_if_dead_or_hung()
        return time.monotonic() - started

    def _earliest_staleness(self, step_s: float, *, price: float) -> int:
        """Returns the lowest staleness that is worth a try: 0, 1, or 2 for none.

        Args:
            price: the share of a wait that is lost to training.
        """
        if self._allreduce_s and statistics.median(self._matchmaking_s) < 1.25 * step_s:  # no groupmate is slower
            allreduce_steps = statistics.median(self._allreduce_s) / step_s
            earliest = 0 if price * _WAIT_PER_ALLREDUCE * allreduce_steps <= WAIT_BUDGET else 1
            for staleness, trial in enumerate(self._trials[earliest:], start=earliest):
                if allreduce_steps < staleness + 0.5 and self._num_rounds >= trial.resumes_at:
                    return staleness
        return len(self._trials)

    def _wait_while(self, result: Future[Any], condition: Callable[[], bool]) -> None:
        while not result.done() and condition():
            wait([result], timeout=_DEVICE_POLL_S)


def clock_s_excluding_cpu_waits() -> float:
    """Returns seconds without this thread's waits for a core, which would delay a local step just as much."""
    return time.monotonic() - core_wait_s()


def core_wait_s() -> float:
    """Returns how long this thread has waited for a core."""
    try:
        with _SCHEDULED.open("rb", buffering=0) as file:  # unbuffered, because each round reads it five times
            return int(file.read(100).split()[1]) / 1e9
    except FileNotFoundError:  # some kernels lack schedstat
        return 0.0
