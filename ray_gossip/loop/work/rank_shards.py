"""Splits a peer's share of the data among its ranks, in equal parts: DistributedDataParallel hangs otherwise."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Any, TypeVar

from torch.utils.data import DistributedSampler

from ray_gossip.errors import UserError
from ray_gossip.loop.work.sampler import PeerSampler
from ray_gossip.state.ranks.rank_group import RankGroup

_Item = TypeVar("_Item")
_CHUNK = 128  # indices for each rank in one message, so that a step needs at most about one


class RankSampler(DistributedSampler[int]):
    """Yields every k-th index of a `PeerSampler` in each of k ranks. Repeats a few at the end of an epoch to fill up.

    Creating it, `set_epoch`, `epochs` and iterating are collective calls.

    Args:
        sampler: the peer's sampler in rank 0, and None in the other ranks.
        on_epoch: is called in all ranks before each epoch of `epochs`, and after the last.

    Attributes:
        epoch: the epoch of the next iteration, 0 for the first.
    """

    def __init__(self, sampler: PeerSampler | None, ranks: RankGroup, *, on_epoch: Callable[[], None]) -> None:
        self._sampler = sampler
        self._ranks = ranks
        self._on_epoch = on_epoch
        self.shuffle = self._call_on_rank_zero("sampler", lambda sampler: sampler.shuffle)

    def set_epoch(self, epoch: int) -> None:
        """See `PeerSampler.set_epoch`."""
        self._call_on_rank_zero("set_epoch", lambda sampler: sampler.set_epoch(epoch))

    def epochs(self, num_epochs: float) -> Iterator[int]:
        """See `PeerSampler.epochs`."""
        epochs = iter(()) if self._sampler is None else self._sampler.epochs(num_epochs)
        while (epoch := self._call_on_rank_zero("next epoch", lambda _: next(epochs, None))) is not None:
            self._on_epoch()
            yield epoch
        self._on_epoch()

    def state_dict(self, *, seen: int | None = None) -> dict[str, Any]:
        """See `PeerSampler.state_dict`. Call it in rank 0, with the number of samples that this rank has seen."""
        if self._sampler is None:
            raise UserError("sampler.state_dict() holds the position of the whole peer: call it in rank 0 only")
        return self._sampler.state_dict(seen=None if seen is None else seen * self._ranks.size)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """See `PeerSampler.load_state_dict`. Does nothing in the other ranks than 0."""
        if self._sampler is not None:
            self._sampler.load_state_dict(state)

    def __iter__(self) -> Iterator[int]:
        indices = self._broadcast_peer_indices()
        while group := list(islice(indices, self._ranks.size)):
            yield group[self._ranks.rank % len(group)]

    def __len__(self) -> int:
        return -(-self._num_peer_samples // self._ranks.size)

    def _broadcast_peer_indices(self) -> Iterator[int]:
        """Sends many indices at a time. A checkpoint counts those that are not passed on yet as unseen."""
        indices = iter(self._sampler if self._sampler is not None else ())
        while chunk := self._call_on_rank_zero(
            "next samples", lambda _: list(islice(indices, _CHUNK * self._ranks.size))
        ):
            for num_passed, index in enumerate(chunk, start=1):
                if self._sampler is not None:
                    self._sampler.set_num_prefetched_samples(len(chunk) - num_passed)
                yield index

    def _call_on_rank_zero(self, name: str, action: Callable[[PeerSampler], _Item]) -> _Item:
        """Also refreshes `epoch` and the length, which a single rank may then read, as a progress bar does."""
        result, self.epoch, self._num_peer_samples = self._ranks.call_on_rank_zero(
            self._sampler, lambda sampler: (action(sampler), sampler.epoch, len(sampler)), name=name
        )
        return result
