"""A strict all-reduce: a group averages its states, and a member uses the mean only if it gets every part.

The state is cut into one slice per member. Each member sends every other member that member's slice, averages its own
slice, and sends the mean back, chunk by chunk. It sends only a few parts more than it has got means, so a receiver can
always read on. The data thread does all work itself, and shares it with other threads only where it is large.

A groupmate on the same machine gets only the location of a chunk (`node_memory.py`). A sender's parts stay as they are
until it has all means. An owner's means stay until the groupmates have released them. That is one more message, which
costs more than a small mean does on the channel.

A member that misses anything gives up and tells the others which member caused it. Those that still miss a part give up
too, so nobody waits for a timeout. There is no commit step: a member that has already sent and received everything
keeps the mean, although the others give up. docs/protocol.md says how far that moves the swarm's mean.
"""

from __future__ import annotations

import logging
import statistics
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from ray_gossip.events.causes import MAX_DETAIL_CHARS, Cause, Code
from ray_gossip.swarm.codec.slices import Pieces, Slices
from ray_gossip.swarm.network.channel import Buffer, MessageKind
from ray_gossip.swarm.network.node_memory import Located
from ray_gossip.swarm.network.poller import Connection, Inbox, Poller
from ray_gossip.swarm.protocol.messages import AbortMessage, Header, MalformedMessageError, header_to_wire, to_wire
from ray_gossip.system.usage import count_cores

logger = logging.getLogger(__name__)

_POLL_S = 0.25  # how often to check for progress
_VERDICT_S = 0.5  # to exchange verdicts after this peer has given up
_MIN_WINDOW, _GROUP_WINDOW = 4, 16  # limits on sent parts that await their mean: per groupmate, and in total
_MIN_DEADLINE_S = 5.0  # a machine may stall for a second or two
_DEADLINE_FACTOR = 4.0  # times the slowest recent all-reduce
_MIN_SAMPLES = 3  # all-reduces needed to learn a deadline
_RECENT_SAMPLES = 16
_SUSPENDED_S = 1.0  # a longer gap between two polls; the others may go on without a member that is silent so long
_LATE_FACTOR, _LATE_MARGIN_S = 1.5, 0.002  # all means wait for the parts on a slow link, and then its own passes it
_MEAN_COST = 4  # averaging a byte of a part takes about as long as sending so many

_SHARED_KINDS = {MessageKind.PART: MessageKind.SHARED_PART, MessageKind.MEAN: MessageKind.SHARED_MEAN}
_PART_KINDS = (MessageKind.PART, MessageKind.SHARED_PART)


def send_proposal(poller: Poller, connection: Connection, header: bytes, early_part: Pieces | None) -> int:
    """Sends the header of a standing group, and a small part with it. Returns the bytes, as if all had travelled."""
    if early_part is None:
        return connection.channel.send(MessageKind.HEADER, header)
    if (location := _locate(poller, connection, early_part)) is None:
        return connection.channel.send(MessageKind.HEADER, b"".join([header, *early_part]))
    return connection.channel.send(MessageKind.SHARED_HEADER, header + location) + sum(map(len, early_part))


def _locate(poller: Poller, connection: Connection, pieces: Pieces) -> bytes | None:
    """Returns the location of pieces, if the other end of the connection can read them there."""
    if poller.memory is None or connection.channel.memory is None:
        return None
    return poller.memory.locate(pieces)


class _Chunk(NamedTuple):
    """A part or a mean that has arrived."""

    sender: str
    position: int  # among the chunks of its slice
    pieces: Pieces
    located: Located | None  # if it lies in the sender's memory


class _Groupmate:
    """How far the exchange with one member has come."""

    def __init__(self, connection: Connection, *, num_chunks: int) -> None:
        self.peer_id = connection.peer_id
        self.connection = connection
        self.num_chunks = num_chunks  # of its slice
        self.inbox: Inbox | None = None
        self.num_parts_sent = self.num_parts_received = self.num_means_sent = self.num_means_received = 0
        self.bytes_sent = 0
        self.answered_at = 0.0  # when its latest mean has arrived
        self.owes_release = False  # it reads means in this peer's memory
        self.awaits_release = False  # this peer reads means in its memory


