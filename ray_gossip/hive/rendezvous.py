"""Forms the group of a round: by a ready check over open connections, or in a meeting at its leader."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import random
from collections.abc import Callable, Collection, Sequence
from typing import Protocol

from hivemind.p2p import P2PDaemonError, P2PHandlerError
from hivemind.proto.averaging_pb2 import BEGIN_ALLREDUCE, NO_CODE, JoinRequest, MessageFromLeader

from ray_gossip.events.causes import Cause, Code
from ray_gossip.gossip.group_meeting import Arrival, GroupMeeting, MeetingResult, ProbeAnswer
from ray_gossip.gossip.peer_messages import (
    MalformedMessageError,
    MeetReply,
    MeetRequest,
    ProbeReply,
    ProbeRequest,
    ReadyMessage,
    from_wire,
    to_wire,
)
from ray_gossip.gossip.round_types import Stage


class ReadyCheck:
    """Forms a group without a leader: each member tells the others over its open connections that it is ready.

    Args:
        own: this peer's id.
        at: returns this peer's current or latest stage.
        tell: sends a message to a connected peer.
        on_call: called when another peer is ready for a later stage. Returns a cause if this peer cannot come soon.
    """

    def __init__(
        self,
        own: str,
        *,
        at: Callable[[], Stage],
        tell: Callable[[str, ReadyMessage], None],
        on_call: Callable[[Stage], Cause | None],
    ) -> None:
        self._own = own
        self._current_stage = at
        self._send_ready = tell
        self._on_call = on_call
        self._ready: dict[str, ReadyMessage] = {}  # the latest message of each peer
        self._expected_message: ReadyMessage | None = None  # the message that this peer is waiting for
        self._others: frozenset[str] = frozenset()  # the peers that must send it
        self._ended: asyncio.Future[bool] | None = None

    async def wait_until_all_ready(
        self, stage: Stage, group: Sequence[str], *, reference_id: int, within_s: float
    ) -> MeetingResult | None:
        """Announces that this peer is ready and waits for its groupmates. Returns None if one of them is not ready."""
        digest = hashlib.blake2b(stage.meeting_key(group).encode(), digest_size=16).digest()
        self._expected_message = wanted = ReadyMessage(stage, digest, reference_id)
        self._others = frozenset(group) - {self._own}
        self._ended = asyncio.get_running_loop().create_future()
        is_complete = False
        try:
            for other in self._others:
                self._send_ready(other, wanted)
            self._end_wait_if_all_ready_or_mismatched()
            is_complete = await asyncio.wait_for(self._ended, within_s)
        except asyncio.TimeoutError:
            pass
        finally:
            self._expected_message = None
            received = [self._ready.pop(other, None) for other in self._others]
            if not is_complete:
                for other in self._others:
                    self._send_ready(other, wanted._replace(is_ready=False))
        if not is_complete:
            return None
        order = sorted(group)
        random.Random(digest).shuffle(order)  # the part that a peer reduces changes from round to round
        return MeetingResult(
            digest, tuple(order), {}, frozenset({reference_id, *(each.reference_id for each in received if each)})
        )

    def on_ready_message(self, peer: str, message: ReadyMessage | None) -> None:
        """Handles a message from a connected peer. None means that the connection was lost."""
        wanted = self._expected_message if peer in self._others else None
        if message is None or not message.is_ready:
            if peer in self._ready and (message is None or message.group == self._ready[peer].group):
                del self._ready[peer]
            if wanted is not None and (message is None or message.group == wanted.group):
                self._end(False)
            return
        stage = Stage(*message.stage)
        if stage > self._current_stage():
            is_coming = not self._on_call(stage)
        else:
            is_coming = wanted is not None and message.group == wanted.group
        if is_coming:
            self._ready[peer] = message
            self._end_wait_if_all_ready_or_mismatched()
        else:
            self._send_ready(peer, message._replace(is_ready=False))

    def _end_wait_if_all_ready_or_mismatched(self) -> None:
        """Ends the wait if all groupmates are ready, or if one is ready for another stage or group."""
        if self._expected_message is None:
            return
        received = [self._ready[other] for other in self._others if other in self._ready]
        if any(each[:2] != self._expected_message[:2] for each in received):
            self._end(False)
        elif len(received) == len(self._others):
            self._end(True)

    def _end(self, is_complete: bool) -> None:
        if self._expected_message is not None and self._ended is not None and not self._ended.done():
            self._ended.set_result(is_complete)


ANSWER_S = 5.0  # a live peer answers a non-blocking RPC within this time, even on busy cores
_PROBE_ANSWER_S = 1.0  # a missing member that takes longer may be busy, and is asked again
_SILENT_ANSWER_S = 0.5  # shorter timeout for a peer that was silent last time
_LEADER_ANSWER_S = 2.0  # a leader that takes longer is replaced
_READY_S = 1.0  # timeout of the ready check, after which the group meets at its leader
_READY_RETRANSMITS = 4  # lengthens it on far links, because a timeout after the others have begun voids the round
_FANOUT = 2  # random peers to notify when this peer first hears of a round
_RESTART_WAIT_S = 8.0  # how long a final round waits for a member whose network process restarts
_MAX_OPEN, _MAX_OPEN_PER_CALLER = 100, 8  # open meetings: in total, and opened by one caller
_MAX_ENDED = 4000  # ended meetings that are remembered
_GROUP_MARGIN = 64  # views differ, so a group may have twice the known members plus this many
_ID_BYTES = 64  # maximum length of a group id
_NEVER = 2**60  # a round or stage that no peer reaches
_KEPT_S = 60.0  # an ended meeting is remembered this long for late peers
GONE = (P2PDaemonError, P2PHandlerError, ConnectionError)


class Stub(Protocol):
    """The RPCs of another peer that a rendezvous calls."""

    async def rpc_meet(self, request: JoinRequest, timeout: float | None = None) -> MessageFromLeader: ...

    async def rpc_coming(self, request: JoinRequest, timeout: float | None = None) -> MessageFromLeader: ...


class MeetingFailed(Exception):
    """This peer's group could not meet.

    Args:
        causes: keyed by the peer id of the member that prevented the meeting.
    """

    def __init__(self, causes: dict[str, Cause]) -> None:
        super().__init__(causes)
        self.causes = causes


class Rendezvous:
    """Attends and leads the meetings of one peer.

    Args:
        peer_id: this peer's id, in base58.
        schema_hash: identifies the averaged tensors. Peers with another hash are not waited for.
        cap_s: returns how long a meeting of this stage may wait for called members.
        stub: returns the RPC stub of a peer.
        others: returns the peer ids of the swarm, with or without this peer.
        on_call: called when a groupmate calls this peer to a stage. Returns a cause if this peer cannot come soon.
        max_round: returns the latest round to which this peer accepts a call.
        is_connected: returns whether a direct connection to a peer is open, in which case it is presumed alive.
        retransmit_s: returns how long a lost packet delays a message to a connected peer.
        tell: sends a message of the ready check to a connected peer.
    """

    def __init__(
        self,
        *,
        peer_id: str,
        schema_hash: bytes,
        cap_s: Callable[[Stage], float],
        stub: Callable[[str], Stub],
        others: Callable[[], Sequence[str]],
        on_call: Callable[[Stage], Cause | None],
        max_round: Callable[[], int],
        is_connected: Callable[[str], bool] = lambda _: False,
        retransmit_s: Callable[[str], float] = lambda _: 0.0,
        tell: Callable[[str, ReadyMessage], None] = lambda *_: None,
    ) -> None:
        self._peer_id = peer_id
        self._schema_hash = schema_hash
        self._max_wait_s = cap_s
        self._stub = stub
        self._others = others
        self._on_call = on_call
        self._max_round = max_round
        self._is_connected = is_connected
        self._retransmit_s = retransmit_s
        self._stage = Stage(is_final=False, round=-1)
        self._ready_check = ReadyCheck(
            peer_id, at=lambda: self._stage, tell=tell, on_call=self._on_groupmate_ready_for_later_stage
        )
        self.on_ready_message = self._ready_check.on_ready_message
        self._key = ""
        self._has_met = False  # this peer's meeting at the current stage is over
        self._open_meetings: dict[str, GroupMeeting] = {}  # meetings that this peer leads, by key; some may have ended
        self._ended_meetings: dict[str, GroupMeeting] = {}  # oldest first
        self._spread_round = -1  # the latest round that is known to have begun
        self._spreading: set[asyncio.Task[None]] = set()
        self._unresponsive_peers: set[str] = set()  # peers that left a call unanswered and have sent nothing since

    @property
    def round(self) -> int:
        """This peer's current round."""
        return self._stage.round

    def set_stage(self, stage: Stage, group: Sequence[str]) -> None:
        """Sets the stage and the group that this peer reports when others ask."""
        self._stage = stage
        self._key = stage.meeting_key(group)
        self._has_met = False

    def mark_round_ended(self, *, is_last: bool = False) -> None:
        """Marks the current round as over for this peer. With `is_last`, it will come to no further round."""
        if is_last or not self._stage.is_final:  # else peers with another view must learn that, and retry
            self.set_stage(Stage(is_final=True, round=_NEVER) if is_last else self._stage._replace(position=_NEVER), ())

    async def form_group(self, stage: Stage, group: Sequence[str], arrival: Arrival) -> MeetingResult:
        """Forms the group, by a ready check if possible, else at the first leader that answers.

        Args:
            group: peer ids, in the order in which they serve as leader.

        Raises:
            MeetingFailed: nobody could be reached, or the leader does not answer.
        """
        others = {*group} - {self._peer_id}
        can_check_ready = not (
            stage.is_final or arrival.skip_cause or arrival.due_in_s or others & self._unresponsive_peers
        )
        can_check_ready = can_check_ready and all(map(self._is_connected, others))
        if arrival.due_in_s == 0:
            self._announce_round_start(stage, skip=others if can_check_ready else frozenset())
        result = None
        if can_check_ready:
            retransmit_s = max(map(self._retransmit_s, others), default=0.0)
            within_s = min(arrival.wait_s, max(_READY_S, _READY_RETRANSMITS * retransmit_s))
            result = await self._ready_check.wait_until_all_ready(
                stage, group, reference_id=arrival.reference_id, within_s=within_s
            )
        if result is None:
            result = await self._meet_at_first_live_leader(stage, group, arrival)
        self._has_met = True
        self._unresponsive_peers |= {peer_id for peer_id, why in result.absent.items() if why.code is Code.SILENT}
        return result

    async def _meet_at_first_live_leader(self, stage: Stage, group: Sequence[str], arrival: Arrival) -> MeetingResult:
        outgoing = MeetRequest(
            stage,
            tuple(group),
            arrival.skip_cause,
            arrival.reference_id,
            float(arrival.due_in_s),
            float(arrival.wait_s),
        )
        request = JoinRequest(
            schema_hash=self._schema_hash, group_key=stage.meeting_key(group), gather=to_wire(outgoing)
        )
        last = self._peer_id
        for leader in group:
            is_there = leader == self._peer_id or self._is_connected(leader)
            if not is_there and not await self._probe_whether_peer_can_lead(leader, stage, request.group_key):
                continue
            try:
                result = await self._meet_at_leader(leader, stage, group, arrival, request)
                for _ in group:
                    if not result.moved_to:
                        return result
                    last = result.moved_to
                    result = await self._meet_at_leader(last, stage, group, arrival, request)
            except GONE:
                continue
        raise MeetingFailed({last: Cause(Code.SILENT)})

    async def _meet_at_leader(
        self, leader: str, stage: Stage, group: Sequence[str], arrival: Arrival, request: JoinRequest
    ) -> MeetingResult:
        if leader == self._peer_id:
            return await self._get_or_open_meeting(stage, group).attend(leader, arrival)
        limit_s = arrival.due_in_s + min(self._max_wait_s(stage), arrival.wait_s) + ANSWER_S
        answering = asyncio.ensure_future(self._stub(leader).rpc_meet(request, timeout=limit_s))
        try:
            ended, _ = await asyncio.wait({answering}, timeout=_LEADER_ANSWER_S)
            if (
                not ended
                and self._is_connected(leader)
                and not await self._probe_whether_peer_can_lead(leader, stage, request.group_key)
            ):
                raise ConnectionError("the leader is connected but does not answer")
            return _parse_reply(await answering, group)
        except MalformedMessageError:
            raise MeetingFailed({leader: Cause(Code.BAD_ANSWER)}) from None
        except asyncio.TimeoutError:
            self._unresponsive_peers.add(leader)
            raise MeetingFailed({leader: Cause(Code.NO_ANSWER)}) from None
        finally:
            answering.cancel()

    async def handle_meet_request(self, request: JoinRequest, caller: str) -> MessageFromLeader:
        """Adds a groupmate to a meeting that this peer leads, and answers with the members that will average.

        Raises:
            ValueError: the caller has another model, is not in the group, or sent a malformed request.
        """
        if request.schema_hash != self._schema_hash:
            raise ValueError(f"{caller} {Code.OTHER_MODEL}")
        message = from_wire(MeetRequest, request.gather)
        if not {caller, self._peer_id} <= {*message.group}:
            raise ValueError(f"{caller} is not in this group")
        self._unresponsive_peers.discard(caller)
        arrival = Arrival(
            skip_cause=message.skip_cause,
            reference_id=message.reference_id,
            due_in_s=message.due_in_s,
            wait_s=message.wait_s,
        )
        if len(message.group) > 2 * len(self._others()) + _GROUP_MARGIN:
            raise ValueError(f"a group of {len(message.group)} is larger than this swarm")
        found = await self._get_or_open_meeting(Stage(*message.stage), message.group, caller=caller).attend(
            caller, arrival
        )
        outgoing = MeetReply(
            found.present, found.absent, tuple(found.reference_ids), found.latest_absent_round, found.moved_to
        )
        return MessageFromLeader(code=BEGIN_ALLREDUCE, group_id=found.group_id, gathered=[to_wire(outgoing)])

    def handle_probe_request(self, request: JoinRequest, caller: str, *, has_left: bool) -> MessageFromLeader:
        """Answers whether this peer is still coming to the meeting `group_key`. The request may also call it there."""
        self._unresponsive_peers.discard(caller)
        message = from_wire(ProbeRequest, request.gather)
        leads = False
        if has_left:
            answer = ProbeAnswer(Cause(Code.HAS_LEFT))
        elif request.schema_hash != self._schema_hash:
            answer = ProbeAnswer(Cause(Code.OTHER_MODEL))
        else:
            answer = self._answer_probe(Stage(*message.stage), request.group_key, message.is_call_to_round)
            leads = self._is_leading_meeting(request.group_key)
        return MessageFromLeader(code=NO_CODE, gathered=[to_wire(ProbeReply(answer.cause, answer.round, leads))])

    def _answer_probe(self, stage: Stage, key: str, calls: bool) -> ProbeAnswer:
        if self._stage > stage:
            if self._stage.is_final:
                if calls and stage.round <= self._max_round():  # other peers may still be training, so spread the call
                    self._announce_round_start(stage)
                return ProbeAnswer(Cause(Code.IS_DONE))
            return ProbeAnswer(Cause(Code.AHEAD), self._stage.round)
        if self._stage == stage and key not in ("", self._key):
            return ProbeAnswer(Cause(Code.OTHER_VIEW), stage.round)
        if self._stage == stage and self._has_met:
            return ProbeAnswer(Cause(Code.HAS_MET), stage.round)
        if calls and self._stage < stage and stage.round <= self._max_round():
            self._announce_round_start(stage)
            return ProbeAnswer(self._on_call(stage))
        return ProbeAnswer()

    def _on_groupmate_ready_for_later_stage(self, stage: Stage) -> Cause | None:
        """Handles a connected groupmate that is ready for a later stage."""
        return self._on_call(stage) if stage.round <= self._max_round() else Cause(Code.OTHER_VIEW)

    def _announce_round_start(self, stage: Stage, *, skip: Collection[str] = ()) -> None:
        """Notifies a few random peers that a round has begun. They do the same, so the news spreads by gossip.

        A meeting calls only its own group. Without this, groups of slow peers would never be called, and would average
        so rarely that the swarm drifts apart.

        Args:
            skip: peers that learn of the round anyway.
        """
        if not stage.is_final and self._spread_round < stage.round:
            self._spread_round = stage.round
            others = [peer_id for peer_id in self._others() if peer_id != self._peer_id and peer_id not in skip]
            for peer_id in random.sample(others, min(_FANOUT, len(others))):
                task = asyncio.create_task(self._send_round_start(peer_id, stage))
                self._spreading.add(task)
                task.add_done_callback(self._spreading.discard)

    async def _send_round_start(self, peer_id: str, stage: Stage) -> None:
        with contextlib.suppress(asyncio.TimeoutError):  # gossip tolerates lost messages
            await self._probe_peer(peer_id, stage, "", within_s=_PROBE_ANSWER_S, calls=True)

    def _is_leading_meeting(self, key: str) -> bool:
        return key in self._open_meetings and not self._open_meetings[key].has_ended

    def _evict_old_meetings(self, caller: str) -> None:
        """Drops old meetings. Raises ValueError if a remote caller would exceed the limits on open meetings."""
        for key in [key for key, meeting in self._open_meetings.items() if meeting.has_ended]:
            self._ended_meetings[key] = self._open_meetings.pop(key)
        while self._ended_meetings:
            key, oldest = next(iter(self._ended_meetings.items()))
            if oldest.age_s <= _KEPT_S and len(self._ended_meetings) <= _MAX_ENDED:
                break
            del self._ended_meetings[key]
        openers = [meeting.opened_by for meeting in self._open_meetings.values()]
        if caller and (len(openers) >= _MAX_OPEN or openers.count(caller) >= _MAX_OPEN_PER_CALLER):
            raise ValueError("too many meetings are open here")

    def _get_or_open_meeting(self, stage: Stage, group: Sequence[str], *, caller: str = "") -> GroupMeeting:
        """Returns the meeting of this group, and opens it for the first arrival. Late peers get the ended meeting."""
        key = stage.meeting_key(group)
        meeting = self._open_meetings.get(key) or self._ended_meetings.get(key)
        if meeting is None or meeting.is_abandoned:
            self._evict_old_meetings(caller)
            self._ended_meetings.pop(key, None)

            async def probe(peer_id: str, calls: bool) -> ProbeAnswer:
                was_silent = peer_id in self._unresponsive_peers
                within_s = _SILENT_ANSWER_S if was_silent else _PROBE_ANSWER_S
                try:
                    return await self._probe_peer(peer_id, stage, key, within_s=within_s, calls=calls)
                except asyncio.TimeoutError:
                    if was_silent:
                        return ProbeAnswer(Cause(Code.SILENT))
                    raise  # it may be hung or only busy, so the meeting asks again

            earlier = frozenset(group[: group.index(self._peer_id)])
            back_s = _RESTART_WAIT_S if stage.is_final else 0.0
            meeting = self._open_meetings[key] = GroupMeeting(
                frozenset(group), probe, self._max_wait_s(stage), earlier, back_s, caller
            )
        return meeting

    async def _probe_whether_peer_can_lead(self, peer_id: str, stage: Stage, key: str) -> bool:
        within_s = _SILENT_ANSWER_S if peer_id in self._unresponsive_peers else _LEADER_ANSWER_S
        try:
            answer = await self._probe_peer(peer_id, stage, key, within_s=within_s)
        except asyncio.TimeoutError:
            self._unresponsive_peers.add(peer_id)
            return False
        return answer.cause is None or answer.cause.code not in (Code.UNREACHABLE, Code.OTHER_MODEL, Code.BAD_ANSWER)

    async def _probe_peer(
        self, peer_id: str, stage: Stage, key: str, *, within_s: float, calls: bool = False
    ) -> ProbeAnswer:
        """Asks a peer whether it is coming.

        Raises:
            asyncio.TimeoutError: the peer did not answer, although its machine accepted the connection.
        """
        if peer_id == self._peer_id:
            return self._answer_probe(stage, key, calls)
        request = JoinRequest(schema_hash=self._schema_hash, group_key=key, gather=to_wire(ProbeRequest(stage, calls)))
        try:
            answer = await self._stub(peer_id).rpc_coming(request, timeout=within_s)
        except GONE:
            return ProbeAnswer(Cause(Code.UNREACHABLE))
        self._unresponsive_peers.discard(peer_id)
        try:
            message = from_wire(ProbeReply, _reply_payload(answer))
        except MalformedMessageError:
            return ProbeAnswer(Cause(Code.BAD_ANSWER))
        return ProbeAnswer(message.cause, message.round, message.is_leader)


def _reply_payload(answer: MessageFromLeader) -> bytes:
    return bytes(answer.gathered[0]) if len(answer.gathered) == 1 else b""


def _parse_reply(answer: MessageFromLeader, group: Sequence[str]) -> MeetingResult:
    """Parses the leader's answer. Raises MalformedMessageError if it does not fit the group."""
    message = from_wire(MeetReply, _reply_payload(answer))
    named = {*message.present, *message.absent} | ({message.moved_to} if message.moved_to else set())
    if not named <= {*group} or len({*message.present}) < len(message.present) or len(answer.group_id) > _ID_BYTES:
        raise MalformedMessageError("the answer names peers outside the group")
    return MeetingResult(
        answer.group_id,
        message.present,
        message.absent,
        frozenset(message.reference_ids),
        message.latest_absent_round,
        message.moved_to,
    )
