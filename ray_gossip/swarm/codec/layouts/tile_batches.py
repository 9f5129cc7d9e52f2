"""Arranges the tiles of a low-rank message so that a few launches cover them, whatever their shapes.

A *batch* is the tiles of one matrix product. They have one shape, or else they are rare, and an index *packs* them into
one array with padding. A *chunk* is the batches whose directions and coefficients form one array [rank, tiles, length].
Padding changes no result, so each device has its own batches.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ray_gossip.state.tensors.flat_tensors import JoinedVectors
from ray_gossip.state.tensors.shard import PaddedTensors
from ray_gossip.swarm.codec.quantization import BLOCK, values_at_a_time
from ray_gossip.swarm.codec.tiles import Tile, TileLayout

_LARGE_TILE_SIZE = 2**20


def max_padding(device: torch.device) -> int:
    """Returns the values that a batch may waste. A CPU has no launches to save."""
    return 0 if device.type == "cpu" else 2**23


class Batch(NamedTuple):
    """Tiles that are multiplied together, as an array [tiles, lengths[1], lengths[0]]."""

    tiles: Sequence[Tile]
    first: int  # among all tiles
    lengths: tuple[int, int]  # the longest of its tiles, by side
    packed_at: int | None = None  # its position in the packed array, if it is there

    @property
    def shape(self) -> tuple[int, int, int]:
        return len(self.tiles), self.lengths[1], self.lengths[0]

    @property
    def has_large_tiles(self) -> bool:
        """Whether a launch for each tile costs less than a further pass over all."""
        return len(self.tiles) == 1 or math.prod(self.lengths) >= _LARGE_TILE_SIZE

    def view(self, packed: Tensor) -> Tensor:
        assert self.packed_at is not None
        return packed[self.packed_at : self.packed_at + math.prod(self.shape)].view(self.shape)


class ChunkSide:
    """Converts between the rows of one side's message and the array [rank, tiles, length] of a chunk.

    Attributes:
        lengths: int32 [tiles, 1]. The rest of each tile's row is padding.
    """

    def __init__(self, rows: slice, lengths: Tensor, longest: int) -> None:
        self.rows = rows
        self.lengths = lengths
        self.shape = len(lengths), BLOCK * math.ceil(longest / BLOCK)

        # The device computes all this, because a copy from the host would wait.
        arange = functools.partial(torch.arange, dtype=torch.int64, device=lengths.device)
        self.is_valid = arange(self.shape[1]) < lengths
        self._row_of_block = self.is_valid[:, ::BLOCK].flatten().cumsum(0).sub_(1)  # padding repeats a tile's last row
        self._block_of_row = torch.searchsorted(self._row_of_block, arange(rows.stop - rows.start))

    def to_array(self, rows: Tensor) -> Tensor:
        """Takes [rows, rank, BLOCK], and ignores further rows. The padding of the result has arbitrary values."""
        return rows.transpose(0, 1).index_select(1, self._row_of_block).view(-1, *self.shape)

    def to_rows(self, array: Tensor) -> Tensor:
        return array.view(len(array), -1, BLOCK).index_select(1, self._block_of_row).transpose(0, 1)


class Chunk(NamedTuple):
    """Batches whose directions are processed together."""

    batches: Sequence[Batch]
    sides: Sequence[ChunkSide]
    is_last: bool

    def rows(self, side: int) -> slice:
        """Returns its rows in a message. Those of the last chunk include the vectors."""
        return slice(self.sides[side].rows.start, None) if self.is_last else self.sides[side].rows

    def split(self, array: Tensor, side: int) -> Iterator[Tensor]:
        """Yields a view of [tiles, rank, length] for each batch."""
        for batch in self.batches:
            yield array.narrow(0, batch.first - self.batches[0].first, len(batch.tiles))[..., : batch.lengths[side]]


class TileBatches:
    """The batches and the chunks of a model on one device. Only its creation waits for that device."""

    def __init__(self, layout: TileLayout, device: torch.device) -> None:
        self._layout = layout
        self._device = device
        self._batches = [*_group_into_batches(layout.tiles, device)]
        lengths = [[tile.length(side) for tile in layout.tiles] for side in (0, 1)]
        self._lengths = torch.tensor(lengths, dtype=torch.int32, device="cpu")[..., None].to(device)
        self._first_rows = [[0, *itertools.accumulate(math.ceil(each / BLOCK) for each in side)] for side in lengths]
        self._chunks: dict[tuple[int, int], Chunk] = {}  # of the latest rank, by their first and last batch

        self._packed = [batch for batch in self._batches if batch.packed_at is not None]
        self.packed_size = sum(math.prod(batch.shape) for batch in self._packed)
        self._packed_indices = sorted({tile.tensor_index for batch in self._packed for tile in batch.tiles})
        self._table_shape = layout.num_vector_rows, layout.num_vector_stripes, BLOCK
        self._joined: JoinedVectors | None = None

    def cut_into_chunks(self, rank: int) -> list[Chunk]:
        limit, groups = values_at_a_time(self._device) // rank, [[self._batches[0]]]
        for batch in self._batches[1:]:
            joined = [*groups[-1], batch]
            if sum(len(each.tiles) for each in joined) * max(max(each.lengths) for each in joined) <= limit:
                groups[-1] = joined
            else:
                groups.append([batch])

        by_key = {(group[0].first, group[-1].first): group for group in groups}
        self._chunks = {key: self._chunks.get(key) or self._make_chunk(group) for key, group in by_key.items()}
        return [*self._chunks.values()]

    def _make_chunk(self, batches: Sequence[Batch]) -> Chunk:
        first, end = batches[0].first, batches[-1].first + len(batches[-1].tiles)
        sides = []
        for side, first_rows in enumerate(self._first_rows):
            longest = max(batch.lengths[side] for batch in batches)
            sides.append(ChunkSide(slice(first_rows[first], first_rows[end]), self._lengths[side, first:end], longest))
        return Chunk(batches, sides, is_last=end == len(self._layout.tiles))

    # ---- the vectors and the packed tiles, which are read and changed as one vector ---------------------------------

    def read_small_tensors(self, tensors: Sequence[Tensor]) -> Tensor:
        joined, selected = self._join(tensors)
        if not selected:
            return torch.zeros(1, dtype=torch.float32, device=self._device)
        return joined.read(selected, range(self._num_joined))

    def view_vectors(self, small: Tensor) -> Tensor:
        """Returns the table [rows, stripes, BLOCK] with which the result of `read_small_tensors` begins."""
        return small[: math.prod(self._table_shape)].view(self._table_shape)

    def pack(self, small: Tensor) -> Tensor:
        packed = small.new_zeros(self.packed_size)
        return packed.index_add_(0, self._positions, small[-len(self._positions) :]) if self._packed else packed

    def add_to_small_tensors(self, tensors: Sequence[Tensor], stripes: Tensor, indices: Tensor, packed: Tensor) -> None:
        """Adds some stripes of the table of vectors, and the values of a packed array."""
        joined, selected = self._join(tensors)
        if not selected:
            return
        change = packed.new_empty(self._num_joined)
        table = self.view_vectors(change)
        if len(indices) < table.shape[1]:
            table.zero_()
        table.index_copy_(1, indices, stripes[:, : len(indices)])
        if self._packed:
            torch.index_select(packed, 0, self._positions, out=change[-len(self._positions) :])
        joined.add(selected, range(self._num_joined), change)

    def _join(self, tensors: Sequence[Tensor]) -> tuple[JoinedVectors, list[Tensor]]:
        vectors = [tensors[index] for index in self._layout.vector_indices]
        matrices = [tensors[index] for index in self._packed_indices]
        if self._joined is None:
            begins = PaddedTensors(map(len, vectors), BLOCK).padded.begins[:-1]
            *further, self._num_joined = itertools.accumulate(map(len, matrices), initial=math.prod(self._table_shape))
            padding = BLOCK * self._layout.num_vector_rows
            self._positions = self._locate_in_packed([*map(len, matrices)])
            self._joined = JoinedVectors(vectors + matrices, [*begins, *further], self._device, max_padding=padding)
        return self._joined, vectors + matrices

    def _locate_in_packed(self, sizes: list[int]) -> Tensor:
        """Returns the position of each value of the packed tensors, int32."""
        positions = torch.empty(sum(sizes), dtype=torch.int32, device=self._device)
        by_tensor: Any = dict(zip(self._packed_indices, positions.split_with_sizes(sizes), strict=True))
        places = torch.arange(self.packed_size, dtype=torch.int32, device=self._device)
        for batch in self._packed:
            for tile, padded in zip(batch.tiles, batch.view(places), strict=True):
                place = padded[: tile.length(1), : tile.length(0)]
                tile.view(by_tensor).copy_(place.T if tile.is_flipped else place)
        return positions


def _group_into_batches(tiles: Sequence[Tile], device: torch.device) -> Iterator[Batch]:
    first = packed_at = 0
    while first < len(tiles):
        is_packed = tiles[first].is_rare and max_padding(device) > 0
        batch, num_values = Batch((), first, (0, 0), packed_at if is_packed else None), 0
        for tile in tiles[first:]:
            lengths = max(batch.lengths[0], tile.length(0)), max(batch.lengths[1], tile.length(1))
            larger = batch._replace(tiles=(*batch.tiles, tile), lengths=lengths)
            num_values += math.prod(tile.shape)
            if is_packed:
                fits = tile.is_rare and math.prod(larger.shape) - num_values <= max_padding(device)
            else:
                fits = tile[:2] == tiles[first][:2] and num_values <= values_at_a_time(device)
            if batch.tiles and not fits:
                break
            batch = larger

        yield batch
        first += len(batch.tiles)
        packed_at += is_packed * math.prod(batch.shape)