class AllReduce:
    """One all-reduce, seen from one peer. The answer that `slices` holds is valid only if it is complete.

    Args:
        connections: by peer id. A member without one counts as lost.
        proposed_to: the members that have already got this peer's header on that connection, as its proposal.
        equal_weights: reject members whose weight differs from this peer's.
        is_final: members may exit as soon as they have the mean.
    """

    def __init__(
        self,
        poller: Poller,
        slices: Slices,
        header: Header,
        connections: Mapping[str, Connection],
        *,
        proposed_to: Collection[str] = (),
        equal_weights: bool = False,
        is_final: bool = False,
    ) -> None:
        self._poller = poller
        self._slices = slices
        self._header = header
        self._own = own = poller.own
        self._proposed_to = proposed_to
        self._equal_weights = equal_weights
        self._is_final = is_final
        self._weights = {own: header.weight}
        self._mates = [_Groupmate(each, num_chunks=len(slices.chunks[member])) for member, each in connections.items()]
        self._window = max(_MIN_WINDOW, _GROUP_WINDOW // len(slices.chunks))
        self._num_senders = len(slices.part_bits) - (own in slices.part_bits)  # groupmates that do not listen
        self._parts: list[list[_Chunk]] = [[] for _ in slices.chunks[own]]  # by chunk
        self._means: list[Pieces] = []  # by chunk
        self._chunk_bytes = slices.num_bytes // sum(map(len, slices.chunks.values()))
        self._observed_failures: dict[str, Cause] = {}  # by member
        self._verdicts: dict[str, AbortMessage] = {}  # of members that gave up
        self._began_at = 0.0
        self.attachments: list[bytes] = []  # from the headers of the others
        self.is_complete = False  # every part of every member is in the mean, and this peer has it
        self.cut_off: Collection[str] = ()  # the members that this peer could not tell that it gave up

    @property
    def received_share(self) -> float:
        """The share of the chunks whose mean has arrived, 0..1."""
        own = min((mate.num_means_sent for mate in self._mates), default=0)
        return (own + sum(mate.num_means_received for mate in self._mates)) / sum(
            map(len, self._slices.chunks.values())
        )

    @property
    def bytes_sent(self) -> int:
        return sum([mate.bytes_sent for mate in self._mates])

    @property
    def failures(self) -> dict[str, Cause]:
        """Why the all-reduce has failed, by member. A member that gave up because of another one is not blamed."""
        observed = dict(self._observed_failures)
        trusted = {
            sender: each for sender, each in self._verdicts.items() if observed.get(sender) != Cause(Code.BAD_PART)
        }
        seen = {member: why for member, why in observed.items() if member not in trusted}
        reported = {blamed: cause for blamed, cause in trusted.values() if cause and blamed in self._slices.chunks}
        confessed = {sender: cause for sender, (blamed, cause) in trusted.items() if cause and blamed == sender}
        others = {member: why for member, why in reported.items() if member != self._own}
        return (others | seen | confessed) or reported or observed

    @property
    def late_members(self) -> list[str]:
        """Those whose means have come much later than most. On equal links, the means arrive one after the other."""
        if (
            self._slices.is_small
        ):  # a few blocks make unequal slices, and the owner of the smallest has the most to send
            return []
        seconds = {mate.peer_id: mate.answered_at - self._began_at for mate in self._mates if mate.answered_at}
        usual_s = statistics.median_low(seconds.values() or [0.0])
        return [member for member, each in seconds.items() if each > _LATE_FACTOR * usual_s + _LATE_MARGIN_S]

    def run(self, timeout: AdaptiveTimeout, *, on_stall: Callable[[float, list[str]], None] = lambda *_: None) -> None:
        """Runs the all-reduce to its end. It gives up after `timeout` without progress, and never while it advances.

        Args:
            on_stall: gets the seconds without progress and the members that may cause that, a few times a second.
        """
        self._began_at = checked_at = moved_at = time.monotonic()
        self._begin()
        longest_gap_s = 0.0
        num_moved, poll_s = 0, min(_POLL_S, timeout.cap_s)
        while not self._advance():
            self._poller.poll(0 if self._find_ready_chunks() else poll_s)
            if (now := time.monotonic()) >= checked_at + poll_s:
                longest_gap_s = max(longest_gap_s, now - checked_at)
                checked_at, before, num_moved = now, num_moved, self._count_moved_bytes()
                moved_at = now if num_moved > before else moved_at
                if now > moved_at:
                    on_stall(now - moved_at, self._find_awaited_members())
                silent_s = timeout.timeout_s(self._slices.num_bytes)
                if now > moved_at + silent_s and not self._advance():
                    for member in self._find_awaited_members():
                        self._blame(member, Code.NO_ANSWER)
                    break

        if self.is_complete and not self._is_final and max(longest_gap_s, time.monotonic() - checked_at) > _SUSPENDED_S:
            self._check_others_have_waited()
        if self.is_complete:
            timeout.record(time.monotonic() - self._began_at, self._slices.num_bytes)
            self._wait_for_releases()
        else:
            self._give_up()
        self._poller.revoke_locations()
        for mate in self._mates:
            mate.connection.is_in_use = mate.connection.is_busy = False
            if mate.connection.has_ended or not self.is_complete:
                self._poller.close(mate.connection)

    def _begin(self) -> None:
        slices = self._slices
        self._poller.chunk_bytes = self._chunk_bytes
        for mate in self._mates:
            mate.connection.is_in_use = True
            mate.connection.is_busy = not slices.is_small and mate.connection.channel.memory is None
            if mate.peer_id not in self._proposed_to:
                self._send(mate, MessageKind.HEADER, header_to_wire(self._header))
            if self._own not in slices.part_bits or (mate.peer_id in self._proposed_to and self._own in slices.early):
                mate.num_parts_sent = mate.num_chunks
        self._send_what_is_ready()  # before this peer averages anything, since the others wait for its parts
        if len(self._mates) + 1 < len(slices.chunks):
            for member in slices.chunks.keys() - {self._own, *(mate.peer_id for mate in self._mates)}:
                self._blame(member, Code.LOST)

    def _advance(self) -> bool:
        """Does all work that needs no waiting. Returns whether the all-reduce has completed or failed."""
        self._receive()
        if not self._observed_failures:
            self._average_ready_chunks()
        if self._observed_failures:
            return True

        self._send_what_is_ready()
        unfinished = [mate for mate in self._mates if not self._is_finished_with(mate)]
        for mate in unfinished:
            self._check_connection(mate)
        self.is_complete = not unfinished
        return self.is_complete or bool(self._observed_failures or self._verdicts)

    def _is_finished_with(self, mate: _Groupmate) -> bool:
        has_sent_all = mate.num_parts_sent == mate.num_chunks and mate.num_means_sent == len(self._parts)
        has_received_all = mate.num_means_received == mate.num_chunks and not mate.awaits_release
        return has_sent_all and has_received_all and not mate.connection.channel.unsent

    def _wait_for_releases(self) -> None:
        """Waits while groupmates copy this peer's means. One that comes later notices that, and fails alone."""
        deadline = time.monotonic() + _MIN_DEADLINE_S
        while any(mate.owes_release and not mate.connection.has_ended for mate in self._mates):
            if (left_s := deadline - time.monotonic()) <= 0:
                return
            self._poller.poll(left_s)
            for mate in self._mates:
                if mate.inbox is not None and mate.inbox.messages:  # nothing else is left to come
                    mate.owes_release = False

    # ---- receiving ------------------------------------------------------------------------------------------------

    def _receive(self) -> None:
        """Keeps the parts that have arrived, and copies the means into the answer."""
        means: list[_Chunk] = []
        for mate in self._mates:
            if mate.inbox is None:
                mate.inbox = self._take_inbox(mate.peer_id)
            while mate.inbox is not None and mate.inbox.messages:
                try:
                    self._take_message(mate, mate.inbox, means)
                except MalformedMessageError:
                    self._blame(mate.peer_id, Code.BAD_PART)
        if means:
            self._poller.map(self._store_mean, means, num_bytes=len(means) * self._chunk_bytes)

    def _take_inbox(self, member: str) -> Inbox | None:
        """Returns what a member sends for this all-reduce, once its header is there."""
        inbox = self._poller.inboxes.get(member)
        if inbox is None or (inbox.header.group_id != self._header.group_id and inbox.header.proposal is not None):
            return None  # it may have proposed a larger group before
        header = self._poller.inboxes.pop(member).header
        self._weights[member] = header.weight
        if header.attachment:
            self.attachments.append(header.attachment)
        if header.group_id != self._header.group_id or (self._equal_weights and header.weight != self._header.weight):
            self._blame(member, Code.BAD_PART)
        if header.proposal is not None and member in self._slices.early:
            inbox.messages.appendleft(inbox.early_part)
        return inbox

    def _take_message(self, mate: _Groupmate, inbox: Inbox, means: list[_Chunk]) -> None:
        """Adds a member's next message to the parts or to `means`. Raises MalformedMessageError."""
        kind, payload = inbox.messages.popleft()
        if kind == MessageKind.RELEASE:
            mate.owes_release = False
            return

        member, located, content = mate.peer_id, None, [payload]
        if kind in _SHARED_KINDS.values():
            if (memory := inbox.connection.channel.memory) is None:
                raise MalformedMessageError("the memory is not shared")
            located = memory.find(payload)
            content = located.pieces

        if kind in _PART_KINDS:
            if (pieces := self._slices.split_part(member, mate.num_parts_received, content)) is None:
                raise MalformedMessageError("it owes no such part")
            self._parts[mate.num_parts_received].append(_Chunk(member, mate.num_parts_received, pieces, located))
            mate.num_parts_received += 1
        else:
            if (pieces := self._slices.split_mean(member, mate.num_means_received, content)) is None:
                raise MalformedMessageError("it owes no such mean")
            means.append(_Chunk(member, mate.num_means_received, pieces, located))
            mate.num_means_received += 1
            mate.answered_at = time.monotonic()
            mate.awaits_release |= located is not None

    def _store_mean(self, mean: _Chunk) -> None:
        self._slices.store_mean(mean.sender, mean.position, mean.pieces)
        self._check_intact(mean)

    def _check_intact(self, chunk: _Chunk) -> None:
        """Call it after reading a chunk."""
        if chunk.located is not None and not chunk.located.is_intact:
            self._blame(chunk.sender, Code.HAD_ENDED)

    # ---- averaging ------------------------------------------------------------------------------------------------

    def _find_ready_chunks(self) -> range:
        """Returns the next chunks of which all parts are here, but only as many as the cores can take at once."""
        first = end = len(self._means)
        # Wait for all headers first. A listener that gets its mean early would overwrite its header with the next.
        if len(self._weights) > len(self._mates):
            while end < len(self._parts) and len(self._parts[end]) == self._num_senders:
                end += 1
        return range(first, end if end <= first + 1 else min(end, first + count_cores()))

    def _average_ready_chunks(self) -> None:
        if ready := self._find_ready_chunks():
            num_bytes = _MEAN_COST * len(ready) * len(self._slices.part_bits) * self._chunk_bytes
            self._means += self._poller.map(self._average, ready, num_bytes=num_bytes)

    def _average(self, index: int) -> Pieces:
        parts, self._parts[index] = self._parts[index], []
        try:
            mean = self._slices.average(index, {part.sender: part.pieces for part in parts}, self._weights)
        except Exception as error:  # the others must learn that this peer cannot continue
            logger.warning("could not average a slice", exc_info=True)
            self._blame(self._own, Code.DECODING_FAILED, f"{type(error).__name__}: {error}"[:MAX_DETAIL_CHARS])
            return []
        for part in parts:
            self._check_intact(part)
        return mean

    # ---- sending --------------------------------------------------------------------------------------------------

    def _send_what_is_ready(self) -> None:
        if mates := [mate for mate in self._mates if self._next_kind(mate) is not None]:
            num_encrypted = sum(mate.connection.is_busy for mate in mates)
            self._poller.map(self._send_messages, mates, num_bytes=num_encrypted * self._chunk_bytes)

    def _next_kind(self, mate: _Groupmate) -> MessageKind | None:
        """Returns what can go to this member now, if anything."""
        if mate.connection.channel.unsent:
            return None
        if mate.num_parts_sent < min(mate.num_chunks, mate.num_means_received + self._window):
            return MessageKind.PART
        if mate.num_means_sent < len(self._means):
            return MessageKind.MEAN
        return MessageKind.RELEASE if mate.awaits_release and mate.num_means_received == mate.num_chunks else None

    def _send_messages(self, mate: _Groupmate) -> None:
        while (kind := self._next_kind(mate)) is not None:
            if kind == MessageKind.PART:
                mate.num_parts_sent += 1
                self._send_chunk(mate, kind, self._slices.part(mate.peer_id, mate.num_parts_sent - 1))
            elif kind == MessageKind.MEAN:
                mate.num_means_sent += 1
                self._send_chunk(mate, kind, self._means[mate.num_means_sent - 1])
            else:
                mate.awaits_release = False
                self._send(mate, kind, b"")

    def _send_chunk(self, mate: _Groupmate, kind: MessageKind, pieces: Pieces) -> None:
        is_small_mean = kind == MessageKind.MEAN and self._slices.is_small
        location = None if is_small_mean else _locate(self._poller, mate.connection, pieces)
        if location is None:
            self._send(mate, kind, pieces[0] if len(pieces) == 1 else b"".join(pieces))
            return
        self._send(mate, _SHARED_KINDS[kind], location)
        mate.bytes_sent += sum(map(len, pieces))  # so that a run's bytes do not depend on where its peers are
        mate.owes_release |= kind == MessageKind.MEAN

    def _send(self, mate: _Groupmate, kind: MessageKind, payload: Buffer) -> None:
        mate.bytes_sent += mate.connection.channel.send(kind, payload)

    # ---- failures -------------------------------------------------------------------------------------------------

    def _blame(self, member: str, code: Code, detail: str = "") -> None:
        self._observed_failures.setdefault(member, Cause(code, detail))

    def _check_connection(self, mate: _Groupmate) -> None:
        """Notices if a member with which the exchange is not complete has given up, or is lost."""
        incoming = mate.connection if mate.inbox is None else mate.inbox.connection  # they differ during a switch
        if verdict := incoming.verdict or mate.connection.verdict:
            self._verdicts[mate.peer_id] = verdict
        elif incoming.has_ended or mate.connection.has_ended:
            self._blame(mate.peer_id, Code.LOST)
        elif mate.inbox is not None and incoming.inbox is not mate.inbox and mate.num_means_received < mate.num_chunks:
            self._blame(mate.peer_id, Code.HAD_ENDED)

    def _check_others_have_waited(self) -> None:
        """A peer that thaws may find all that it needs in its sockets, although the others have given it up."""
        for mate in self._mates:
            if not mate.connection.has_ended:
                self._poller.read(mate.connection)
            if mate.connection.has_ended:
                self._blame(mate.peer_id, Code.HAD_ENDED)
                self.is_complete = False

    def _count_moved_bytes(self) -> int:
        """Returns the bytes of data moved so far, without packets. It first moves those too few to wake the poller."""
        connections = [mate.connection for mate in self._mates]
        for connection in connections:
            connection.is_busy = True
            if not connection.has_ended:
                connection.channel.flush()
                self._poller.read(connection)
        return sum(each.channel.bytes_sent + each.channel.bytes_received - each.packet_bytes for each in connections)

    def _find_awaited_members(self) -> list[str]:
        """Returns members whose parts are missing, or else those whose means are, or else those that do not read."""
        senders = [mate for mate in self._mates if mate.peer_id in self._slices.part_bits]
        missing = [mate for mate in senders if mate.num_parts_received == len(self._means) < len(self._parts)]
        missing += [mate for mate in self._mates if mate.inbox is None]
        unanswered = [mate for mate in self._mates if mate.num_means_received < mate.num_chunks]
        unread = [mate for mate in self._mates if mate.connection.channel.unsent]
        return [*dict.fromkeys(mate.peer_id for mate in missing or unanswered or unread)]

    def _give_up(self) -> None:
        """Tells the other members whom this peer blames for the failure, and collects their verdicts."""
        found = self.failures
        verdict = AbortMessage(*next(iter(found.items()), ("", None)))
        if self._own in self._observed_failures:
            verdict = AbortMessage(self._own, Cause(Code.GAVE_UP))
        elif len(found) > 1 and {*found.values()} == {Cause(Code.NO_ANSWER)}:
            verdict = AbortMessage("", None)  # some may only be waiting, like this peer
        for mate in self._mates:
            mate.connection.is_busy = True  # nobody reads a packet after a verdict
            self._send(mate, MessageKind.VOID, to_wire(verdict))
        deadline = time.monotonic() + _VERDICT_S
        while not all(mate.connection.has_ended for mate in self._mates) and (now := time.monotonic()) < deadline:
            self._poller.poll(deadline - now)
        self._verdicts |= {mate.peer_id: mate.connection.verdict for mate in self._mates if mate.connection.verdict}
        connected = [mate.peer_id for mate in self._mates if not mate.connection.has_ended]
        self.cut_off = self._slices.chunks.keys() - {self._own, *connected, *self._verdicts}


class AdaptiveTimeout:
    """Learns from recent all-reduces how long one may go without progress.

    Args:
        cap_s: the upper limit, which also applies until enough all-reduces have finished.
    """

    def __init__(self, cap_s: float) -> None:
        self.cap_s = cap_s
        self._recent: deque[tuple[float, int]] = deque(maxlen=_RECENT_SAMPLES)  # seconds, bytes

    def timeout_s(self, num_bytes: int) -> float:
        """Returns the deadline in seconds for an all-reduce of `num_bytes`."""
        if len(self._recent) < _MIN_SAMPLES:
            return self.cap_s
        slowest_s = max(seconds * max(1.0, num_bytes / before) for seconds, before in self._recent)
        return min(self.cap_s, max(_MIN_DEADLINE_S, _DEADLINE_FACTOR * slowest_s))

    def record(self, seconds: float, num_bytes: int) -> None:
        """Records a finished all-reduce."""
        self._recent.append((seconds, max(1, num_bytes)))

    def reset(self) -> None:
        """Forgets the recent durations after a timeout, because the network may have become slower."""
        self._recent.clear()
