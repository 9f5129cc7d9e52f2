"""A strict all-reduce: a group of peers averages its states, and every part counts or the round is void.

The state is cut into one slice for each member. A member sends each of the others its values of that one's slice,
averages its own slice, and sends the mean back, block by block. Sending and receiving block, so each channel has a
thread for either; the event loop that answers other peers stays free.

A member that misses something gives up: it tells the others which member is the cause, and they give up as well. So
everybody knows within one round trip, and nobody waits for a timeout.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Executor
from threading import Event, Lock
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from numpy.typing import NDArray

from ray_gossip.causes import MOST_LETTERS, Cause, Code
from ray_gossip.gossip.messages import Beginning, Malformed, Ready, Voided, from_wire, to_wire
from ray_gossip.gossip.robust import robust_mean
from ray_gossip.hive.channel import Channel, Kind
from ray_gossip.hive.compression import Codec

_BLOCK = 2**16  # elements: a core's cache holds a few such blocks
_LOOK_S = 0.25  # how often to look whether an all-reduce moves
_FAREWELL_S = 0.5  # for telling the others that the round is void, and hearing what they say

Array = NDArray[np.float32]


class Segment(NamedTuple):
    """Neighbouring values of a state that travel alike."""

    values: Array
    codec: Codec


class _BadPart(Exception):
    """A member sends what nobody can average."""


class _NotReady(Exception):
    """A member has not waited until this peer knew that all are ready."""


class _GivenUp(Exception):
    """A member has given up."""

    def __init__(self, verdict: Voided) -> None:
        self.verdict = verdict


class _Block(NamedTuple):
    values: Array
    difference: Array  # where the group's mean minus the values is written
    codec: Codec

    def decode(self, payload: bytes) -> Array:
        """As many values as the block has. Raises _BadPart."""
        try:
            values = self.codec.decode(payload)
        except ValueError:
            raise _BadPart from None
        if len(values) != len(self.values):
            raise _BadPart
        return values


class _Reduction:
    """The mean of a block, which this peer computes for the group.

    Args:
        members: in the order of the group.
        weights: by member; known as soon as its first part is there.
        robust: as `gossip.robust`.
    """

    def __init__(self, block: _Block, members: Sequence[str], own: str, weights: Mapping[str, float], robust: str):
        self.block, self._members, self._own, self._weights, self._robust = block, members, own, weights, robust
        self.missing = {*members} - {own}
        self.far: list[str] = []  # members that are far from the others
        self.is_ready = Event()  # the mean is there, or the round is void
        self.is_done = False  # all members have it, and the difference is written
        self._mean = block.difference  # until every member has it
        self._num_unanswered = len(self.missing)
        self._parts: dict[str, Array] = {}  # by member, where their sum is not enough
        self._lock = Lock()

    def add(self, member: str, part: Array) -> None:
        """Adds a member's part."""
        with self._lock:
            if self._robust != "none" or not self.block.codec.is_lossless:
                self._parts[member] = part
            is_first = len(self.missing) == len(self._members) - 1
            total = self._weighted(self.block.values, self._own) if is_first else self._mean
            np.add(total, self._weighted(part, member), out=self._mean)
            self.missing.discard(member)
            if not self.missing:
                self._finish()
                self.is_ready.set()

    def answer(self, member: str) -> Any:
        """The mean, encoded for a member. Compressed, it is the difference from what the member has sent: then the
        loss concerns what the round changes, and not the parameters."""
        if self.block.codec.is_lossless:
            return self.block.codec.encode(self._mean)
        return self.block.codec.encode(self._mean - self._parts[member])

    def was_answered(self) -> None:
        """A member has the mean. When the last one has, the difference takes its place."""
        with self._lock:
            self._num_unanswered -= 1
            if not self._num_unanswered:
                self._mean -= self.block.values
                self.is_done = True

    def _weighted(self, part: Array, member: str) -> Array:
        weight = self._weights[member]
        return part if weight == 1.0 else part * np.float32(weight)

    def _finish(self) -> None:
        if self._robust == "none":
            self._mean /= np.float32(sum(self._weights.values()))
            return
        parts = [self._parts.get(member, self.block.values) for member in self._members]
        found = robust_mean(self._robust, torch.from_numpy(np.stack(parts)))
        self._mean[:] = found.values.numpy()
        self.far = [self._members[row] for row in found.far]


