"""A strict all-reduce: a group averages its states, and a member uses the mean only if it gets every part.

The state is cut into one slice per member. Each member sends every other member that member's slice, averages its own
slice, and sends the mean back, block by block. Sending and receiving block, so each channel has two threads, and the
event loop stays free to answer other peers. Further threads have large blocks averaged meanwhile.

A member that misses anything gives up and tells the others which member caused it. Those that still miss a part give up
too, so nobody waits for a timeout. There is no commit step: a member that has already sent and received everything
keeps the mean, although the others give up. docs/protocol.md says how far that moves the swarm's mean.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import os
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence, Set
from concurrent.futures import Executor
from threading import Event, Lock
from typing import cast

import numpy as np
from numpy.typing import NDArray

from ray_gossip.events.causes import MAX_DETAIL_CHARS, Cause, Code
from ray_gossip.hive.channel import MAX_MESSAGE_BYTES, Channel, MessageKind
from ray_gossip.hive.quantized_mean import Block
from ray_gossip.protocol.messages import (
    AbortMessage,
    AllReduceHeader,
    MalformedMessageError,
    from_wire,
    to_wire,
)

_POLL_S = 0.25  # how often to check for progress
_MAX_MEAN_THREADS = 4
_VERDICT_S = 0.5  # to exchange verdicts after this peer has given up


class _BadPartError(Exception):
    """A member sent data that cannot be averaged."""


class _MemberAborted(Exception):
    """A member has given up."""

    def __init__(self, verdict: AbortMessage) -> None:
        self.verdict = verdict


class _BlockReduction:
    """Tracks the parts and the answers of one block that this peer owns.

    Args:
        others: the other members.
        listeners: those that send no part.
        weights: by member. A member's weight is known before its first part arrives.
    """

    def __init__(self, block: Block, others: set[str], listeners: Set[str], weights: Mapping[str, float]) -> None:
        self.block = block
        self._weights = weights
        self.missing = others - listeners
        self.outliers: list[str] = []  # members that are far from the others
        self.predecessor: _BlockReduction | None = None  # whose inbox this block takes over
        self.has_parts = Event()  # set when all have arrived or the round is void
        self.is_ready = Event()  # set when the mean is complete or the round is void
        self.is_done = False  # all members were sent the mean
        self._num_unanswered = len(others)
        self._lock = Lock()
        self._finish_if_complete()

    @property
    def has_room(self) -> bool:
        return self.predecessor is None or self.predecessor.is_ready.is_set()

    def receive_part(self, member: str, channel: Channel) -> None:
        if self.predecessor is not None:
            self.predecessor.is_ready.wait()
        with self._lock:
            part = self.block.reserve_part(member)
        _receive_values(channel, MessageKind.PART, part)
        with self._lock:
            self.missing.discard(member)
            self._finish_if_complete()

    def _finish_if_complete(self) -> None:
        if self.missing:
            return
        if self.block.is_large:
            self.has_parts.set()
        else:
            self.finish_mean()

    def finish_mean(self) -> None:
        self.outliers = self.block.finish_mean(self._weights)
        self.is_ready.set()

    def mark_mean_sent(self) -> None:
        """Records that a member was sent the mean."""
        with self._lock:
            self._num_unanswered -= 1
            self.is_done = not self._num_unanswered


class AllReduce:
    """One all-reduce, seen from one peer.

    Args:
        own: this peer's id.
        channels: by peer id. A member without a channel counts as lost.
        blocks: this peer's state, by the member that averages them. Their answers are valid only if the all-reduce is
            complete.
        inboxes: memory for the parts of large blocks, which take turns in it. So a member is at most that far ahead.
        listeners: the members that send no parts. They still average their slices.
        weight: of this peer in the mean.
        equal_weights: reject members whose weight differs from this peer's.
        on_packet: gets the packets that a member has sent ahead of its header, in another thread.
    """

    def __init__(
        self,
        *,
        group_id: bytes,
        own: str,
        channels: Mapping[str, Channel],
        blocks: Mapping[str, Sequence[Block]],
        inboxes: Sequence[NDArray[np.uint8]] = (),
        listeners: Set[str] = frozenset(),
        weight: float = 1.0,
        equal_weights: bool = False,
        on_packet: Callable[[str, bytes], None] = lambda member, packet: None,
    ) -> None:
        self._on_packet = on_packet
        self._group_id = group_id
        self._own = own
        self._channels = channels
        self._weights = {own: weight}
        self._equal_weights = equal_weights
        self._blocks = blocks
        self._listeners = listeners
        self._reductions = [
            _BlockReduction(block, {*blocks} - {own}, listeners, self._weights) for block in blocks[own]
        ]
        self._large = [reduction for reduction in self._reductions if reduction.block.is_large]
        for index, reduction in enumerate(self._large if inboxes else ()):
            reduction.block.inbox = inboxes[index % len(inboxes)]
            reduction.predecessor = self._large[index - len(inboxes)] if index >= len(inboxes) else None
        self._size = sum(block.size for owned in blocks.values() for block in owned)
        self.num_bytes = sum(block.part.nbytes for owned in blocks.values() for block in owned)  # of its state
        self._served: set[str] = set()  # members to which everything was sent
        self._num_received = Counter[str]()  # averaged elements received, by sender
        self._has_ended = Event()  # complete or void
        self._failed_at = 0.0
        self._are_channels_aborted = False
        self._observed_failures: dict[str, Cause] = {}  # failures that this peer observed, by member
        self._abort_messages: dict[str, AbortMessage] = {}  # verdicts of members that gave up
        self._sent_before = sum(channel.bytes_sent for channel in channels.values())

    # ---- the result -----------------------------------------------------------------------------------------------

    @property
    def is_complete(self) -> bool:
        """Whether every part of every member is in the mean, and this peer has it."""
        return self._num_averaged_elements() == self._size

    @property
    def is_finite(self) -> bool:
        """Whether the mean of a complete all-reduce is."""
        return all(block.is_finite for owned in self._blocks.values() for block in owned)

    @property
    def received_share(self) -> float:
        """Share of the elements whose mean has arrived, 0..1."""
        return self._num_averaged_elements() / max(1, self._size)

    def _num_averaged_elements(self) -> int:
        own = sum(reduction.block.size for reduction in self._reductions if reduction.is_done)
        return own + sum(self._num_received.values())

    @property
    def bytes_sent(self) -> int:
        return sum(channel.bytes_sent for channel in self._channels.values()) - self._sent_before

    @property
    def outliers(self) -> list[str]:
        """The members that are outliers in most blocks of this peer's slice."""
        counts = Counter(member for reduction in self._reductions for member in reduction.outliers)
        return [member for member, count in counts.items() if 2 * count > len(self._reductions)]

    @property
    def failures(self) -> dict[str, Cause]:
        """The causes of a void round, by member. A member that gave up because of another one is not blamed."""
        trusted = {
            sender: message
            for sender, message in self._abort_messages.items()
            if self._observed_failures.get(sender) != Cause(Code.BAD_PART)
        }
        innocent = {sender for sender, message in trusted.items() if message.blamed != sender}
        seen = {member: why for member, why in self._observed_failures.items() if member not in innocent}
        reported = {
            message.blamed: message.cause
            for message in trusted.values()
            if message.cause and message.blamed in self._blocks
        }
        others = {member: why for member, why in reported.items() if member != self._own}
        if others or seen:
            return others | seen
        return reported or self._observed_failures

    # ---- running --------------------------------------------------------------------------------------------------

    async def run(self, threads: Executor, *, silent_s: float, longest_s: float) -> None:
        """Runs the all-reduce to its end. `is_complete` then says whether it succeeded.

        Args:
            threads: must be able to run two threads per channel at once, and four more.
            silent_s: give up after this long without progress.
            longest_s: give up after this long in total.
        """
        for member in {*self._blocks} - {self._own} - self._channels.keys():
            self._fail_because_of_member(member, Cause(Code.LOST))
        loop, began = asyncio.get_running_loop(), time.monotonic()
        works = [
            functools.partial(self._run_catching_failures, work, *to)
            for to in self._channels.items()
            for work in (self._send_to_member, self._receive_from_member)
        ]
        num_threads = min(len(self._large), _MAX_MEAN_THREADS, len(os.sched_getaffinity(0)))
        works += [functools.partial(self._average, self._large[first::num_threads]) for first in range(num_threads)]
        left = itertools.count(len(works) - 1, -1)
        ended = loop.create_future()

        def run(work: Callable[[], None]) -> None:
            work()
            if next(left) == 0:  # only the last thread wakes the event loop
                loop.call_soon_threadsafe(ended.set_result, None)

        for work in works:
            threads.submit(run, work)
        num_moved, moved_at = -1, began
        try:
            while works and not ended.done():
                left_s = min(moved_at + silent_s, began + longest_s) - time.monotonic()
                await asyncio.wait([ended], timeout=_POLL_S if self._failed_at else min(_POLL_S, max(0.0, left_s)))
                now, before = time.monotonic(), num_moved
                num_moved = sum(channel.bytes_sent + channel.bytes_received for channel in self._channels.values())
                moved_at = now if num_moved > before else moved_at
                if self._failed_at:
                    if now > self._failed_at + _VERDICT_S:
                        self._abort_channels()
                elif now > min(moved_at + silent_s, began + longest_s):
                    self._fail_on_timeout()
        except asyncio.CancelledError:
            self._fail_because_of_member(self._own, Cause(Code.GAVE_UP))
            await asyncio.wait([ended], timeout=_VERDICT_S)  # time to send the verdict
            self._abort_channels()
            raise

    def _abort_channels(self) -> None:
        self._are_channels_aborted = True
        for channel in self._channels.values():
            channel.abort()

    def _mark_failed(self) -> None:
        self._failed_at = self._failed_at or time.monotonic()
        self._has_ended.set()
        for reduction in self._reductions:
            reduction.has_parts.set()
            reduction.is_ready.set()

    def _end_if_complete(self) -> None:
        if self.is_complete:
            self._has_ended.set()

    def _fail_because_of_member(self, member: str, why: Cause) -> None:
        """Gives up because of this member."""
        if not self._are_channels_aborted:
            self._observed_failures.setdefault(member, why)
            self._mark_failed()

    def _fail_on_timeout(self) -> None:
        """Blames members whose parts are missing, or else those whose means are, or else those that do not read."""
        expected = {member: sum(block.size for block in blocks) for member, blocks in self._blocks.items()}
        missing = {member for reduction in self._reductions if reduction.has_room for member in reduction.missing}
        unanswered = {member for member in self._channels if self._num_received[member] < expected[member]}
        for member in missing or unanswered or {*self._channels} - self._served:
            self._fail_because_of_member(member, Cause(Code.NO_ANSWER))
        self._mark_failed()

    def _abort_message(self) -> AbortMessage:
        """Returns the reason that this peer gives the others for a void round."""
        if self._own in self._observed_failures:
            return AbortMessage(self._own, Cause(Code.GAVE_UP))
        found = self.failures
        if len(found) > 1 and {*found.values()} == {Cause(Code.NO_ANSWER)}:  # some may only be waiting, like this peer
            return AbortMessage("", None)
        return AbortMessage(*next(iter(found.items()), ("", None)))

    # ---- in threads -----------------------------------------------------------------------------------------------

    def _average(self, reductions: Sequence[_BlockReduction]) -> None:
        try:
            for reduction in reductions:
                reduction.has_parts.wait()
                if not self._failed_at:
                    reduction.finish_mean()
        except Exception as error:
            self._fail_because_of_error(error)

    def _fail_because_of_error(self, error: Exception) -> None:
        """The others must learn that this peer cannot continue."""
        detail = f"{type(error).__name__}: {error}"[:MAX_DETAIL_CHARS]
        self._fail_because_of_member(self._own, Cause(Code.DECODING_FAILED, detail))

    def _run_catching_failures(self, work: Callable[[str, Channel], None], member: str, channel: Channel) -> None:
        try:
            work(member, channel)
        except OSError:
            self._fail_because_of_member(member, Cause(Code.LOST))
        except _BadPartError:
            self._fail_because_of_member(member, Cause(Code.BAD_PART))
        except _MemberAborted:
            raise
        except Exception as error:
            self._fail_because_of_error(error)

    def _send_to_member(self, member: str, channel: Channel) -> None:
        header = AllReduceHeader(self._group_id, self._size, self._weights[self._own], channel.will_switch)
        channel.send(MessageKind.BEGIN, to_wire(header))
        for block in () if self._own in self._listeners else self._blocks[member]:
            if self._failed_at:
                break
            channel.send(MessageKind.PART, block.part)
        for reduction in self._reductions:
            reduction.is_ready.wait()
            if self._failed_at:
                break
            channel.send(MessageKind.MEAN, reduction.block.take_answer(member))
            reduction.mark_mean_sent()
        else:
            self._served.add(member)
        self._end_if_complete()
        self._has_ended.wait()  # stay, so that a verdict can still be sent
        if self._failed_at:
            channel.send(MessageKind.VOID, to_wire(self._abort_message()))
            channel.close_sending_side()

    def _receive_from_member(self, member: str, channel: Channel) -> None:
        try:
            self._run_catching_failures(self._receive_parts_and_means, member, channel)
            self._end_if_complete()
            with contextlib.suppress(OSError):  # it has sent everything, or is already blamed
                while self._failed_at:  # read on until its verdict arrives
                    _receive_message(channel)
        except _MemberAborted as given_up:
            self._abort_messages[member] = message = given_up.verdict
            if message.cause and message.blamed == member:
                self._observed_failures.pop(member, None)  # it was not lost
                self._fail_because_of_member(member, message.cause)
            self._mark_failed()

    def _receive_parts_and_means(self, member: str, channel: Channel) -> None:
        header = self._read_header(member, channel)
        self._accept_header(member, header)
        channel.will_switch &= header.will_switch
        for reduction in () if member in self._listeners else self._reductions:
            reduction.receive_part(member, channel)
        for block in self._blocks[member]:
            _receive_values(channel, MessageKind.MEAN, block.answer)
            block.check_answer()
            self._num_received[member] += block.size

    def _read_header(self, member: str, channel: Channel) -> AllReduceHeader:
        """Returns the header that a member sends before its first part."""
        begun = channel.pending_header
        channel.pending_header = None
        if begun is not None:
            return cast(AllReduceHeader, begun)
        kind, payload = _receive_message(channel)
        while kind == MessageKind.PACKET:
            self._on_packet(member, bytes(payload))
            kind, payload = _receive_message(channel)
        with contextlib.suppress(MalformedMessageError):
            if kind == MessageKind.BEGIN:
                return from_wire(AllReduceHeader, bytes(payload))
        raise _BadPartError

    def _accept_header(self, member: str, message: AllReduceHeader) -> None:
        is_allowed = message.weight == self._weights[self._own] or not self._equal_weights
        if (message.group_id, message.size) != (self._group_id, self._size) or not is_allowed:
            raise _BadPartError
        self._weights[member] = message.weight


def _receive_message(channel: Channel, into: memoryview | None = None) -> tuple[MessageKind, bytes | memoryview]:
    """Returns the next message. Raises _MemberAborted if it is a verdict."""
    kind, payload = channel.receive(into)
    if kind == MessageKind.VOID:
        verdict = AbortMessage("", None)
        with contextlib.suppress(MalformedMessageError):
            verdict = from_wire(AbortMessage, bytes(payload))
        raise _MemberAborted(verdict)
    return kind, payload


def _receive_values(channel: Channel, wanted: MessageKind, out: NDArray[np.uint8]) -> None:
    """Fills `out`. Raises _BadPartError if a message has another kind or length, or _MemberAborted."""
    memory = out.data.cast("B")
    for begin in range(0, len(memory), MAX_MESSAGE_BYTES):
        into = memory[begin : begin + MAX_MESSAGE_BYTES]
        kind, payload = _receive_message(channel, into)
        if kind != wanted or payload is not into:
            raise _BadPartError
