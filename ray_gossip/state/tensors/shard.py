"""Positions in a vector that consists of several tensors, and the part of it that one rank quantizes."""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from torch import Tensor

from ray_gossip.state.tensors.tensor_memory import (
    is_dtensor,
)


class Concatenation:
    """Finds positions in items of these sizes, which follow each other."""

    def __init__(self, sizes: Iterable[int]) -> None:
        self.begins = [0, *itertools.accumulate(sizes)]  # and the end of the last
        self.size = self.begins[-1]

    def overlaps(self, begin: int, end: int) -> Iterator[tuple[int, slice, slice]]:
        """Yields each item that overlaps a range: its index, and the overlap in the item and in the range."""
        for index in range(max(0, bisect.bisect(self.begins, begin) - 1), len(self.begins) - 1):
            offset = self.begins[index]
            if offset >= end:
                return
            first, stop = max(begin, offset), min(end, self.begins[index + 1])
            if first < stop:
                yield index, slice(first - offset, stop - offset), slice(first - begin, stop - begin)


class PaddedTensors:
    """Places tensors of these sizes one after the other, each at a multiple of `alignment`."""

    def __init__(self, sizes: Iterable[int], alignment: int) -> None:
        self.sizes = [*sizes]
        self.padded_sizes = [size + -size % alignment for size in self.sizes]
        self.packed, self.padded = Concatenation(self.sizes), Concatenation(self.padded_sizes)

    def pad(self, position: int) -> int:
        """Returns where a position among the packed tensors, or behind them, lies with the padding."""
        index = bisect.bisect(self.packed.begins, position) - 1
        return self.padded.begins[index] + position - self.packed.begins[index]

    def runs(self, begin: int, end: int) -> list[slice]:
        """Returns where a range of the packed tensors lies with the padding, in as few parts as possible."""
        runs: list[slice] = []
        for index, span, _ in self.packed.overlaps(begin, end):
            first, stop = self.padded.begins[index] + span.start, self.padded.begins[index] + span.stop
            runs.append(slice(runs.pop().start if runs and runs[-1].stop == first else first, stop))
        return runs


class Shard:
    """The ranges of the parameters that one rank quantizes. Its own vector holds them one after the other.

    Args:
        is_first: its vector continues with the rest of the state, such as running statistics.
        sum_over_ranks: returns the sum of a small tensor over the peer's ranks. It follows their earlier work.
    """

    def __init__(
        self,
        ranges: Sequence[range],
        *,
        is_first: bool = True,
        sum_over_ranks: Callable[[Tensor], Tensor] = lambda tensor: tensor,
    ) -> None:
        self.ranges = ranges
        self.is_first = is_first
        self.sum_over_ranks = sum_over_ranks
        self._starts = [each.start for each in ranges]
        self._own = Concatenation(map(len, ranges))
        self.size = self._own.size

    def count_before(self, position: int) -> int:
        """Returns how many of its parameters come before this position in the whole vector."""
        index = bisect.bisect(self._starts, position) - 1
        return (
            0
            if index < 0
            else min(self._own.begins[index] + position - self._starts[index], self._own.begins[index + 1])
        )

    def locate(self, begin: int, end: int) -> list[range]:
        """Returns where a range of its own vector lies in the whole one."""
        return [self.ranges[index][span] for index, span, _ in self._own.overlaps(begin, end)]


def count_shards(tensor: Any) -> int:
    """Returns into how many different shards a tensor is split. With HSDP, further ranks hold replicas of them."""
    return int(tensor.device_mesh.shape[-1]) if is_dtensor(tensor) else 1


def indices_of_shard(length: int, shard: int, num_shards: int) -> range:
    """Returns what a shard holds of a dimension. The last ones may hold less, or nothing."""
    size = -(-length // num_shards)
    return range(min(length, shard * size), min(length, (shard + 1) * size))


class Piece(NamedTuple):
    """Consecutive values of one of the state's tensors."""

    tensor_index: int
    begin: int  # in the whole vector
    values: Tensor
