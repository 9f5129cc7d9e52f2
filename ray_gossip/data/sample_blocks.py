"""Assigns the samples of each epoch to a changing set of peers, without a coordinator.

An epoch is a permutation of the samples, cut into blocks. Every peer computes the owner of each block from the member
list. When a peer leaves, only its blocks change owner; a joining peer takes some from everybody. Peers publish which
blocks have been begun, and a begun block is never assigned again.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.errors import UserError

MAX_BLOCKS = 4096  # per epoch; peers publish one bit for each
_MAX_BYTES = 1 << 22  # of another peer's progress, decompressed
_CACHED_ORDERS = 2  # the current epoch, and an earlier one that a lost peer left unfinished
_BY_OTHERS, _BY_SELF = 1, 2  # bit flags: who has begun a block

Block = tuple[int, int]  # epoch, and index within it


@dataclass(frozen=True)
class EpochLayout:
    """The order, blocks and owners of each epoch. Peers that share a data set must have equal layouts."""

    num_samples: int
    num_initial_peers: int  # these get equal parts; peers with higher indices get random blocks
    seed: int
    shuffle: bool = True

    @property
    def num_blocks(self) -> int:
        return min(self.num_samples, MAX_BLOCKS)

    def sample_order(self, epoch: int) -> Tensor:
        """Returns the sample indices of an epoch, [num_samples] int64."""
        if not self.shuffle:
            return torch.arange(self.num_samples, device="cpu")  # regardless of torch.set_default_device
        seed = int(np.random.SeedSequence([self.seed, epoch]).generate_state(1)[0])
        generator = torch.Generator("cpu").manual_seed(seed)
        return torch.randperm(self.num_samples, generator=generator, device="cpu")

    def block_bounds(self, block: int) -> tuple[int, int]:
        """Returns the start and end of a block in the order of an epoch."""
        return block * self.num_samples // self.num_blocks, (block + 1) * self.num_samples // self.num_blocks

    def block_owners(self, epoch: int, members: Iterable[int]) -> NDArray[np.int64]:
        """Returns the peer index that owns each block, [num_blocks].

        The initial peers own blocks in turn. A block of a missing one goes to the member with the highest random draw
        for it (rendezvous hashing: Thaler and Ravishankar, Using name-based mappings to increase hit rates, 1998). A
        later peer j takes each block with probability 1/(j+1) (Lamping and Veach, A fast, minimal memory, consistent
        hash algorithm, 2014).
        """
        present = np.array(sorted(members), dtype=np.int64)
        draws = np.stack(
            [np.random.default_rng([self.seed, epoch, index]).random((2, self.num_blocks)) for index in present]
        )
        home = (np.arange(self.num_blocks) + epoch) % self.num_initial_peers
        owners = np.where(np.isin(home, present), home, present[draws[:, 0].argmax(0)])
        for index, draw in zip(present, draws[:, 1], strict=True):
            if index >= self.num_initial_peers:
                owners = np.where(draw < 1 / (index + 1), index, owners)
        return owners


@dataclass(frozen=True)
class BlockProgress:
    """The blocks that a peer knows to be begun. It publishes this, and saves it in checkpoints."""

    layout: EpochLayout
    members: tuple[int, ...]  # the peers among which it assigns blocks
    first_open_epoch: int  # every block of earlier epochs has been begun
    begun: dict[int, str] = field(default_factory=dict)  # by epoch: one bit per block, in hex

    def to_dict(self) -> dict[str, Any]:
        """Returns plain data. Checkpoints store these keys, so they must not change."""
        layout = {
            "num_samples": self.layout.num_samples,
            "founders": self.layout.num_initial_peers,
            "seed": self.layout.seed,
            "shuffle": self.layout.shuffle,
        }
        return {"deck": layout, "members": self.members, "first": self.first_open_epoch, "begun": self.begun}

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> BlockProgress:
        """Reverses `to_dict`, also after a round trip through JSON.

        Raises:
            ValueError, TypeError, KeyError, AttributeError: the values are malformed.
        """
        stored = values["deck"]
        numbers = [stored["num_samples"], stored["founders"], stored["seed"], values["first"], *values["members"]]
        if any(type(number) is not int or number < 0 for number in numbers):
            raise ValueError("expected non-negative integers")
        layout = EpochLayout(stored["num_samples"], stored["founders"], stored["seed"], stored.get("shuffle", True))
        begun = {int(epoch): bytes.fromhex(bits).hex() for epoch, bits in values["begun"].items()}
        return cls(layout, tuple(values["members"]), values["first"], begun)


def encode_progress(progress: Iterable[BlockProgress]) -> bytes:
    """Compresses the progress of a peer's samplers, for publishing."""
    text = json.dumps([each.to_dict() for each in progress])
    return zlib.compress(text.encode(), level=1)  # higher levels take 25 times as long and save a fifth


