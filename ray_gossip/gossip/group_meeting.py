"""A meeting collects the members of a scheduled group, and closes as soon as nobody is missing.

hivemind's matchmaking searches the DHT for any peers with the same key, and an incomplete group waits for the whole
window. A scheduled group knows its members, so one of them leads the meeting and the others call it. That takes one
round trip and no DHT traffic. The leader only provides the meeting point: it may arrive late itself, and if it is gone,
the next member of the group leads.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field

from ray_gossip.events.causes import Cause, Code, attach_peer_indices_to_causes
from ray_gossip.gossip.round_types import BehindSwarm, RoundAborted, Stage

PROBE_S = 0.25  # how often a meeting probes missing members, and so the cost of a dead groupmate
_MAX_PAUSE_S = 5.0
_PAUSE_SHARE = 0.05  # in a long meeting, the pause between probes grows to this share of its age
_MAY_BE_BACK = (Cause(Code.UNREACHABLE), Cause(Code.SILENT))
CALL_S = 0.05  # delay before calling groupmates, who may be about to arrive anyway


@dataclass(frozen=True, kw_only=True)
class Arrival:
    """The information with which a peer arrives at a meeting."""

    skip_cause: Cause | None = None  # set if the peer cannot take part, so that nobody waits for it
    reference_id: int = 0
    due_in_s: float = 0.0  # the peer is ahead of the others and calls nobody for this long
    wait_s: float  # how long it waits for the members that it has called


@dataclass(frozen=True)
class ProbeAnswer:
    """The answer of a missing member to the question whether it is coming."""

    cause: Cause | None = None  # why it is not coming; None if it is
    round: int = -1  # its current round, if that is the cause
    is_leader: bool = False  # it leads an open meeting of the same group


Probe = Callable[[str, bool], Coroutine[None, None, ProbeAnswer]]
"""Asks a member whether it is still coming. If the second argument is true, it also calls it to the round."""


@dataclass(frozen=True)
class MeetingResult:
    """The result of a meeting: the peers that average together, in the order of their slices."""

    group_id: bytes
    present: tuple[str, ...]  # peer ids
    absent: dict[str, Cause]  # by peer id
    reference_ids: frozenset[int] = frozenset()  # of the present members
    latest_absent_round: int = -1  # the latest round of any absent member
    moved_to: str = ""  # if set, nobody averages here and the group meets at this member instead


@dataclass
class GroupMeeting:
    """One group's meeting, in the leader's network process.

    It ends when every member is present or excused, or when the first present member can wait no longer.

    Args:
        expected: peer ids of the group.
        wait_s: the longest wait, counted from when the first arrival is due.
        earlier: members that precede this peer as leader but could not be reached. They are probed throughout the
            meeting. If one of them leads the same meeting, this one moves there, or the two would wait for each other.
        back_s: how long to wait for an unreachable or silent member, whose network process may be restarting.
        opened_by: the peer id of the first arrival, or empty for the leader itself.
    """

    expected: frozenset[str]
    probe: Probe
    wait_s: float
    preceding_leaders: frozenset[str] = frozenset()
    restart_wait_s: float = 0.0
    opened_by: str = ""
    arrived: dict[str, int] = field(default_factory=dict)  # peer id -> reference id
    absent: dict[str, Cause] = field(default_factory=dict)

    def __post_init__(self) -> None:
        loop = asyncio.get_running_loop()
        self._now = loop.time
        self.opened_at = self._now()
        self._calls_at = self._ends_at = float("inf")
        self._next_probe_at = self.opened_at + PROBE_S
        self._has_called = False
        self.is_abandoned = False  # everybody who arrived has left; the next arrival opens a new meeting
        self._answered: set[str] = set()  # missing members that answered their last probe
        self._gone_at: dict[str, float] = {}  # unreachable members, and since when
        self._latest_absent_round = -1
        self._wakeup = asyncio.Event()
        self._ended: asyncio.Future[MeetingResult] = loop.create_future()
        self._watch_task: asyncio.Task[None] | None = asyncio.create_task(self._watch_for_missing_peers())

    async def attend(self, peer_id: str, arrival: Arrival) -> MeetingResult:
        """Registers an arrival or an excuse, and waits until the meeting ends. Cancelling the call leaves it.

        Raises:
            ValueError: this peer is not expected here.
        """
        if peer_id not in self.expected:
            raise ValueError(f"{peer_id} is not in this group")
        if not self._ended.done():
            due_at = self._now() + CALL_S + arrival.due_in_s
            wait_s = self.wait_s
            if not arrival.skip_cause:
                self._calls_at = min(self._calls_at, due_at)
                wait_s = min(wait_s, arrival.wait_s)
            self._ends_at = min(self._ends_at, due_at + wait_s)
            self._set_attendance(peer_id, arrival.skip_cause, arrival.reference_id)
            self._wakeup.set()
        try:
            return await asyncio.shield(self._ended)
        except asyncio.CancelledError:
            if not self._ended.done():
                if self.restart_wait_s:
                    self.arrived.pop(peer_id, None)  # missing again, so it is probed
                else:
                    self._set_attendance(peer_id, Cause(Code.DID_NOT_WAIT))
                    self._end_if_nobody_is_present()
            raise

    @property
    def has_ended(self) -> bool:
        return self._ended.done()

    @property
    def age_s(self) -> float:
        return self._now() - self.opened_at

    def _set_attendance(self, peer_id: str, absent_because: Cause | None, reference_id: int = 0) -> None:
        if absent_because:
            self.arrived.pop(peer_id, None)
            self.absent[peer_id] = absent_because
        else:
            self.absent.pop(peer_id, None)
            self.arrived[peer_id] = reference_id
        self._end_if_complete()

    def _missing_peers(self) -> frozenset[str]:
        return self.expected - self.arrived.keys() - self.absent.keys()

    def _end_if_complete(self) -> None:
        if not self._missing_peers():
            order = sorted(self.arrived)
            random.shuffle(order)  # the part that a peer reduces changes from round to round
            self._end(
                MeetingResult(
                    group_id=secrets.token_bytes(20),
                    present=tuple(order),
                    absent=dict(self.absent),
                    reference_ids=frozenset(self.arrived.values()),
                    latest_absent_round=self._latest_absent_round,
                )
            )

    def _end_if_nobody_is_present(self) -> None:
        if not self.arrived:
            self.is_abandoned = True
            self._end(MeetingResult(b"", (), dict(self.absent)))

    def _end(self, result: MeetingResult) -> None:
        if not self._ended.done():
            self._ended.set_result(result)
            if self._watch_task is not None:
                self._watch_task.cancel()
                self._watch_task = None  # ended meetings are kept for late peers, but their tasks need not be

    async def _watch_for_missing_peers(self) -> None:
        asked: dict[str, asyncio.Task[ProbeAnswer]] = {}
        try:
            while self._now() < self._ends_at:
                await self._wait_for_event()
                self._collect_probe_answers(asked)
                self._probe_missing_peers(asked)
            for peer_id in self._missing_peers():
                too_late = Cause(Code.TOO_LATE, f"{self.age_s:.2g}")
                self.absent[peer_id] = too_late if peer_id in self._answered else Cause(Code.SILENT)
            self._end_if_complete()
        finally:
            for answer in asked.values():
                answer.cancel()

    async def _wait_for_event(self) -> None:
        """Waits for an arrival, an answer, the time to call, or the time to probe again."""
        now = self._now()
        rest_s = min(self._next_probe_at, self._ends_at, *((self._calls_at,) if self._calls_at > now else ())) - now
        alarm = asyncio.get_running_loop().call_later(max(0.001, rest_s), self._wakeup.set)
        try:
            await self._wakeup.wait()
        finally:
            alarm.cancel()
        self._wakeup.clear()

    def _collect_probe_answers(self, asked: dict[str, asyncio.Task[ProbeAnswer]]) -> None:
        for peer_id in [peer_id for peer_id, answer in asked.items() if answer.done()]:
            task = asked.pop(peer_id)
            if task.cancelled() or task.exception() is not None:
                self._answered.discard(peer_id)
                continue
            self._answered.add(peer_id)
            answer = task.result()
            if answer.is_leader and peer_id in self.preceding_leaders:
                self._end(MeetingResult(b"", (), {}, moved_to=peer_id))
            now = self._now()
            if answer.cause not in _MAY_BE_BACK:
                self._gone_at.pop(peer_id, None)
                if not answer.cause and self.absent.get(peer_id) in _MAY_BE_BACK:
                    del self.absent[peer_id]
            elif now - self._gone_at.setdefault(peer_id, now) < max(
                self.restart_wait_s, PROBE_S * (peer_id in self.preceding_leaders)
            ):
                continue
            if answer.cause and peer_id not in self.arrived:
                self.absent[peer_id] = answer.cause
                self._latest_absent_round = max(self._latest_absent_round, answer.round)
        self._end_if_complete()

    def _probe_missing_peers(self, asked: dict[str, asyncio.Task[ProbeAnswer]]) -> None:
        """Probes the missing members periodically, and calls them all as soon as the first arrival is due."""
        now = self._now()
        calls = now >= self._calls_at
        if calls and not self._has_called:
            self._has_called = True
            for answer in asked.values():
                answer.cancel()  # that probe did not call the member
            asked.clear()
        elif now < self._next_probe_at:
            return
        since = self._calls_at if self._has_called else self.opened_at
        self._next_probe_at = now + min(_MAX_PAUSE_S, max(PROBE_S, _PAUSE_SHARE * (now - since)))
        gone = {
            peer_id for peer_id in self.preceding_leaders if self.absent.get(peer_id) in _MAY_BE_BACK
        }  # it may lead by now
        for peer_id in (self._missing_peers() | gone) - asked.keys():
            asked[peer_id] = asyncio.create_task(self.probe(peer_id, calls))
            asked[peer_id].add_done_callback(lambda _: self._wakeup.set())


def check_quorum(result: MeetingResult, stage: Stage, *, own: str, smallest: int, indices: Mapping[str, int]) -> None:
    """Raises an exception unless this peer can average with the members that have met.

    Args:
        own: this peer's id.
        smallest: the minimum group size.
        indices: peer id -> peer index.

    Raises:
        BehindSwarm: this peer came too late, and the others are in a later round.
        RoundAborted: this peer does not average in this round.
    """
    if not stage.is_final and stage.position == 0:
        came_late = own not in result.present
        if came_late or (result.present == (own,) and result.latest_absent_round >= stage.round):
            raise BehindSwarm(max(result.latest_absent_round, stage.round + 1))
    if own not in result.present:
        raise RoundAborted("alone", Cause(Code.MISSED_GROUP))
    if result.absent and len(result.present) < smallest:
        raise RoundAborted(
            "alone", Cause(Code.NO_GROUP, str(smallest)), *attach_peer_indices_to_causes(result.absent, indices)
        )
