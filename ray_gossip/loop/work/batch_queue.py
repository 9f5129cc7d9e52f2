"""Cuts a peer's share of the work into full batches of indices, and knows which of them the loop has trained on."""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Callable, Mapping
from functools import lru_cache
from itertools import groupby, islice
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ray_gossip.checkpoints.position import EpochLayout
from ray_gossip.loop.work.ledger import Piece
from ray_gossip.loop.work.sample_order import sample_indices
from ray_gossip.loop.work.share import Share

_PEERS_PER_BLOCK_STEP = 32  # a larger swarm gets larger blocks, so that its notes stay small
# Steps whose samples are sorted together; more would save little padding, and keep other peers waiting at the end.
_SORTED_STEPS = 32
_MIN_BLOCKS_PER_PEER = 4  # in an epoch


def batch_layout(
    num_samples: int, *, seed: int, shuffle: bool, step_size: int, num_peers: int, is_sorted: bool = False
) -> EpochLayout:
    """Returns a layout whose blocks hold whole steps of `step_size` samples."""
    wanted = max(math.ceil(num_peers / _PEERS_PER_BLOCK_STEP), _SORTED_STEPS if is_sorted else 1)
    num_steps = max(1, min(wanted, num_samples // (step_size * num_peers * _MIN_BLOCKS_PER_PEER)))
    return EpochLayout(num_samples, seed, shuffle, num_samples, num_steps * step_size, step_size * num_peers)


class _Batch(NamedTuple):
    indices: list[int]
    parts: list[tuple[Piece, int, int]]  # each with its start and stop on the line
    error: str = ""  # why it could not be loaded

    @property
    def is_lost(self) -> bool:
        return all(piece.is_lost for piece, _, _ in self.parts)


class Delivery(NamedTuple):
    """What a loader needs to give its loop the next batch."""

    upcoming: list[list[int]]  # batches to load, after those of earlier deliveries
    num_lost: int  # loaded batches to pass over first, because other peers have taken them over
    is_last: bool  # this is the last batch of the pass; set only with `finds_last`


class BatchQueue:
    """Hands out the batches of one pass after the other. A batch counts as trained on at the next local step.

    Args:
        batch_size: of all ranks together.
        sort_key: maps a sample's index to the value by which each block is sorted.
        cumulative_weights: see `sample_indices`.

    Attributes:
        num_yielded: the samples that the loop has received.
        num_steps: the local steps that have trained on its batches.
        on_pass_end: is called when a pass has run out of batches.
    """

    def __init__(
        self,
        share: Share,
        *,
        batch_size: int,
        sort_key: Callable[[int], Any] | None = None,
        cumulative_weights: NDArray[np.float64] | None = None,
    ) -> None:
        self.share = share
        self.num_yielded = 0
        self.num_steps = 0
        self.on_pass_end: Callable[[], None] = lambda: None
        self._batch_size = batch_size
        self._sort_key = sort_key
        self._cumulative_weights = cumulative_weights
        self._block_indices = lru_cache(maxsize=1)(self._compute_block_indices)
        self._batches = deque[_Batch]()  # taken from the swarm, but not trained on yet
        self._num_received = 0  # how many of these batches the loop has received
        self._num_announced = 0
        self._rest: tuple[Piece, int] | None = None  # a piece, and its first sample that is in no batch
        self._pass_stop = 0  # a place on the line
        self._is_handed_out = False  # this pass has no more samples for now
        self._is_pass_over = True
        self._num_in_pass = 0  # batches that the loop has received
        self._has_delivered_last = False
        self._has_partner_ended = False  # since the latest batch; see `note_end_of`
        self._has_loaded_state = False

    def begin(self, num_samples: int, *, num_done: int = 0) -> int:
        """Adds `num_samples` of work after that of earlier calls. Earlier work that the loop has left is skipped.

        Args:
            num_done: the first samples of this work, on which an earlier run has trained.

        Returns:
            The place on the line at which the work starts.
        """
        start = 0 if self.share.span is None else self.share.span.stop
        self._skip_until(start)
        self.share.begin(start, start + num_samples)
        self.share.is_in_use = True
        if num_done:
            self.share.start_at(start + min(num_done, num_samples))
        if self._has_loaded_state:  # or it would borrow, and leave its own part of the epoch for a later pass
            self._has_loaded_state = False
            self.share.wait_for_swarm_position()
        self._pass_stop = start
        return start

    def begin_single_pass(self) -> None:
        """Makes all the work one pass, whose batches run on from epoch to epoch."""
        self._begin_pass(self._stop)

    def next_epoch(self) -> int | None:
        """Begins the pass over the next epoch that has samples for this peer. Returns None when the work is done."""
        if self._has_partner_ended and self._pass_stop < self._stop:
            self._clear()
            self.release_untrained()
        elif not self._is_pass_over:
            self._skip_until(self._pass_stop)
        piece = self.share.wait(self._stop) if self._pass_stop < self._stop else None
        if piece is None:
            self.share.report_skipped(is_final=True)
            self.share.on_end()
            return None
        epoch_size = self.share.layout.epoch_size
        epoch = max(piece.start, self._pass_stop) // epoch_size  # samples that come late go into the current pass
        self._begin_pass(min(self._stop, (epoch + 1) * epoch_size))
        self._rest = (piece, piece.start)
        return epoch

    def restart(self) -> None:
        """Hands out again the batches on which no step has trained, for a new iteration."""
        failed = [number for number, batch in enumerate(self._batches, start=1) if batch.error]
        self._finish(max(failed, default=0))  # or each new iteration would fail on the same batch
        self.num_yielded -= self._num_received * self._batch_size
        self._num_in_pass -= self._num_received
        self._num_received = self._num_announced = 0

    def next_batch(self, depth: int = 1, *, finds_last: bool = False) -> Delivery | None:
        """Hands out the next batch, and names up to `depth` batches to prefetch. Returns None at the end of the pass.

        The last pass ends when the swarm has done all its work, because a peer that is lost leaves some.

        Args:
            finds_last: take one more batch, to know whether this is the last. The last pass may go on nevertheless.
        """
        self._has_partner_ended = False
        if self._is_pass_over:
            return None
        self.share.sharing.keep_pieces(self.share.ledger)
        num_lost = 0
        while self._num_received < len(self._batches) and self._batches[self._num_received].is_lost:
            del self._batches[self._num_received]
            if self._num_announced > self._num_received:
                self._num_announced -= 1
                num_lost += 1
        if not self._has_delivered_last:
            self._fill(depth)
        if self._num_received == len(self._batches):
            self._finish(self._num_received)  # also if no step followed, as when a gradient scaler skips it
            piece = self.share.wait(self._pass_stop) if self._must_wait() else None
            if piece is None:
                self._is_pass_over = True
                self.on_pass_end()
                return None
            self._rest, self._is_handed_out = (piece, piece.start), False
            self._fill(depth)
        upcoming = [batch.indices for batch in islice(self._batches, self._num_announced, None)]
        self._num_announced = len(self._batches)
        self._num_received += 1
        self.num_yielded += self._batch_size
        self._num_in_pass += 1
        if finds_last:
            self._fill(1)
        self._has_delivered_last = finds_last and self._num_received == len(self._batches)
        return Delivery(upcoming, num_lost, self._has_delivered_last)

    def fail_batch(self, error: str) -> None:
        """Notes that the latest batch could not be loaded. It is skipped only if the loop goes on."""
        if self._num_received:
            latest = self._num_received - 1
            self._batches[latest] = self._batches[latest]._replace(error=error)
            self.num_yielded -= self._batch_size

    @property
    def has_samples_in_step(self) -> bool:
        return self._num_received > 0

    def count_step(self) -> None:
        if self._num_received:
            self.num_steps += 1
        self._finish(self._num_received)

    def release_upcoming(self) -> None:
        """Lets other peers take the batches that the loop has not received."""
        received = [piece for batch in islice(self._batches, self._num_received) for piece, _, _ in batch.parts]
        self.share.sharing.release(self.share.ledger, keep=received)

    def release_untrained(self) -> None:
        """Lets other peers take all batches on which no step has trained."""
        self.share.sharing.release(self.share.ledger)

    def note_end_of(self, other: BatchQueue) -> None:
        """Notes that the pass of another loader has ended, which may end this one through a `zip`.

        If both have the same length, the rest of this pass is released instead of skipped. The two loaders borrow
        separately, so a peer may get a few more batches of one, and another peer then needs exactly these.
        """
        if self._batches_per_epoch == other._batches_per_epoch and abs(self._num_in_pass - other._num_in_pass) <= 1:
            self._has_partner_ended = True
            self.release_upcoming()

    def state_dict(self) -> dict[str, Any]:
        untrained = [(piece, start) for batch in self._batches for piece, start, _ in batch.parts]
        return self.share.state_dict(untrained=[*untrained, *([self._rest] if self._rest is not None else [])])

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.share.load_state_dict(state)
        self._has_loaded_state = True

    @property
    def _stop(self) -> int:
        assert self.share.span is not None
        return self.share.span.stop

    @property
    def _batches_per_epoch(self) -> int:
        return self.share.layout.epoch_size // self._batch_size

    @property
    def _equal_share(self) -> int:
        """The batches of an epoch for each live peer."""
        return max(1, self._batches_per_epoch // self.share.sharing.num_peers)

    def _max_loan(self) -> float:
        """Returns how much to borrow: only up to an equal share until the loop passes it, as a `zip` may end there.

        Blocks that this peer gave back then would come too late, because an owner that has lent all ends its pass.
        """
        if self._num_in_pass > self._equal_share + 1:  # `len(loader)` rounds up
            return math.inf
        num_taken = self._num_in_pass + len(self._batches) - self._num_received
        return max(1, self._equal_share - num_taken) * self._batch_size / self.share.layout.block_start(1)

    def _must_wait(self) -> bool:
        """Returns whether more samples may still come for this pass, such as those beyond the ledger's window."""
        return self._pass_stop == self._stop or self._pass_stop > self.share.ledger.window_end

    def _begin_pass(self, stop: int) -> None:
        self._pass_stop = stop
        self._num_in_pass = 0
        self._is_pass_over = self._is_handed_out = self._has_delivered_last = self._has_partner_ended = False

    def _clear(self) -> None:
        self.restart()
        self._batches.clear()
        self._rest = None

    def _skip_until(self, stop: int) -> None:
        self._clear()
        # A peer may own more than an equal share. If every loop stops at len(loader), another has room for the rest.
        sharing = self.share.sharing
        has_done_share = stop == self._pass_stop and self._num_in_pass >= self._equal_share
        sharing.skip(self.share.ledger, stop, offers_first=has_done_share and sharing.num_peers > 1)
        self.share.report_skipped()

    def _finish(self, num_batches: int) -> None:
        finished = [self._batches.popleft() for _ in range(num_batches)]
        self._num_received -= num_batches
        self._num_announced -= num_batches
        for error, group in groupby(finished, key=lambda batch: batch.error):
            batches = list(group)
            reached = [(piece, stop) for batch in batches for piece, _, stop in batch.parts]
            if error:
                self.share.skip_unreadable(reached, num_samples=len(batches) * self._batch_size, error=error)
            else:
                self.share.finish(reached, num_samples=len(batches) * self._batch_size)

    def _fill(self, depth: int) -> None:
        while len(self._batches) < self._num_received + depth:
            if self._is_handed_out and self._num_received < len(self._batches):
                return  # it asks the other peers again when it has no batch left, not at each step
            batch = self._assemble_batch()
            self._is_handed_out = batch is None
            if batch is None:
                return
            self._batches.append(batch)

    def _assemble_batch(self) -> _Batch | None:
        batch, layout = _Batch([], []), self.share.layout
        while (num_missing := self._batch_size - len(batch.indices)) > 0:
            if self._rest is None or self._rest[0].is_lost:
                if (piece := self.share.take(0, self._pass_stop, max_loan=self._max_loan())) is None:
                    self._rest = None
                    break
                self._rest = (piece, piece.start)
            piece, start = self._rest
            stop = min(piece.stop, start + num_missing)
            first = layout.block_start(piece.block)
            batch.indices.extend(self._block_indices(piece.block)[start - first : stop - first])
            batch.parts.append((piece, start, stop))
            self._rest = (piece, stop) if stop < piece.stop else None
        if not batch.parts:
            return None
        if num_missing:  # fill the batch up: BatchNorm fails on one sample, and a new size would recompile the model
            batch.indices.extend(sample_indices(layout, stop, stop + num_missing, self._cumulative_weights))
        return batch

    def _compute_block_indices(self, block: int) -> list[int]:
        layout = self.share.layout
        start, stop = layout.block_start(block), layout.block_start(block + 1)
        indices = sample_indices(layout, start, stop, self._cumulative_weights)
        if self._sort_key is None:
            return indices
        indices.sort(key=self._sort_key)
        batches = [indices[start : start + self._batch_size] for start in range(0, len(indices), self._batch_size)]
        if layout.shuffle:  # or each block would go from short samples to long ones
            random.Random(f"{layout.seed} {block}").shuffle(batches)
        return [index for batch in batches for index in batch]
