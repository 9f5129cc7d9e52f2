"""Shares the blocks of the work among the peers, so that fast peers do more of them. There is no coordinator.

1. Every block has an owner, a pure function of the members. Only the owner takes it, or a peer to which it lends it.
2. A peer that has run out of blocks asks an owner that has some left, for as many as it needs in half a second.
3. A block is done when a loop has trained on it. Four times a second, a peer tells one other which blocks are done.
4. A peer holds a block only while its loop advances, and tells the owner for how long. Then the owner may lend it anew.
5. A block that changes owner is frozen for some seconds. In that time all peers see the change, and the new owner hears
   whether the block is done or who holds it.
6. A member that answers no note for long owns no blocks from then on. It may still borrow them.
7. A peer gives back the blocks that its loop will not reach. It counts these returns, and a loan is valid only for the
   count at which it was made, so a late note cannot revive it.
8. A block stays done only while a model of the swarm holds its training. A peer that drops its training returns those
   blocks to the queue. It also names the blocks that no round has carried yet, which the others return if it is gone.

Peers exchange one kind of message, the *note*. Every note repeats all that its receiver needs, so notes may be lost,
delayed or reordered. `checkpoints/position.py` defines blocks, and the line of samples.
"""

from __future__ import annotations

import copy
import math
import random
import threading
from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any

from ray_gossip.checkpoints.position import BlockSet, EpochLayout, Position, SavedPosition
from ray_gossip.errors import SwarmError, UserError
from ray_gossip.loop.work.ledger import (
    MAX_LEASE_S,
    OWNER_PERIOD,
    WINDOW,
    Ledger,
    Loan,
    Piece,
    select_blocks,
    union,
)
from ray_gossip.loop.work.notes import MAX_LISTED, TICK_S, Note
from ray_gossip.loop.work.owners import FREEZE_S, BlockOwners
from ray_gossip.loop.work.returns import MAX_AGE
from ray_gossip.swarm.pacing.training_time import HeldTraining
from ray_gossip.swarm.protocol.members import Member, MembershipView

_LOAN_S = 0.5  # the work in one loan, and the wait for it; the peers end about this far apart
_MAX_LOAN_S = 5.0  # on a far link, a loan lasts for 20 round trips, but no longer than this
_MAX_REFUSALS = 4  # after this many refused loans in a row, a peer regards all blocks as handed out
_BORROWERS_PER_OWNER = 4  # about this many peers ask an owner; otherwise the whole swarm would ask the slowest
_MIN_BLOCKS_PER_TURN = 16  # that a peer takes of its own, before it asks whether others need help
_REPEAT_POSITION_S = 2.0  # in case a note is lost
_GIVE_UP_S = MAX_LEASE_S + 300.0  # without any progress
_POLL_S = 0.02
_MAX_LEDGERS = 1000  # limits the memory that other peers can make this one use
_HANDOVER_PEERS = 3  # a leaving peer tries this many others
_HANDOVER_ATTEMPTS = 5  # for each of them
_HANDOVER_S = 0.2  # for each attempt


