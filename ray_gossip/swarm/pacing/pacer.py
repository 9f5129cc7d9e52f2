"""Decides when a round begins, after which step its mean is applied, and how long that step waits.

    Pace                             The step that waits    Waits for             At most
    ───────────────────────────────  ─────────────────────  ────────────────────  ─────────────────────────────────
    a fixed delay of k               k steps later          the mean              until the round ends
    auto, and the group agrees       the round's own        the mean              1.5 s, or 4 usual steps and rounds
    a fixed interval, equal steps    the next round's       the mean              until the round ends
    a fixed interval, or equal steps the next round's       a running all-reduce  twice its usual time; auto: 80 ms
    auto, the founders' first round  the next one           the mean              30 s, if they share the work
    auto                             the next one           the mean              about 4 steps, and at least 80 ms

The first row that fits applies. With equal steps, the step first waits for slower members (`equal_steps.py`). Without
them, a late member listens (`swarm/network/listening.py`), or is left out after `RoundTimer.groupmate_wait_s`.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from ray_gossip.config.gossip import WorkShare
from ray_gossip.config.schema import Config
from ray_gossip.errors import SwarmError
from ray_gossip.events.awake_timer import AwakeTimer
from ray_gossip.events.causes import Code, cause_codes
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import RoundReport
from ray_gossip.mixing.pace import MIN_ROUND_TIME_S, round_time_s
from ray_gossip.state.tensors.device import profiled
from ray_gossip.swarm.codec.planning import RoundConditions, RoundPlanner
from ray_gossip.swarm.codec.round_result import MissedRound, RoundResult
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.swarm.pacing.auto_pace import AutoPace
from ray_gossip.swarm.pacing.equal_steps import FIRST_QUESTION_S, EqualSteps, GroupmateWatch
from ray_gossip.swarm.pacing.lag import LagTracker
from ray_gossip.swarm.pacing.round_timing import RoundTimer
from ray_gossip.swarm.pacing.stopwatch import TrainerStopwatch
from ray_gossip.swarm.protocol.group_formation import Lateness
from ray_gossip.swarm.protocol.members import FIRST_STEP_S, Member
from ray_gossip.swarm.protocol.round_plan import RoundPlan

_ALLREDUCE_WAIT_FACTOR = 2.0  # times the usual all-reduce, because one may hang
_FIRST_ALLREDUCE_WAIT_S = 5.0  # until the first all-reduce has finished
_MAX_WAIT_S, _MAX_WAIT_FACTOR = 1.5, 4.0  # a step waits for its round at most 1.5 s, or 4 usual steps and rounds
_LATE_AFTER_S = 0.05  # a groupmate that has not arrived by then counts as late
_NEAR_STEPS = 1.25  # a groupmate that cannot listen is worth the wait if it usually comes within so many steps
_MAX_STAGES = 16  # of an exact round
_MIN_POLL_S, _MAX_POLL_S, _POLL_SHARE = 0.02, 0.5, 0.25  # of the wait so far
_DEVICE_POLL_S = 0.001
_ON_ITS_WAY_BACK = {Code.CAME_LATE, Code.CATCHING_UP}

WaitReason = Literal[
    "mean",  # the round in flight
    "groupmate",  # the same, while it lacks a member that keeps equal steps
    "device",  # the accelerator still has steps to finish, so the wait costs nothing
    "listener",  # the round to which the network process is listening
    "download",  # the peer catches up, and its steps would be lost
]


class Deadline(NamedTuple):
    """What a wait is for at present, and how long it may last from its beginning."""

    reason: WaitReason
    seconds: float


_OVER = Deadline("mean", 0.0)


@dataclass(slots=True)
class PacedRound:
    """The latest round that the trainer has begun."""

    number: int
    local_step: int
    began_at_s: float
    interval_steps: int | None  # since the previous round
    waiting_bits: int  # see `PacePlan`
    delay: int | None  # the steps after which its mean must be applied. None: when it has arrived
    blocked_s: float = 0.0  # the training time that it has cost
    awaited_s: float | None = None  # with equal steps, the part of it in which a member was missing
    is_overtaken: bool = False


class Pacer:
    """Takes one peer from the end of a local step to the beginning of the next.

    Args:
        serve_model_requests: is called regularly during any wait for the network, with the local step.
        count_collectives: see `PeerEngine`.
        needs_gain: see `AutoPace`.

    Attributes:
        while_waiting: is called regularly while a groupmate is slower or a transfer runs, with the local step.
    """

    round: PacedRound

    def __init__(
        self,
        config: Config,
        network: NetworkClient,
        planner: RoundPlanner,
        *,
        serve_model_requests: Callable[[int], None],
        count_collectives: Callable[[], int | None],
        needs_gain: Callable[[], bool],
    ) -> None:
        self._gossip = gossip = config.gossip
        self._network = network
        self._signals = network.signals
        self._notifier = Notifier(network.notices.append)
        self._planner = planner
        self._serve_model_requests = serve_model_requests
        self.while_waiting: Callable[[int], None] = lambda local_step: None

        self._is_auto = gossip.has_auto_interval
        self.timer = RoundTimer(gossip, position=0.0)
        self.stopwatch = TrainerStopwatch(network.signals, self.timer)
        self.lag = LagTracker(time.monotonic, self._notifier, peer_index=network.own_member.peer_index)
        self.equal_steps = EqualSteps(gossip, network, self.timer, self.stopwatch, count_collectives)
        self._auto = AutoPace(config, self.timer, planner, needs_gain)
        self.share: WorkShare = "open"
        self._has_joined_late = False
        self._is_idle = False  # its latest round has found nobody, so its interval grows
        self._previous_round_step: int | None = None
        self._num_ended_rounds = 0

    def set_share(self, share: WorkShare, *, is_starting: bool = False) -> None:
        """Sets how this peer gets its work, and so whether it keeps equal steps. See `EqualSteps.enable`."""
        self.share = share
        is_wanted = self._gossip.wants_equal_steps(has_fixed_share=share == "fixed")
        if is_wanted and not self.equal_steps.is_enabled:
            self.equal_steps.enable(is_starting=is_starting)
        elif self.equal_steps.is_enabled and not is_wanted:
            self.equal_steps.disable()
        self.await_first_steps()

    def await_first_steps(self) -> None:
        """Makes founders that share the work meet before they train on. A GPU takes hundreds of steps in a second."""
        if self._num_ended_rounds:
            return
        is_founder = self._is_auto and not self._has_joined_late
        self.timer.awaits_first_steps = is_founder and self.share == "shared" and not self.equal_steps.is_enabled
        if self.timer.awaits_first_steps:
            self._signals.record_activity(for_s=FIRST_STEP_S)  # or the others would consider this peer busy

    def start(self, local_step: int, *, first_round: int = 0, is_late: bool = False) -> None:
        """Starts the first interval, once this peer has joined.

        Args:
            first_round: the earliest round that it may begin.
            is_late: the swarm is running already.
        """
        self._has_joined_late = is_late
        self.lag.time.begin_lap(local_step)
        self.lag.record_members(self._network.view)
        self.timer.start(self._position(local_step), round=first_round, is_late=is_late)
        self.equal_steps.start(is_together=not is_late and self.share == "fixed")
        if not is_late and self.equal_steps.is_enabled:
            self.timer.fix_next_round(self.timer.due_at)

    def stop(self) -> None:
        """Ends equal steps after the last round. Slower peers keep their groups and gains until they have got there."""
        if self.equal_steps.is_enabled:
            self._network.update_record(last_round=self.timer.next_round - 1)
        self.equal_steps.disable()

    def skip_steps(self, local_step: int, reached: int) -> None:
        """Goes on at a later local step, which makes the model no older."""
        self.lag.set_worth(self.lag.worth(local_step), reached)
        if self._previous_round_step is not None:  # a joining peer may not have begun a round yet
            self.round.local_step += reached - local_step

    @property
    def is_repeatable(self) -> bool:
        """Whether no measurement decides anything, so that the result depends only on the seed."""
        return self.equal_steps.is_enabled and self._gossip.has_fixed_pace

    @property
    def max_lag(self) -> int:
        """See `LagTracker.max_lag`. An automatic interval does not count, because it grows while rounds find nobody."""
        return self.lag.max_lag(1.0 if self._is_auto else self.timer.interval_steps)

    # ---- what happens after a step ----------------------------------------------------------------------------------

    def after_step(
        self,
        local_step: int,
        begin_round: Callable[[int], None],
        apply_round: Callable[[int], list[RoundReport]],
        apply_missed_rounds: Callable[[int], None],
    ) -> list[RoundReport]:
        """Does all that must happen before the next local step. Returns the reports of the rounds that have ended.

        The three functions get the local step, and work on the model. The first two call `begin_round` and `end_round`.
        """
        network, reports = self._network, list[RoundReport]()
        self.equal_steps.active_at_s = time.monotonic()
        self.equal_steps.before_rounds()
        if network.pending_round and self._wait_if_mean_is_due(local_step):
            reports += apply_round(local_step)

        while not network.pending_round and self._prepare_round(local_step, apply_missed_rounds):
            begin_round(local_step)
            if self._wait_if_mean_is_due(local_step):
                reports += apply_round(local_step)
                if not self.round.is_overtaken:
                    break
        self.equal_steps.after_rounds(local_step)
        return reports

    def finish_round(self, local_step: int) -> None:
        """Waits until the round in flight has ended, when the peer cannot train on instead.

        Raises:
            SwarmError: the round has outlasted all deadlines of the network process.
        """
        network, started = self._network, time.monotonic()
        self._wait_for_round(local_step, self._longest_round_s)
        self._signals.awaits_groupmates = False  # a groupmate at the same step may never begin this round
        self.wait_until(network.has_round_ended, Deadline("mean", self._longest_round_s()), local_step)
        self.round.blocked_s += time.monotonic() - started
        if not network.has_round_ended():
            raise SwarmError(
                f"round {self.round.number} has not ended for {time.monotonic() - started:.0f} s: check whether the "
                "device hangs, or raise gossip.allreduce_s"
            )

    @property
    def _called_round(self) -> int:
        """The latest round that any member has begun."""
        return self._signals.latest_round_started_by_groupmate

    def _position(self, local_step: int) -> float:
        return float(local_step) if self.timer.is_counting_steps else time.monotonic()

    def _is_due(self, local_step: int) -> bool:
        """Returns whether the next round is due, or a groupmate has called this peer to it."""
        timer, network = self.timer, self._network
        if self._is_idle and self.equal_steps.is_enabled and len(network.view.training) > 1:
            # It would ignore the call of a peer that is back, whose message would grow stale for a whole interval.
            self._is_idle = False
            timer.end_idle_interval()

        may_wait = self._is_auto and not self._gossip.delay and timer.interval_multiplier == 1
        may_wait &= len(network.view.training) > 1
        timer.is_waiting = may_wait and self._planner.agreed_waiting_bits(timer.next_round) > 0
        return self._gossip.group_size > 1 and timer.is_due(self._position(local_step), called=self._called_round)

    def _prepare_round(self, local_step: int, apply_missed_rounds: Callable[[int], None]) -> bool:
        """Returns whether a round should begin now. A peer that has missed rounds first needs their means."""
        if self._network.is_unlinked:
            self._end_lap_without_groups(local_step)
            return False

        network, is_due = self._network, self._is_due(local_step)
        if not network.has_listened:
            return is_due

        self._wait_for_device(0, local_step)  # so that it listens for as long as it cannot send
        deadline = time.monotonic() + self._gossip.max_pause_s
        while not self._take_missed_rounds(local_step, apply_missed_rounds):
            if not self._waits_for_download(local_step) or network.is_leaving or time.monotonic() > deadline:
                return False
            self._block("download", max(_LATE_AFTER_S, min(_MAX_POLL_S, self.timer.usual_step_s)), local_step)
        return (self._gossip.allows_listening and not self.equal_steps.is_enabled) or self._is_due(local_step)

    def _waits_for_download(self, local_step: int) -> bool:
        """Returns whether a peer that catches up should take no step now."""
        is_awaited = self.equal_steps.is_enabled or self._gossip.delay is not None
        if is_awaited and not self._is_sitting_out:  # its group waits for it at this step
            return self._is_due(local_step)
        if not self.lag.is_outdated(local_step):
            return False

        # Its steps would be lost. With shared work, others can use its samples. With equal steps, it only keeps up.
        return self.equal_steps.is_ahead(local_step) if self.equal_steps.is_enabled else self.share == "shared"

    @property
    def _is_sitting_out(self) -> bool:
        network = self._network
        own = network.view.find_training(network.own_member.peer_index)  # with the fields of the network process
        return own is not None and own.is_sitting_out

    def _take_missed_rounds(self, local_step: int, apply_missed_rounds: Callable[[int], None]) -> bool:
        """Returns whether the references are up to date now."""
        network, timer = self._network, self.timer
        limit_s = max(timer.usual_step_s, _MAX_WAIT_S if timer.is_waiting else _LATE_AFTER_S)
        self.wait_until(network.stop_listening, Deadline("listener", limit_s), local_step)
        if not network.stop_listening():
            return False

        apply_missed_rounds(local_step)
        if self._is_sitting_out:
            self._end_lap_without_groups(local_step)
        return not network.has_listened

    def _end_lap_without_groups(self, local_step: int) -> None:
        self.lag.record_members(self._network.view, is_sitting_out=True)
        self.lag.end_lap(local_step, compute_s=self.timer.usual_step_s)

    def _wait_if_mean_is_due(self, local_step: int) -> bool:
        """Waits as the table at the top says. Returns whether to apply the round in flight now."""
        network, timer, round = self._network, self.timer, self.round
        staleness, has_equal_steps = local_step - round.local_step, self.equal_steps.is_enabled
        if staleness and not has_equal_steps and time.monotonic() - round.began_at_s > self._gossip.max_pause_s:
            self._signals.awaits_groupmates = False  # its round waits in the background, where nothing else ends that

        lost_s = 0.0
        if round.delay is not None:
            if staleness < round.delay:
                return False
            lost_s = self._wait_for_round(local_step, self._longest_round_s)
            if network.is_leaving:
                self.finish_round(local_step)
        elif round.waiting_bits and not staleness:
            lost_s = self._wait_for_round(local_step, self._own_round_limit_s)
        elif not self._is_auto and not staleness:
            return False
        elif has_equal_steps and self._is_due(local_step):
            limit_s = self._allreduce_limit_s if self._is_auto else self._longest_round_s
            lost_s = self._wait_for_round(local_step, limit_s)
        elif not self._is_auto and timer.is_due(self._position(local_step)):
            lost_s = self._wait_for_round(local_step, self._allreduce_limit_s)
        elif self._is_auto or has_equal_steps:
            self._wait_for_device(1, local_step)  # the host can queue a mean only behind the steps that it has queued
            if staleness == 1 and not has_equal_steps and self._waits_for_late_mean():
                lost_s = self._wait_for_round(local_step, self._late_mean_limit_s)

        round.blocked_s += lost_s
        return network.has_round_ended()

    def _waits_for_late_mean(self) -> bool:
        """Returns whether to wait for the round that began one step ago: each further step of delay costs accuracy."""
        timer, planner = self.timer, self._planner
        if timer.awaits_first_steps:
            return True
        is_frequent = timer.interval_before_round(timer.next_round) == 1  # else one more step hardly matters
        if not is_frequent or self._network.has_round_ended() or self._auto.is_network_too_slow:
            return False

        # A slow groupmate listens if it can. Otherwise it would set the speed of all.
        can_listen = self._gossip.allows_listening and planner.plan.is_lasting and not planner.is_building_reference
        return can_listen or timer.usual_matchmaking_s < _NEAR_STEPS * round_time_s(timer.usual_step_s)

    # ---- limits of waits --------------------------------------------------------------------------------------------

    def _longest_round_s(self) -> float:
        """The network process ends each round sooner, so this limit matters only if the device or a thread hangs."""
        gossip, timer = self._gossip, self.timer
        stage_s = gossip.allreduce_timeout_s(2 * 4 * self._planner.num_parameters) + timer.groupmate_wait_s
        return gossip.max_pause_s + _MAX_STAGES * (stage_s + timer.interval_s)

    def _own_round_limit_s(self) -> float:
        timer = self.timer
        if self._planner.is_building_reference:  # a slow peer cannot listen then
            return timer.usual_step_s
        usual_s = timer.usual_step_s + timer.usual_matchmaking_s + timer.usual_allreduce_s
        return max(_MAX_WAIT_S, _MAX_WAIT_FACTOR * usual_s)

    def _late_mean_limit_s(self) -> float:
        if self.timer.awaits_first_steps:
            return FIRST_STEP_S
        return _MAX_WAIT_FACTOR * round_time_s(self.timer.usual_step_s) + 2 * self.timer.usual_matchmaking_s

    def _allreduce_limit_s(self) -> float:
        """The limit holds for all waits of a round together. It is 0 while a groupmate is late."""
        if not self._signals.is_in_allreduce and self._seconds_since_sent() > _LATE_AFTER_S:
            return 0.0
        limit_s = _ALLREDUCE_WAIT_FACTOR * self.timer.usual_allreduce_s or _FIRST_ALLREDUCE_WAIT_S
        if self._is_auto:  # a brief all-reduce often takes several times as long as usual
            limit_s = max(limit_s, _MAX_WAIT_FACTOR * MIN_ROUND_TIME_S)
        return limit_s - self.round.blocked_s

    def _tolerated_lateness_s(self, member: Member, lateness: Lateness) -> float:
        """Returns the age of the round from which no step waits for this member, whatever the other limits."""
        if lateness == Lateness.PAUSED:  # one that has paused for long refuses at once, and the others then average
            return FIRST_QUESTION_S
        is_guest = lateness == Lateness.LATE and self.equal_steps.is_enabled and not member.has_equal_steps
        if is_guest and not self._is_auto and self.round.delay is None:  # or a slow one would set the speed of all
            return _LATE_AFTER_S
        return math.inf

    def _seconds_since_sent(self) -> float:
        assert self._network.pending_round is not None
        return time.monotonic() - self._network.pending_round.sent_at_s

    # ---- waits ------------------------------------------------------------------------------------------------------

    def wait_until(self, is_over: Callable[[], bool], deadline: Deadline, local_step: int) -> None:
        self._wait(lambda _: _OVER if is_over() else deadline, local_step)

    def _wait_for_device(self, num_steps: int, local_step: int) -> None:
        """Waits while the device has more than so many steps to finish, unless the round in flight ends first."""
        network = self._network
        if self.stopwatch.is_device_behind(num_steps):
            self.wait_until(
                lambda: not self.stopwatch.is_device_behind(num_steps) or network.has_round_ended(),
                Deadline("device", self._gossip.max_pause_s),
                local_step,
            )

    def _wait_for_round(self, local_step: int, limit_s: Callable[[], float]) -> float:
        """Waits for slower members with equal steps, and then at most `limit_s`. Returns the seconds that were lost."""
        network = self._network
        watch = GroupmateWatch(self._gossip, network, self.timer, self.equal_steps, local_step)
        waits_for_members = self.equal_steps.is_enabled or limit_s == self._longest_round_s
        all_came_at_s: float | None = None

        def find_deadline(waited_s: float) -> Deadline:
            nonlocal all_came_at_s
            if network.is_leaving or network.has_round_ended():
                return _OVER
            self.equal_steps.active_at_s = time.monotonic()
            lateness, index = self._signals.missing
            member = network.view.find_training(index)
            if member is not None:
                if self._seconds_since_sent() >= self._tolerated_lateness_s(member, lateness):
                    return _OVER
                watch.ask_if_due(member, waited_s)

            is_awaited = lateness in (Lateness.AWAITED, Lateness.NOT_KNOWN)
            if waits_for_members and self._signals.awaits_groupmates and is_awaited:
                all_came_at_s = None
                if member is None:
                    return Deadline("mean", self._gossip.max_pause_s)
                if self.equal_steps.has_caught_up(member, local_step):
                    return _OVER
                return Deadline("groupmate", watch.deadline_s(member, waited_s))
            if all_came_at_s is None:
                all_came_at_s = waited_s
            return Deadline("mean", all_came_at_s + limit_s())

        if self.stopwatch.is_device_behind(0) and (waits_for_members or limit_s() > 0):
            self._wait_for_device(0, local_step)
        started = time.monotonic()
        self._wait(find_deadline, local_step)
        return time.monotonic() - started

    def _wait(self, find_deadline: Callable[[float], Deadline], local_step: int) -> None:
        """The only loop that waits. `find_deadline` gets the seconds so far."""
        waited_s, timer = 0.0, AwakeTimer(time.monotonic)
        while (deadline := find_deadline(waited_s)).seconds > waited_s:
            poll_s = min(_MAX_POLL_S, max(_MIN_POLL_S, _POLL_SHARE * waited_s))
            if deadline.reason == "device":  # nothing wakes this thread, and the device must not run out of work
                poll_s = _DEVICE_POLL_S
            self._block(deadline.reason, min(poll_s, deadline.seconds - waited_s), local_step)
            waited_s += timer.lap_s()

    @profiled("wait")
    def _block(self, reason: WaitReason, seconds: float, local_step: int) -> None:
        """Blocks for so long, or until the round in flight or the listener's round has ended."""
        network, pending = self._network, self._network.pending_round
        if reason == "listener":
            network.stop_listening(seconds)
            return
        if reason == "download":
            time.sleep(seconds)
        elif pending is None or pending.outcome is not None:
            time.sleep(seconds)
            return
        elif pending.wait(seconds):
            return

        network.restart_if_dead_or_hung()
        if reason != "device":
            self._signals.record_activity()  # or the others would consider this peer busy
            self._serve_model_requests(local_step)
        if reason in ("download", "groupmate") or (reason == "mean" and self._signals.is_in_allreduce):
            self.while_waiting(local_step)

    # ---- what the engine reports ------------------------------------------------------------------------------------

    def begin_round(self, local_step: int) -> PacedRound:
        """Fixes the number, the pace and the delay of the round that begins now."""
        gossip, network, timer = self._gossip, self._network, self.timer
        delay = gossip.delay
        # Members with equal steps do not come when they are called, so a peer that has joined them must await them too.
        is_guest = self._has_joined_late and gossip.wants_equal_steps(has_fixed_share=True)
        self._signals.awaits_groupmates = self.equal_steps.is_enabled or is_guest

        is_awaited = self.equal_steps.is_enabled or (is_guest and delay is not None and network.view.has_equal_steps)
        number = timer.begin_round(self._position(local_step), called=self._called_round, is_awaited=is_awaited)
        if delay and timer.is_counting_steps:  # the intervals of the warm-up may be shorter
            delay = min(delay, int(timer.interval_before_round(timer.next_round)))

        self.equal_steps.begin_round(number)
        self.lag.begin_round(number)
        self.round = PacedRound(
            number=number,
            local_step=local_step,
            began_at_s=time.monotonic(),
            interval_steps=None if self._previous_round_step is None else local_step - self._previous_round_step,
            waiting_bits=self._planner.agreed_waiting_bits(number) if timer.is_waiting else 0,
            delay=delay,
        )
        return self.round

    def describe_round(self, *, is_sampled: bool = True, has_second_moments: bool = False) -> RoundConditions:
        """Returns what the planner needs to choose the bits of that round."""
        timer, delay = self.timer, self.round.delay
        step_s = timer.slowest_step_s if self.equal_steps.is_enabled else timer.usual_step_s
        return RoundConditions(
            within_s=delay * timer.slowest_step_s if delay else timer.allreduce_target_s,
            waiting_bits=self.round.waiting_bits,
            has_second_moments=has_second_moments,
            interval_s=timer.interval_steps * (step_s - timer.usual_core_wait_s),
            is_sampled=is_sampled,
        )

    def add_steps_to_plan(self, plan: RoundPlan) -> RoundPlan:
        """Returns the plan of that round, with what groupmates must know of this peer's steps."""
        timer, local_step = self.timer, self.round.local_step
        self.lag.record_members(self._network.view)
        self.lag.end_lap(local_step, compute_s=timer.usual_step_s)
        worth = self.lag.worth(local_step, max_lag=self.max_lag)
        pace = plan.pace._replace(waiting_bits=self._auto.waiting_bits)
        if not self.equal_steps.is_enabled:
            step_s = timer.usual_step_s if self.round.delay else 0.0
            return plan._replace(worth=worth, pace=pace._replace(step_s=step_s))

        interval = int(timer.interval_before_round(timer.next_round))
        if self._is_auto and self.round.delay is None and not timer.is_waiting:
            interval = max(interval, self._auto.steps_for_allreduce())
        timer.fix_next_round(local_step + interval)  # until the group has agreed on one
        step = self.equal_steps.step_at(local_step)
        step_s = 2 * timer.usual_step_s if self.equal_steps.is_lagging else timer.usual_step_s
        return plan._replace(worth=worth, pace=pace._replace(step=step, interval_steps=interval, step_s=step_s))

    def end_round(self, result: RoundResult, local_step: int) -> None:
        """Records the result that the engine has just applied."""
        timer, round = self.timer, self.round
        round.is_overtaken = result.is_overtaken
        if result.is_overtaken:
            return
        self._previous_round_step = round.local_step
        self._report_missed_delay(result, local_step)
        if self.equal_steps.is_enabled:
            round.awaited_s = min(round.blocked_s, result.matchmaking_s)

        # The next round.
        if result.outcome == "averaged":  # a failed all-reduce says nothing about durations
            matchmaking_s = 0.0 if timer.awaits_first_steps else result.matchmaking_s
            timer.record_round_durations(matchmaking_s=matchmaking_s, allreduce_s=result.allreduce_s)
        self._num_ended_rounds += 1
        timer.awaits_first_steps &= self._num_ended_rounds < (result.num_axes or 1)  # until it has met each group
        if result.plan is not None:
            timer.groupmate_step_s = result.plan.pace.step_s if self.equal_steps.is_enabled or round.delay else 0.0
        if self._is_auto:
            self._is_idle = self._may_idle(result)
            timer.update_auto_interval(has_averaged=not self._is_idle)
        timer.end_round(
            interval_multiplier=result.interval_multiplier, causes=result.causes, is_one_group=result.num_axes == 1
        )
        self.equal_steps.end_round(result, began_at=round.local_step)

        # Later rounds.
        waiting_steps = min(local_step - round.local_step, int(result.matchmaking_s / (timer.usual_step_s or math.inf)))
        self.lag.record_members(self._network.view)
        self.lag.record_round(
            result, local_step=round.local_step, interval_steps=timer.interval_steps, waiting_steps=waiting_steps
        )
        if self._is_auto:
            num_peers = len(self._network.view.training)
            self._auto.record_round(result, num_peers=num_peers, has_equal_steps=self.equal_steps.is_enabled)

    def record_missed_rounds(self, missed: Sequence[MissedRound]) -> None:
        for each in missed:
            self.timer.skip_past(each.result.round)
            self.lag.record_missed_round(each.result)

    def _may_idle(self, result: RoundResult) -> bool:
        """Returns whether a round has found nobody, so that the next may come later."""
        if result.outcome == "averaged" or cause_codes(result.causes) & _ON_ITS_WAY_BACK:
            return False
        # With equal steps, its next group would wait for a longer interval, and then take it too.
        return not self.equal_steps.is_enabled or len(self._network.view.training) <= 1

    def _report_missed_delay(self, result: RoundResult, local_step: int) -> None:
        round = self.round
        staleness = local_step - round.local_step
        if round.delay is not None and staleness > round.delay and result.outcome == "averaged":
            self._notifier.say_once(
                "missed_delay",
                f"round {result.round} had a delay of {staleness} instead of {round.delay} (gossip.delay), because a "
                "groupmate had paused or was at another step",
            )
