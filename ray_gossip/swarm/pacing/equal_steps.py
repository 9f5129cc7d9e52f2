"""Keeps peers at the same step if each has a fixed share of the work, and ends waits that would deadlock.

Such peers begin each round at the same step, and a peer stops training while its round lacks one of them. So a fast
peer cannot run ahead, lower its learning rate and finish early.

A peer that waits for a groupmate keeps sending it a `Question`. The wait ends in one of these ways:

- The groupmate arrives, dies or finishes.
- Its `Answer` says that it has taken as many steps without beginning the round. DDP would not wait for it either.
- It is in a collective of torch that the waiting peer has not reached. It marks itself as *paused* until its next step.
- It has made no progress for `gossip.max_pause_s`, by the clock of the waiting peer. That peer sends `GAVE_UP`, and the
  groupmate's network process marks it as paused, since its trainer may be frozen.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from typing import Annotated, NamedTuple

from pydantic import Field

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.causes import Code, describe_causes
from ray_gossip.events.notifier import Notifier
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.swarm.link.shared_memory import busy_after_s
from ray_gossip.swarm.pacing.collectives import NUM_COMPARED_ROUNDS, CollectiveHistory, RoundCounts
from ray_gossip.swarm.pacing.round_timing import RoundTimer
from ray_gossip.swarm.pacing.stopwatch import TrainerStopwatch
from ray_gossip.swarm.protocol.members import Count, Member
from ray_gossip.swarm.protocol.messages import MalformedMessageError, from_wire, to_wire

NOTE_PREFIX = b"steps "
GAVE_UP = NOTE_PREFIX + b"!"
FIRST_QUESTION_S = 0.1  # most waits are over by then
_QUESTION, _ANSWER = NOTE_PREFIX + b"?", NOTE_PREFIX + b"="
_MAX_QUESTION_INTERVAL_S = 0.5
_NOTICE_S = 15.0  # a longer wait would look like a hang
_REPLY_S = 2.0  # for a member to answer, or to mark itself as paused
_LOAN_S = 0.5  # a loader gets work sooner from a peer that has some left, whether or not that one takes steps
_SLOWDOWN = 1.25  # of the steps of a group, by its rounds and by a download from its members
_MAX_STEP = 2**52  # whatever a groupmate claims, this peer's messages stay valid
_NEEDS_NO_NOTICE = {Code.UNREACHABLE, Code.HAS_LEFT, Code.IS_DONE, Code.ABSENT}  # other messages report these


class Question(NamedTuple):
    """Tells a peer that the sender cannot train until it comes to a round."""

    round: Count
    step: Annotated[int, Field(ge=0, lt=_MAX_STEP)]  # 0 without equal steps
    num_collectives: int | None
    common_rounds: Annotated[tuple[RoundCounts, ...], Field(max_length=NUM_COMPARED_ROUNDS)]


class Answer(NamedTuple):
    """Says how far the sender is."""

    step: Count = 0
    pause_s: Annotated[float, Field(ge=0)] = 0.0  # since it has taken a step, or has waited for an earlier round
    round: int = -1  # the latest that it has begun


class EqualSteps:
    """One peer's part in keeping the steps equal.

    Peers compare their *steps*: the local steps, plus those that a peer has lacked at its script's collectives.

    Attributes:
        active_at_s: when this peer has last taken a step or waited for a round. The pacer sets it.
        answers: the latest of each groupmate, by its peer id.
        overdue: the indices of the members for which this peer has waited in vain, until they are back.
    """

    def __init__(
        self,
        gossip: GossipConfig,
        network: NetworkClient,
        timer: RoundTimer,
        stopwatch: TrainerStopwatch,
        count_collectives: Callable[[], int | None],
    ) -> None:
        self._gossip = gossip
        self._network = network
        self.notifier = Notifier(network.notices.append)
        self._timer = timer
        self._stopwatch = stopwatch
        self._count_all_collectives = count_collectives
        self.is_enabled = False
        self.active_at_s = time.monotonic()
        self.is_lagging = False  # it takes two steps for each of its groupmates'
        self.answers: dict[str, Answer] = {}
        self.overdue = set[int]()

        self._lock = threading.RLock()  # notes arrive in another thread
        self._max_pause_s = gossip.max_pause_s
        self._num_long_pauses = 0
        self._finished_step = 0  # the latest local step, once its rounds have begun
        self._num_lacking = 0  # steps
        self._group_step, self._group_step_at_s = 0, -math.inf  # in the latest round
        self._lacks_more_from = math.inf  # a round, which shows the others' further steps before the latest collective
        self._begun_round = self._previous_round = -1
        self._lacks_work_since_s = math.inf

        # The script's collectives:
        self._history = CollectiveHistory()
        self._has_started = False
        self._count_at_start = 0
        self._count_at_step = self._count_at_round = 0
        self._num_passed = 0  # NCCL blocks the device and not the host, so only a step that it has finished shows this

    def enable(self, *, is_starting: bool) -> None:
        """Makes this peer keep step with the others.

        Args:
            is_starting: they wait for its first step too. A replacement must not stop them while it compiles its model.
        """
        self.is_enabled = True
        self._publish(max_pause_s=self._max_pause_s if is_starting else 0.0, is_paused=not is_starting)

    def disable(self) -> None:
        self.is_enabled = False
        self._timer.follow_calls()
        self._publish(max_pause_s=0.0)

    def start(self, *, is_together: bool) -> None:
        """Call it once the peer has joined. Until then, the script's earlier collectives would look like a barrier.

        Args:
            is_together: the peers have waited for each other at the start, and so have passed the same collectives.
        """
        with self._lock:
            if is_together:
                self._count_at_start = self._count_all_collectives() or 0
            self._has_started = True

    def pause(self) -> None:
        """Lets the others train on until this peer's next step."""
        if self.is_enabled:
            self._publish(is_paused=True)

    def wait_for_work(self) -> None:
        """Call it regularly while a loader waits for other peers, whose steps may in turn be waiting for this one."""
        now = time.monotonic()
        self._lacks_work_since_s = min(self._lacks_work_since_s, now)
        is_awaited = self.is_enabled or self._gossip.delay is not None
        is_called = self._network.signals.latest_round_started_by_groupmate > self._begun_round
        if is_awaited and is_called and now >= self._lacks_work_since_s + _LOAN_S:
            self._publish(is_paused=True)

    def step_at(self, local_step: int) -> int:
        return local_step + self._num_lacking

    def is_ahead(self, local_step: int) -> bool:
        """Estimates whether this peer has taken more steps than its latest group, which has trained on without it."""
        lead = self.step_at(local_step) - self._group_step
        return lead * _SLOWDOWN * self._timer.slowest_step_s > time.monotonic() - self._group_step_at_s

    # ---- steps and rounds -------------------------------------------------------------------------------------------

    def before_rounds(self) -> None:
        """Call it after each local step, before the work on rounds."""
        network = self._network
        if network.signals.num_long_pauses > self._num_long_pauses:
            self._num_long_pauses = network.signals.num_long_pauses
            # The script may make the same pause in every epoch, and wait for the others in it.
            self._max_pause_s = min(self._gossip.max_pause_s, busy_after_s(self._timer.usual_step_s))
            self._publish(is_paused=True)  # as the network process has done
            self.notifier.say_once(
                "catching_up", "the others have trained on during its pause, so it takes extra steps to catch up"
            )

        with self._lock:
            self._count_at_step = self._count_collectives() or 0
            if self._count_at_step != self._num_passed and not self._stopwatch.is_device_behind(0):
                self._num_passed = self._count_at_step
            if network.own_member.is_paused:
                self._timer.follow_calls()
                self._publish(is_paused=False, max_pause_s=self._max_pause_s if self.is_enabled else 0.0)

    def after_rounds(self, local_step: int) -> None:
        self._finished_step = local_step
        self._lacks_work_since_s = math.inf

    def begin_round(self, round: int) -> None:
        self._previous_round = self._begun_round
        self._begun_round = round
        self._count_at_round = self._count_at_step

    def end_round(self, result: RoundResult, *, began_at: int) -> None:
        """Follows the group's interval. A peer that lags takes up to twice as many steps, until it has caught up."""
        self.overdue.difference_update(result.group)
        with self._lock:
            if result.outcome == "averaged":
                counts = RoundCounts(result.round, self._count_at_round, self._count_at_step)
                self._history.record_round(counts, result.group)
        if self.is_enabled or (self._network.signals.awaits_groupmates and self._network.view.has_equal_steps):
            self._report_absent_members(result)
        if not self.is_enabled or result.plan is None:
            return
        agreed = result.plan.pace
        self._group_step, self._group_step_at_s = agreed.step, time.monotonic()

        with self._lock:
            lag = max(0, min(agreed.step, _MAX_STEP) - self.step_at(began_at))
            if result.round >= self._lacks_more_from:  # the next collective would stop it before it has caught up
                self._lacks_more_from = math.inf
                self._num_lacking += lag
                lag = 0
        self.is_lagging = lag > 2 * agreed.interval_steps
        self._timer.fix_next_round(began_at + agreed.interval_steps + min(lag, agreed.interval_steps))

    def _report_absent_members(self, result: RoundResult) -> None:
        for cause in result.causes:
            if cause.peer_index is None or cause.peer_index in result.group or cause.code in _NEEDS_NO_NOTICE:
                continue
            member = self._network.view.find_training(cause.peer_index)
            if member is None or member.has_equal_steps:  # by now it may have finished, or be declared dead
                text = f"round {result.round} lacks a peer despite equal steps: {describe_causes([cause])}"
                self.notifier.say_once("left_out", text, about=cause.peer_index)

    # ---- notes ------------------------------------------------------------------------------------------------------

    def ask(self, member: Member, local_step: int) -> None:
        """Sends a `Question` about the round in flight."""
        step = self.step_at(local_step) if self.is_enabled else 0
        rounds = self._history.rounds_with(member.peer_index)
        question = Question(self._begun_round, step, self._count_collectives(), rounds)
        if member.has_equal_steps or question.num_collectives is not None:
            self._network.send_note(member.peer_id, _QUESTION + to_wire(question))

    def has_caught_up(self, member: Member, local_step: int) -> bool:
        """Returns whether a member has taken as many steps without coming, so that it may be waiting for this peer."""
        answer = self.answers.get(member.peer_id, Answer())
        return self.is_enabled and answer.step >= self.step_at(local_step) and answer.round < self._begun_round

    def on_note(self, sender: str, payload: bytes) -> None:
        """Handles a note that begins with `NOTE_PREFIX`. It runs while the training thread may be blocked."""
        try:
            if payload.startswith(_ANSWER):
                self.answers[sender] = from_wire(Answer, payload.removeprefix(_ANSWER))
                return
            question = from_wire(Question, payload.removeprefix(_QUESTION))
        except MalformedMessageError:  # it is dropped, like any other malformed message
            return

        with self._lock:
            # Its data may be shorter, or its GradScaler may have skipped a step.
            if self._has_started and self._is_waiting_for_sender(question):
                if self.is_enabled and question.step > self.step_at(self._finished_step):
                    self._num_lacking = question.step - self._finished_step
                    self._lacks_more_from = question.round
                self._publish(is_paused=True)
            pause_s = max(0.0, time.monotonic() - self.active_at_s)
            answer = Answer(self.step_at(self._finished_step), pause_s, self._begun_round)
        self._network.send_note(sender, _ANSWER + to_wire(answer))

    def _is_waiting_for_sender(self, question: Question) -> bool:
        count = self._count_collectives()
        pending = self._network.pending_round  # read it once: the training thread may end it
        is_stuck_on_device = pending is not None and pending.sent_at_s == math.inf
        is_outdated = question.round <= (self._previous_round if is_stuck_on_device else self._begun_round)
        if is_outdated or count is None or question.num_collectives is None:
            return False
        their_count = question.num_collectives + self._history.offset_from(question.common_rounds)
        return count > max(their_count, self._num_passed)

    def _count_collectives(self) -> int | None:
        count = self._count_all_collectives()
        return None if count is None else count - self._count_at_start

    def _publish(self, **fields: float) -> None:
        with self._lock:
            own = self._network.own_member
            if changed := {name: value for name, value in fields.items() if getattr(own, name) != value}:
                self._network.update_record(**changed)