def decode_progress(encoded: bytes) -> list[BlockProgress]:
    """Reverses `encode_progress`. Returns [] for malformed data, which any member could have published."""
    try:
        decompressor = zlib.decompressobj()
        text = decompressor.decompress(encoded, _MAX_BYTES)
        return [BlockProgress.from_dict(each) for each in json.loads(text)]
    except (zlib.error, ValueError, TypeError, KeyError, AttributeError):
        return []


class BlockTracker:
    """Tracks, for one peer, which blocks have been begun and which it should begin next.

    Args:
        own: this peer's index.
        members: the indices of the live peers.
    """

    def __init__(self, layout: EpochLayout, *, own: int, members: Iterable[int] = ()) -> None:
        self.layout = layout
        self.peer_index = own
        self.members = frozenset({own, *members})
        self.first_open_epoch = 0  # every block of earlier epochs has been begun
        self._earliest_epoch = 0  # this peer has nothing to begin in earlier epochs, until the members change
        self._begun: dict[int, NDArray[np.uint8]] = {}  # by epoch: the flags of each block; 0 if not begun
        self._owned: dict[int, NDArray[np.bool_]] = {}  # by epoch: this peer's blocks; cached until the members change
        self._orders: dict[int, Tensor] = {}

    def next_block(self, *, last: int) -> Block | None:
        """Returns this peer's next block, from the earliest epoch up to `last`, or None if it has none."""
        epoch = self.epoch_of_next_block
        return (epoch, int(self._pending_block_mask(epoch).argmax())) if epoch <= last else None

    @property
    def epoch_of_next_block(self) -> int:
        """The earliest epoch in which this peer has a block to begin."""
        self._earliest_epoch = max(self._earliest_epoch, self.first_open_epoch)
        while not self._pending_block_mask(self._earliest_epoch).any():
            self._earliest_epoch += 1
        return self._earliest_epoch

    def mark_block_begun(self, block: Block) -> None:
        """Marks a block as begun by this peer."""
        epoch, number = block
        if epoch >= self.first_open_epoch:  # otherwise it is a remainder of a finished epoch
            self._begun_block_flags(epoch)[number] |= _BY_SELF
            self._drop_finished_epochs(self.first_open_epoch)

    def sample_indices(self, block: Block) -> Tensor:
        """Returns the sample indices of a block, int64."""
        epoch, number = block
        if epoch not in self._orders:
            self._orders = dict(list(self._orders.items())[1 - _CACHED_ORDERS :])
            self._orders[epoch] = self.layout.sample_order(epoch)
        return self._orders[epoch][slice(*self.layout.block_bounds(number))]

    def set_members(self, members: Iterable[int]) -> None:
        """Sets the live peers. This peer always counts as one."""
        members = frozenset({self.peer_index, *members})
        if members != self.members:
            self.members = members
            self._owned = {}
            self._earliest_epoch = self.first_open_epoch

    def num_owned_samples(self, epoch: int) -> int:
        """Returns the number of samples that this peer owns in an epoch, with the current members."""
        bounds = [self.layout.block_bounds(int(number)) for number in np.flatnonzero(self._owned_block_mask(epoch))]
        return sum(end - start for start, end in bounds)

    def progress_to_publish(self, *, max_epochs: int | None = None) -> BlockProgress:
        """Returns the progress to publish, limited to the earliest `max_epochs` open epochs."""
        epochs = sorted(self._begun)[:max_epochs]
        return self._build_block_progress(self.first_open_epoch, {epoch: self._begun[epoch] for epoch in epochs})

    def progress_to_save(self, *, without: Iterable[Block], finished: Iterable[int] = ()) -> BlockProgress:
        """Returns the progress to save in a checkpoint.

        Of open epochs, it holds only blocks that this peer has begun or has inherited from a peer that left. The other
        peers save their own blocks at other moments, and resume from those.

        Args:
            without: blocks that count as not begun.
            finished: peers that no longer get blocks, but still save their own progress.
        """
        without = list(without)
        members = self.members.union(finished)
        with_finished = (
            self if members == self.members else BlockTracker(self.layout, own=self.peer_index, members=members)
        )
        first_open_epoch = min([self.first_open_epoch, *(epoch for epoch, _ in without)])
        begun = {
            epoch: np.ones(self.layout.num_blocks, dtype=bool)
            for epoch in range(first_open_epoch, self.first_open_epoch)
        }
        begun |= {
            epoch: (bits & _BY_SELF > 0) | ((bits > 0) & with_finished._owned_block_mask(epoch))
            for epoch, bits in self._begun.items()
        }
        for epoch, number in without:
            begun[epoch][number] = False
        return self._build_block_progress(first_open_epoch, begun)

    def merge_progress(self, progress: BlockProgress, *, is_own: bool = False) -> None:
        """Adds the blocks that another peer knows to be begun, or with `is_own` those from this peer's checkpoint."""
        flag = np.uint8(_BY_SELF if is_own else _BY_OTHERS)
        for epoch, bits in progress.begun.items():
            begun = np.unpackbits(np.frombuffer(bytes.fromhex(bits), dtype=np.uint8))[: self.layout.num_blocks]
            if epoch >= self.first_open_epoch and len(begun) == self.layout.num_blocks:
                self._begun_block_flags(epoch)[:] |= begun * flag
        self._drop_finished_epochs(max(self.first_open_epoch, progress.first_open_epoch))

    def _build_block_progress(self, first_open_epoch: int, begun: Mapping[int, NDArray[Any]]) -> BlockProgress:
        packed = {epoch: np.packbits(bits).tobytes().hex() for epoch, bits in begun.items()}
        return BlockProgress(self.layout, tuple(sorted(self.members)), first_open_epoch, packed)

    def _drop_finished_epochs(self, first_open_epoch: int) -> None:
        """Drops the epochs before the given one, and those that follow them with every block begun."""
        while first_open_epoch in self._begun and self._begun[first_open_epoch].all():
            first_open_epoch += 1
        if first_open_epoch > self.first_open_epoch:
            self.first_open_epoch = first_open_epoch
            self._begun = {epoch: bits for epoch, bits in self._begun.items() if epoch >= first_open_epoch}
            self._owned = {epoch: owned for epoch, owned in self._owned.items() if epoch >= first_open_epoch}

    def _pending_block_mask(self, epoch: int) -> NDArray[np.bool_]:
        own = self._owned_block_mask(epoch)
        return own & (self._begun[epoch] == 0) if epoch in self._begun else own

    def _owned_block_mask(self, epoch: int) -> NDArray[np.bool_]:
        if epoch not in self._owned:
            self._owned[epoch] = self.layout.block_owners(epoch, self.members) == self.peer_index
        return self._owned[epoch]

    def _begun_block_flags(self, epoch: int) -> NDArray[np.uint8]:
        return self._begun.setdefault(epoch, np.zeros(self.layout.num_blocks, dtype=np.uint8))


def encode_progress_within_max_bytes(trackers: Sequence[BlockTracker], *, max_bytes: int) -> bytes:
    """Encodes the progress of all trackers in at most `max_bytes`, for at least half of the epochs that would fit.

    The latest epochs are left out. If a peer that is far ahead leaves before it has published them, others repeat
    their samples.

    Raises:
        UserError: there are too many trackers.
    """
    encoded = encode_progress(tracker.progress_to_publish(max_epochs=0) for tracker in trackers)
    num_epochs = 1
    if len(encoded) > max_bytes:
        raise UserError(
            f"{len(trackers)} samplers are too many to coordinate among {len(trackers[0].members)} peers: create each "
            "peer.sampler once, not in every epoch"
        )
    while (
        len(longer := encode_progress(tracker.progress_to_publish(max_epochs=num_epochs) for tracker in trackers))
        <= max_bytes
    ):
        if longer == encoded:  # there are no further epochs
            break
        encoded, num_epochs = longer, 2 * num_epochs
    return encoded
