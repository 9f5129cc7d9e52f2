"""A peer's part of a data set: a sampler for map-style data sets, and every n-th item for iterable ones."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, TypeVar

from torch.utils.data import IterableDataset, Sampler, get_worker_info
from torch.utils.data._utils import worker as torch_worker

from ray_gossip.data.sample_blocks import MAX_BLOCKS, Block, BlockProgress, EpochLayout
from ray_gossip.errors import UserError
from ray_gossip.loop.sampler_coordinator import SamplerCoordinator

Item = TypeVar("Item")


def epoch_layout(dataset: Sized, *, num_initial_peers: int, seed: int, shuffle: bool) -> EpochLayout:
    """Returns the epoch layout for a map-style data set. Raises UserError if it is empty or has no length."""
    if not isinstance(dataset, Sized):
        kind = type(dataset).__name__
        raise UserError(f"peer.sampler(dataset): a {kind} has no length; use peer.shard_of(...) for an iterable one")
    if not len(dataset):
        raise UserError("peer.sampler(dataset): the data set has no samples")
    return EpochLayout(len(dataset), num_initial_peers, seed, shuffle)


class _YieldedBlock(NamedTuple):
    """A block that the sampler has begun to yield."""

    num_yielded_before: int  # samples yielded before this block
    block: Block
    offset: int  # the position in the block at which it started
    size: int  # samples from that position on


class PeerSampler(Sampler[int]):
    """Yields the indices that this peer trains on, for a DataLoader. Created by `peer.sampler(dataset)`.

    In each epoch, every sample goes to one peer. The samples that a lost peer had not begun go to the others, and a
    joining peer takes a part. An iteration ends when this peer has nothing left in the epoch. The next one starts
    without waiting for other peers, and first yields what remains of earlier epochs.

    Peers publish their progress every two seconds. The samples that a killed peer saw since then are seen again, as are
    those of a live peer that is mistaken for dead.
    """

    def __init__(self, layout: EpochLayout, coordinator: SamplerCoordinator) -> None:
        self._coordinator = coordinator
        self._tracker = coordinator.register_sampler(layout)
        self._epoch: int | None = None  # from `set_epoch`
        self._is_seen_by_peers = False
        self._remaining: list[int] = []  # of the current block, reversed
        self._num_yielded = 0  # since the sampler was created or loaded
        self._num_prefetched = 0
        self._iteration_start = (0, 0)  # samples yielded and reported when this iteration began
        self._yielded: deque[_YieldedBlock] = deque(maxlen=2 * MAX_BLOCKS)
        self._offsets: dict[Block, int] = {}  # where to resume in blocks that a loaded state left unfinished

    @property
    def epoch(self) -> int:
        """The epoch of the next iteration, from 0."""
        return self._earliest_unfinished_epoch() if self._epoch is None else self._epoch

    def set_epoch(self, epoch: int) -> None:
        """Sets the epoch of the next iteration, as in DistributedSampler. Without it, epochs advance by themselves."""
        if not isinstance(epoch, int) or epoch < 0:
            raise UserError(f"set_epoch({epoch!r}): give the number of an epoch, 0, 1, ...")
        self._epoch = epoch

    def epochs(self, num_epochs: int) -> Iterator[int]:
        """Yields the epochs below `num_epochs` in which this peer has samples. Iterate the sampler once in each.

        A peer that joins late or resumes starts at the epoch of the others.

        Raises:
            UserError: the sampler was not iterated in an epoch.
        """
        self._wait_until_peers_know_this_peer()
        while (epoch := self._earliest_unfinished_epoch()) < num_epochs:
            before = self._num_yielded
            self.set_epoch(epoch)
            yield epoch
            if self._num_yielded == before:
                raise UserError("peer.sampler(...).epochs cannot advance: iterate the sampler in every epoch")
            if self._earliest_unfinished_epoch() >= num_epochs:
                self._coordinator.exchange_progress_now()  # a lost peer may have left blocks

    def __iter__(self) -> Iterator[int]:
        self._wait_until_peers_know_this_peer()
        self._iteration_start = (self._num_yielded, self._coordinator.num_reported_samples())
        last = self.epoch
        while self._remaining or self._begin_block(last):
            self._num_yielded += 1
            self._coordinator.num_yielded += 1
            yield self._remaining.pop()
        self._epoch = None

    def __len__(self) -> int:
        """Returns the number of samples that this peer owns in the epoch, with the current members."""
        return self._tracker.num_owned_samples(self.epoch)

    def set_num_prefetched_samples(self, num_samples: int) -> None:
        """Counts the latest yielded samples as not yielded yet, for a caller that has fetched them ahead."""
        self._coordinator.num_yielded += self._num_prefetched - num_samples
        self._num_prefetched = num_samples

    @property
    def num_trained_samples(self) -> int | None:
        """The number of samples that the loop has trained on, or None if its reports do not match this sampler.

        Samples that an earlier iteration dropped, as with drop_last, count as seen.
        """
        yielded, reported = self._iteration_start
        seen = yielded + self._coordinator.num_reported_samples() - reported
        return seen if self._can_rewind_to_position(seen) else None

    def _can_rewind_to_position(self, num_samples: int) -> bool:
        """Returns whether this position has been reached, and is recent enough that its block is remembered."""
        return (self._yielded[0].num_yielded_before if self._yielded else 0) <= num_samples <= self._num_yielded

    def state_dict(self, *, seen: int | None = None) -> dict[str, Any]:
        """Returns the sampler's position as plain data, including the blocks that departed peers had begun.

        Args:
            seen: the samples that the loop has trained on since the sampler was created or loaded. It is needed because
                a DataLoader with workers prefetches. Default: all samples yielded.

        Raises:
            ValueError: `seen` is more than was yielded, or too far back.
        """
        seen = self._num_yielded - self._num_prefetched if seen is None else seen
        if not self._can_rewind_to_position(seen):
            raise ValueError(
                f"state_dict(seen={seen}): expected {self._num_yielded}, the samples yielded, or a few less"
            )
        offsets = dict(self._offsets)
        for yielded in self._yielded:
            if seen < yielded.num_yielded_before + yielded.size:
                offsets[yielded.block] = yielded.offset + max(0, seen - yielded.num_yielded_before)
        progress = self._tracker.progress_to_save(without=offsets, finished=self._coordinator.finished_peers)
        return progress.to_dict() | {"offsets": [[*block, offset] for block, offset in offsets.items()]}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores a saved position into a new sampler.

        If the number of peers has changed, load each saved state into one peer's sampler; they inform each other.

        Raises:
            UserError: the state is damaged, or was saved with another data set or seed.
        """
        layout = self._tracker.layout
        try:
            saved = BlockProgress.from_dict(state)
            offsets = {(epoch, block): offset for epoch, block, offset in state["offsets"]}
            for (epoch, block), offset in offsets.items():
                start, end = layout.block_bounds(block)
                if epoch < 0 or not 0 <= block < layout.num_blocks or not 0 <= offset < end - start:
                    raise ValueError(f"offset {offset} in block {block} of epoch {epoch}")
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise UserError(f"the saved sampler is damaged: {type(error).__name__}: {error}") from error
        if replace(saved.layout, num_initial_peers=layout.num_initial_peers) != layout:
            raise UserError(
                f"the saved sampler has {saved.layout}, but this one has {layout}: give it the same data and seed"
            )
        self._tracker.merge_progress(replace(saved, layout=layout), is_own=True)
        for block in offsets:
            self._tracker.mark_block_begun(block)
        self._offsets |= offsets

    def _wait_until_peers_know_this_peer(self) -> None:
        if not self._is_seen_by_peers:
            self._coordinator.wait_until_peers_know_this_peer(self._tracker)
            self._is_seen_by_peers = True

    def _earliest_unfinished_epoch(self) -> int:
        """Returns the earliest epoch in which this peer has samples left."""
        return min([self._tracker.epoch_of_next_block, *(epoch for epoch, _ in self._offsets)])

    def _begin_block(self, last: int) -> bool:
        """Begins the next block up to epoch `last`. Returns False if there is none.

        Unfinished blocks of a loaded state come first. Other peers regard them as begun, so only this one can finish
        them.
        """
        left_over = min((block for block in self._offsets if block[0] <= last), default=None)
        block = left_over or self._tracker.next_block(last=last)
        if block is None:
            return False
        self._tracker.mark_block_begun(block)
        offset = self._offsets.pop(block, 0)
        self._remaining = self._tracker.sample_indices(block).tolist()[: offset - 1 if offset else None : -1]
        self._yielded.append(_YieldedBlock(self._num_yielded, block, offset, len(self._remaining)))
        return True


