"""The pace of a swarm: when a peer begins a round, which one, what rounds cost it, and how long it waits for others."""

from __future__ import annotations

import statistics
import time
from collections import deque
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from ray_gossip.config import GossipConfig

BUDGET = 0.02  # of the time of its local steps for which they may stand still
_PROCESSOR = 0.1  # of the processor time of its local steps that rounds may take, where there are too few cores
_LEAST_S = 0.05  # between two rounds: each is a line in the run's log
_KEPT = 16  # rounds, of which the median counts
_SATURATED = 0.1  # of its time a thread waits for a core: then every second of processor is taken from somebody
_PROMPT = 0.1  # of the time of its local steps that a peer may lose by waiting for means
_LONGEST = 0.2  # of a local step that one wait may cost
_TRIED = 16  # rounds, after which waiting has to be worth its time
_PAUSE = 64  # rounds without waiting after it was not; twice as many the next time
_SCHEDULED = Path("/proc/thread-self/schedstat")  # nanoseconds on a core, and waiting for one


class _Look(NamedTuple):
    local_step: int
    processor_s: float  # of all threads of the training process
    ran_ns: int  # of this thread
    waited_ns: int


class Cost:
    """Of the rounds of one peer. In its training thread."""

    def __init__(self) -> None:
        self._wanted: deque[float] = deque(maxlen=_KEPT)  # intervals that would have kept to the budgets
        self._last = _look(0)
        self.interval = 1  # local steps between two rounds

    def took(self, *, blocked_s: float, processor_s: float, local_step: int, usual_step_s: float) -> None:
        """A round has ended.

        Args:
            blocked_s: for which local steps stood still.
            processor_s: of the network process. It costs local steps only where there are more threads than cores.
        """
        last, self._last = self._last, _look(local_step)
        steps, ran_ns = self._last.local_step - last.local_step, self._last.ran_ns - last.ran_ns
        if steps <= 0 or usual_step_s <= 0.0:
            return
        wanted = blocked_s / usual_step_s / BUDGET
        waited_ns, own_s = self._last.waited_ns - last.waited_ns, (self._last.processor_s - last.processor_s) / steps
        if waited_ns > 0 and own_s > 0.0:
            is_saturated = min(1.0, waited_ns / (ran_ns + waited_ns) / _SATURATED)
            wanted = max(wanted, is_saturated * processor_s / own_s / _PROCESSOR)
        self._wanted.append(max(wanted, _LEAST_S / usual_step_s))
        # the first rounds take longer than those that follow: one alone makes the interval no more than twice as long
        self.interval = max(1, min(round(statistics.median(self._wanted)), 2 * self.interval))


class Waiting:
    """Whether local steps wait for the mean of the round that has just begun. In the training thread.

    A mean that is applied one local step later halves the largest learning rate at which peers stay together: each has
    answered only to its own gradient in the meantime. So a peer waits where that takes little of its time. What counts
    is the time in which the machine's processors were idle: on a full machine other peers use it.
    """

    def __init__(self) -> None:
        self._recent_s: deque[float] = deque(maxlen=_TRIED)
        self._pause, self._next_pause = 0, _PAUSE

    def wait(self, result: Future[Any], *, usual_step_s: float, interval_s: float) -> float:
        """Wait until the round has ended, or it is not worth the time. Returns the seconds that were lost by it.

        Args:
            interval_s: from one round to the next.
        """
        if self._pause:
            self._pause -= 1
            return 0.0
        longest_s, started, idle_s, lost_s = _LONGEST * usual_step_s, time.monotonic(), _idle_s(), 0.0
        while not result.done() and lost_s < longest_s and time.monotonic() < started + usual_step_s:
            wait([result], timeout=max(longest_s - lost_s, longest_s / 4))  # else it would look ever more often
            lost_s = min(time.monotonic() - started, _idle_s() - idle_s)
        self._recent_s.append(lost_s)
        if len(self._recent_s) == _TRIED and sum(self._recent_s) > _PROMPT * _TRIED * interval_s:
            self._pause, self._next_pause = self._next_pause, 2 * self._next_pause
            self._recent_s.clear()
        return lost_s


def _idle_s() -> float:
    """For which this machine's processors have been idle, mean."""
    return float(psutil.cpu_times().idle) / (psutil.cpu_count() or 1)


def clock() -> float:
    """Seconds, without those for which this thread has waited for a core: it does so in a local step as well."""
    _, waited_ns = _scheduled()
    return time.monotonic() - waited_ns / 1e9


def _look(local_step: int) -> _Look:
    return _Look(local_step, time.process_time(), *_scheduled())


