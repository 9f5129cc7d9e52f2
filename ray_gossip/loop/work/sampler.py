"""A sampler for a peer's part of a map-style data set, for loops that make their own batches."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch.utils.data import DistributedSampler

from ray_gossip.checkpoints.position import EpochLayout
from ray_gossip.errors import UserError
from ray_gossip.events.notifier import Notifier
from ray_gossip.loop.work.ledger import Piece
from ray_gossip.loop.work.sample_order import sample_indices
from ray_gossip.loop.work.share import Share, check_amount
from ray_gossip.migrations.checkpoints import epoch_of_partly_loaded_position
from ray_gossip.text import format_count

_USUAL_BLOCKS = 4096  # of an epoch
_USUAL_MAX_BLOCK_SIZE = 256
_MAX_BLOCKS = 2**16  # a loop that reads a whole epoch ahead must stay within the window
_MAX_STEPS_AHEAD = 32  # a DataLoader with 16 workers prefetches this many batches

_READS_AHEAD = (
    "its loop reads the sampler far ahead, and the sampler cannot see which samples were trained on, so the progress, "
    "the learning rate or the saved position may be wrong: use peer.loader(dataset, sort_key=...)"
)
_UNTRAINED_PASS = (
    "a sampler was iterated without a local step and outside torch.no_grad(), so its samples were shared as training "
    "work, in unequal parts: to validate, use peer.eval_loader(dataset)"
)
_SHORT_BATCH = (
    "a pass of the sampler ends with a short batch of any size, and BatchNorm fails on a single sample: unless the "
    "DataLoader has drop_last=True, set that, or use peer.loader(dataset), whose batches are full"
)
_LEFT_EARLY = (
    "its loop has left a pass early, and sampler.epochs yields that epoch again until all its samples are done: to "
    "limit the steps of each epoch, use peer.loader(dataset).epochs(n)"
)
_SKIPPED = (
    "the swarm has skipped {} so far, because this peer's loop left passes of its sampler before the end, as with "
    "break, or zip with a shorter loader"
)
_NO_MORE_EPOCHS = (
    "sampler.epochs(n) counts from the first epoch, so this second call has nothing left to do: give the total, or use "
    "peer.loader(dataset).epochs(n), which adds n epochs"
)
_RESUMES_WITH_EPOCH = "the sampler's state lacks its blocks, so epoch {} begins again"


def sampler_layout(num_samples: int, *, seed: int, shuffle: bool) -> EpochLayout:
    usual = min(math.ceil(num_samples / _USUAL_BLOCKS), _USUAL_MAX_BLOCK_SIZE)
    return EpochLayout(num_samples, seed, bool(shuffle), num_samples, max(usual, math.ceil(num_samples / _MAX_BLOCKS)))


class _Taken(NamedTuple):
    """A piece that this peer has taken. Positions count the samples of all its pieces."""

    start: int  # the position of its first sample
    end: int
    piece: Piece

    def sample_at(self, position: int) -> int:
        """Returns the place on the line of this position, or of the nearer end of the piece."""
        return self.piece.start + min(max(position, self.start), self.end) - self.start


@dataclass
class _Pass:
    """This peer's samples of one epoch."""

    epoch: int
    start: int  # a position
    pieces: list[_Taken] = field(default_factory=list)
    is_complete: bool = False  # it gets no more pieces
    has_gradients: bool = False  # it was iterated with gradients enabled


