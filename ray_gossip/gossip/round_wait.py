"""Makes local steps wait for the round in flight.

`mixing/pace.py` decides whether each step waits for its own round. If not, the mean comes at least one step late, and
each further step costs more accuracy. So with `gossip.steps=auto` a peer waits after the next step, as long as that
costs at most a tenth of its time. Such waits also keep groupmates in step. With a fixed interval it waits when the next
round is due, so that the interval holds on a slow network.
"""

from __future__ import annotations

import statistics
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Any

from ray_gossip.codec.round_result import RoundResult
from ray_gossip.link.network_client import NetworkClient

WAIT_BUDGET = 0.1  # share of its time that a peer may lose by waiting for late means, with `gossip.steps=auto`
_MAX_CREDIT = 2.0  # local steps that it may lose beyond that share
_MIN_PAUSE, _MAX_PAUSE = 16, 1024  # rounds without a wait that has proved too costly
_SATURATED = 0.25  # a thread that waits for a core for this share of its time is on a saturated machine
_SMOOTHING = 0.1  # the weight of the latest round in that share

_ALLREDUCE_WAIT_FACTOR = 2.0  # times the usual all-reduce, because one may hang
_FIRST_ALLREDUCE_WAIT_S = 5.0  # until the first all-reduce has finished
_MAX_WAIT_S, _MAX_WAIT_FACTOR = 1.5, 4.0  # for a step's own round: these seconds, or times a usual step and round
_LATE_AFTER_S = 0.05  # a groupmate that has not arrived by then counts as late
_POLL_S, _DEVICE_POLL_S = 0.5, 0.0005
_SCHEDULED = Path("/proc/thread-self/schedstat")  # nanoseconds spent on a core, and waiting for one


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
        self._resumes_at, self._pause = 0, _MIN_PAUSE  # in rounds, of the waits for late means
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

    def wait_for_own_round(self, result: Future[Any], *, step_s: float) -> float:
        """Waits for the round that has just begun, unless it takes far longer than usual."""
        self._wait_while(result, lambda: self._is_device_behind(0))
        usual_s = step_s + sum(statistics.median(each or [0.0]) for each in (self._matchmaking_s, self._allreduce_s))
        started = time.monotonic()
        deadline = started + max(_MAX_WAIT_S, _MAX_WAIT_FACTOR * usual_s)
        while not result.done() and not self._network.is_leaving and (now := time.monotonic()) < deadline:
            self._network.signals.record_activity(for_s=_POLL_S)
            wait([result], timeout=min(_POLL_S, deadline - now))
        self._network.signals.record_activity()
        return time.monotonic() - started

    def wait_if_cheap(self, result: Future[Any], *, step_s: float, is_cpu: bool) -> float:
        """Waits at most one local step for a round that began one step ago, for `gossip.steps=auto`.

        Args:
            is_cpu: local steps run on the CPU. If threads outnumber its cores, other peers use the time.
        """
        if result.done() or not self._allreduce_s or self._num_rounds < self._resumes_at:
            return 0.0
        has_slower_groupmate = statistics.median(self._matchmaking_s) >= 1.25 * step_s
        if has_slower_groupmate or statistics.median(self._allreduce_s) >= 1.5 * step_s:
            return 0.0
        price = max(0.0, 1.0 - self._core_wait_share / _SATURATED) if is_cpu else 1.0
        self._wait_while(result, lambda: self._is_device_behind(0))
        started = time.monotonic()
        wait([result], timeout=step_s)
        lost_s = price * min(step_s, time.monotonic() - started)
        self._credit -= lost_s / step_s
        if self._credit < 0.0:
            if self._num_rounds - self._resumes_at > 8 * _MIN_PAUSE:  # it has worked for long, so this was bad luck
                self._pause = _MIN_PAUSE
            self._resumes_at = self._num_rounds + self._pause
            self._pause = min(_MAX_PAUSE, 2 * self._pause)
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
