"""Cuts epochs into blocks, the units of work that peers share, and records which blocks have been begun.

A set of blocks is an integer with one bit for each.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

MAX_BLOCKS = 4096  # per epoch; peers tell each other one bit for each

Block = tuple[int, int]  # epoch, and index within it


@dataclass(frozen=True)
class EpochLayout:
    """The order and the blocks of each epoch. Peers that share a data set must have equal layouts."""

    num_samples: int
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

    def block_size(self, block: int) -> int:
        start, end = self.block_bounds(block)
        return end - start

    def is_valid_offset(self, epoch: int, block: int, offset: int) -> bool:
        return epoch >= 0 and 0 <= block < self.num_blocks and 0 <= offset < self.block_size(block)


@lru_cache(maxsize=4)
def blocks_by_owner(members: tuple[int, ...], num_initial_peers: int) -> dict[int, int]:
    """Returns the blocks that each of these peer indices owns in every epoch. Few change hands when members do.

    The initial peers own blocks in turn. A block of a missing one goes to the member with the highest random draw for
    it (rendezvous hashing: Thaler and Ravishankar, Using name-based mappings to increase hit rates, 1998). A later peer
    j takes each block with probability 1/(j+1) (Lamping and Veach, A fast, minimal memory, consistent hash algorithm,
    2014).
    """
    present = np.array(sorted(members), dtype=np.int64)
    draws = np.stack([np.random.default_rng(index).random((2, MAX_BLOCKS), dtype=np.float32) for index in present])
    home = np.arange(MAX_BLOCKS) % num_initial_peers
    owners = np.where(np.isin(home, present), home, present[draws[:, 0].argmax(0)])
    for index, draw in zip(present, draws[:, 1], strict=True):
        if index >= num_initial_peers:
            owners = np.where(draw < 1 / (index + 1), index, owners)
    return {index: _flags_to_blocks(owners == index) for index in members}


def highest_blocks(blocks: int, count: int) -> int:
    """Returns the `count` highest of these blocks, or all if there are fewer."""
    rest = blocks
    for _ in range(min(count, blocks.bit_count())):
        rest ^= 1 << (rest.bit_length() - 1)
    return blocks ^ rest


@dataclass
class StartedBlocks:
    """The blocks that are known to be begun. They only grow, so peers can merge theirs in any order."""

    layout: EpochLayout
    first_open_epoch: int = 0  # every block of earlier epochs has been begun
    by_epoch: dict[int, int] = field(default_factory=dict)  # of the open epochs

    def remaining(self, epoch: int) -> int:
        """Returns the blocks of an epoch that have not been begun."""
        if epoch < self.first_open_epoch:
            return 0
        return ((1 << self.layout.num_blocks) - 1) & ~self.by_epoch.get(epoch, 0)

    def count(self, num_epochs: int) -> int:
        """Returns the number of begun blocks in the first `num_epochs`."""
        in_open_epochs = sum(blocks.bit_count() for epoch, blocks in self.by_epoch.items() if epoch < num_epochs)
        return min(self.first_open_epoch, num_epochs) * self.layout.num_blocks + in_open_epochs

    def add(self, by_epoch: Mapping[int, int], *, first_open_epoch: int = 0) -> bool:
        """Adds these blocks, and all before `first_open_epoch`. Returns whether any was new."""
        is_new = first_open_epoch > self.first_open_epoch
        self.first_open_epoch = max(self.first_open_epoch, first_open_epoch)
        for epoch, blocks in by_epoch.items():
            if new := blocks & self.remaining(epoch):
                self.by_epoch[epoch] = self.by_epoch.get(epoch, 0) | new
                is_new = True
        while not self.remaining(self.first_open_epoch):
            self.first_open_epoch += 1
        self.by_epoch = {epoch: blocks for epoch, blocks in self.by_epoch.items() if epoch >= self.first_open_epoch}
        return is_new

    def to_dict(self) -> dict[str, Any]:
        """Returns plain data. Checkpoints store these keys and this order of bits, so they must not change."""
        num_bytes = -(-self.layout.num_blocks // 8)
        begun = {
            epoch: np.packbits(_unpack_bits(blocks.to_bytes(num_bytes, "little"), "little")).tobytes().hex()
            for epoch, blocks in self.by_epoch.items()
        }
        return {"deck": asdict(self.layout), "first": self.first_open_epoch, "begun": begun}

    @classmethod
    def from_dict(cls, values: Mapping[str, Any]) -> StartedBlocks:
        """Reverses `to_dict`, also after a round trip through JSON.

        Raises:
            ValueError, TypeError, KeyError, AttributeError: the values are malformed.
        """
        stored = values["deck"]
        numbers = [stored["num_samples"], stored["seed"], values["first"]]
        if any(type(number) is not int or number < 0 for number in numbers) or not stored["num_samples"]:
            raise ValueError("expected non-negative integers")
        layout = EpochLayout(stored["num_samples"], stored["seed"], bool(stored.get("shuffle", True)))
        by_epoch = {
            int(epoch): _flags_to_blocks(_unpack_bits(bytes.fromhex(bits), "big"))
            for epoch, bits in values["begun"].items()
        }
        return cls(layout, values["first"], by_epoch)


def _unpack_bits(packed: bytes, bit_order: Any) -> NDArray[np.uint8]:
    return np.unpackbits(np.frombuffer(packed, dtype=np.uint8), bitorder=bit_order)


def _flags_to_blocks(flags: NDArray[Any]) -> int:
    return int.from_bytes(np.packbits(flags, bitorder="little").tobytes(), "little")