class PeerSampler(DistributedSampler[int]):
    """Yields the indices that this peer trains on, for a DataLoader. Created by `peer.sampler(dataset)`.

    In each epoch, every sample goes to one peer, and a fast peer gets more of them than a slow one. An iteration ends
    when the epoch has been handed out. The samples that a lost peer saw in its last moments are seen again.

    Within an epoch of `epochs` or `set_epoch`, a second iteration repeats the first and advances nothing. Without
    these, each iteration is the next epoch, unless gradients are disabled. An iteration that was left early continues
    after the samples of the latest local step.

    It derives from `DistributedSampler` only so that Lightning does not split it among the ranks once more.

    Args:
        num_peers: the number of peers that `len` assumes.
        num_reported: returns the number of samples that the loop has reported as trained on.
        is_only_source: returns whether the loop has no other sampler or loader.
        needs_full_batches: the model has BatchNorm layers.
        notifier: gets one notice for each thing that the sampler cannot know.

    Attributes:
        num_epochs: the argument of `epochs`, once that has begun.
        position_at_step: the number of samples that the local steps have used.
    """

    def __init__(
        self,
        share: Share,
        *,
        num_peers: int = 1,
        num_reported: Callable[[], int] | None = None,
        is_only_source: Callable[[], bool] = lambda: True,
        needs_full_batches: bool = False,
        notifier: Notifier | None = None,
    ) -> None:
        self.share = share
        self.shuffle = share.proposed.shuffle
        self.num_epochs: float | None = None
        self.position_at_step = 0
        self._num_samples = share.proposed.num_samples
        self._num_peers = num_peers
        self._num_reported = num_reported
        self._is_only_source = is_only_source
        self._needs_full_batches = needs_full_batches
        self._notifier = notifier or Notifier()
        self._pieces: deque[_Taken] = deque(maxlen=2 * _USUAL_BLOCKS)  # the latest ones
        self._unfinished: deque[_Taken] = deque()
        self._position_finished = 0  # up to which the swarm holds the samples as done
        self._pass: _Pass | None = None
        self._is_epoch_set = False  # otherwise epochs advance by themselves
        self._is_in_epochs_loop = False
        self._position = 0  # samples yielded since the sampler was created, without repeats
        self._num_prefetched = 0
        self._iteration_start = (0, 0)  # the position and the reported samples when this iteration began
        self._is_reported = False  # at the latest step
        self._yielded_at_step = 0
        self._step_size = 0  # the samples of the latest step that had any
        self._num_steps_without_samples = 0  # in a row
        self._num_evaluations = 0
        self._has_loaded_state = self._has_iterated = self._has_left_pass = False

    @property
    def epoch(self) -> int:  # type: ignore[override]
        """The epoch of the next iteration, from 0."""
        if self._pass is None:
            return 0 if self.share.sharing.is_first_start else self.share.first_open_sample // self._num_samples
        return self._pass.epoch + 1 if self._pass.is_complete and not self._is_epoch_set else self._pass.epoch

    @property
    def progress(self) -> float | None:
        """The share of `epochs(n)` that the swarm has done, from 0 to 1. None before `epochs` has begun."""
        return self.share.progress

    @property
    def num_yielded(self) -> int:
        """The number of samples that the loop has received, without repeats."""
        return max(0, self._position - self._num_prefetched)

    @property
    def has_untrained_samples(self) -> bool:
        return self.num_yielded > max(self.position_at_step, self._position_finished)

    @property
    def has_samples_in_step(self) -> bool:
        """Whether the loop has taken samples since its latest step, other than for an evaluation."""
        return self.has_untrained_samples and self._pass is not None and self._pass.has_gradients

    def set_epoch(self, epoch: int) -> None:
        """Sets the epoch of the next iterations, as in DistributedSampler. Has no effect within `epochs`."""
        if not isinstance(epoch, int) or epoch < 0:
            raise UserError(f"set_epoch({epoch!r}): give the number of an epoch, 0, 1, ...")
        self._is_epoch_set = True
        if not self._is_in_epochs_loop and (self._pass is None or self._pass.epoch != epoch):
            self._start_pass(epoch)

    def epochs(self, num_epochs: float) -> Iterator[int]:
        """Yields epochs until the swarm has done `num_epochs`, which may be a fraction. Iterate the sampler in each.

        It skips the epochs that the others have finished, as for a peer that is slow, joins late or resumes. It returns
        to an earlier epoch for samples that were held up because a peer came or went.

        Raises:
            UserError: the sampler was not iterated in an epoch.
        """
        check_amount("epochs({})", num_epochs)
        stop = math.ceil(round(num_epochs * self._num_samples, 6))
        if self.share.span is not None and 0 < stop <= self.share.span.stop and self.progress == 1:
            self._notifier.say_once("sampler_finished", _NO_MORE_EPOCHS)
        self.num_epochs = num_epochs
        self.share.begin(0, stop)
        self._is_epoch_set = self._is_in_epochs_loop = True
        try:
            if self._has_loaded_state and self._pass is None:  # or its first pass would end after its unfinished block
                self.share.wait_for_swarm_position()
            while (current := self._next_pass(stop)) is not None:
                before = self.position_at_step
                yield current.epoch
                if not current.is_complete and self.position_at_step == before:
                    raise UserError("peer.sampler(...).epochs cannot advance: iterate the sampler in every epoch")
                if not current.is_complete:
                    self._notifier.say_once("sampler_left_early", _LEFT_EARLY)
        finally:
            self._is_in_epochs_loop = False
        self.position_at_step = self._position  # what the loop has dropped stays dropped
        self._pass = self._pass or _Pass(max(0, math.ceil(num_epochs) - 1), self._position, is_complete=True)
        self.share.on_end()

    def __iter__(self) -> Iterator[int]:
        current = self._pass
        if current is not None and self._should_repeat_pass(current):
            for taken in list(current.pieces):
                yield from self._sample_indices(taken, current.start)
        elif not self._is_epoch_set and not torch.is_grad_enabled():
            yield from self._evaluation_indices()
        else:
            if not self._pieces:
                self.share.wait_for_swarm_position()
            if current is None or (current.is_complete and not self._is_epoch_set):
                current = self._start_pass(self.epoch)
            elif not (self._has_iterated or self._pieces or self.share.ledger.num_done):  # the script has resumed
                self.share.start_at(current.epoch * self._num_samples)
            self._has_iterated = True
            yield from self._iterate_pass(current)

    def __len__(self) -> int:
        """Returns an equal share of an epoch. It never changes, but an iteration yields more or fewer samples."""
        return -(-self._num_samples // self._num_peers)

    def set_num_prefetched_samples(self, num_samples: int) -> None:
        """Counts the latest yielded samples as not yielded yet, for a caller that has fetched them ahead."""
        self._num_prefetched = num_samples

    def count_step(self, *, is_reported: bool = False) -> None:
        """Notes a local step.

        Args:
            is_reported: the samples that the loop reports are those of this sampler.
        """
        trained = self.num_trained_samples if is_reported else None
        self._is_reported = trained is not None
        self.position_at_step = max(self.position_at_step, self.num_yielded if trained is None else trained)
        self._finish(self.position_at_step)
        num_new = self.num_yielded - self._yielded_at_step
        self._yielded_at_step = self.num_yielded
        self._step_size = max(num_new, 0) or self._step_size
        self._num_steps_without_samples = 0 if num_new else self._num_steps_without_samples + 1
        if self._is_in_epochs_loop and self._num_steps_without_samples > _MAX_STEPS_AHEAD:
            self._notifier.say_once("sampler_reads_ahead", _READS_AHEAD)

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
        """Returns the swarm's position as plain data.

        Args:
            seen: the samples that the loop has trained on since the sampler was created or loaded. It is needed because
                a DataLoader with workers prefetches. Default: all samples yielded.

        Raises:
            ValueError: `seen` is more than was yielded, or too far back.
        """
        seen = self.num_yielded if seen is None else seen
        if not self._can_rewind_to_position(seen):
            raise ValueError(f"state_dict(seen={seen}): expected {self._position}, the samples yielded, or a few less")
        state = self.share.state_dict(
            also_done=[(each.piece, each.sample_at(seen)) for each in self._unfinished if each.start < seen],
            untrained=[(each.piece, each.sample_at(seen)) for each in self._pieces if each.end > seen],
        )
        # These keys must stay, because torch.distributed.checkpoint refuses one that a stored state lacks.
        return {"first": 0, "offsets": state["position"]}

    def checkpoint_state(self) -> dict[str, Any]:
        """Returns `state_dict` after the samples that the loop has reported, if it does."""
        trained = self.num_trained_samples if self._is_reported else None
        return self.state_dict(seen=None if trained is None else max(trained, self._position_finished))

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores a position that any peer has saved. Call it before the first iteration.

        Raises:
            UserError: the state is damaged, or was saved with another data set or seed.
        """
        epoch = epoch_of_partly_loaded_position(state)
        if epoch is not None:
            self.share.start_at(epoch * self.share.layout.epoch_size)
            self._notifier.say_once("missing_position", _RESUMES_WITH_EPOCH.format(epoch), about=epoch)
        else:
            self.share.load_state_dict(state)
        self._has_loaded_state = True

    def report_skipped(self) -> None:
        """Tells the user how many samples a loop with `set_epoch` has left undone. The peer calls it when it leaves.

        The number is not known earlier, because each pass first takes up what the previous one has left.
        """
        if self._has_left_pass and self.share.span is None:
            stop = (self.epoch + 1) * self._num_samples
            if num_left := stop - self.share.sharing.num_done(self.share.ledger, stop):
                self._notifier.say_once(
                    "skipped_samples", _SKIPPED.format(format_count(num_left, "sample")), about=num_left
                )

    @property
    def _num_taken_samples(self) -> int:
        return self._pieces[-1].end if self._pieces else 0

    def _finish(self, position: int) -> None:
        """Tells the swarm that the samples before this position are done."""
        if position <= self._position_finished:
            return
        reached = []
        while self._unfinished and (taken := self._unfinished[0]).start < position:
            reached.append((taken.piece, taken.sample_at(position)))
            if taken.end > position:
                break
            self._unfinished.popleft()
        self.share.finish(reached, num_samples=position - self._position_finished)
        self._position_finished = position

    def _can_rewind_to_position(self, position: int) -> bool:
        """Returns whether this position has been reached, and is recent enough that its block is remembered."""
        oldest = min((pieces[0].start for pieces in (self._pieces, self._unfinished) if pieces), default=0)
        return oldest <= position <= self._position

    def _should_repeat_pass(self, current: _Pass) -> bool:
        """Returns whether a new iteration only looks at the samples again, as to measure the training loss."""
        if current.has_gradients and not torch.is_grad_enabled():
            return True
        return self._is_epoch_set and current.is_complete and self.position_at_step > current.start

    def _evaluation_indices(self) -> list[int]:
        """Returns every n-th sample, for an evaluation: a peer that came late to shared work would get none."""
        sharing, start = self.share.sharing, self._num_evaluations * self._num_samples
        self._num_evaluations += 1
        peers = sharing.peer_indices
        order = sample_indices(self.share.proposed, start, start + self._num_samples)
        return order[peers.index(sharing.peer_index) :: len(peers)]

    def _start_pass(self, epoch: int) -> _Pass:
        """Starts a pass, with the samples that the previous one has left."""
        previous = self._pass
        if previous is None or previous.is_complete:
            self._finish(self._num_taken_samples)
            self._pass = _Pass(epoch, self._num_taken_samples)
        else:
            start = max(previous.start, self.position_at_step)
            self._has_left_pass |= start > previous.start
            self._pass = _Pass(epoch, start, [taken for taken in previous.pieces if taken.end > start])
        return self._pass

    def _next_pass(self, stop: int) -> _Pass | None:
        """Returns a pass that has samples left, or None when the swarm has done all before `stop`."""
        current = self._pass
        if current and current.pieces and not current.is_complete and self.position_at_step < self._num_taken_samples:
            return current if current.epoch * self._num_samples < stop else None
        self._finish(self._num_taken_samples)
        if (piece := self.share.wait(stop)) is None:
            return None
        current = self._start_pass(piece.start // self._num_samples)
        self._add_piece(current, piece)
        return current

    def _iterate_pass(self, current: _Pass) -> Iterator[int]:
        position = self._position = max(current.start, self.position_at_step)
        self._num_prefetched = 0
        self._iteration_start = (position, self._num_reported() if self._num_reported is not None else 0)
        current.has_gradients = torch.is_grad_enabled()
        first, number = position, 0
        while number < len(current.pieces) or self._extend_pass(current):
            for index in self._sample_indices(current.pieces[number], position):
                position += 1
                self._position = position
                yield index
            number += 1
        if len(self.share.sharing.peer_indices) == 1:
            return
        if self.position_at_step <= first and not self._is_in_epochs_loop and not self._is_only_source():
            self._notifier.say_once("sampler_untrained_pass", _UNTRAINED_PASS)
        elif self._needs_full_batches and self._step_size and (position - first) % self._step_size:
            self._notifier.say_once("sampler_short_batch", _SHORT_BATCH)

    def _extend_pass(self, current: _Pass) -> bool:
        """Adds a block to the pass. Returns False if the epoch has been handed out."""
        if current.is_complete or current is not self._pass:
            return False
        start, stop = current.epoch * self._num_samples, (current.epoch + 1) * self._num_samples
        if self._is_in_epochs_loop:
            assert self.share.span is not None
            piece = self.share.take(start, min(stop, self.share.span.stop))
        else:  # the loop will not return to an earlier epoch, and this may be its last
            piece = self.share.wait(stop, only_for_own=True)
        if piece is not None:
            self._add_piece(current, piece)
        current.is_complete = piece is None
        return piece is not None

    def _add_piece(self, current: _Pass, piece: Piece) -> None:
        start = self._num_taken_samples
        taken = _Taken(start, start + piece.stop - piece.start, piece)
        for pieces in (self._pieces, self._unfinished, current.pieces):
            pieces.append(taken)

    def _sample_indices(self, taken: _Taken, position: int) -> list[int]:
        """Returns the indices of a piece, without those before `position`."""
        return sample_indices(self.share.layout, taken.sample_at(position), taken.piece.stop)