class GroupmateWatch:
    """Follows the missing groupmates during one wait. Its times count from the beginning of that wait."""

    def __init__(
        self, gossip: GossipConfig, network: NetworkClient, timer: RoundTimer, steps: EqualSteps, local_step: int
    ) -> None:
        self._gossip = gossip
        self._network = network
        self._timer = timer
        self._steps = steps
        self._local_step = local_step
        self._ask_at_s = FIRST_QUESTION_S
        self._member_id = ""
        self._answer: Answer | None = None
        self._progress_at_s = self._reply_by_s = 0.0
        self._released_at_s: dict[str, float] = {}  # by the peer ids of those on which it has given up

    def ask_if_due(self, member: Member, waited_s: float) -> None:
        if waited_s >= self._ask_at_s:
            self._ask_at_s = waited_s + min(waited_s, _MAX_QUESTION_INTERVAL_S)
            self._steps.ask(member, self._local_step)

    def deadline_s(self, member: Member, waited_s: float) -> float:
        """Returns until when to wait for a member with equal steps. Once that has passed, the round goes on without."""
        if member.peer_id not in self._released_at_s:
            patience_s = self._patience_s(member, waited_s)
            if waited_s < patience_s:
                return patience_s
            self._give_up(member, waited_s)

        released_at_s = self._released_at_s[member.peer_id]
        if waited_s >= released_at_s:
            self._network.signals.awaits_groupmates = False
        return released_at_s

    def _patience_s(self, member: Member, waited_s: float) -> float:
        answer = self._steps.answers.get(member.peer_id)
        if member.peer_id != self._member_id:  # the pauses of several members run side by side, and do not add up
            self._progress_at_s = 0.0
            self._reply_by_s = waited_s + _REPLY_S if self._member_id else 0.0
        elif answer is not None and answer is not self._answer:
            self._progress_at_s = max(self._progress_at_s, waited_s - answer.pause_s)
            self._reply_by_s = 0.0
        self._member_id = member.peer_id
        self._answer = answer

        max_pause_s = min(self._gossip.max_pause_s, member.max_pause_s or math.inf)
        if member.peer_index in self._steps.overdue:
            max_pause_s = min(max_pause_s, busy_after_s(self._timer.usual_step_s))
        # Whatever it answers, it lacks at most the steps of two intervals.
        longest_s = 2 * max(1.0, self._timer.interval_steps) * self._gossip.max_pause_s

        if waited_s >= _NOTICE_S:
            self._steps.notifier.say_once(
                "waiting_for_step",
                f"waiting for {member.name} to reach the same step (gossip.equal_steps), for at most "
                f"{max_pause_s:g} s without a step (gossip.max_pause_s)",
            )
        return min(max(self._progress_at_s + max_pause_s, self._reply_by_s), longest_s)

    def _give_up(self, member: Member, waited_s: float) -> None:
        self._steps.overdue.add(member.peer_index)
        self._released_at_s[member.peer_id] = waited_s + _REPLY_S
        if self._steps.is_enabled:  # the limit of a guest must not shorten the waits of all others
            self._network.send_note(member.peer_id, GAVE_UP)
        self._steps.notifier.say_once(
            "long_pause",
            f"it has waited {waited_s:.0f} s for {member.name}, and trains on, so the result may differ from DDP's: if "
            "that pause is intended, raise gossip.max_pause_s",
            about=member.peer_index,
        )