class WorkSharing:
    """One peer's side of the protocol, without I/O. A thread calls `receive` and `tick`; the loop calls the rest.

    Args:
        own: this peer.
        num_initial_peers: the peers with indices below this own equal parts.
        is_first_start: this peer begins a new run together with the members in the view, so no block has been taken.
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
        self._current_view = view
        self._send_bytes = send
        self._wait = wait
        self.clock = clock

        self._random = random.Random(own.peer_id)
        self._lock = threading.RLock()
        self._ledgers: dict[tuple[int, EpochLayout], Ledger] = {}
        self._owners = BlockOwners(own, num_initial_peers=num_initial_peers, clock=clock, on_change=self._inform_owners)

        self._neighbours: list[str] = []  # the peers that this one informs
        self._peers_to_inform: list[str] = []  # those that have not had their turn
        self._pending_request: tuple[str, float] | None = None  # its peer and time; the loop waits for it
        self._answer: Note | None = None
        self._round_trips_s = deque[float](maxlen=8)
        self._started_at = clock()
        self._has_stopped = False
        self._held: HeldTraining | None = None  # None: no round can lose a step
        self._finished_at: dict[str, float] = {}  # by peer id: when this peer has seen that a member trains no more

        self._update_members()
        if is_first_start or not self._owners.others:
            self._owners.unfreeze_all()

    @property
    def freeze_s(self) -> float:
        """The time within which all peers hear of a change."""
        return self._owners.freeze_s

    @property
    def num_peers(self) -> int:
        return 1 + len(self._owners.others)

    @property
    def peer_indices(self) -> list[int]:
        """The sorted indices of all members."""
        return sorted([self.peer_index, *(member.peer_index for member in self._owners.others.values())])

    # For the loop's thread

    def find_ledger(self, number: int, proposed: EpochLayout) -> Ledger | None:
        """Returns the swarm's ledger for this data set, if this peer knows of one."""
        with self._lock:
            numbered = (ledger for ledger in self._ledgers.values() if ledger.number == number)
            found = (ledger for ledger in numbered if ledger.position.layout.data == proposed.data)
            return max(found, key=lambda ledger: ledger.is_used, default=None)

    def open_ledger(self, number: int, proposed: EpochLayout, *, on_wait: Callable[[], None]) -> Ledger:
        """Returns the ledger of a data set. Peers may differ in their batches, so the first owner picks its layout.

        Raises:
            SwarmError: no peer has answered.
        """
        waiting_since = next_attempt_at = self.clock()
        while (ledger := self.find_ledger(number, proposed)) is None:
            with self._lock:
                self._update_members()
                first_owner = self._owners.first_owner
                if self._may_pick_layout():
                    self._add_ledger(number, proposed)
                    continue
                if first_owner != self._own.peer_id and self.clock() >= next_attempt_at:
                    next_attempt_at = self.clock() + TICK_S
                    if self._random.random() * len(self._owners.others) < _BORROWERS_PER_OWNER:
                        self._owners.silent_since.setdefault(first_owner, self.clock())
                        self._send_bytes(first_owner, Note(number, proposed, is_proposal=True).to_bytes())
                self._owners.exclude_silent_peers()

            if self.clock() > waiting_since + _GIVE_UP_S:
                raise SwarmError(f"no peer has said for {_GIVE_UP_S:g} s how the swarm shares its work")
            on_wait()
            self._wait(_POLL_S)
        ledger.is_used = True
        return ledger

    def load_position(self, number: int, saved: Position, *, is_current: bool = False) -> Ledger:
        """Adds a saved position.

        Args:
            is_current: no other peer knows of more, so there is no need to wait for theirs.
        """
        with self._lock:
            ledger = self._ledgers.get((number, saved.layout)) or self._add_ledger(number, saved.layout)
            ledger.is_used = True
            if self._add_done(ledger, saved.first, saved.done, [*saved.reached.items()]):
                self.is_first_start = False
                if self._owners.others and not is_current:
                    self._owners.freeze(self._owners.own_pattern)
            return ledger

    def position_to_save(self, ledger: Ledger, also_done: Sequence[tuple[int, int]] = ()) -> SavedPosition:
        """Returns a copy of the position, with these blocks done up to a sample."""
        with self._lock:
            saved = Ledger(ledger.number, copy.deepcopy(ledger.position), ledger.own_blocks, ledger.own_parts)
            unshared = self._unshared_blocks(ledger)
        saved.add_own(also_done)
        return SavedPosition(saved.position, saved.own_blocks, saved.own_parts, unshared=unshared)

    def num_done(self, ledger: Ledger, stop: int) -> int:
        """Returns how many samples before `stop` are known to be done."""
        with self._lock:
            return ledger.position.count(stop)

    def take(self, ledger: Ledger, start: int, stop: int, *, max_loan: float = math.inf) -> Piece | None:
        """Takes a block with work between two places on the line: one of this peer's, or else a borrowed one.

        Args:
            max_loan: borrow no more blocks than this, but at least one.

        Returns:
            None if there is none to be had now.

        Raises:
            UserError: this peer has left, or its data set differs from that of the others.
        """
        layout = ledger.position.layout
        num_epochs = math.ceil(_MIN_BLOCKS_PER_TURN * len(self._owners.patterns) / layout.blocks_per_epoch)
        turn = min(OWNER_PERIOD, num_epochs * layout.blocks_per_epoch)

        while True:
            with self._lock:
                self._note_activity(ledger)
                self._skip_given_up_blocks(ledger)
                earliest = max(ledger.position.first, layout.block_of(start))
                ledger.horizon = max(ledger.horizon, (earliest // turn + 1) * turn)
                horizon = layout.block_start(ledger.horizon)
                end = min(stop, horizon, ledger.window_end)
            if (piece := self._take_or_borrow(ledger, max(start, ledger.left_until), end, max_loan)) is not None:
                return piece
            if end == horizon:
                ledger.horizon += turn
            if end < horizon or end == stop:
                return None

    def wait_for_piece(
        self, ledger: Ledger, stop: int, *, on_wait: Callable[[], None], only_for_own: bool = False
    ) -> Piece | None:
        """Like `take`, but tries until all work before `stop` is done. The loop must have finished what it has taken.

        Args:
            only_for_own: wait only while this peer owns blocks that are frozen or too far ahead.

        Raises:
            SwarmError: the swarm stands still with work left.
        """
        waiting_since = self.clock()
        while (piece := self.take(ledger, 0, stop)) is None:
            next_attempt_at = self.clock() + TICK_S
            while self.clock() < next_attempt_at:
                if self._is_wait_over(ledger, stop, only_for_own=only_for_own):
                    return self._take_without_asking(ledger, ledger.left_until, min(stop, ledger.window_end))
                on_wait()
                self._wait(_POLL_S)
            self._check_swarm_advances(ledger, stop, waiting_since)
        return piece

    def wait_while_unlinked(self, ledger: Ledger, stop: int, *, on_wait: Callable[[], None]) -> bool:
        """Leaves all work to the others while this peer sits out for a broken link, since its training would be lost.

        Returns:
            Whether this peer may take work. Otherwise the others have done all of it before `stop`.

        Raises:
            SwarmError: the swarm stands still with work left.
        """
        if self._own.peer_id not in self._current_view().unlinked:
            return True

        self.release(ledger)
        waiting_since = self.clock()
        while self._own.peer_id in self._current_view().unlinked:
            if self._is_wait_over(ledger, stop, only_for_own=False):
                return False
            on_wait()
            self._wait(TICK_S)
            self._check_swarm_advances(ledger, stop, waiting_since)
        return True

    def wait_for_swarm_position(self, on_wait: Callable[[], None]) -> None:
        """Waits until a peer that has just joined or resumed has heard how far the others are."""
        deadline = self.clock() + self.freeze_s
        while self._owners.frozen_pattern and self.clock() < deadline:
            on_wait()
            self._wait(_POLL_S)

    def keep_pieces(self, ledger: Ledger) -> None:
        """Notes that the loop goes on. If it was stuck meanwhile, some of its pieces are lost now."""
        with self._lock:
            self._note_activity(ledger)
            ledger.forget_done_blocks()

    def finish(self, ledger: Ledger, reached: Sequence[tuple[Piece, int]], *, num_samples: int) -> None:
        """Records that the loop has trained on each of these pieces up to a sample, `num_samples` in all."""
        with self._lock:
            self._note_activity(ledger)
            for piece, stop in reached:
                if stop == piece.stop and ledger.pieces.get(piece.block) is piece:
                    ledger.drop(BlockSet(piece.block, 1))
                    piece.is_lost = False
            # Each peer assumes that all do as much as itself. Notes average the estimates, so their mean is right.
            ledger.estimate += num_samples * self.num_peers
            ledger.add_own((piece.block, stop) for piece, stop in reached)
            ledger.changed_at = self.clock()
            ledger.step_times.append(self.clock())

    def record_training(self, ledger: Ledger, blocks: BlockSet) -> None:
        """Records that the latest steps have trained on these blocks."""
        if self._held is not None and blocks:
            with self._lock:
                ledger.trained.add(blocks, lap_ms=self._held.lap_ms, oldest=ledger.position.first - MAX_AGE)

    def follow_model(self, held: HeldTraining) -> None:
        """Records what rounds have done with this peer's training, and returns the blocks of any that was dropped."""
        self._held = held
        with self._lock:
            for ledger in self._ledgers.values():
                if held.dropped_from_ms is not None:
                    dropped = ledger.trained.pop_since(held.dropped_from_ms)
                    ledger.disown(dropped)
                    self._return_to_queue(ledger, dropped)
                ledger.held.follow(ledger.position, held)

    def release(self, ledger: Ledger, *, keep: Sequence[Piece] = ()) -> None:
        """Lets go of the blocks that this peer holds, so that any peer can take them, and tells their owners."""
        with self._lock:
            blocks = (ledger.taken | ledger.borrowed) - BlockSet.of(piece.block for piece in keep)
            ledger.drop(blocks)
            if owners := self._owners.count_by_other_owner(blocks):
                ledger.num_returns += 1
            for peer_id in owners:
                self._send(ledger, peer_id)

    def skip(self, ledger: Ledger, stop: int, *, offers_first: bool = False) -> None:
        """Gives up this peer's own blocks before `stop`, also those that it gets later. Borrowed ones go back.

        Args:
            offers_first: go on lending them for as long as other peers advance before `stop`.
        """
        with self._lock:
            ledger.left_until = max(ledger.left_until, stop)
            if offers_first:
                ledger.offers[stop] = (ledger.position.count(stop), self.clock())
            elif stop not in ledger.offers:
                ledger.skip_until = max(ledger.skip_until, stop)
            self.release(ledger)
            ledger.num_returns += 1  # also ends a loan that is still on its way
            self._skip_given_up_blocks(ledger)

    def end_offers(self) -> None:
        """Skips the offered blocks that no peer has taken."""
        with self._lock:
            for ledger in self._ledgers.values():
                ledger.skip_until = ledger.left_until
                self._skip_given_up_blocks(ledger)

    def start_at(self, ledger: Ledger, sample: int) -> None:
        """Counts all samples before this one as done, for a script that resumes by itself."""
        with self._lock:
            block = ledger.position.layout.block_of(sample)
            self._add_done(ledger, block, BlockSet(), [(block, sample)])

    def stop(self) -> None:
        """Lets go of all blocks, and makes sure that another peer knows what is done. This one still lends."""
        with self._lock:
            self._has_stopped = True
            others = sorted(
                self._owners.others, key=lambda peer_id: (peer_id in self._owners.silent_since, self._random.random())
            )
            ledgers = [each for each in self._ledgers.values() if self.clock() < each.changed_at + self.freeze_s]
            for ledger in self._ledgers.values():
                ledger.drop(ledger.taken | ledger.borrowed)
        for ledger in ledgers:
            self._hand_over(ledger, others[:_HANDOVER_PEERS])

    # For the other thread

    def tick(self) -> None:
        """Spreads the position, and renews loans. Call it every `TICK_S`."""
        with self._lock:
            self._update_members()
            self._owners.exclude_silent_peers()
            now = self.clock()
            for ledger in self._ledgers.values():
                ledger.forget_done_blocks()
                ledger.expire_offers(now)
                self._find_orphaned_blocks(ledger)
                self._skip_given_up_blocks(ledger)

                # Notes cannot list the partly done blocks of a large swarm.
                slack = max(0, len(self._owners.others) - MAX_LISTED) * ledger.position.layout.block_start(1)
                ledger.correct_estimate(num_ticks=2 * len(self._neighbours), slack=slack)

                # A loan may have been lost, a borrower may have stopped, and a silent peer may be back.
                borrowers = [peer_id for peer_id, loan in ledger.loans.items() if now < loan.expires_at]
                for peer_id in self._sample(borrowers, 1) + self._sample([*self._owners.silent_since], 1):
                    self._send(ledger, peer_id, asked_at=now)

                # Renew this peer's own loans.
                if now < ledger.lease_ends_at:
                    held = self._owners.count_by_other_owner(ledger.taken | ledger.borrowed)
                    for peer_id in self._sample([*held], _BORROWERS_PER_OWNER):
                        self._send(ledger, peer_id)

                if self._owners.others and now < ledger.changed_at + self.freeze_s:
                    self._spread_position(ledger, now)

    def _spread_position(self, ledger: Ledger, now: float) -> None:
        """Informs the next neighbour, unless that has recently been told the same, as during long steps."""
        self._peers_to_inform = self._peers_to_inform or self._sample(self._neighbours)
        neighbour = self._peers_to_inform.pop()
        informed_at = ledger.informed_at.get(neighbour, -math.inf)
        if informed_at <= ledger.changed_at or now >= informed_at + _REPEAT_POSITION_S:
            ledger.informed_at[neighbour] = now
            self._send(ledger, neighbour)

    def receive(self, sender: str, payload: bytes) -> None:
        """Handles a note. Ignores one that is malformed, or from a peer that is not a member."""
        note = Note.from_bytes(payload)
        if note is None:
            return

        with self._lock:
            self._update_members()
            ledger = self._ledgers.get((note.number, note.layout))
            if sender not in self._owners.others or (ledger is None and len(self._ledgers) >= _MAX_LEDGERS):
                return
            self._owners.silent_since.pop(sender, None)

            if note.is_proposal:
                if (ledger := self.find_ledger(note.number, note.layout)) is None and self._may_pick_layout():
                    ledger = self._add_ledger(note.number, note.layout)
                if ledger is not None:
                    self._send(ledger, sender)
                return

            ledger = self._add_ledger(note.number, note.layout, note) if ledger is None else ledger
            self._merge_position(ledger, note)
            self._merge_loans(ledger, sender, note)
            if sender in ledger.unshared_by or not note.has_stopped:  # or the same blocks would be orphaned again
                ledger.unshared_by[sender] = ledger.returnable & BlockSet.from_bytes(*note.unshared)

            if note.asked_at is not None or (sender in self._owners.excluded and not note.excluded):
                self._send(ledger, sender, answers=note.asked_at)
            if note.answers is not None:
                self._round_trips_s.append(self.clock() - note.answers)
                if (sender, note.answers) == self._pending_request:
                    self._answer = note

    def _merge_position(self, ledger: Ledger, note: Note) -> None:
        self._owners.exclude(note.excluded)
        window = BlockSet.between(note.first, note.first + WINDOW)
        reached = [(block, sample) for block, sample in note.reached if 0 <= block - note.first < WINDOW]
        returned = ledger.returnable & BlockSet.from_bytes(*note.returned)
        disputed = ledger.returned.merge(returned, dict(note.return_counters))

        is_new = ledger.position.add(note.first, window & BlockSet.from_bytes(*note.done), reached)
        if disputed:
            self._reopen(ledger, disputed)
        if is_new or disputed:
            ledger.changed_at = self.clock()
        ledger.forget_done_blocks()
        ledger.estimate = max(ledger.num_done, (ledger.estimate + note.estimate) / 2)

    def _merge_loans(self, ledger: Ledger, sender: str, note: Note) -> None:
        now = self.clock()
        if note.is_sampling:
            ledger.sampling_peer = sender

        # Accept what the sender lends to this peer.
        if now < ledger.lease_ends_at and not self._has_stopped and note.lent_at_returns == ledger.num_returns:
            lent = select_blocks(ledger.window & BlockSet.from_bytes(*note.lent), self._owners.patterns.get(sender, 0))
            ledger.borrowed |= lent - ledger.taken - ledger.position.done

        # Renew or end what this peer lends to the sender.
        if note.has_stopped:
            ledger.loans.pop(sender, None)
            return
        loan = ledger.loans.get(sender)
        if loan is not None and note.num_returns < loan.num_returns:  # a later note has overtaken this one
            return
        if loan is None or note.num_returns > loan.num_returns:
            loan = Loan(BlockSet(), -math.inf, note.num_returns)
        ledger.loans[sender] = loan
        if note.lease_s > 0:
            loan.expires_at = max(loan.expires_at, now + min(note.lease_s, MAX_LEASE_S) + FREEZE_S)
            # It may have got them from their previous owner.
            loan.blocks |= self._unheld_own_blocks(ledger, ledger.window & BlockSet.from_bytes(*note.held))

        # Lend more if the sender asks for it.
        # In a run of a few seconds, a peer that starts a moment later would get no sample at all.
        is_starting = ledger.first_taken_at == math.inf and now < self._started_at + self.freeze_s
        if note.wanted is not None and note.lease_s > 0 and not is_starting:
            start, stop, num_blocks = note.wanted
            free = self._free_own_blocks(ledger, start, min(stop, ledger.window_end))
            loan.blocks |= BlockSet.of(islice(free.ascending(), min(num_blocks, OWNER_PERIOD)))
        if not loan.blocks:
            del ledger.loans[sender]

    # Lost training

    def _unshared_blocks(self, ledger: Ledger) -> BlockSet:
        if self._held is None:
            return BlockSet()
        blocks = ledger.trained.since(self._held.unshared_from_ms)
        return blocks.without_below(ledger.position.first - MAX_AGE) & ledger.returnable

    def _find_orphaned_blocks(self, ledger: Ledger) -> None:
        """Collects the unshared blocks of peers that are gone, or whose model is too old for the final average soon."""
        finished = {member.peer_id for member in self._current_view().present if member.is_done}
        self._finished_at = {peer_id: self._finished_at.get(peer_id, self.clock()) for peer_id in finished}
        for peer_id in [*ledger.unshared_by]:
            is_left_behind = self.clock() > self._finished_at.get(peer_id, math.inf) + self.freeze_s
            if is_left_behind or peer_id not in self._owners.others:
                ledger.orphaned |= ledger.unshared_by.pop(peer_id)

        # While this peer has paused or lagged, the others have shared their training only with each other.
        groupmates = {*(self._held.groupmates if self._held is not None else ())} - {self.peer_index}
        if groupmates and groupmates.isdisjoint(member.peer_index for member in self._current_view().members):
            ledger.orphaned |= ledger.held.pop_lacking(ledger.position)

    def _return_to_queue(self, ledger: Ledger, blocks: BlockSet) -> None:
        first_wanted = ledger.position.layout.block_of(ledger.left_until)
        if blocks := (ledger.returnable & blocks).without_below(first_wanted):
            ledger.returned.add(blocks, peer_index=self.peer_index)
            self._reopen(ledger, blocks)
            ledger.changed_at = self.clock()
            ledger.forget_done_blocks()

    def _reopen(self, ledger: Ledger, blocks: BlockSet) -> None:
        """Takes back all but those on which this peer's model has trained, as both sides of a partition do."""
        ledger.position.reopen_blocks(blocks)
        if not self._has_stopped:
            ledger.position.add(0, ledger.own_blocks, ledger.own_parts.items())

    # Taking blocks

    def _take_or_borrow(self, ledger: Ledger, start: int, stop: int, max_loan: float) -> Piece | None:
        refused = set[str]()
        while (piece := self._take_without_asking(ledger, start, stop)) is None:
            lender = self._choose_lender(ledger, start, stop, refused) if len(refused) < _MAX_REFUSALS else None
            ledger.last_lender = lender or ""
            if lender is None:
                return None
            refused.add(lender)

            loan_s = min(max(_LOAN_S, 20 * min(self._round_trips_s, default=0.0)), _MAX_LOAN_S)
            since = self.clock() - loan_s
            num_wanted = max(1, int(min(max_loan, sum(at > since for at in ledger.take_times))))
            if self._request(ledger, lender, within_s=loan_s, wanted=(start, stop, num_wanted)) is None:
                with self._lock:
                    self._owners.silent_since.setdefault(lender, self.clock())
        return piece

    def _take_without_asking(self, ledger: Ledger, start: int, stop: int) -> Piece | None:
        with self._lock:
            self._update_members()
            self._check_can_sample(ledger)
            self._note_activity(ledger)
            # When the work is done, peers finish too, but their training goes into the final average.
            if ledger.orphaned and ledger.position.remaining(start, stop):
                self._return_to_queue(ledger, ledger.orphaned)
                ledger.orphaned = BlockSet()

            # Borrowed blocks come first, because no other peer can take them over.
            borrowed = ledger.borrowed and ledger.position.remaining(start, stop) & ledger.borrowed
            if not (blocks := borrowed or self._free_own_blocks(ledger, start, stop)):
                return None
            ledger.take_times.append(self.clock())
            ledger.first_taken_at = min(ledger.first_taken_at, self.clock())
            return ledger.take(next(blocks.ascending()), stop)

    def _free_own_blocks(self, ledger: Ledger, start: int, stop: int) -> BlockSet:
        """Returns the blocks that this peer may take or lend. If there are none, it takes back those of stuck loops."""
        pattern = self._owners.own_pattern & ~self._owners.frozen_pattern
        wanted = select_blocks(ledger.position.remaining(start, stop), pattern)
        if free := self._unheld_own_blocks(ledger, wanted):
            return free
        now = self.clock()
        if now > ledger.lease_ends_at:
            ledger.drop(wanted)
        for loan in ledger.loans.values():
            if now > loan.expires_at:
                loan.blocks -= wanted
        return self._unheld_own_blocks(ledger, wanted)

    def _unheld_own_blocks(self, ledger: Ledger, among: BlockSet) -> BlockSet:
        own = select_blocks(among, self._owners.own_pattern)
        return own - ledger.taken - ledger.borrowed - union(loan.blocks for loan in ledger.loans.values())

    def _note_activity(self, ledger: Ledger) -> None:
        now = self.clock()
        if now > ledger.lease_ends_at:  # their owners may have given them to others
            held = ledger.taken | ledger.borrowed
            ledger.drop(held - select_blocks(held, self._owners.own_pattern))
        ledger.active_at = now

    def _skip_given_up_blocks(self, ledger: Ledger) -> None:
        position, stop = ledger.position, ledger.skip_until
        if position.next_sample(position.first) >= stop:
            return
        if position.layout.block_of(stop) > position.first + WINDOW // 2:  # the others' blocks would hold it up
            ledger.num_skipped += stop - position.count(stop)
            self.start_at(ledger, stop)
        elif blocks := self._free_own_blocks(ledger, 0, stop):
            reached = [(block, min(stop, position.layout.block_start(block + 1))) for block in blocks.ascending()]
            ledger.num_skipped += sum(end - position.next_sample(block) for block, end in reached)
            ledger.add_own(reached)
            ledger.changed_at = self.clock()

    def _is_wait_over(self, ledger: Ledger, stop: int, *, only_for_own: bool) -> bool:
        with self._lock:
            if stop > ledger.window_end:
                return False
            remaining = ledger.position.remaining(ledger.left_until, stop)
            if only_for_own:
                remaining = select_blocks(remaining, self._owners.own_pattern & self._owners.frozen_pattern)
            return not remaining

    def _check_swarm_advances(self, ledger: Ledger, stop: int, waiting_since: float) -> None:
        if self.clock() > max(waiting_since, ledger.changed_at) + _GIVE_UP_S:
            raise SwarmError(
                f"{stop - self.num_done(ledger, stop):,} of {stop:,} samples are not trained on, and for "
                f"{_GIVE_UP_S:g} s no peer has trained on them or handed them over: resume the run"
            )

    def _check_can_sample(self, ledger: Ledger) -> None:
        if self._has_stopped:
            raise UserError("this peer has left the swarm, so it gets no more samples")
        if self.clock() > ledger.first_taken_at + self.freeze_s:  # the mistake of a later peer must not end this one
            return
        for other in self._ledgers.values():
            if other.number == ledger.number and other is not ledger and other.sampling_peer in self._owners.others:
                name = self._owners.others[other.sampling_peer].name
                theirs, own = other.position.layout.data, ledger.position.layout.data
                if theirs == own:
                    raise UserError(f"{name} has resumed another run: load the saved position in all peers")
                raise UserError(
                    f"the data of {name} has {theirs}, but this peer's has {own}: give peer.loader or peer.sampler the "
                    "same data in every peer, and create several of them in the same order"
                )

    def _choose_lender(self, ledger: Ledger, start: int, stop: int, refused: set[str]) -> str | None:
        """Returns the previous lender, or draws an owner of remaining blocks. One that has more is more likely."""
        with self._lock:
            counts = self._owners.count_by_other_owner(ledger.position.remaining(start, stop) - ledger.taken)
            for peer_id in (*refused, *self._owners.silent_since):
                counts.pop(peer_id, None)
            if ledger.last_lender in counts:
                return ledger.last_lender
            # The owner of the most blocks is drawn most often, so it limits how many peers may ask at all.
            num_borrowers = _BORROWERS_PER_OWNER * sum(counts.values()) / max(counts.values(), default=1)
            if num_borrowers <= self._random.random() * len(self._owners.others):
                return None
            return self._random.choices(list(counts), list(counts.values()))[0]

    # Notes

    def _hand_over(self, ledger: Ledger, peer_ids: list[str]) -> None:
        for peer_id in peer_ids:
            for _ in range(_HANDOVER_ATTEMPTS):
                answer = self._request(ledger, peer_id, within_s=_HANDOVER_S)
                if answer is not None or peer_id not in self._owners.others:
                    break
            if answer is not None and not answer.has_stopped:
                return

    def _request(self, ledger: Ledger, peer_id: str, *, within_s: float, **fields: Any) -> Note | None:
        """Sends a note, and returns the answer, or None if there is none in time."""
        with self._lock:
            asked_at = self.clock()
            self._pending_request = (peer_id, asked_at)
            self._answer = None
            self._send(ledger, peer_id, asked_at=asked_at, **fields)
        while self._answer is None and self.clock() < asked_at + within_s:
            self._wait(_POLL_S)
        return self._answer

    def _send(self, ledger: Ledger, peer_id: str, **fields: Any) -> None:
        position, window = ledger.position, ledger.window
        loan = ledger.loans.get(peer_id)
        lent = window & loan.blocks if loan is not None and self.clock() < loan.expires_at else BlockSet()
        reached = self._sample([*position.reached.items()])
        reached.sort(key=lambda part: not (part[0] in ledger.own_parts or lent.has(part[0])))

        note = Note(
            number=ledger.number,
            layout=position.layout,
            is_sampling=ledger.is_used and not self._has_stopped,
            has_stopped=self._has_stopped,
            first=position.first,
            done=(window & position.done).to_bytes(),
            reached=tuple(reached[:MAX_LISTED]),
            estimate=ledger.estimate,
            held=select_blocks(
                window & (ledger.taken | ledger.borrowed), self._owners.patterns.get(peer_id, 0)
            ).to_bytes(),
            lease_s=max(0.0, ledger.lease_ends_at - self.clock()),
            lent=lent.to_bytes(),
            num_returns=ledger.num_returns,
            lent_at_returns=0 if loan is None else loan.num_returns,
            excluded=tuple(self._sample(sorted(self._owners.excluded), MAX_LISTED)),
            unshared=self._unshared_blocks(ledger).to_bytes(),
            returned=(window & ledger.returned.blocks).to_bytes(),
            return_counters=tuple(ledger.returned.counters.items()),
            **fields,
        )
        self._send_bytes(peer_id, note.to_bytes())

    def _sample(self, items: list[Any], number: float = math.inf) -> list[Any]:
        return self._random.sample(items, int(min(number, len(items))))

    # Ledgers and members

    def _may_pick_layout(self) -> bool:
        """Returns whether this peer may choose a layout. One that has just joined first waits to hear the swarm's."""
        is_informed = self.is_first_start or not self._owners.others or self.clock() > self._started_at + self.freeze_s
        return is_informed and self._owners.first_owner == self._own.peer_id

    def _add_ledger(self, number: int, layout: EpochLayout, note: Note | None = None) -> Ledger:
        ledger = self._ledgers[number, layout] = Ledger(number, Position(layout), changed_at=self.clock())
        if note is not None:
            ledger.estimate = note.estimate
            self._merge_position(ledger, note)
        for peer_id in self._neighbours:  # at once, because they may be waiting for the layout
            self._send(ledger, peer_id)
        return ledger

    def _add_done(self, ledger: Ledger, first: int, done: BlockSet, reached: Sequence[tuple[int, int]]) -> bool:
        if is_new := ledger.position.add(first, done, reached):
            ledger.changed_at = self.clock()
            ledger.forget_done_blocks()
        return is_new

    def _update_members(self) -> None:
        if not self._owners.update_members(self._current_view()):
            return
        others = self._owners.others

        # The peers 1, 2, 4, ... places further: news reaches everybody over few connections.
        ring = sorted(others.values(), key=lambda each: (each.peer_index < self.peer_index, each.peer_index))
        self._neighbours = [ring[2**power - 1].peer_id for power in range(len(ring).bit_length())]
        self._peers_to_inform = []

        # A peer that is gone keeps its loans until its last notes have spread.
        for ledger in self._ledgers.values():
            for peer_id in ledger.loans.keys() - others.keys():
                loan = ledger.loans[peer_id]
                loan.expires_at = min(loan.expires_at, self.clock() + self.freeze_s)

    def _inform_owners(self) -> None:
        """Makes the next ticks spread the position, so that new owners hear what is done."""
        for ledger in self._ledgers.values():
            ledger.changed_at = self.clock()
