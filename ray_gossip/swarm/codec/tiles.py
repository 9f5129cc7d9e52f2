"""The layout of a low-rank message: which part of the model each of its blocks stands for.

A tensor is a matrix of its first dimension and all others. A long matrix is cut into *tiles*, each with its own basis.
That basis spans the tile's columns in one round, and its rows in the next: these are the two *sides*. Tensors that are
too thin for a basis are *vectors*, and are sent as they are.

A message has one stripe for each direction. So its first stripes are the message of a lower rank, and the network
process treats it like any fragment. A stripe holds the coefficients of all tiles, and then a share of the vectors.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from torch import Tensor

from ray_gossip.config.gossip import MAX_RANK
from ray_gossip.swarm.codec.kernels import BLOCK

_MIN_WIDTH = 16  # of a matrix
_MAX_ASPECT = 4  # of a tile. The two sides of a longer one would give rounds of very unequal length
_MAX_TILE_SIZE = 2**25  # bounds the temporary memory
_MAX_RARE_SIZE, _MAX_RARE_TOTAL = 2**23, 2**25  # values of all matrices of one rare shape, and of all such shapes
_WHOLE_VECTORS_SHARE = 1 / 16  # a message with this share of the model's values holds all vectors...
_MAX_VECTOR_SHARE = 1 / 4  # ...unless they would take more than this, relative to the tiles


class Tile(NamedTuple):
    """A part of a matrix."""

    shape: tuple[int, int]
    is_flipped: bool  # it takes the sides in the other order
    tensor_index: int
    offset: int  # of its first value in the tensor
    stride: int  # the length of the matrix's rows
    is_rare: bool  # the tensors of its matrix's shape are too small together to be worth launches of their own

    def view(self, vectors: Sequence[Tensor]) -> Tensor:
        """Returns its values, given those of each tensor as a vector."""
        vector = vectors[self.tensor_index]
        return vector.as_strided(self.shape, (self.stride, 1), vector.storage_offset() + self.offset)

    def length(self, side: int) -> int:
        """Returns its coefficients for one direction. That is also the length of the other side's directions."""
        return self.shape[bool(side) == self.is_flipped]

    def num_blocks(self, side: int) -> int:
        return math.ceil(self.length(side) / BLOCK)


class TileLayout:
    """The layout of low-rank messages for parameters of these shapes.

    Attributes:
        vector_indices: the tensors that have no tiles.
        num_vector_rows, num_vector_stripes: the table that their blocks fill. Rounds take its stripes in turn.
        num_tile_rows: by side, the rows of a message that hold coefficients.
        share_per_rank: the mean number of values in a stripe, relative to the parameters.
        max_rank: 0 if the model has no matrix that a basis would shorten.
        has_mostly_matrices: otherwise fragments serve the model as well.
    """

    def __init__(self, shapes: Sequence[Sequence[int]]) -> None:
        matrices = [(math.prod(shape[:1]), math.prod(shape[1:])) for shape in shapes]
        rare = _find_rare_shapes(matrices)
        cut = [tile for index, shape in enumerate(matrices) for tile in _cut(index, *shape, is_rare=shape in rare)]
        self.tiles = sorted(_balance_sides(cut), key=_batch_order)
        self.num_tile_rows = [sum(tile.num_blocks(side) for tile in self.tiles) for side in (0, 1)]
        mean_tile_rows = sum(self.num_tile_rows) / 2

        num_blocks = [math.ceil(math.prod(shape) / BLOCK) for shape in shapes]
        tiled = {tile.tensor_index for tile in self.tiles}
        self.vector_indices = [index for index, count in enumerate(num_blocks) if count and index not in tiled]
        model_blocks = max(1, sum(num_blocks))
        vector_blocks = sum(num_blocks[index] for index in self.vector_indices)

        # Vectors never get less of a message than their share of the model.
        vector_share = vector_blocks / max(1, model_blocks - vector_blocks)
        vector_share = max(vector_share, min(_MAX_VECTOR_SHARE, vector_share / _WHOLE_VECTORS_SHARE))
        self.num_vector_rows = min(vector_blocks, math.ceil(vector_share * mean_tile_rows))
        self.num_vector_stripes = math.ceil(vector_blocks / max(1, self.num_vector_rows))

        self.share_per_rank = (mean_tile_rows + self.num_vector_rows) / model_blocks
        widest = max((min(tile.shape) for tile in self.tiles), default=0)
        self.max_rank = min(MAX_RANK, widest, model_blocks // max(1, self.num_rows(0), self.num_rows(1)))
        self.has_mostly_matrices = 2 * vector_blocks < model_blocks

    def num_rows(self, side: int) -> int:
        return self.num_tile_rows[side] + self.num_vector_rows


def _find_rare_shapes(matrices: Sequence[tuple[int, int]]) -> set[tuple[int, int]]:
    sizes = sorted((count * math.prod(shape), shape) for shape, count in Counter(matrices).items())
    totals = itertools.accumulate(size for size, _ in sizes)
    pairs = zip(sizes, totals, strict=True)
    return {shape for (size, shape), total in pairs if size <= _MAX_RARE_SIZE and total <= _MAX_RARE_TOTAL}


def _cut(index: int, height: int, width: int, *, is_rare: bool) -> Iterator[Tile]:
    short, long = sorted((height, width))
    if short < _MIN_WIDTH:
        return

    num_tiles = math.ceil(long / min(_MAX_ASPECT * max(short, BLOCK), _MAX_TILE_SIZE // short))
    step = BLOCK * math.ceil(long / num_tiles / BLOCK)
    for begin in range(0, long, step):
        length = min(step, long - begin)
        if height > width:
            yield Tile((length, width), False, index, begin * width, width, is_rare)
        else:
            yield Tile((height, length), False, index, begin, width, is_rare)


def _balance_sides(tiles: Sequence[Tile]) -> list[Tile]:
    """Flips tiles so that the messages of both sides are about equally long."""

    def surplus(tile: Tile) -> int:
        return tile.num_blocks(0) - tile.num_blocks(1)

    balanced, total = [], 0
    for tile in sorted(tiles, key=lambda each: -abs(surplus(each))):
        balanced.append(tile._replace(is_flipped=total * surplus(tile) > 0))
        total += surplus(balanced[-1])
    return balanced


def _batch_order(tile: Tile) -> tuple[object, ...]:
    """Makes neighbours of the tiles that need little padding to get one shape: wide, small, and then tall."""
    first, second = tile.length(0), tile.length(1)
    return not tile.is_rare, (-1 if first > second else 1) * max(first, second), min(first, second), tile
