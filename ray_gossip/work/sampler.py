"""A sampler for a peer's part of a map-style data set."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sized
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch.utils.data import DistributedSampler

from ray_gossip.errors import UserError
from ray_gossip.work.sample_blocks import MAX_BLOCKS, Block, EpochLayout, StartedBlocks
from ray_gossip.work.work_sharing import WorkSharing

_CACHED_ORDERS = 2  # the current epoch, and an earlier one that a lost peer left unfinished


def epoch_layout(dataset: Sized, *, seed: int, shuffle: bool) -> EpochLayout:
    """Returns the epoch layout for a map-style data set. Raises UserError if it is empty or has no length."""
    if not isinstance(dataset, Sized):
        kind = type(dataset).__name__
        raise UserError(f"peer.sampler(dataset): a {kind} has no length; use peer.shard_of(...) for an iterable one")
    if not len(dataset):
        raise UserError("peer.sampler(dataset): the data set has no samples")
    return EpochLayout(len(dataset), seed, bool(shuffle))


def parse_position(state: Mapping[str, Any]) -> tuple[StartedBlocks, dict[Block, int]]:
    """Returns the begun blocks of a sampler's saved state, and the offsets of the unfinished ones. Raises UserError."""
    try:
        saved = StartedBlocks.from_dict(state)
        for epoch, block, offset in state["offsets"]:
            if not saved.layout.is_valid_offset(epoch, block, offset):
                raise ValueError(f"offset {offset} in block {block} of epoch {epoch}")
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise UserError(f"the saved sampler is damaged: {type(error).__name__}: {error}") from error
    return saved, {(epoch, block): offset for epoch, block, offset in state["offsets"]}


class _Piece(NamedTuple):
    """A block that this peer has begun. Positions count the samples of all its pieces."""

    start: int  # the position of its first sample
    end: int
    block: Block
    offset: int  # of its first sample within the block


@dataclass
class _Pass:
    """This peer's samples of one epoch."""

    epoch: int
    start: int  # a position
    pieces: list[_Piece] = field(default_factory=list)
    is_complete: bool = False  # it gets no more pieces
    has_gradients: bool = False  # it was iterated with gradients enabled


