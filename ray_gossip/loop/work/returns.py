"""Returns work to the queue when no model of the swarm holds its training: rule 8 of `work_sharing.py`."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import reduce
from itertools import islice, takewhile

from ray_gossip.checkpoints.position import BlockSet, Position
from ray_gossip.swarm.pacing.training_time import HeldTraining

NUM_COUNTERS = 64  # peers share a counter by their index, so that a note stays small
MAX_AGE = 50_000  # blocks before the first unfinished one; older ones cannot return
_MAX_UNSHARED_LAPS = 1000  # that a note lists, which bounds the time to write one


@dataclass
class ReturnedBlocks:
    """The blocks that were done, and must be done again.

    Peers merge their positions by a union, which would undo a return. So each return raises a counter, and a side whose
    counters show that it has missed a return is not believed about the returned blocks.
    """

    blocks: BlockSet = field(default_factory=BlockSet)
    counters: dict[int, int] = field(default_factory=dict)

    def add(self, blocks: BlockSet, *, peer_index: int) -> None:
        counter = peer_index % NUM_COUNTERS
        self.counters[counter] = self.counters.get(counter, 0) + 1
        self.blocks |= blocks

    def merge(self, blocks: BlockSet, counters: Mapping[int, int]) -> BlockSet:
        """Adds the returns that another peer knows of. Returns the blocks that one of the two may hold as done."""
        disputed = BlockSet()
        if _has_more_returns(counters, than=self.counters):
            disputed |= blocks
        if _has_more_returns(self.counters, than=counters):
            disputed |= self.blocks

        self.blocks |= blocks
        for counter, count in counters.items():
            self.counters[counter] = max(count, self.counters.get(counter, 0))
        return disputed


def _has_more_returns(counters: Mapping[int, int], *, than: Mapping[int, int]) -> bool:
    return any(count > than.get(counter, 0) for counter, count in counters.items())


class HeldPosition:
    """Follows which of the swarm's work this peer's model holds. It lacks the rest if all other models are lost."""

    def __init__(self) -> None:
        self._held: Position | None = None
        self._pending: tuple[int, Position] | None = None  # with the lap whose mean will bring it

    def follow(self, position: Position, training: HeldTraining) -> None:
        if self._pending is not None and training.dropped_from_ms is None:
            if training.unshared_from_ms <= self._pending[0]:
                return
            self._held = self._pending[1]
        self._pending = training.lap_ms, Position(position.layout, position.first, position.done)

    def pop_lacking(self, position: Position) -> BlockSet:
        """Returns the blocks that have been done since, once."""
        held, self._held, self._pending = self._held, None, None
        if held is None:
            return BlockSet()
        oldest = max(held.first, position.first - MAX_AGE)
        return (BlockSet.between(oldest, position.first) | position.done) - held.done


class TrainedBlocks:
    """The blocks on which this peer has trained, by the lap of its `TrainingTime` in which it did."""

    def __init__(self) -> None:
        self._laps = deque[tuple[int, BlockSet]](maxlen=MAX_AGE)  # each with the milliseconds at which it began

    def add(self, blocks: BlockSet, *, lap_ms: int, oldest: int) -> None:
        if self._laps and self._laps[-1][0] == lap_ms:
            blocks |= self._laps.pop()[1].without_below(oldest)
        self._laps.append((lap_ms, blocks))

    def since(self, lap_ms: int) -> BlockSet:
        laps = takewhile(lambda lap: lap[0] >= lap_ms, reversed(self._laps))
        return reduce(BlockSet.__or__, (blocks for _, blocks in islice(laps, _MAX_UNSHARED_LAPS)), BlockSet())

    def pop_since(self, lap_ms: int) -> BlockSet:
        popped = BlockSet()
        while self._laps and self._laps[-1][0] >= lap_ms:
            popped |= self._laps.pop()[1]
        return popped
