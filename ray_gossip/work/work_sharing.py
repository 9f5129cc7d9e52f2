"""Shares the blocks of each epoch among the peers, so that fast peers do more of them. There is no coordinator.

1. Every block has an owner, a pure function of the members. Only the owner begins it, or a peer to which it lends it.
2. A peer that has run out of blocks asks an owner that has some left, for as many as it needs in half a second.
3. Four times a second, a peer tells one other which blocks it knows to be begun. That is the swarm's progress.
4. A block that changes owner is frozen for some seconds. In that time all peers see the change, borrowers drop their
   loans of the block, and the new owner hears whether it was begun.

Every note repeats all that its receiver needs, so notes may be lost, delayed or reordered.
"""

from __future__ import annotations

import math
import random
import threading
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import reduce
from operator import or_
from typing import Annotated, Any, NamedTuple

import msgpack
from pydantic import Field, TypeAdapter

from ray_gossip.errors import UserError
from ray_gossip.protocol.members import Member, MembershipView
from ray_gossip.work.sample_blocks import MAX_BLOCKS, Block, EpochLayout, StartedBlocks, blocks_by_owner, highest_blocks

TICK_S = 0.25
MAX_OPEN_EPOCHS = 48  # a peer runs no further ahead of the earliest open epoch, so that a note can hold all of them
_FREEZE_S = 3.0  # for the views to agree; news needs two more ticks for each doubling of the swarm
_LOAN_S = 0.5  # the work in one loan, and the wait for it; the peers end about this far apart
_MAX_LOAN_S = 5.0  # on a far link, a loan lasts for 20 round trips, but no longer than this
_MAX_REFUSALS = 4  # in a row, after which a peer regards an epoch as handed out
_BORROWERS_PER_OWNER = 4  # about this many peers ask an owner; otherwise the whole swarm would ask the slowest
_GIVE_UP_S = 30.0  # without any progress; longer than it takes to find a dead peer and thaw its blocks
_POLL_S = 0.02
_MAX_LEDGERS = 1000  # limits the memory that other peers can make this one use
_MAX_REMAINDERS = 2000  # that fit into a note
_HANDOVER_PEERS = 3  # a leaving peer tries this many others
_HANDOVER_ATTEMPTS = 5  # for each of them
_HANDOVER_S = 0.2  # for each attempt

