"""Decides when a peer begins a round, and how long it waits for groupmates and for the mean."""

from __future__ import annotations

import statistics
import time
from collections import deque
from concurrent.futures import Future, wait
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from ray_gossip.config import GossipConfig

BUDGET = 0.02  # share of the training time for which rounds may block local steps
_CPU_BUDGET = 0.1  # CPU time of rounds relative to that of local steps, if cores are scarce
_MIN_INTERVAL_S = 0.05  # between two rounds, because each round adds a line to the run's log
_RECENT_ROUNDS = 16  # recent rounds over which the median is taken
_SATURATED = 0.1  # a thread that waits for a core for this share of its time is on a saturated machine
_WAIT_BUDGET = 0.1  # share of the training time that a peer may lose by waiting for means
_MAX_WAIT_SHARE = 0.2  # share of a local step that one wait may cost
_TRIAL_ROUNDS = 16  # rounds over which the cost of waiting is judged
_PAUSE_ROUNDS = 64  # rounds without waiting after it proved too costly; doubles each time
_SCHEDULED = Path("/proc/thread-self/schedstat")  # nanoseconds spent on a core, and waiting for one


class _CpuSample(NamedTuple):
    local_step: int
    processor_s: float  # of all threads of the training process
    ran_ns: int  # of this thread
    waited_ns: int


class AutoInterval:
    """Derives the interval for `gossip.steps=auto` from the measured cost of rounds. Runs in the training thread."""

    def __init__(self) -> None:
        self._target_intervals: deque[float] = deque(
            maxlen=_RECENT_ROUNDS
        )  # the intervals that would have met the budgets
        self._last = _sample_cpu(0)
        self.interval = 1  # local steps between two rounds

    def record_round_cost(self, *, blocked_s: float, processor_s: float, local_step: int, usual_step_s: float) -> None:
        """Records the cost of a finished round and updates `interval_before_round`.

        Args:
            blocked_s: how long the round blocked local steps.
            processor_s: CPU time of the network process. It slows local steps only if threads outnumber cores.
        """
        last = self._last
        self._last = _sample_cpu(local_step)
        steps = self._last.local_step - last.local_step
        ran_ns = self._last.ran_ns - last.ran_ns
        if steps <= 0 or usual_step_s <= 0.0:
            return
        wanted = blocked_s / usual_step_s / BUDGET
        waited_ns = self._last.waited_ns - last.waited_ns
        own_s = (self._last.processor_s - last.processor_s) / steps
        if waited_ns > 0 and own_s > 0.0:
            saturation = min(1.0, waited_ns / (ran_ns + waited_ns) / _SATURATED)
            wanted = max(wanted, saturation * processor_s / own_s / _CPU_BUDGET)
        self._target_intervals.append(max(wanted, _MIN_INTERVAL_S / usual_step_s))
        # The first rounds are the slowest, so a single round may at most double the interval.
        self.interval = max(1, min(round(statistics.median(self._target_intervals)), 2 * self.interval))


class RoundWaitPolicy:
    """Decides whether local steps wait for the mean of the round that has just begun. Runs in the training thread.

    Applying the mean one step late halves the largest learning rate at which peers stay together, because each peer has
    followed only its own gradient in between. So a peer waits if that is cheap. Only idle CPU time counts as a cost: on
    a saturated machine, other peers use the time.
    """

    def __init__(self) -> None:
        self._recent_s: deque[float] = deque(maxlen=_TRIAL_ROUNDS)
        self._pause = 0
        self._next_pause = _PAUSE_ROUNDS

    def wait_for_round_within_budget(self, result: Future[Any], *, usual_step_s: float) -> float:
        """Waits until the round has ended or waiting becomes too costly. Returns the seconds lost."""
        if self._pause:
            self._pause -= 1
            return 0.0
        longest_s = _MAX_WAIT_SHARE * usual_step_s
        started = time.monotonic()
        idle_s = _cpu_idle_s()
        lost_s = 0.0
        while not result.done() and lost_s < longest_s and time.monotonic() < started + usual_step_s:
            wait([result], timeout=max(longest_s - lost_s, longest_s / 4))  # the floor limits the polling rate
            lost_s = min(time.monotonic() - started, _cpu_idle_s() - idle_s)
        self._recent_s.append(lost_s)
        if len(self._recent_s) == _TRIAL_ROUNDS and sum(self._recent_s) > _WAIT_BUDGET * _TRIAL_ROUNDS * usual_step_s:
            self._pause = self._next_pause
            self._next_pause = 2 * self._next_pause
            self._recent_s.clear()
        return lost_s


def _cpu_idle_s() -> float:
    """Returns the machine's idle time per core, in seconds."""
    return float(psutil.cpu_times().idle) / (psutil.cpu_count() or 1)


def clock_s_excluding_cpu_waits() -> float:
    """Returns seconds without this thread's waits for a core, which would delay a local step just as much."""
    _, waited_ns = _read_schedstat()
    return time.monotonic() - waited_ns / 1e9


def _sample_cpu(local_step: int) -> _CpuSample:
    return _CpuSample(local_step, time.process_time(), *_read_schedstat())