class AllReduce:
    """One all-reduce, seen from one peer.

    Args:
        members: peer ids, in the order of their slices; the same everywhere.
        own: this peer's id.
        channels: to the other members; one to which there is none counts as lost.
        segments: this peer's state.
        difference: float32 of the same size, where the group's mean minus the state is written. Valid only if the
            all-reduce is complete.
        weight: of this peer in the mean.
        all_alike: the others must have the same weight.
        robust: as `gossip.robust`.
    """

    def __init__(
        self,
        *,
        group_id: bytes,
        members: Sequence[str],
        own: str,
        channels: Mapping[str, Channel],
        segments: Sequence[Segment],
        difference: Array,
        weight: float = 1.0,
        all_alike: bool = False,
        robust: str = "none",
    ) -> None:
        self._group_id, self._members, self._own, self._channels = group_id, members, own, channels
        self._weights, self._all_alike = {own: weight}, all_alike
        self._blocks = _cut(members, segments, difference)
        self._reductions = [_Reduction(block, members, own, self._weights, robust) for block in self._blocks[own]]
        self._size = len(difference)
        self._served: set[str] = set()  # members that have all that this peer sends
        self._num_received = Counter[str]()  # elements whose mean has come, by the member that averages them
        self._has_ended = Event()  # complete or void
        self._void_at, self._is_over = 0.0, False
        self._seen: dict[str, Cause] = {}  # member -> what went wrong with it
        self._told: dict[str, Voided] = {}  # by members that have given up
        self._sent_before = sum(channel.bytes_sent for channel in channels.values())

    # ---- the result -----------------------------------------------------------------------------------------------

    @property
    def is_complete(self) -> bool:
        """Whether every part of every member is in the mean, and this peer has it."""
        return self._num_averaged() == self._size

    @property
    def received_share(self) -> float:
        """Share of the elements whose mean has arrived, 0..1."""
        return self._num_averaged() / max(1, self._size)

    def _num_averaged(self) -> int:
        own = sum(len(reduction.block.values) for reduction in self._reductions if reduction.is_done)
        return own + sum(self._num_received.values())

    @property
    def bytes_sent(self) -> int:
        return sum(channel.bytes_sent for channel in self._channels.values()) - self._sent_before

    @property
    def far(self) -> list[str]:
        """Members whose states are far from the others', as most blocks of this peer's slice show."""
        counts = Counter(member for reduction in self._reductions for member in reduction.far)
        return [member for member, count in counts.items() if 2 * count > len(self._reductions)]

    @property
    def failures(self) -> dict[str, Cause]:
        """Member -> why the round is void. One that gave up because of another is not named; that other is."""
        believed = {
            teller: said for teller, said in self._told.items() if self._seen.get(teller) != Cause(Code.BAD_PART)
        }
        innocent = {teller for teller, said in believed.items() if said.blamed != teller}
        seen = {member: why for member, why in self._seen.items() if member not in innocent}
        told = {said.blamed: said.cause for said in believed.values() if said.cause and said.blamed in self._members}
        others = {member: why for member, why in told.items() if member != self._own}
        return {**others, **seen} or told or self._seen

    # ---- running --------------------------------------------------------------------------------------------------

    async def run(self, threads: Executor, *, silent_s: float, longest_s: float) -> None:
        """Run to the end; `is_complete` says whether it succeeded.

        Args:
            threads: two for each channel, at the same time.
            silent_s: give up when nothing has moved for so long.
            longest_s: give up after so long.
        """
        for member in {*self._members} - {self._own} - self._channels.keys():
            self._blame(member, Cause(Code.LOST))
        loop, began = asyncio.get_running_loop(), time.monotonic()
        works = [(work, *to) for to in self._channels.items() for work in (self._send, self._receive)]
        left, ended = itertools.count(len(works) - 1, -1), asyncio.Event()

        def run(work: Callable[[str, Channel], None], member: str, channel: Channel) -> None:
            self._guard(work, member, channel)
            if next(left) == 0:  # one word to the event loop for all of them
                loop.call_soon_threadsafe(ended.set)

        for work in works:
            threads.submit(run, *work)
        num_moved, moved_at = -1, began
        try:
            while works and not ended.is_set():
                left_s = min(moved_at + silent_s, began + longest_s) - time.monotonic()
                with contextlib.suppress(asyncio.TimeoutError):
                    await asyncio.wait_for(ended.wait(), _LOOK_S if self._void_at else min(_LOOK_S, max(0.0, left_s)))
                now, before = time.monotonic(), num_moved
                num_moved = sum(channel.num_moved for channel in self._channels.values())
                moved_at = now if num_moved > before else moved_at
                if self._void_at:
                    if now > self._void_at + _FAREWELL_S:
                        self._abort()
                elif now > min(moved_at + silent_s, began + longest_s):
                    self._blame_late_ones()
        except asyncio.CancelledError:
            self._blame(self._own, Cause(Code.GAVE_UP))
            with contextlib.suppress(asyncio.TimeoutError):  # the others hear why
                await asyncio.wait_for(ended.wait(), _FAREWELL_S)
            self._abort()
            raise

    def _abort(self) -> None:
        self._is_over = True
        for channel in self._channels.values():
            channel.abort()

    def _give_up(self) -> None:
        self._void_at = self._void_at or time.monotonic()
        for event in (self._has_ended, *(reduction.is_ready for reduction in self._reductions)):
            event.set()

    def _end_if_complete(self) -> None:
        if self.is_complete:
            self._has_ended.set()

    def _blame(self, member: str, why: Cause) -> None:
        """Give up, because of this member."""
        if not self._is_over:
            self._seen.setdefault(member, why)
            self._give_up()

    def _blame_late_ones(self) -> None:
        """Those whose part of this peer's slice is missing; if none is, those whose mean is, or that take nothing."""
        expected = {member: sum(len(block.values) for block in blocks) for member, blocks in self._blocks.items()}
        missing = {member for reduction in self._reductions for member in reduction.missing}
        unanswered = {member for member in self._channels if self._num_received[member] < expected[member]}
        for member in missing or unanswered or {*self._channels} - self._served:
            self._blame(member, Cause(Code.NO_ANSWER))
        self._give_up()

    def _verdict(self) -> Voided:
        """What this peer tells the others."""
        if self._own in self._seen:
            return Voided(self._own, Cause(Code.GAVE_UP))
        found = self.failures
        if len(found) > 1 and {*found.values()} == {Cause(Code.NO_ANSWER)}:  # some of them wait as this peer does
            return Voided("", None)
        return Voided(*next(iter(found.items()), ("", None)))

    # ---- in threads: two for each channel -------------------------------------------------------------------------

    def _guard(self, work: Callable[[str, Channel], None], member: str, channel: Channel) -> None:
        try:
            work(member, channel)
        except OSError:
            self._blame(member, Cause(Code.LOST))
        except _BadPart:
            self._blame(member, Cause(Code.BAD_PART))
        except _NotReady:
            self._blame(member, Cause(Code.GAVE_UP))
        except _GivenUp:
            raise
        except Exception as error:  # whatever it is, the others must hear that this peer cannot go on
            self._blame(self._own, Cause(Code.DECODING_FAILED, f"{type(error).__name__}: {error}"[:MOST_LETTERS]))

    def _send(self, member: str, channel: Channel) -> None:
        channel.send(Kind.BEGIN, to_wire(Beginning(self._group_id, self._size, self._weights[self._own])))
        for block in self._blocks[member]:
            if self._void_at:
                break
            channel.send(Kind.PART, block.codec.encode(block.values))
        for reduction in self._reductions:
            reduction.is_ready.wait()
            if self._void_at:
                break
            channel.send(Kind.MEAN, reduction.answer(member))
            reduction.was_answered()
        else:
            self._served.add(member)
        self._end_if_complete()
        self._has_ended.wait()  # a member that knows why the round is void must always say so
        if self._void_at:
            channel.send(Kind.VOID, to_wire(self._verdict()))
            channel.end_sending()

    def _receive(self, member: str, channel: Channel) -> None:
        try:
            self._guard(self._receive_all, member, channel)
            self._end_if_complete()
            with contextlib.suppress(OSError):  # it has sent all, or is blamed already
                while self._void_at:  # the member hears of it, and tells what it has seen itself
                    _next(channel)
        except _GivenUp as given_up:
            self._told[member] = said = given_up.verdict
            if said.cause and said.blamed == member:
                self._seen.pop(member, None)  # it was not lost
                self._blame(member, said.cause)
            self._give_up()

    def _receive_all(self, member: str, channel: Channel) -> None:
        self._check(member, self._beginning(channel))
        for reduction in self._reductions:
            reduction.add(member, reduction.block.decode(_payload(channel, Kind.PART)))
        for block in self._blocks[member]:
            answer = block.decode(_payload(channel, Kind.MEAN))
            np.subtract(answer, block.values if block.codec.is_lossless else np.float32(0), out=block.difference)
            self._num_received[member] += len(answer)

    def _beginning(self, channel: Channel) -> Beginning:
        """What a member says before its first part. Raises _NotReady."""
        begun, channel.begun = channel.begun, None
        if begun is not None:
            return cast(Beginning, begun)
        while True:
            kind, payload = _next(channel)
            try:
                if kind == Kind.BEGIN:
                    return from_wire(Beginning, payload)
                said = from_wire(Ready, payload) if kind == Kind.READY else None
            except Malformed:
                raise _BadPart from None
            if said is None:
                raise _BadPart
            if said.group == self._group_id and not said.is_ready:
                raise _NotReady

    def _check(self, member: str, said: Beginning) -> None:
        is_allowed = said.weight == self._weights[self._own] if self._all_alike else said.weight > 0
        if (said.group_id, said.size) != (self._group_id, self._size) or not is_allowed:
            raise _BadPart
        self._weights[member] = said.weight