_Count = Annotated[int, Field(ge=0, lt=2**53)]
_Bits = Annotated[bytes, Field(max_length=MAX_BLOCKS // 8)]
_BlocksByEpoch = Annotated[dict[_Count, _Bits], Field(max_length=MAX_OPEN_EPOCHS)]
_Time = Annotated[float, Field(allow_inf_nan=False)]


class _Note(NamedTuple):
    """The only message. Every note holds the sender's progress, and the receiver's loans."""

    number: Annotated[int, Field(ge=-1, lt=2**31)]  # of the sampler
    layout: tuple[Annotated[int, Field(ge=1, lt=2**53)], _Count, bool]
    is_sampling: bool  # the sender has this sampler, and has not stopped
    has_stopped: bool  # the sender begins no more blocks
    first_open_epoch: _Count
    begun: _BlocksByEpoch
    lent: _BlocksByEpoch  # to the receiver
    has_taken_remainders: bool  # those of the receiver
    asked_at: _Time | None = None  # asks for an answer; the time by the sender's clock
    answers: _Time | None = None  # repeats `asked_at`
    wanted: tuple[_Count, _Count, _Count] | None = None  # a loan: the first and last epoch, and the number of blocks
    remainders: Annotated[tuple[tuple[_Count, _Count, _Count], ...], Field(max_length=_MAX_REMAINDERS)] = ()


_NOTE = TypeAdapter(_Note)


@dataclass(eq=False)
class Ledger:
    """One peer's records for one sampler. A peer that lacks the sampler keeps them too, and lends all its blocks."""

    number: int  # samplers of different peers are matched by it
    layout: EpochLayout
    begun: StartedBlocks
    # Its part of a checkpoint. The other peers save their own blocks at other moments, and resume from those.
    to_save: StartedBlocks
    remainders: dict[Block, int] = field(default_factory=dict)  # begun blocks that this peer is to finish, from where
    lent: dict[str, dict[int, int]] = field(default_factory=dict)  # by peer id and epoch
    borrowed: dict[str, dict[int, int]] = field(default_factory=dict)  # the same
    taken_remainders_of: set[str] = field(default_factory=set)
    last_lender: str = ""  # if it may have more
    sampling_peer: str = ""  # a peer that has this sampler
    is_used: bool = False  # by a sampler of this peer
    first_begun_at: float = math.inf  # by this peer
    changed_at: float = -math.inf
    begin_times: deque[float] = field(default_factory=lambda: deque(maxlen=MAX_BLOCKS))


class WorkSharing:
    """One peer's side of the protocol. It does no I/O: one thread calls `receive` and `tick`, the loop's the others.

    Args:
        own: this peer.
        num_initial_peers: the peers with indices below this own equal parts.
        is_first_start: this peer begins a new run together with the members in the view, so no block has been begun.
        view: returns the current members.
        send: sends a note to a peer id.
        wait: sleeps for at most so many seconds, and may return early when a note has arrived.
    """

    def __init__(
        self,
        own: Member,
        *,
        num_initial_peers: int,
        is_first_start: bool,
        view: Callable[[], MembershipView],
        send: Callable[[str, bytes], None],
        wait: Callable[[float], None],
        clock: Callable[[], float],
    ) -> None:
        self.peer_index = own.peer_index
        self.is_first_start = is_first_start
        self._own = own
        self._num_initial_peers = num_initial_peers
        self._current_view = view
        self._send_bytes = send
        self._wait = wait
        self._clock = clock
        self._random = random.Random(own.peer_id)
        self._lock = threading.RLock()
        self._ledgers: dict[tuple[int, EpochLayout], Ledger] = {}
        self._view: MembershipView | None = None
        self._others: dict[str, Member] = {}  # by peer id
        self._owned_blocks: dict[str, int] = {}  # by peer id
        self._freezes: list[tuple[float, int]] = []  # until when, and which blocks
        self._peers_to_inform: list[str] = []  # the peers that have not had their turn
        self._silent_peers = set[str]()  # peers whose answer is overdue
        self._pending_request: tuple[str, float] | None = None  # its peer and time; the loop waits for it
        self._answer: _Note | None = None
        self._round_trips_s = deque[float](maxlen=8)
        self._departure_at = -math.inf  # of the latest peer that has gone
        self._started_at = clock()
        self._has_stopped = False
        self._update_members()
        if is_first_start or not self._others:
            self._freezes.clear()

    @property
    def freeze_s(self) -> float:
        """The time within which all peers hear of a change."""
        return _FREEZE_S + 2 * TICK_S * math.log2(1 + len(self._others))

    @property
    def peer_indices(self) -> list[int]:
        """The sorted indices of all members."""
        return sorted([self.peer_index, *(member.peer_index for member in self._others.values())])

    # For the loop's thread

    def open_ledger(self, number: int, layout: EpochLayout) -> Ledger:
        """Returns the ledger for a new sampler of this peer."""
        with self._lock:
            ledger = self._find_or_add_ledger(number, layout)
            ledger.is_used = True
            return ledger

    def load_position(
        self, number: int, saved: StartedBlocks, remainders: Mapping[Block, int], *, covers_all_peers: bool = False
    ) -> None:
        """Adds a saved position.

        Args:
            covers_all_peers: it holds the blocks of all peers, so there is no need to wait for theirs.
        """
        with self._lock:
            ledger = self._find_or_add_ledger(number, saved.layout)
            by_epoch = dict(saved.by_epoch)
            for epoch, block in remainders:
                by_epoch[epoch] = by_epoch.get(epoch, 0) | 1 << block
            ledger.remainders |= remainders
            ledger.to_save.add(by_epoch, first_open_epoch=saved.first_open_epoch)
            if self._mark_begun(ledger, by_epoch, first_open_epoch=saved.first_open_epoch):
                self.is_first_start = False
                if self._others and not covers_all_peers:
                    self._freeze(self._owned_blocks[self._own.peer_id])

    def position_to_save(
        self, ledger: Ledger, *, covers_all_peers: bool = False
    ) -> tuple[dict[str, Any], dict[Block, int]]:
        """Returns this peer's part of the begun blocks, or all that it knows of, and its remainders."""
        with self._lock:
            return (ledger.begun if covers_all_peers else ledger.to_save).to_dict(), dict(ledger.remainders)

    def num_begun_samples(self, ledger: Ledger, num_epochs: int) -> float:
        """Returns about how many samples of the first `num_epochs` the swarm has begun."""
        layout = ledger.layout
        with self._lock:
            left = sum(layout.block_size(block) - offset for (_, block), offset in ledger.remainders.items())
            return ledger.begun.count(num_epochs) * layout.num_samples / layout.num_blocks - left

    def earliest_epoch(self, ledger: Ledger) -> int:
        """Returns the earliest epoch that has samples left."""
        with self._lock:
            return min([ledger.begun.first_open_epoch, *(epoch for epoch, _ in ledger.remainders)])

    def begin_block(self, ledger: Ledger, first: int, last: int) -> tuple[Block, int] | None:
        """Begins a block of these epochs: one of this peer's, or else a borrowed one.

        Returns:
            The block and the offset at which to start, or None if there is none to be had now.

        Raises:
            UserError: this peer has left, or its sampler differs from that of the others.
        """
        refused = set[str]()
        while (found := self._begin_available_block(ledger, first, last)) is None:
            lender = self._choose_lender(ledger, first, last, refused) if len(refused) < _MAX_REFUSALS else None
            ledger.last_lender = lender or ""
            if lender is None:
                return None
            refused.add(lender)
            if lender in self._silent_peers:  # it may be dead, so only find out whether it is back
                self._request(ledger, lender, within_s=0.0)
                continue
            loan_s = min(max(_LOAN_S, 20 * min(self._round_trips_s, default=0.0)), _MAX_LOAN_S)
            since = self._clock() - loan_s
            num_wanted = max(1, sum(at > since for at in ledger.begin_times))
            if self._request(ledger, lender, within_s=loan_s, wanted=(first, last, num_wanted)) is None:
                self._silent_peers.add(lender)
        return found

    def wait_for_block(
        self, ledger: Ledger, last: int, *, is_over: Callable[[], bool], on_wait: Callable[[], None]
    ) -> tuple[Block, int] | None:
        """Like `begin_block` for all epochs up to `last`, but tries until `is_over`, or the swarm stands still."""
        waiting_since = self._clock()
        while (found := self.begin_block(ledger, 0, last)) is None:
            next_attempt_at = self._clock() + TICK_S
            while self._clock() < next_attempt_at:
                if is_over() or self._clock() > max(waiting_since, ledger.changed_at) + _GIVE_UP_S:
                    return self._begin_available_block(ledger, 0, last)
                on_wait()
                self._wait(_POLL_S)
        return found

    def has_blocks_on_hold(self, ledger: Ledger, last: int) -> bool:
        """Returns whether this peer owns blocks up to epoch `last` that are frozen or too far ahead."""
        with self._lock:
            frozen = self._owned_blocks[self._own.peer_id] & self._frozen_blocks()
            epochs = self._open_epochs(ledger, 0, last)
            return last >= epochs.stop or any(frozen & ledger.begun.remaining(epoch) for epoch in epochs)

    def wait_for_swarm_progress(self, on_wait: Callable[[], None]) -> None:
        """Waits until a peer that has just joined or resumed has heard of the others' progress."""
        deadline = self._clock() + self.freeze_s
        while self._frozen_blocks() and self._clock() < deadline:
            on_wait()
            self._wait(_POLL_S)

    def stop(self, unfinished: Mapping[Ledger, Mapping[Block, int]]) -> None:
        """Makes sure that another peer knows all blocks that this one has begun. This one still lends afterwards.

        Args:
            unfinished: for each sampler, the blocks that the other peer should finish, and from which offset.
        """
        with self._lock:
            self._has_stopped = True
            others = sorted(self._others, key=lambda peer_id: (peer_id in self._silent_peers, self._random.random()))
        for ledger, offsets in unfinished.items():
            remainders = tuple((*block, offset) for block, offset in offsets.items())[:_MAX_REMAINDERS]
            if remainders or self._clock() < ledger.changed_at + self.freeze_s:
                self._hand_over(ledger, remainders, others[:_HANDOVER_PEERS])

    # For the other thread

    def tick(self) -> None:
        """Spreads the progress, and reminds a borrower of its loans. Call it every `TICK_S`."""
        with self._lock:
            self._update_members()
            for ledger in self._ledgers.values():
                ledger.lent = _open_loans(ledger.lent, ledger.begun)
                ledger.borrowed = _open_loans(ledger.borrowed, ledger.begun)
                if ledger.lent:  # the loan may have been lost, or the borrower may have stopped
                    self._send(ledger, self._random.choice(list(ledger.lent)), asked_at=self._clock())
                if self._others and self._clock() < ledger.changed_at + self.freeze_s:
                    self._send(ledger, self._next_peer_to_inform())

    def receive(self, sender: str, payload: bytes) -> None:
        """Handles a note. Ignores one that is malformed, or from a peer that is not a member."""
        try:
            note = _NOTE.validate_python(msgpack.unpackb(payload, use_list=False, strict_map_key=False))
        except (ValueError, TypeError, msgpack.UnpackException):
            return
        layout = EpochLayout(*note.layout)
        with self._lock:
            self._update_members()
            has_room = len(self._ledgers) < _MAX_LEDGERS or (note.number, layout) in self._ledgers
            if sender not in self._others or not has_room:
                return
            ledger = self._find_or_add_ledger(note.number, layout)
            self._merge_peer_progress(ledger, sender, note)
            if note.asked_at is not None:
                self._send(ledger, sender, answers=note.asked_at)
            if note.answers is not None:
                self._round_trips_s.append(self._clock() - note.answers)
                if (sender, note.answers) == self._pending_request:
                    self._answer = note

    def _merge_peer_progress(self, ledger: Ledger, sender: str, note: _Note) -> None:
        self._silent_peers.discard(sender)
        epochs = range(note.first_open_epoch, note.first_open_epoch + MAX_OPEN_EPOCHS)
        self._mark_begun(ledger, _decode_blocks(note.begun, epochs), first_open_epoch=note.first_open_epoch)
        for epoch, blocks in _decode_blocks(note.lent, epochs).items():
            loans = ledger.borrowed.setdefault(sender, {})
            loans[epoch] = loans.get(epoch, 0) | (blocks & self._owned_blocks[sender])
        if note.is_sampling:
            ledger.sampling_peer = sender
        if note.has_stopped:
            ledger.lent.pop(sender, None)
        if note.wanted is not None:
            self._lend(ledger, sender, *note.wanted)
        is_handover = note.has_stopped and note.asked_at is not None and sender not in ledger.taken_remainders_of
        if is_handover and note.remainders and ledger.is_used and not self._has_stopped:
            ledger.taken_remainders_of.add(sender)
            for epoch, block, offset in note.remainders:
                if ledger.layout.is_valid_offset(epoch, block, offset):
                    ledger.remainders[epoch, block] = offset

    def _lend(self, ledger: Ledger, borrower: str, first: int, last: int, num_blocks: int) -> None:
        # In a run of a few seconds, a peer that starts a moment later would get no sample at all.
        if ledger.first_begun_at == math.inf and self._clock() < self._started_at + self.freeze_s:
            return
        for epoch in self._open_epochs(ledger, first, last):
            if free := self._usable_own_blocks(ledger, epoch):
                loans = ledger.lent.setdefault(borrower, {})
                loans[epoch] = loans.get(epoch, 0) | highest_blocks(free, num_blocks)
                return

    def _begin_available_block(self, ledger: Ledger, first: int, last: int) -> tuple[Block, int] | None:
        """Begins the earliest block that this peer may begin without asking."""
        with self._lock:
            self._update_members()
            self._check_can_sample(ledger)
            remainder = min((block for block in ledger.remainders if first <= block[0] <= last), default=None)
            for epoch in self._open_epochs(ledger, first, last if remainder is None else remainder[0] - 1):
                borrowed = _union(loans.get(epoch, 0) for loans in ledger.borrowed.values())
                # Borrowed blocks come first, because no other peer can take them over.
                if blocks := borrowed & ledger.begun.remaining(epoch) or self._usable_own_blocks(ledger, epoch):
                    lowest = blocks & -blocks
                    self._mark_begun(ledger, {epoch: lowest})
                    ledger.to_save.add({epoch: lowest})
                    ledger.begin_times.append(self._clock())
                    ledger.first_begun_at = min(ledger.first_begun_at, self._clock())
                    return (epoch, lowest.bit_length() - 1), 0
            return None if remainder is None else (remainder, ledger.remainders.pop(remainder))

    def _check_can_sample(self, ledger: Ledger) -> None:
        if self._has_stopped:
            raise UserError("this peer has left the swarm, so its sampler gets no more samples")
        if self._clock() > ledger.first_begun_at + self.freeze_s:  # the mistake of a later peer must not end this one
            return
        for other in self._ledgers.values():
            if other.number == ledger.number and other is not ledger and other.sampling_peer in self._others:
                raise UserError(
                    f"the sampler of {self._others[other.sampling_peer].name} has {other.layout}, but this one has "
                    f"{ledger.layout}: give peer.sampler the same data in every peer, and create several samplers in "
                    "the same order"
                )

    def _choose_lender(self, ledger: Ledger, first: int, last: int, refused: set[str]) -> str | None:
        """Returns the previous lender, or draws an owner of remaining blocks. One that has more is more likely."""
        with self._lock:
            remaining = _union(map(ledger.begun.remaining, self._open_epochs(ledger, first, last)))
            counts = {
                peer_id: blocks.bit_count()
                for peer_id in self._others
                if (blocks := self._owned_blocks[peer_id] & remaining) and peer_id not in refused
            }
            if ledger.last_lender in counts:
                return ledger.last_lender
            if _BORROWERS_PER_OWNER * len(counts) <= self._random.random() * len(self._others):
                return None
            return self._random.choices(list(counts), list(counts.values()))[0]

    def _hand_over(self, ledger: Ledger, remainders: tuple[tuple[int, int, int], ...], peer_ids: list[str]) -> None:
        for peer_id in peer_ids:
            for _ in range(_HANDOVER_ATTEMPTS):
                answer = self._request(ledger, peer_id, within_s=_HANDOVER_S, remainders=remainders)
                if answer is not None or peer_id not in self._others:
                    break
            if answer is not None and (answer.has_taken_remainders if remainders else not answer.has_stopped):
                return

    def _request(self, ledger: Ledger, peer_id: str, *, within_s: float, **fields: Any) -> _Note | None:
        """Sends a note, and returns the answer, or None if there is none in time."""
        with self._lock:
            asked_at = self._clock()
            self._pending_request = (peer_id, asked_at)
            self._answer = None
            self._send(ledger, peer_id, asked_at=asked_at, **fields)
        while self._answer is None and self._clock() < asked_at + within_s:
            self._wait(_POLL_S)
        return self._answer

    def _send(self, ledger: Ledger, peer_id: str, **fields: Any) -> None:
        layout = ledger.layout
        epochs = self._open_epochs(ledger, 0, math.inf)
        note = _Note(
            number=ledger.number,
            layout=(layout.num_samples, layout.seed, layout.shuffle),
            is_sampling=ledger.is_used and not self._has_stopped,
            has_stopped=self._has_stopped,
            first_open_epoch=epochs.start,
            begun=_encode_blocks(ledger.begun.by_epoch, epochs),
            lent=_encode_blocks(_open_loans(ledger.lent, ledger.begun).get(peer_id, {}), epochs),
            has_taken_remainders=peer_id in ledger.taken_remainders_of,
            **fields,
        )
        self._send_bytes(peer_id, msgpack.packb(note))

    def _next_peer_to_inform(self) -> str:
        """Returns the peers 1, 2, 4, ... places further in turn: news reaches everybody over few connections."""
        if not self._peers_to_inform:
            ring = sorted(self._others.values(), key=lambda each: (each.peer_index < self.peer_index, each.peer_index))
            self._peers_to_inform = [ring[2**power - 1].peer_id for power in range(len(ring).bit_length())]
            self._random.shuffle(self._peers_to_inform)
        return self._peers_to_inform.pop()

    def _update_members(self) -> None:
        if (view := self._current_view()) is self._view:
            return
        self._view = view
        by_index = {each.peer_index: each for each in sorted(view.present, key=lambda each: each.incarnation)}
        by_index[self.peer_index] = self._own
        others = {member.peer_id: member for member in by_index.values() if member is not self._own}
        if self._owned_blocks and others.keys() == self._others.keys():
            return
        gone = self._others.keys() - others.keys()
        owned_before = self._owned_blocks.get(self._own.peer_id, 0)
        owned = blocks_by_owner(tuple(sorted(by_index)), self._num_initial_peers)
        self._others = others
        self._owned_blocks = {member.peer_id: owned[index] for index, member in by_index.items()}
        self._peers_to_inform = []
        self._freeze(owned[self.peer_index] & ~owned_before)
        if gone:
            self._departure_at = self._clock()
        for ledger in self._ledgers.values():
            for peer_id in gone:
                self._freeze(_union(ledger.lent.pop(peer_id, {}).values()))
            ledger.borrowed = {
                lender: {epoch: blocks & self._owned_blocks.get(lender, 0) for epoch, blocks in loans.items()}
                for lender, loans in ledger.borrowed.items()
            }
            self._mark_begun(ledger, {})
            ledger.changed_at = self._clock()  # so that new owners hear of it

    def _mark_begun(self, ledger: Ledger, by_epoch: Mapping[int, int], *, first_open_epoch: int = 0) -> bool:
        if is_new := ledger.begun.add(by_epoch, first_open_epoch=first_open_epoch):
            ledger.changed_at = self._clock()
        # A peer that has gone saves nothing, and its blocks cannot be told from those of others.
        has_inherited = self._clock() < self._departure_at + self.freeze_s
        inherited = ledger.begun.by_epoch if has_inherited else {}
        ledger.to_save.add(inherited, first_open_epoch=ledger.begun.first_open_epoch)
        return is_new

    def _find_or_add_ledger(self, number: int, layout: EpochLayout) -> Ledger:
        if (number, layout) not in self._ledgers:
            self._ledgers[number, layout] = Ledger(number, layout, StartedBlocks(layout), StartedBlocks(layout))
        return self._ledgers[number, layout]

    def _open_epochs(self, ledger: Ledger, first: int, last: float) -> range:
        earliest = ledger.begun.first_open_epoch
        return range(max(first, earliest), int(min(last + 1, earliest + MAX_OPEN_EPOCHS)))

    def _usable_own_blocks(self, ledger: Ledger, epoch: int) -> int:
        """Returns the blocks that this peer may begin or lend."""
        lent = _union(loans.get(epoch, 0) for loans in ledger.lent.values())
        return self._owned_blocks[self._own.peer_id] & ledger.begun.remaining(epoch) & ~lent & ~self._frozen_blocks()

    def _freeze(self, blocks: int) -> None:
        now = self._clock()
        self._freezes = [*(each for each in self._freezes if each[0] > now), (now + self.freeze_s, blocks)]

    def _frozen_blocks(self) -> int:
        now = self._clock()
        return _union(blocks for until, blocks in self._freezes if until > now)


def _union(sets: Iterable[int]) -> int:
    return reduce(or_, sets, 0)


def _open_loans(loans: Mapping[str, Mapping[int, int]], begun: StartedBlocks) -> dict[str, dict[int, int]]:
    open_loans = {
        peer_id: {epoch: left for epoch, blocks in by_epoch.items() if (left := blocks & begun.remaining(epoch))}
        for peer_id, by_epoch in loans.items()
    }
    return {peer_id: by_epoch for peer_id, by_epoch in open_loans.items() if by_epoch}


def _encode_blocks(by_epoch: Mapping[int, int], epochs: range) -> dict[int, bytes]:
    return {
        epoch: blocks.to_bytes(-(-blocks.bit_length() // 8), "little")
        for epoch, blocks in by_epoch.items()
        if epoch in epochs
    }


def _decode_blocks(by_epoch: Mapping[int, bytes], epochs: range) -> dict[int, int]:
    return {epoch: int.from_bytes(bits, "little") for epoch, bits in by_epoch.items() if epoch in epochs}