def _read_schedstat() -> tuple[int, int]:
    """Returns the nanoseconds that this thread has run, and has waited for a core."""
    try:
        with _SCHEDULED.open("rb", buffering=0) as file:  # unbuffered, because each round reads it five times
            ran_ns, waited_ns, _ = map(int, file.read(100).split())
    except FileNotFoundError:  # some kernels lack schedstat
        return 0, 0
    return ran_ns, waited_ns


MIN_WAIT_S = 1.0  # an RPC can take this long on busy cores, however short the interval is
_SYNCHRONOUS_S = 5.0  # without overlap, the wait for a missing groupmate is this plus one local step
_RECENT_STEPS = 16  # recent local steps over which the median duration is taken


class RoundTimer:
    """Tracks when one peer's next round is due.

    Args:
        position: the current position, in local steps or in seconds of any clock.
        round: the first round that the peer may begin.
    """

    def __init__(self, gossip: GossipConfig, *, position: float, round: int = 0) -> None:
        self._gossip = gossip
        self._last_round_position = position  # when the peer began its last round, or joined
        self.next_round = round  # the next round
        self.interval_multiplier = 1  # set by consensus control
        self._step_s: deque[float] = deque(maxlen=_RECENT_STEPS)
        self.auto_interval = AutoInterval()

    @property
    def is_counting_steps(self) -> bool:
        """Whether positions are local steps rather than seconds."""
        return self._gossip.seconds is None

    def interval_before_round(self, round: int) -> float:
        """Returns the distance between the beginning of `round` and that of the previous round.

        During warm-up the intervals grow linearly up to the configured one: early on, when gradients are large and
        peers drift apart fast, rounds are frequent.
        """
        gossip = self._gossip
        share = min(1.0, (round + 1) / (gossip.warmup_rounds + 1))
        if gossip.seconds is not None:
            return self.interval_multiplier * gossip.seconds * share
        steps = self.auto_interval.interval if gossip.has_auto_interval else gossip.interval_steps_or_default
        return self.interval_multiplier * max(1, int(steps * share + 0.5))  # `round` would round halves to even

    def is_due(self, position: float) -> bool:
        """Whether the next round is due by this peer's own count."""
        return position - self._last_round_position >= self.interval_before_round(self.next_round)

    def begin_round(self, position: float, *, called: int) -> int:
        """Begins the next round, or the one to which this peer was called if that is later. Returns its number."""
        round = max(self.next_round, called)
        self._last_round_position = position
        self.next_round = round + 1
        return round

    def end_round(self, round: int, *, interval_multiplier: int, position: float, is_early: bool = False) -> None:
        """Records the end of a round, which is later than the one that was begun if this peer had to catch up.

        Args:
            is_early: the others have not begun this round yet, and will within one interval.
        """
        if round >= self.next_round:
            self._last_round_position = position + (self.interval_before_round(round) if is_early else 0.0)
            self.next_round = round + 1
        self.interval_multiplier = interval_multiplier

    def record_step_duration(self, step_s: float) -> None:
        """Records the duration of a local step."""
        self._step_s.append(step_s)

    @property
    def usual_step_s(self) -> float:
        """The median duration of recent local steps, or 0 before the first one."""
        return statistics.median(self._step_s) if self._step_s else 0.0

    @property
    def interval_s(self) -> float:
        """The seconds from the beginning of the round in flight until the next one is due."""
        interval = self.interval_before_round(self.next_round)
        return interval * self.usual_step_s if self.is_counting_steps else interval

    @property
    def groupmate_wait_s(self) -> float:
        """How long this peer waits for late groupmates.

        With overlap the wait is free, so it lasts one interval. Without overlap it blocks local steps, so it lasts only
        until a called peer has finished its current step, plus a margin.
        """
        if not self._gossip.overlap:
            return self._gossip.matchmaking_s or _SYNCHRONOUS_S + self.usual_step_s
        return min(self._gossip.matchmaking_s or float("inf"), max(MIN_WAIT_S, self.interval_s))


def round_timer_at_step(gossip: GossipConfig, local_step: int) -> RoundTimer:
    """Returns the pace of a swarm that starts at `local_step`, with all earlier rounds counted as done.

    With an interval in seconds or `gossip.steps=auto`, the first interval begins now, and the round number comes from
    the checkpoint (`Network.first_round`).
    """
    pace = RoundTimer(gossip, position=0.0)
    if not pace.is_counting_steps:
        return RoundTimer(gossip, position=time.monotonic())
    if gossip.has_auto_interval:
        return RoundTimer(gossip, position=float(local_step))
    position = pace.interval_before_round(0)
    while position <= local_step:
        pace.begin_round(position, called=-1)
        position += pace.interval_before_round(pace.next_round)
    return pace


class Stopwatch:
    """Measures the time between calls."""

    def __init__(self) -> None:
        self._last = time.monotonic()

    def lap(self) -> float:
        """Returns the seconds since the previous call."""
        last = self._last
        self._last = time.monotonic()
        return self._last - last