def _iterate_without_worker_sharding(stream: Iterable[Item]) -> Iterator[Item]:
    """Yields all items, even in a DataLoader worker, where many streams would otherwise shard themselves."""
    end, items = object(), None
    while True:
        worker_info = torch_worker._worker_info
        torch_worker._worker_info = None
        try:
            items = iter(stream) if items is None else items
            item: Any = next(items, end)
        finally:
            torch_worker._worker_info = worker_info
        if item is end:
            return
        yield item


class PeerStream(IterableDataset[Item]):
    """Yields every n-th item of an iterable data set for one of n peers, split again among DataLoader workers.

    Created by `peer.shard_of(stream)`, with the same stream in every peer. It keeps no state, so items may be repeated
    or skipped when peers join or leave during an iteration.

    Args:
        members: returns the indices of the live peers.
    """

    def __init__(self, stream: Iterable[Item], *, own: int, members: Callable[[], Sequence[int]]) -> None:
        self._stream = stream
        self._own = own
        self._members = members

    def __iter__(self) -> Iterator[Item]:
        worker = get_worker_info()
        worker_id, num_workers = (0, 1) if worker is None else (worker.id, worker.num_workers)
        for position, item in enumerate(_iterate_without_worker_sharding(self._stream)):
            members = sorted({self._own, *self._members()})
            turn, slot = divmod(position, len(members))
            if members[slot] == self._own and turn % num_workers == worker_id:
                yield item

    def __getstate__(self) -> dict[str, Any]:
        """Freezes the current members for a DataLoader worker."""
        return {**self.__dict__, "_members": partial(tuple, sorted(self._members()))}

    def set_epoch(self, epoch: int) -> None:
        """Passes the epoch on to a stream that shuffles by it."""
        if hasattr(self._stream, "set_epoch"):
            self._stream.set_epoch(epoch)


class SizedPeerStream(PeerStream[Item]):
    """A PeerStream over a stream of known length."""

    def __len__(self) -> int:
        members = sorted({self._own, *self._members()})
        stream: Any = self._stream
        return len(range(members.index(self._own), len(stream), len(members)))
