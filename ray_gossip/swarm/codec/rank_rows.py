"""Presents the parameters that one rank holds as rows of blocks, a few rows at a time. See `BlockLayout`."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from ray_gossip.state.tensors.flat_tensors import JoinedVectors
from ray_gossip.state.tensors.host_link import HostLink
from ray_gossip.state.tensors.shard import Concatenation, PaddedTensors, Shard
from ray_gossip.swarm.codec.quantization import BLOCK, BlockLayout, BlockSketch, values_at_a_time


class Chunk(NamedTuple):
    """Rows that are processed together."""

    rows: slice  # among the rows that this rank holds
    values: range  # their positions in this rank's padded tensors, which may end within the last row
    message_rows: Sequence[slice]  # among the rows of all ranks
    sampled: Tensor  # the indices of its blocks that are in the sketch's sample


class RankRows:
    """Reads and changes a rank's parameters, given as `views`. A peer that is not sharded holds all rows.

    Attributes:
        shape: of an array with all its values, such as a reference: [rows, stripes, BLOCK].
        tensors: its parts of the parameters.
        has_masks: some parameters are huge negative numbers, such as -1e9 on a logit.
    """

    def __init__(self, model: BlockLayout, shard: Shard | None = None) -> None:
        self.model = model
        self.shard = shard = shard or Shard([range(model.num_parameters)])
        ends = map(shard.count_before, model.tensors.packed.begins)
        self.tensors = PaddedTensors((end - begin for begin, end in itertools.pairwise(ends)), BLOCK)
        self.shape = (-(-self.tensors.padded.size // model.row_size), model.num_stripes, BLOCK)
        padded_ends = [*self.tensors.padded.begins[1:-1], math.prod(self.shape)]
        places = zip(self.tensors.padded.begins, self.tensors.sizes, padded_ends, strict=False)
        self._sizes_and_gaps = [each for begin, size, end in places for each in (size, end - begin - size)]
        self.has_masks = False
        self.move_to(HostLink())

    def move_to(self, link: HostLink) -> None:
        """Sets the device of the arithmetic."""
        self.link = link
        self.sketch = BlockSketch(self.model, link.device)
        self.chunks, self._sample_positions = self._cut_into_chunks()
        self._vector: JoinedVectors | None = None

    # ---- the parameters -------------------------------------------------------------------------------------------

    def read(self, views: Sequence[Tensor], chunk: Chunk) -> Tensor:
        """Returns a copy of a chunk, float32 [rows, stripes, BLOCK]."""
        size = (chunk.rows.stop - chunk.rows.start) * self.model.row_size
        return self.join(views).read(views, chunk.values, size=size).view(-1, *self.shape[1:])

    def add(self, views: Sequence[Tensor], chunk: Chunk, change: Tensor) -> None:
        """Adds a contiguous array of that shape."""
        self.join(views).add(views, chunk.values, change)

    def read_sample(self, views: Sequence[Tensor]) -> Tensor:
        """Returns the blocks for the sketch. Those of other ranks are zero."""
        parts = [self.read(views, chunk).view(-1, BLOCK).index_select(0, chunk.sampled) for chunk in self.chunks]
        sample = torch.cat(parts) if parts else torch.zeros(0, BLOCK, dtype=torch.float32, device=self.link.device)
        if len(sample) == self.sketch.num_sampled:
            return sample
        return sample.new_zeros(self.sketch.num_sampled, BLOCK).index_copy_(0, self._sample_positions, sample)

    def join(self, views: Sequence[Tensor]) -> JoinedVectors:
        if self._vector is None:
            begins = [*map(self.tensors.pad, Concatenation(each.numel() for each in views).begins[:-1])]
            self._vector = JoinedVectors(views, begins, self.link.device, max_padding=self.model.row_size)
        return self._vector

    # ---- arrays of `shape` ----------------------------------------------------------------------------------------

    def split(self, blocks: Tensor) -> list[Tensor]:
        """Returns a view of each tensor."""
        return [*blocks.view(-1).split_with_sizes(self._sizes_and_gaps)[::2]]

    @torch.inference_mode(False)
    def new_blocks(self) -> Tensor:
        """Returns blocks of -0.0. Unlike 0.0 + x, -0.0 + x always has the bits of x, on which reference ids depend."""
        return torch.full(self.shape, -0.0, dtype=torch.float32, device=self.link.device)

    def to_blocks(self, parameters: Tensor) -> Tensor:
        """Returns this rank's rows of all parameters."""
        blocks = self.new_blocks()
        for target, source in self.pair_views(blocks, parameters):
            target.copy_(source)
        return blocks

    def pair_views(self, blocks: Tensor, parameters: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yields the same values as views of this rank's blocks, and of a vector of all parameters."""
        for span in self.shard.ranges:
            runs = self.tensors.runs(self.shard.count_before(span.start), self.shard.count_before(span.stop))
            own = [blocks.view(-1)[run] for run in runs]
            yield from zip(own, parameters[span.start : span.stop].split_with_sizes([*map(len, own)]), strict=True)

    def _cut_into_chunks(self) -> tuple[list[Chunk], Tensor]:
        """Returns the chunks, and the positions of their sampled blocks in the whole sample."""
        row_size, num_stripes, stride = self.model.row_size, self.model.num_stripes, self.sketch.stride
        chunks, positions = [], [np.zeros(0, np.int64)]
        size = max(1, values_at_a_time(self.link.device) // row_size) * row_size
        pad = self.model.tensors.pad
        padded = Shard([range(pad(each.start), pad(each.stop)) for each in self.shard.ranges])
        for begin in range(0, padded.size, size):
            values = range(begin, min(padded.size, begin + size))
            ranges = padded.locate(values.start, values.stop)
            message_rows = [slice(each.start // row_size, -(-each.stop // row_size)) for each in ranges]
            blocks = np.concatenate(
                [np.arange(rows.start * num_stripes, rows.stop * num_stripes) for rows in message_rows]
            )
            (sampled,) = np.nonzero(blocks % stride == 0)
            positions.append(blocks[sampled] // stride)
            rows = slice(begin // row_size, -(-values.stop // row_size))
            chunks.append(Chunk(rows, values, message_rows, torch.from_numpy(sampled).to(self.link.device)))
        return chunks, torch.from_numpy(np.concatenate(positions)).to(self.link.device)
