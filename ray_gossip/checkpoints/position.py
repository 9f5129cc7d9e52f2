"""The position of a swarm in its work: which samples have been trained on. The driver merges positions too.

Think of the shuffled epochs as one long *line* of samples. With 1,000 samples in an epoch, *place* 2,500 on the line is
the middle of the third epoch. The line is cut into numbered work blocks, which the peers divide among themselves. Here
and in `loop/work/`, "block" means such a work block.
"""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from itertools import zip_longest
from typing import Annotated, Any, NamedTuple

from pydantic import Field, TypeAdapter

from ray_gossip.errors import UserError, first_line
from ray_gossip.migrations.checkpoints import FORMAT_3_BLOCKS, upgrade_position

Count = Annotated[int, Field(ge=0, lt=2**62)]
_Positive = Annotated[int, Field(ge=1, lt=2**53)]
_MAX_SAVED_BLOCKS = 2**20  # from the first to the last of a saved set


class EpochLayout(NamedTuple):
    """The order and the blocks of each epoch. Peers that share a data set use the same layout."""

    num_samples: _Positive  # of the data set
    seed: Count
    shuffle: bool
    epoch_size: _Positive  # on the line; a loader rounds it to whole steps
    block_size: Count = 0  # the last block of an epoch may be shorter; 0: see `migrations/checkpoints.py`
    step_size: Count = 0  # the samples of one step of each initial peer; 0: unknown
    order: Count = 0  # tells apart the orders of loaders that have the same seed

    @property
    def data(self) -> str:
        """Describes what the user must keep the same in all peers, and when a run resumes."""
        return f"num_samples={self.num_samples}, seed={self.seed}, shuffle={self.shuffle}"

    @property
    def blocks_per_epoch(self) -> int:
        return -(-self.epoch_size // self.block_size) if self.block_size else min(self.epoch_size, FORMAT_3_BLOCKS)

    def block_start(self, block: int) -> int:
        """Returns the place of a block's first sample on the line."""
        epoch, index = divmod(block, self.blocks_per_epoch)
        within = index * self.block_size if self.block_size else index * self.epoch_size // self.blocks_per_epoch
        return epoch * self.epoch_size + within

    def block_of(self, sample: int) -> int:
        """Returns the block that holds this place on the line."""
        epoch, within = divmod(sample, self.epoch_size)
        num_blocks = self.blocks_per_epoch
        index = within // self.block_size if self.block_size else ((within + 1) * num_blocks - 1) // self.epoch_size
        return epoch * num_blocks + index


class BlockSet(NamedTuple):
    """A set of blocks that lie near each other. Bit i stands for the block `start + i`."""

    start: int = 0
    bits: int = 0

    @classmethod
    def of(cls, blocks: Iterable[int]) -> BlockSet:
        return reduce(cls.__or__, (cls(block, 1) for block in blocks), cls())

    @classmethod
    def between(cls, start: int, stop: int) -> BlockSet:
        return cls(start, (1 << max(0, stop - start)) - 1)

    def __bool__(self) -> bool:
        return bool(self.bits)

    def __or__(self, other: BlockSet) -> BlockSet:
        if not self.bits or not other.bits:
            return self if self.bits else other
        start = min(self.start, other.start)
        return BlockSet(start, self.bits << (self.start - start) | other.bits << (other.start - start))

    def __and__(self, other: BlockSet) -> BlockSet:
        return BlockSet(self.start, self.bits & self._aligned_bits(other))

    def __sub__(self, other: BlockSet) -> BlockSet:
        return BlockSet(self.start, self.bits & ~self._aligned_bits(other))

    @property
    def size(self) -> int:
        return self.bits.bit_count()

    def has(self, block: int) -> bool:
        return block >= self.start and bool(self.bits >> (block - self.start) & 1)

    def ascending(self) -> Iterator[int]:
        bits = self.bits
        while bits:
            lowest = bits & -bits
            yield self.start + lowest.bit_length() - 1
            bits ^= lowest

    def without_below(self, block: int) -> BlockSet:
        return BlockSet(block, self.bits >> (block - self.start)) if block > self.start else self

    def to_bytes(self) -> tuple[int, bytes]:
        return self.start, self.bits.to_bytes(-(-self.bits.bit_length() // 8), "little")

    @classmethod
    def from_bytes(cls, start: int, bits: bytes) -> BlockSet:
        return cls(start, int.from_bytes(bits, "little"))

    def _aligned_bits(self, other: BlockSet) -> int:
        shift = other.start - self.start
        if shift >= self.bits.bit_length():  # it may be too far away to shift
            return 0
        return other.bits << shift if shift >= 0 else other.bits >> -shift


@dataclass
class Position:
    """The samples that are known to be done. `add` gives the same result in any order."""

    layout: EpochLayout
    first: int = 0  # the first block that is not done
    done: BlockSet = field(default_factory=BlockSet)  # later blocks
    reached: dict[int, int] = field(default_factory=dict)  # by block that is partly done: its first sample that is not

    def is_done(self, block: int) -> bool:
        return block < self.first or self.done.has(block)

    def next_sample(self, block: int) -> int:
        """Returns the first sample of a block that is not done, or the end of the block."""
        return self.reached.get(block) or self.layout.block_start(block + self.is_done(block))

    def remaining(self, start: int, stop: int) -> BlockSet:
        """Returns the blocks that have work left between two places on the line."""
        last = self.layout.block_of(stop - 1)
        end = last + (self.next_sample(last) < stop)
        return BlockSet.between(max(self.first, self.layout.block_of(start)), end) - self.done

    def count(self, stop: int) -> int:
        """Returns how many samples before `stop` are done. Blocks that are ahead count with their mean size."""
        layout = self.layout
        if self.next_sample(self.first) >= stop:
            return stop
        last = layout.block_of(stop - 1)
        num_ahead = self.done.size - self.done.without_below(last).size
        in_parts = min(stop, self.next_sample(last)) - layout.block_start(last)
        in_parts += sum(sample - layout.block_start(block) for block, sample in self.reached.items() if block < last)
        count = layout.block_start(self.first) + num_ahead * layout.epoch_size // layout.blocks_per_epoch + in_parts
        return min(count, stop - 1)

    def add(self, first: int, done: BlockSet, reached: Iterable[tuple[int, int]] = ()) -> bool:
        """Adds all blocks before `first`, these blocks, and these parts of blocks. Returns whether any was new."""
        is_new = first > self.first or bool(done.without_below(self.first) - self.done)
        self.first = max(self.first, first)
        self.done = self.done.without_below(self.first) | done.without_below(self.first)
        for block, sample in reached:
            if self.next_sample(block) < sample and not self.is_done(block):
                is_new = True
                if sample < self.layout.block_start(block + 1):
                    self.reached[block] = sample
                else:
                    self.done |= BlockSet(block, 1)
        if self.done.has(self.first):
            bits = self.done.without_below(self.first).bits
            self.first += (~bits & (bits + 1)).bit_length() - 1
            self.done = self.done.without_below(self.first)
        if is_new:
            self.reached = {block: sample for block, sample in self.reached.items() if not self.is_done(block)}
        return is_new

    def reopen(self, block: int, sample: int) -> None:
        """Takes back the part of a block that begins with this sample."""
        self.reopen_blocks(BlockSet(block, 1))
        self.reached[block] = sample

    def reopen_blocks(self, blocks: BlockSet) -> None:
        lowest = next(blocks.ascending(), self.first)
        self.done = (self.done | BlockSet.between(lowest, self.first)) - blocks
        self.first = min(self.first, lowest)
        self.reached = {block: sample for block, sample in self.reached.items() if not blocks.has(block)}


_SavedSet = tuple[Count, str]
_Parts = list[tuple[Count, Count]]
_SAVED = TypeAdapter(tuple[EpochLayout, Count, _SavedSet, _Parts, _SavedSet, _Parts, _Parts, _SavedSet])


@dataclass
class SavedPosition:
    """What one peer saves of a loader or a sampler.

    Attributes:
        swarm: all that the peer knows to be done.
        own_blocks, own_parts: what it has done itself lately.
        remainders: by block, a sample from which it has not trained, although other peers may hold the block as done.
        unshared: own blocks whose training no round has carried, so that it is lost if this peer's model is dropped.
    """

    swarm: Position
    own_blocks: BlockSet = field(default_factory=BlockSet)
    own_parts: dict[int, int] = field(default_factory=dict)
    remainders: dict[int, int] = field(default_factory=dict)
    unshared: BlockSet = field(default_factory=BlockSet)

    def to_state_dict(self) -> dict[str, Any]:
        """Returns one string under one key, because `torch.distributed.checkpoint` loads only keys that exist."""
        swarm = self.swarm
        of_swarm = [swarm.layout, swarm.first, _pack(swarm.done), [*swarm.reached.items()]]
        own = [_pack(self.own_blocks), [*self.own_parts.items()], [*self.remainders.items()]]
        return {"position": json.dumps([*of_swarm, *own, _pack(self.unshared)])}

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Any]) -> SavedPosition | None:
        """Returns None for a state from before the first sample. Raises UserError if the state is damaged."""
        try:
            fields = upgrade_position(state)
            if fields is None:
                return None
            layout, first, done, reached, own_blocks, own_parts, remainders, unshared = _SAVED.validate_python(fields)
            saved = cls(
                Position(layout),
                own_blocks=_unpack(own_blocks, first),
                own_parts=dict(own_parts),
                remainders=dict(remainders),
                unshared=_unpack(unshared, first),
            )
            for block, sample in [*reached, *own_parts, *remainders]:
                if layout.block_of(sample) != block or abs(block - first) > _MAX_SAVED_BLOCKS:
                    raise ValueError(f"sample {sample} in block {block}")
            saved.swarm.add(first, _unpack(done, first), reached)
            return saved
        except (ValueError, TypeError, KeyError, AttributeError, RecursionError, zlib.error) as error:
            raise UserError(f"the saved position is damaged: {type(error).__name__}: {first_line(error)}") from error


NO_POSITION = {"position": ""}


def merge_positions(states: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Returns the swarm's position from the states that its peers have saved at different moments.

    A sample counts as done if a saved peer has trained on it itself, or if all saved peers knew it to be done. The
    second rule covers the peers that saved nothing. Other samples were trained on after most peers had saved, so a
    resumed run repeats them.
    """
    found = [saved for saved in map(SavedPosition.from_state_dict, states) if saved is not None]
    if not found:
        return dict(NO_POSITION)
    found = [saved for saved in found if saved.swarm.layout == found[0].swarm.layout]
    views = [saved.swarm for saved in found]
    earliest = min(views, key=lambda view: view.first)
    common = earliest.done
    for view in views:
        common -= common.without_below(view.first) - view.done
    partial = {block for view in views for block in view.reached}
    merged = Position(earliest.layout)
    merged.add(earliest.first, common, [(block, min(view.next_sample(block) for view in views)) for block in partial])
    unshared = BlockSet()  # of all peers, because any of them may get the model that is dropped
    for saved in found:
        if saved.swarm.first - earliest.first < _MAX_SAVED_BLOCKS // 2:
            merged.add(0, saved.own_blocks, saved.own_parts.items())
            unshared |= saved.unshared
    for saved in found:
        for block, sample in saved.remainders.items():
            if merged.next_sample(block) > sample:
                merged.reopen(block, sample)
    return SavedPosition(merged, unshared=unshared).to_state_dict()


def merge_positions_by_loader(of_peers: Iterable[Sequence[Mapping[str, Any]]]) -> tuple[dict[str, Any], ...]:
    """Returns the swarm's position in each loader or sampler. A peer may not have created all of them yet."""
    return tuple(map(merge_positions, zip_longest(*of_peers, fillvalue=NO_POSITION)))


def _pack(blocks: BlockSet) -> tuple[int, str]:
    start, bits = blocks.to_bytes()
    return start, base64.b64encode(zlib.compress(bits)).decode()


def _unpack(saved: _SavedSet, first: int) -> BlockSet:
    start, text = saved
    bits = zlib.decompressobj().decompress(base64.b64decode(text, validate=True), _MAX_SAVED_BLOCKS // 8)
    if bits and abs(start - first) > _MAX_SAVED_BLOCKS:
        raise ValueError(f"block {start} is far from block {first}")
    return BlockSet.from_bytes(start, bits)