def _cut(members: Sequence[str], segments: Sequence[Segment], difference: Array) -> dict[str, list[_Block]]:
    """The blocks that each member averages: those of its slice, none across two segments."""
    blocks: dict[str, list[_Block]] = {member: [] for member in members}
    size, start = len(difference), 0
    for values, codec in segments:
        for index, member in enumerate(members):
            first = max(start, size * index // len(members))
            last = min(start + len(values), size * (index + 1) // len(members))
            # Each message has a fixed cost, so a short remainder goes with the block before it.
            begins = range(first, last - _BLOCK // 2, _BLOCK) or range(first, last)[:1]
            for begin, end in itertools.pairwise([*begins, last]):
                blocks[member].append(_Block(values[begin - start : end - start], difference[begin:end], codec))
        start += len(values)
    return blocks


def _next(channel: Channel) -> tuple[Kind, bytes]:
    """The next message. Raises _GivenUp where the member says that the round is void."""
    kind, payload = channel.receive()
    if kind == Kind.VOID:
        verdict = Voided("", None)
        with contextlib.suppress(Malformed):
            verdict = from_wire(Voided, payload)
        raise _GivenUp(verdict)
    return kind, payload


def _payload(channel: Channel, wanted: Kind) -> bytes:
    """Of the next message, which must be of this kind. Raises _GivenUp, _BadPart."""
    kind, payload = _next(channel)
    if kind != wanted:
        raise _BadPart
    return payload