class PeerSampler(DistributedSampler[int]):
    """Yields the indices that this peer trains on, for a DataLoader. Created by `peer.sampler(dataset)`.

    In each epoch, every sample goes to one peer, and a fast peer gets more of them than a slow one. An iteration ends
    when the epoch has been handed out. The samples that a killed peer saw in its last moments are seen again, as are
    those of a live peer that is mistaken for dead.

    Within an epoch of `epochs` or `set_epoch`, a second iteration repeats the first and advances nothing. Without
    these, each iteration is the next epoch, unless gradients are disabled. An iteration that was left early continues
    after the samples of the latest local step.

    It uses nothing of its base class, which keeps Lightning from splitting it among the ranks once more.

    Args:
        number: samplers of different peers are matched by it.
        num_peers: the number of peers that `len` assumes.
        num_reported: returns the number of samples that the loop has reported as trained on.
        on_wait: is called regularly while the sampler waits for other peers.

    Attributes:
        num_epochs: the argument of `epochs`, once that has begun.
        position_at_step: the number of samples that the local steps have used.
    """

    def __init__(
        self,
        layout: EpochLayout,
        sharing: WorkSharing,
        *,
        number: int = 0,
        num_peers: int = 1,
        num_reported: Callable[[], int] | None = None,
        on_wait: Callable[[], None] = lambda: None,
    ) -> None:
        self.layout = layout
        self.shuffle = layout.shuffle
        self.ledger = sharing.open_ledger(number, layout)
        self.num_epochs: int | None = None
        self.position_at_step = 0
        self._sharing = sharing
        self._num_peers = num_peers
        self._num_reported = num_reported
        self._on_wait = on_wait
        self._sample_order = lru_cache(maxsize=_CACHED_ORDERS)(layout.sample_order)
        self._pieces: deque[_Piece] = deque(maxlen=2 * MAX_BLOCKS)
        self._pass: _Pass | None = None
        self._is_epoch_set = False  # otherwise epochs advance by themselves
        self._is_in_epochs_loop = False
        self._position = 0  # samples yielded since the sampler was created, without repeats
        self._num_prefetched = 0
        self._iteration_start = (0, 0)  # the position and the reported samples when this iteration began
        self._position_at_save: int | None = None  # `position_at_step` at the latest `state_dict`
        self._num_evaluations = 0
        self._has_loaded_state = False

    @property
    def epoch(self) -> int:  # type: ignore[override]
        """The epoch of the next iteration, from 0."""
        if self._pass is None:
            return 0 if self._sharing.is_first_start else self._sharing.earliest_epoch(self.ledger)
        return self._pass.epoch + 1 if self._pass.is_complete and not self._is_epoch_set else self._pass.epoch

    @property
    def progress(self) -> float | None:
        """The share of `epochs(n)` that the swarm has done, from 0 to 1. None before `epochs` has begun."""
        if self.num_epochs is None:
            return None
        num_untrained = self._num_begun_samples - self.position_at_step
        num_done = self._sharing.num_begun_samples(self.ledger, self.num_epochs) - num_untrained
        return max(0.0, num_done / (self.num_epochs * self.layout.num_samples)) if self.num_epochs else 1.0

    @property
    def num_yielded(self) -> int:
        """The number of samples that the loop has received, without repeats."""
        return max(0, self._position - self._num_prefetched)

    def set_epoch(self, epoch: int) -> None:
        """Sets the epoch of the next iterations, as in DistributedSampler. Has no effect within `epochs`."""
        if not isinstance(epoch, int) or epoch < 0:
            raise UserError(f"set_epoch({epoch!r}): give the number of an epoch, 0, 1, ...")
        self._is_epoch_set = True
        if not self._is_in_epochs_loop and (self._pass is None or self._pass.epoch != epoch):
            self._start_pass(epoch)

    def epochs(self, num_epochs: int) -> Iterator[int]:
        """Yields epochs until the swarm has done `num_epochs`. Iterate the sampler in each.

        It skips the epochs that the others have finished, as for a peer that is slow, joins late or resumes. It returns
        to an earlier epoch for samples that were held up because a peer came or went.

        Raises:
            UserError: the sampler was not iterated in an epoch.
        """
        if not isinstance(num_epochs, int) or num_epochs < 0:
            raise UserError(f"epochs({num_epochs!r}): give a whole number of epochs")
        self.num_epochs = num_epochs
        self._is_epoch_set = self._is_in_epochs_loop = True
        try:
            if self._has_loaded_state and self._pass is None:  # or its first pass would end after its unfinished block
                self._sharing.wait_for_swarm_progress(self._on_wait)
            while (current := self._next_pass(num_epochs)) is not None:
                before = self.position_at_step
                yield current.epoch
                if not current.is_complete and self.position_at_step == before:
                    raise UserError("peer.sampler(...).epochs cannot advance: iterate the sampler in every epoch")
        finally:
            self._is_in_epochs_loop = False
        self.position_at_step = self._position  # what the loop has dropped stays dropped
        self._pass = self._pass or _Pass(max(0, num_epochs - 1), self._position, is_complete=True)

    def __iter__(self) -> Iterator[int]:
        current = self._pass
        if current is not None and self._should_repeat_pass(current):
            for piece in list(current.pieces):
                yield from self._sample_indices(piece, current.start)
        elif not self._is_epoch_set and not torch.is_grad_enabled():
            yield from self._evaluation_indices()
        else:
            if current is None:
                self._sharing.wait_for_swarm_progress(self._on_wait)
            if current is None or (current.is_complete and not self._is_epoch_set):
                current = self._start_pass(self.epoch)
            yield from self._iterate_pass(current)

    def __len__(self) -> int:
        """Returns an equal share of an epoch. It never changes, but an iteration yields more or fewer samples."""
        return -(-self.layout.num_samples // self._num_peers)

    def set_num_prefetched_samples(self, num_samples: int) -> None:
        """Counts the latest yielded samples as not yielded yet, for a caller that has fetched them ahead."""
        self._num_prefetched = num_samples

    def count_step(self, *, is_reported: bool = False) -> None:
        """Notes a local step.

        Args:
            is_reported: the samples that the loop reports are those of this sampler.
        """
        trained = self.num_trained_samples if is_reported else None
        self.position_at_step = max(self.position_at_step, self.num_yielded if trained is None else trained)

    @property
    def num_trained_samples(self) -> int | None:
        """The number of samples that the loop has trained on, or None if its reports do not match this sampler.

        Samples that an earlier iteration dropped, as with drop_last, count as seen.
        """
        if self._num_reported is None:
            return None
        position, reported = self._iteration_start
        seen = position + self._num_reported() - reported
        return seen if self._can_rewind_to_position(seen) else None

    def state_dict(self, *, seen: int | None = None) -> dict[str, Any]:
        """Returns the sampler's position as plain data, including the blocks that departed peers had begun.

        Args:
            seen: the samples that the loop has trained on since the sampler was created or loaded. It is needed because
                a DataLoader with workers prefetches. Default: all samples yielded.

        Raises:
            ValueError: `seen` is more than was yielded, or too far back.
        """
        seen = self.num_yielded if seen is None else seen
        if not self._can_rewind_to_position(seen):
            raise ValueError(f"state_dict(seen={seen}): expected {self._position}, the samples yielded, or a few less")
        self._position_at_save = self.position_at_step
        begun, remainders = self._sharing.position_to_save(self.ledger)
        offsets = remainders | self._unfinished_offsets(seen)
        return begun | {"offsets": [[*block, offset] for block, offset in offsets.items()]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores a saved position into a new sampler.

        If the number of peers has changed, load each saved state into one peer's sampler; they inform each other.

        Raises:
            UserError: the state is damaged, or was saved with another data set or seed.
        """
        saved, offsets = parse_position(state)
        if saved.layout != self.layout:
            raise UserError(
                f"the saved sampler has {saved.layout}, but this one has {self.layout}: give it the same data and seed"
            )
        self._sharing.load_position(self.ledger.number, saved, offsets)
        self._has_loaded_state = True

    def unfinished_blocks(self) -> dict[Block, int]:
        """Returns what a leaving peer hands over. Nothing if it has just been saved: it will resume from there."""
        if self._position_at_save == self.position_at_step:
            return {}
        is_exhausted = self._pass is not None and self._pass.is_complete
        _, remainders = self._sharing.position_to_save(self.ledger)
        return remainders | self._unfinished_offsets(self._position if is_exhausted else self.position_at_step)

    @property
    def _num_begun_samples(self) -> int:
        return self._pieces[-1].end if self._pieces else 0

    def _can_rewind_to_position(self, position: int) -> bool:
        """Returns whether this position has been reached, and is recent enough that its block is remembered."""
        return (self._pieces[0].start if self._pieces else 0) <= position <= self._position

    def _unfinished_offsets(self, position: int) -> dict[Block, int]:
        pieces = list(self._pieces)  # another thread may make the peer leave
        return {piece.block: piece.offset + max(0, position - piece.start) for piece in pieces if piece.end > position}

    def _should_repeat_pass(self, current: _Pass) -> bool:
        """Returns whether a new iteration only looks at the samples again, as to measure the training loss."""
        if current.has_gradients and not torch.is_grad_enabled():
            return True
        return self._is_epoch_set and current.is_complete and self.position_at_step > current.start

    def _evaluation_indices(self) -> list[int]:
        """Returns every n-th sample, for an evaluation: a peer that came late to shared work would get none."""
        peers = self._sharing.peer_indices
        order = self._sample_order(self._num_evaluations)
        self._num_evaluations += 1
        return order[peers.index(self._sharing.peer_index) :: len(peers)].tolist()

    def _start_pass(self, epoch: int) -> _Pass:
        """Starts a pass, with the samples that the previous one has left."""
        previous = self._pass
        if previous is None or previous.is_complete:
            self._pass = _Pass(epoch, self._num_begun_samples)
        else:
            start = max(previous.start, self.position_at_step)
            self._pass = _Pass(epoch, start, [piece for piece in previous.pieces if piece.end > start])
        return self._pass

    def _next_pass(self, num_epochs: int) -> _Pass | None:
        """Returns a pass that has samples left, or None when the swarm has begun all blocks of these epochs."""
        current = self._pass
        if current and current.pieces and not current.is_complete and self.position_at_step < self._num_begun_samples:
            return current if current.epoch < num_epochs else None
        found = self._sharing.wait_for_block(
            self.ledger,
            num_epochs - 1,
            is_over=lambda: self._sharing.earliest_epoch(self.ledger) >= num_epochs,
            on_wait=self._on_wait,
        )
        if found is None:
            return None
        (epoch, _), _ = found
        current = self._start_pass(epoch)
        self._add_piece(current, *found)
        return current

    def _iterate_pass(self, current: _Pass) -> Iterator[int]:
        position = self._position = max(current.start, self.position_at_step)
        self._num_prefetched = 0
        self._iteration_start = (position, self._num_reported() if self._num_reported is not None else 0)
        current.has_gradients = torch.is_grad_enabled()
        number = 0
        while number < len(current.pieces) or self._extend_pass(current):
            for index in self._sample_indices(current.pieces[number], position):
                position += 1
                self._position = position
                yield index
            number += 1

    def _extend_pass(self, current: _Pass) -> bool:
        """Adds a block to the pass. Returns False if the epoch has been handed out."""
        if current.is_complete or current is not self._pass:
            return False
        if self._is_in_epochs_loop:
            found = self._sharing.begin_block(self.ledger, current.epoch, current.epoch)
        else:  # the loop will not return to an earlier epoch, and this may be its last
            found = self._sharing.wait_for_block(
                self.ledger,
                current.epoch,
                is_over=lambda: not self._sharing.has_blocks_on_hold(self.ledger, current.epoch),
                on_wait=self._on_wait,
            )
        if found is not None:
            self._add_piece(current, *found)
        current.is_complete = found is None
        return found is not None

    def _add_piece(self, current: _Pass, block: Block, offset: int) -> None:
        start = self._num_begun_samples
        piece = _Piece(start, start + self.layout.block_size(block[1]) - offset, block, offset)
        self._pieces.append(piece)
        current.pieces.append(piece)

    def _sample_indices(self, piece: _Piece, position: int) -> list[int]:
        """Returns the indices of a piece, without those before `position`."""
        epoch, number = piece.block
        start, end = self.layout.block_bounds(number)
        return self._sample_order(epoch)[start + piece.offset + max(0, position - piece.start) : end].tolist()
