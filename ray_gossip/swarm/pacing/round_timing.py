"""Decides when a peer begins a round, and how long the round waits for groupmates."""

from __future__ import annotations

import statistics
from collections import deque

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.causes import Causes, Code, cause_codes
from ray_gossip.mixing.pace import round_time_s
from ray_gossip.swarm.protocol.members import FIRST_STEP_S

_IDLE_INTERVAL = 16  # local steps between rounds while they find nobody to average with
RECENT_ROUNDS = 16
MIN_WAIT_S = 1.0  # an RPC can take this long on busy cores, however short the interval is
QUANTIZED_WAIT_STEPS = 64  # a long wait, because a member that is left out must catch up
_MAX_LAG = 8  # rounds; a peer whose groupmates wait for it is behind by at most the number of the grid's axes
_USUAL_LAG = 2  # a peer that has paused or come late, and is further behind, has probably missed those rounds
_SYNCHRONOUS_S = 5.0  # with a fixed delay, a missing groupmate may be this late
_RECENT_STEPS = 16  # recent local steps over which the median duration is taken


class RoundTimer:
    """Tracks when one peer's next round is due, and how long its steps and rounds take.

    Args:
        position: the current position, in local steps or in seconds of any clock.
    """

    def __init__(self, gossip: GossipConfig, *, position: float) -> None:
        self._gossip = gossip
        self._is_quantized = gossip.is_quantized
        self._fixed_steps = None if gossip.has_auto_interval else gossip.interval_steps_or_default
        self._last_round_position = position  # when the peer began its last round, or joined
        self._fixed_position: float | None = None  # of the next round, with equal steps
        self.next_round = 0
        self._came_late = False  # to the latest round
        self._has_groupmate_ahead = False  # that round lacked a member which was at a later one
        self._recent_ahead = deque[bool](maxlen=_MAX_LAG)  # the same for each round since this peer last skipped one
        self._is_one_group = False  # the schedule of that round had a single group
        self.interval_multiplier = 1  # set by consensus control
        self._step_s: deque[float] = deque(maxlen=_RECENT_STEPS)
        self._running_s: deque[float] = deque(maxlen=_RECENT_STEPS)  # the same without the waits for a core
        self._work_s: deque[float] = deque(maxlen=RECENT_ROUNDS)
        self.usual_step_s = 0.0  # the median of recent local steps
        self.usual_core_wait_s = 0.0  # the part of it in which a step waits for a core
        self.usual_work_s = 0.0  # the median time for which encoding and applying have blocked the training thread
        self._matchmakings_s: deque[float] = deque(maxlen=RECENT_ROUNDS)
        self.allreduces_s: deque[float] = deque(maxlen=RECENT_ROUNDS)
        self.groupmate_step_s = 0.0  # of the slowest groupmate, if steps wait for it: with equal steps or a delay
        self.is_counting_steps = gossip.seconds is None  # positions are local steps rather than seconds
        self.is_waiting = False  # every step waits for a round
        self.awaits_first_steps = False  # of the groupmates with which this peer has started
        self.auto_interval = 2  # the first round checks the device's memory, which is fullest from the second step on

    def start(self, position: float, *, round: int = 0, is_late: bool = False) -> None:
        """Begins the first interval. A swarm that resumes with a fixed number of steps keeps the steps of its rounds.

        Args:
            round: the first round that the peer may begin.
            is_late: it joins a running swarm.
        """
        self.follow_calls()
        self.next_round = 0
        self._last_round_position = position
        if self.is_counting_steps and self._fixed_steps and not is_late:
            self._last_round_position = 0.0
            while self.due_at <= position:
                self.begin_round(self.due_at, called=-1)
        self.next_round = max(self.next_round, round)

    def interval_before_round(self, round: int) -> float:
        """Returns the distance between the beginning of `round` and that of the previous round.

        During warm-up the intervals grow linearly up to the configured one: early on, when gradients are large and
        peers drift apart fast, rounds are frequent.
        """
        gossip = self._gossip
        share = min(1.0, (round + 1) / (gossip.warmup_rounds + 1))
        if gossip.seconds is not None:
            return self.interval_multiplier * gossip.seconds * share
        steps = self._fixed_steps or (1 if self.is_waiting else max(self.auto_interval, gossip.delay or 1))
        return self.interval_multiplier * max(1, int(steps * share + 0.5))  # `round` would round halves to even

    @property
    def due_at(self) -> float:
        """The position at which the next round is due."""
        if self._fixed_position is not None:
            return self._fixed_position
        return self._last_round_position + self.interval_before_round(self.next_round)

    def is_due(self, position: float, *, called: int = -1) -> bool:
        """Returns whether the next round is due, or this peer follows a call to it."""
        return position >= self.due_at or (self._fixed_position is None and called >= self.next_round)

    def fix_next_round(self, position: float) -> None:
        """Makes the next round begin at this position, whether or not a groupmate calls."""
        self._fixed_position = position

    def follow_calls(self) -> None:
        self._fixed_position = None

    def begin_round(self, position: float, *, called: int, is_awaited: bool = False) -> int:
        """Begins the next round, or the one to which this peer was called if that is later. Returns its number.

        Quantized rounds are taken in order, unless they are over: on a grid, other groups are often a few rounds ahead
        while this peer's groupmates still wait for it.

        Args:
            is_awaited: the steps of its groupmates wait for it. If it skipped their round, they would skip one in turn.
        """
        is_near = called <= self.next_round + _MAX_LAG
        if self._fixed_position is not None:  # on a ring, distant peers may be any number of rounds ahead
            keeps_order = is_near or not self._has_groupmate_ahead
        elif is_awaited and called <= self.next_round + _USUAL_LAG:
            keeps_order = True
        elif self._is_one_group and (self._has_groupmate_ahead or called > self.next_round + _USUAL_LAG):
            keeps_order = False  # or peers that wake together would repeat the missed rounds as a swarm of their own
        elif self._has_groupmate_ahead and sum(self._recent_ahead) > 1:
            keeps_order = False  # or two parts of a ring would stay some rounds apart, and never meet again
        else:
            keeps_order = is_near and self._is_quantized and not self._came_late
        round = self.next_round if keeps_order else max(self.next_round, called)
        if round > self.next_round:
            self._recent_ahead.clear()
        self._last_round_position = position
        self.next_round = round + 1
        return round

    def skip_past(self, round: int) -> None:
        """Goes on after a round in which the network process has listened."""
        self.next_round = max(self.next_round, round + 1)
        self._came_late = False

    def end_round(self, *, interval_multiplier: int, causes: Causes = (), is_one_group: bool = False) -> None:
        """Records the end of a round, and why it has lacked members."""
        codes = cause_codes(causes)
        self._came_late = Code.CAME_LATE in codes
        self._has_groupmate_ahead = Code.AHEAD in codes
        self._recent_ahead.append(self._has_groupmate_ahead)
        self._is_one_group = is_one_group
        if self._came_late:
            self.follow_calls()
        self.interval_multiplier = interval_multiplier

    def record_step_duration(self, step_s: float, *, core_wait_s: float = 0.0) -> None:
        """Records the duration of a local step, and the part of it in which it has waited for a core."""
        self._step_s.append(step_s)
        self._running_s.append(max(0.0, step_s - core_wait_s))
        self.usual_step_s = statistics.median(self._step_s)
        self.usual_core_wait_s = self.usual_step_s - statistics.median(self._running_s)

    def record_round_work(self, work_s: float) -> None:
        """Records how long encoding and applying a round have blocked the training thread."""
        self._work_s.append(work_s)
        self.usual_work_s = statistics.median_low([0.0, *self._work_s])  # the first round also sets everything up

    def record_round_durations(self, *, matchmaking_s: float, allreduce_s: float) -> None:
        self._matchmakings_s.append(matchmaking_s)
        self.allreduces_s.append(allreduce_s)

    @property
    def usual_matchmaking_s(self) -> float:
        return statistics.median(self._matchmakings_s or [0.0])

    @property
    def mean_matchmaking_s(self) -> float:
        """Unlike the median, it shows a slow peer that is in only some of this peer's groups."""
        return statistics.fmean(self._matchmakings_s or [0.0])

    @property
    def usual_allreduce_s(self) -> float:
        return statistics.median(self.allreduces_s or [0.0])

    @property
    def slowest_step_s(self) -> float:
        """The usual step of this peer, or of a slower groupmate for which its steps wait."""
        return max(self.usual_step_s, self.groupmate_step_s)

    def update_auto_interval(self, *, has_averaged: bool) -> None:
        """Chooses the interval of `gossip.steps=auto` after a round: one step, unless rounds find nobody."""
        self.auto_interval = 1 if has_averaged else min(_IDLE_INTERVAL, 2 * self.auto_interval)

    def end_idle_interval(self) -> None:
        """Makes the next round due, after rounds that have found nobody."""
        self.auto_interval = 1
        self.follow_calls()

    @property
    def interval_s(self) -> float:
        """The seconds from the beginning of the round in flight until the next one is due."""
        interval = self.interval_before_round(self.next_round)
        return interval * self.usual_step_s if self.is_counting_steps else interval

    @property
    def interval_steps(self) -> float:
        """The same in local steps."""
        return self.interval_s / self.usual_step_s if self.usual_step_s else 1.0

    @property
    def allreduce_target_s(self) -> float:
        """How long an all-reduce should take: about one local step, or half of a longer interval."""
        return max(round_time_s(self.slowest_step_s), self.interval_s / 2)

    @property
    def groupmate_wait_s(self) -> float:
        """How long this peer waits for late groupmates.

        In the background the wait is free, so it lasts one interval or more. With a fixed delay it blocks local steps,
        so it lasts only until a called peer has finished its previous round and its current step, plus a margin.
        """
        if (delay := self._gossip.delay) is not None:
            return self._gossip.matchmaking_s or _SYNCHRONOUS_S + (1 + delay) * self.slowest_step_s
        quantized_s = QUANTIZED_WAIT_STEPS * self.usual_step_s if self._is_quantized else 0.0
        least_s = FIRST_STEP_S if self.awaits_first_steps else MIN_WAIT_S
        return min(self._gossip.matchmaking_s or float("inf"), max(least_s, self.interval_s, quantized_s))
