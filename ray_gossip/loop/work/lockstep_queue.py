"""Divides the work among peers that average their gradients, and so take each step together.

Nothing is lent. The members of the latest round take their batches side by side on the line, so all count the same
progress, use the same learning rate, and end each epoch in the same step. If a round lacks the gradient of one of these
batches, the next step takes the same samples again, divided among the peers that remain. So no sample is skipped.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ray_gossip.checkpoints.position import BlockSet, Position, SavedPosition
from ray_gossip.errors import UserError
from ray_gossip.loop.work.batch_queue import BatchQueue, Delivery
from ray_gossip.loop.work.share import Share
from ray_gossip.swarm.gradients.step_state import LoaderPosition, StepState


class LockstepQueue(BatchQueue):
    """Keeps the swarm's ledger up to date only for the driver, and for peers that join.

    Args:
        step_size: this peer's samples in one local step.
    """

    def __init__(self, share: Share, *, step_size: int, **options: Any) -> None:
        super().__init__(share, **options)
        self._batches_per_step = step_size // self._batch_size
        self._start = 0  # the place on the line at which the current step begins
        self._batch_sizes: dict[int, int] = {}  # of the members, by peer index
        self._next: tuple[int, dict[int, int]] | None = None  # these two after the step, as its round has shown
        self._announced: list[int] = []  # the places of the batches that the loop loads ahead
        self._errors: list[str] = []  # of this step's batches that could not be loaded

    # ---- rounds ---------------------------------------------------------------------------------------------------

    @property
    def position(self) -> LoaderPosition:
        stop = self._start + self._num_received * self._swarm_batch_size
        has_place = self.share.sharing.peer_index in self._batch_sizes
        return LoaderPosition(
            start=self._start,
            stop=max(self._start, min(stop, self._pass_stop)),
            batch_size=self._batch_size,
            swarm_batch_size=self._swarm_batch_size if has_place else 0,
            data=str(self.share.layout.data),
        )

    def follow(self, number: int, members: Sequence[StepState]) -> None:
        """Takes the leader's position from a round, and finds the next. This loader has that number in each peer."""
        found = [(member, member.positions[number]) for member in members if number < len(member.positions)]
        if not found or self.share.span is None:
            return
        leader, own_data = found[0][1], str(self.share.layout.data)
        if leader.data != own_data:
            raise UserError(
                f"the data of peer-{found[0][0].peer_index:02d} has {leader.data}, but this peer's has {own_data}: "
                "give peer.loader the same data in every peer, and create several loaders in the same order"
            )

        trained = [
            each
            for member, each in found
            if not member.is_behind and (each.start, each.swarm_batch_size) == (leader.start, leader.swarm_batch_size)
        ]
        is_complete = sum(each.batch_size for each in trained) >= leader.swarm_batch_size > 0
        next_start = min(each.stop for each in trained) if is_complete else leader.start
        if len(found) == 1 and self.share.first_open_sample >= self._stop:  # the others have finished without this peer
            next_start = self._stop
        self._next = next_start, {member.peer_index: each.batch_size for member, each in found}
        self._set_progress(leader.start)

    def count_step(self) -> None:
        self.num_steps += self._num_received > 0
        if self._num_received or self._next is not None:
            self._end_step()

    def _end_step(self) -> None:
        start, self._batch_sizes = self._next or (self.position.stop, self._batch_sizes)
        self.share.finish([], num_samples=(self._num_received - len(self._errors)) * self._batch_size)
        for error in self._errors:
            self.share.skip_unreadable([], num_samples=self._batch_size, error=error)
        self._move_to(start)

    def _move_to(self, start: int) -> None:
        self._start, self._next = start, None
        self._num_received, self._errors = 0, []
        self._set_progress(start)
        self.share.start_at(start)

    def _set_progress(self, place: int) -> None:
        span = self.share.span
        self.share.num_counted = min(max(place, span.start), span.stop) - span.start if span else None

    # ---- passes ---------------------------------------------------------------------------------------------------

    def begin(self, num_samples: int, *, num_done: int = 0) -> int:
        share, first = self.share, 0 if self.share.span is None else self._stop
        self._skip_until(first)
        share.begin(first, first + num_samples)
        share.is_in_use = True

        start = max(self._start, first + min(num_done, num_samples))
        if not self._batch_sizes:
            self._batch_sizes = dict.fromkeys(share.sharing.peer_indices, self._batch_size)
            start = start if share.sharing.is_first_start else max(start, share.first_open_sample)
        self._move_to(start)
        self._pass_stop, self._is_pass_over = first, True
        return first

    def next_epoch(self) -> int | None:
        if not self._is_pass_over:
            self._skip_until(self._pass_stop)
        if max(self._start, self._pass_stop) >= self._stop:
            self.share.report_skipped(is_final=True)
            self.share.on_end()
            return None
        epoch_size = self.share.layout.epoch_size
        epoch = max(self._start, self._pass_stop) // epoch_size
        self._begin_pass(min(self._stop, (epoch + 1) * epoch_size))
        return epoch

    def restart(self) -> None:
        self.num_yielded -= (self._num_received - len(self._errors)) * self._batch_size
        self._num_received = len(self._errors)  # or each new iteration would fail on the same batch
        self._announced = []

    def next_batch(self, depth: int = 1, *, finds_last: bool = False) -> Delivery | None:
        if not self._is_pass_over and not self._has_batch(self._num_received) and self._num_received:
            self._next = self._next and (max(self._next[0], self.position.stop), self._next[1])
            self._end_step()  # no step has followed, as when a gradient scaler skips it
        is_last_pass = self._pass_stop == self._stop
        self._is_pass_over |= not self._has_batch(self._num_received) or (self._has_delivered_last and not is_last_pass)
        if self._is_pass_over:
            return None

        numbers = filter(self._has_batch, range(self._num_received, self._num_received + depth))
        places = [*map(self._place_of_batch, numbers)]
        num_lost = 0 if places[: len(self._announced)] == self._announced else len(self._announced)
        upcoming = [*map(self._indices_at, places[len(self._announced) - num_lost :])]
        self._announced = places[1:]

        self._num_received += 1
        self.num_yielded += self._batch_size
        self._has_delivered_last = finds_last and not self._has_batch(self._num_received)
        return Delivery(upcoming, num_lost, self._has_delivered_last)

    def fail_batch(self, error: str) -> None:
        self._errors.append(error)
        self.num_yielded -= self._batch_size

    def state_dict(self) -> dict[str, Any]:
        """Returns the position of this peer's model. The ledger may hold a later step of other peers."""
        if self.share.span is None:
            return super().state_dict()
        position, block = Position(self.share.layout), self.share.layout.block_of(self._start)
        position.add(block, BlockSet(), [(block, self._start)])
        return SavedPosition(position).to_state_dict()

    def _skip_until(self, stop: int) -> None:
        if self._start < stop:
            self.restart()
            self.share.ledger.num_skipped += (stop - self._start) * self._batch_size // self._swarm_batch_size
            self._move_to(stop)
            self.share.report_skipped()

    # ---- batches --------------------------------------------------------------------------------------------------

    @property
    def _swarm_batch_size(self) -> int:
        return sum(self._batch_sizes.values())

    def _has_batch(self, number: int) -> bool:
        """Returns whether the pass has a batch with this number, counted from the current step.

        The last step is filled up for all peers, as by `DistributedSampler`.
        """
        first_of_step = number - number % self._batches_per_step
        return self._start + first_of_step * self._swarm_batch_size < self._pass_stop

    def _place_of_batch(self, number: int) -> int:
        own = self.share.sharing.peer_index
        offset = sum(size for peer_index, size in self._batch_sizes.items() if peer_index < own)
        return self._start + number * self._swarm_batch_size + offset

    def _indices_at(self, place: int) -> list[int]:
        layout, indices = self.share.layout, list[int]()
        while (num_missing := self._batch_size - len(indices)) > 0:
            if place >= self._pass_stop and self._pass_stop % layout.epoch_size == 0:  # the epoch's first samples
                place = self._pass_stop - layout.epoch_size + place % layout.epoch_size
            block = layout.block_of(place)
            taken = self._block_indices(block)[place - layout.block_start(block) :][:num_missing]
            indices += taken
            place += len(taken)
        return indices