def _scheduled() -> tuple[int, int]:
    """Nanoseconds that this thread has run, and waited for a core."""
    if not _SCHEDULED.exists():  # some kernels are built without
        return 0, 0
    ran_ns, waited_ns, _ = map(int, _SCHEDULED.read_text().split())
    return ran_ns, waited_ns


MAX_STRETCH = 8  # consensus control makes an interval at most this many times longer
MIN_WAIT_S = 1.0  # a call takes up to this long on busy cores, however short the interval
_SYNCHRONOUS_S = 5.0  # without overlap, nothing but this and a local step ends the wait for one that does not come
_STEPS_KEPT = 16  # of which the median is the usual duration of a local step


class Pace:
    """One peer's place in the swarm's pace.

    Args:
        position: where it is now: local steps, or seconds by any clock of its own.
        round: the first round that it may begin.
    """

    def __init__(self, gossip: GossipConfig, *, position: float, round: int = 0) -> None:
        self._gossip = gossip
        self._began = position  # when it began its last round, or entered the swarm
        self.round = round  # the next one
        self.stretch = 1  # consensus control: how many intervals there are between two rounds
        self._step_s: deque[float] = deque(maxlen=_STEPS_KEPT)
        self.cost = Cost()

    @property
    def is_in_steps(self) -> bool:
        """Whether positions are local steps; else they are seconds."""
        return self._gossip.seconds is None

    def interval(self, round: int) -> float:
        """How far the position moves between the beginnings of two rounds, the second of which is this one.

        During warm-up the intervals grow linearly up to the configured one: early on, when gradients are large and
        peers drift apart fast, rounds are frequent.
        """
        gossip = self._gossip
        share = min(1.0, (round + 1) / (gossip.warmup_rounds + 1))
        if gossip.seconds is not None:
            return self.stretch * gossip.seconds * share
        steps = self.cost.interval if gossip.is_auto else gossip.fixed_steps
        return self.stretch * max(1, int(steps * share + 0.5))  # unlike `round`: halves go up, always

    def is_due(self, position: float) -> bool:
        """Whether the next round is due by this peer's own count."""
        return position - self._began >= self.interval(self.round)

    def begin(self, position: float, *, called: int) -> int:
        """Begin a round: the next one, or the one to which this peer was called, if that is later."""
        round = max(self.round, called)
        self._began, self.round = position, round + 1
        return round

    def end(self, round: int, *, stretch: int, position: float, is_early: bool = False) -> None:
        """Notes that a round has ended. It is later than the one that was begun if this peer had to catch up.

        Args:
            is_early: the others have not begun it yet; they will, within an interval.
        """
        if round >= self.round:
            self._began = position + (self.interval(round) if is_early else 0.0)
            self.round = round + 1
        self.stretch = stretch

    def took(self, step_s: float) -> None:
        """A local step took so long."""
        self._step_s.append(step_s)

    @property
    def usual_step_s(self) -> float:
        """How long a local step usually takes; 0 before the first one."""
        return statistics.median(self._step_s) if self._step_s else 0.0

    @property
    def interval_s(self) -> float:
        """How long it takes from the beginning of the round in flight until the next one is due."""
        interval = self.interval(self.round)
        return interval * self.usual_step_s if self.is_in_steps else interval

    @property
    def wait_s(self) -> float:
        """How long this peer waits for groupmates that are late. In the background, as long as its interval: nothing is
        lost by it. Without overlap its local steps stand still meanwhile: it waits no longer than until one that is
        called has ended its present local step, and a little more."""
        if not self._gossip.overlap:
            return self._gossip.matchmaking_s or _SYNCHRONOUS_S + self.usual_step_s
        return min(self._gossip.matchmaking_s or float("inf"), max(MIN_WAIT_S, self.interval_s))


def resumed(gossip: GossipConfig, local_step: int) -> Pace:
    """The pace of a swarm that goes on at this local step: the rounds before count as done. On a clock in seconds, and
    where peers decide how often they average, a checkpoint says how many they were (`Network.first_round`), and the
    first interval begins now."""
    pace = Pace(gossip, position=0.0)
    if not pace.is_in_steps:
        return Pace(gossip, position=time.monotonic())
    if gossip.is_auto:
        return Pace(gossip, position=float(local_step))
    position = pace.interval(0)
    while position <= local_step:
        pace.begin(position, called=-1)
        position += pace.interval(pace.round)
    return pace


class Stopwatch:
    """Times between calls."""

    def __init__(self) -> None:
        self._last = time.monotonic()

    def lap(self) -> float:
        """Seconds since the last call."""
        last, self._last = self._last, time.monotonic()
        return self._last - last
