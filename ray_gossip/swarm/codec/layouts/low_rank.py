"""The arithmetic of low-rank rounds, which send the directions in which each matrix moves.

    c_i = round(B (x_i - r))       B: a tile's basis of k orthonormal rows, which all members share
    m = round(mean(c))             the all-reduce
    x_i += alpha B^T (m - c_i)
    r += B^T m
    B = orthonormalize(m)          for the next round, which takes the transposed tile

So each round is one power iteration. The basis costs no bytes, and what it misses stays in `x_i - r`.

Devices round sums differently. So the basis is computed in float64, and both factors of `B^T m` are rounded to 11 bits.
That product is then exact in float32 and in TF32, and references almost always keep equal bits. Downloads and the final
average check that, and cost more otherwise. Rounds do not need it, because a basis depends on nothing but one answer.

References:
    Vogels et al., PowerSGD, https://arxiv.org/abs/1905.13727, and Zhang et al., ACP-SGD,
    https://arxiv.org/abs/2306.08881: both compress gradients in this way, and wait for the mean.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from ray_gossip.config import GossipConfig
from ray_gossip.mixing.bit_budget import LOW_RANK_BITS
from ray_gossip.state.tensors.flat_tensors import JoinedVectors
from ray_gossip.state.tensors.host_link import HostLink
from ray_gossip.state.tensors.shard import PaddedTensors
from ray_gossip.swarm.codec.message_layout import FormatRequest, MessageLayout, SentMessage
from ray_gossip.swarm.codec.quantization import BLOCK, BlockLayout, block_bytes, dequantize, quantize, values_at_a_time
from ray_gossip.swarm.codec.rank_rows import RankRows
from ray_gossip.swarm.codec.reference import BasisSource, Reference
from ray_gossip.swarm.codec.tiles import Tile, TileLayout
from ray_gossip.swarm.protocol.round_plan import LOW_RANK, MessageFormat, RoundPlan

_MAX_BUDGET = 1.25  # bits for each parameter. Above it, a fragment holds most of the model for less work
# Noise gives a tile new directions where its answer has too few, and keeps the basis a smooth function of the answer.
_NOISE = 0.03  # relative to a direction's length; rounding to four bits adds more
_NOISE_SHIFTS = 2**16 + 1
_JITTER = 1e-6  # on the diagonal of a Gram matrix, so that its factorization cannot fail
_LEVELS = 2**11  # float16 and TF32 hold all integers up to this one
_EXPONENT_BITS = 0x7F800000  # of a float32
_SMALLEST_UNIT = 2.0**-100  # so that no product is denormal


class _Batch(NamedTuple):
    """Tiles of one shape and orientation."""

    tiles: Sequence[Tile]
    first_rows: tuple[int, int]  # in the message of each side

    def end_row(self, side: int) -> int:
        return self.first_rows[side] + len(self.tiles) * self.tiles[0].num_blocks(side)


class _Chunk(NamedTuple):
    """Batches whose coefficients are processed together, as one array [rank, values]."""

    batches: Sequence[_Batch]

    def rows(self, side: int) -> slice:
        return slice(self.batches[0].first_rows[side], self.batches[-1].end_row(side))

    def num_values(self, side: int) -> int:
        return BLOCK * (self.batches[-1].end_row(side) - self.batches[0].first_rows[side])

    def split(self, joined: Tensor, side: int) -> Iterator[Tensor]:
        """Yields a view [tiles, rank, length] for each batch."""
        offset = joined.storage_offset()
        for tiles, _ in self.batches:
            padded_length = BLOCK * tiles[0].num_blocks(side)
            shape = len(tiles), joined.shape[0], tiles[0].length(side)
            yield joined.as_strided(shape, (padded_length, joined.stride(0), 1), offset)
            offset += len(tiles) * padded_length


class LowRankLayout(MessageLayout):
    """Each stripe is one direction of all tiles; see `tiles.py`."""

    def __init__(self, rows: RankRows) -> None:
        super().__init__(rows)
        self._codec = LowRankCodec(rows.model.tiles, rows.link)

    @staticmethod
    def is_allowed(gossip: GossipConfig, model: BlockLayout) -> bool:
        has_matrices = model.tiles.has_mostly_matrices or gossip.fixed_rank > 0
        return gossip.may_use_low_rank and model.tiles.max_rank > 0 and has_matrices

    @staticmethod
    def is_wanted(gossip: GossipConfig, previous: RoundPlan | None) -> bool:
        if previous is None or gossip.fixed_rank:
            return gossip.fixed_rank > 0
        if not previous.pace.bit_budget:  # a probe keeps the layout
            return previous.format.layout == LOW_RANK
        return previous.pace.bit_budget < _MAX_BUDGET

    @staticmethod
    def choose_format(gossip: GossipConfig, model: BlockLayout, request: FormatRequest) -> MessageFormat:
        assert request.reference is not None
        tiles, side = model.tiles, request.reference.basis.side
        fitting = round(min(request.budget, _MAX_BUDGET) / LOW_RANK_BITS / tiles.share_per_rank)
        rank = min(tiles.max_rank, gossip.fixed_rank or max(1, fitting))
        share = min(1.0, rank * tiles.share_per_rank)
        return MessageFormat(request.kind, LOW_RANK_BITS, tiles.num_rows(side), rank, share=share, side=side)

    @staticmethod
    def is_valid(model: BlockLayout, format: MessageFormat) -> bool:
        has_rows = format.num_rows == model.tiles.num_rows(format.side)
        return has_rows and not format.first_stripe and format.num_stripes <= model.tiles.max_rank

    def encode(
        self, parameters: Sequence[Tensor], reference: Reference | None, format: MessageFormat, round: int, out: Tensor
    ) -> list[Tensor]:
        assert reference is not None
        assert reference.values is not None
        return self._codec.encode(parameters, self._rows.split(reference.values), reference.basis, out=out)

    def apply(
        self, answer: Tensor, agreed: MessageFormat, reference: Reference | None, sent: SentMessage | None
    ) -> None:
        if reference is not None and reference.values is not None:  # or its groups have just ceased to last
            origins = self._rows.split(reference.values)
            reference.basis = self._codec.apply(answer, origins, reference.basis, is_probe=agreed.is_probe, sent=sent)

    @staticmethod
    def add_to_vector(
        model: BlockLayout, values: Tensor, basis: BasisSource, format: MessageFormat, answer: Tensor
    ) -> BasisSource:
        tensors = values.split_with_sizes(model.tensors.sizes)
        return LowRankCodec(model.tiles, HostLink()).apply(answer, tensors, basis, is_probe=format.is_probe)


class LowRankCodec:
    """Encodes and applies the blocks of low-rank messages. Only its creation waits for the device.

    Parameters and references are float32 vectors, one for each tensor. Blocks are in host memory.
    """

    def __init__(self, layout: TileLayout, link: HostLink) -> None:
        self._layout = layout
        self._link = link
        self._device = link.device
        self._batches = [*_group_into_batches(layout.tiles, max_size=values_at_a_time(link.device))]
        self._vectors: JoinedVectors | None = None
        self._sent_bases: list[tuple[_Chunk, Tensor]] = []  # of the round in flight

        # The raw bits of a generator are the same in all versions of numpy. Each row of noise is a window on them.
        longest = max(max(tile.shape) for tile in layout.tiles)
        random_bits = np.random.PCG64(0).random_raw(_NOISE_SHIFTS + longest + layout.max_rank)
        self._noise = torch.from_numpy(math.sqrt(3) * ((random_bits >> 11) / 2.0**52 - 1)).to(link.device)

    def encode(
        self, parameters: Sequence[Tensor], reference: Sequence[Tensor], source: BasisSource, *, out: Tensor
    ) -> list[Tensor]:
        """Writes the blocks of a message. Returns numbers that are finite only if all parameters are."""
        side, rank, extremes = source.side, out.shape[1], list[Tensor]()
        with self._in_float32():
            self._sent_bases.clear()  # those of a round that has failed
            self._sent_bases += self._compute_bases(source, rank)
            for chunk, basis in self._sent_bases:
                coefficients = self._zeros(rank, chunk.num_values(side))
                parts = chunk.split(basis.float(), 1 - side), chunk.split(coefficients, side)
                for (tiles, _), directions, target in zip(chunk.batches, *parts, strict=True):
                    differences = self._subtract(tiles, parameters, reference)
                    target.copy_(torch.bmm(directions, differences.mT if tiles[0].is_transposed(side) else differences))
                extremes += coefficients.aminmax()
                self._write(coefficients.view(rank, -1, BLOCK).transpose(0, 1), out[chunk.rows(side)])

        if self._layout.vector_indices:
            differences = self._read_vectors(parameters).sub_(self._read_vectors(reference))
            extremes += differences.aminmax()
            in_turn = differences.roll(-source.num_directions, 1)
            self._write(_resize_stripes(in_turn, rank), out[self._layout.num_tile_rows[side] :])
        return extremes

    def apply(
        self,
        answer: Tensor,
        reference: Sequence[Tensor],
        source: BasisSource,
        *,
        is_probe: bool,
        sent: SentMessage | None = None,
    ) -> BasisSource:
        """Moves a reference by the blocks of an answer, and a sender's parameters too. Returns the next source."""
        side, rank = source.side, answer.shape[1]
        num_tile_rows = self._layout.num_tile_rows[side]
        answer = self._link.to_device([answer])
        sent_bases, self._sent_bases = self._sent_bases, []

        def change_of(sent: SentMessage, mean: Tensor, rows: slice) -> Tensor:
            change = mean - dequantize(self._link.to_device([sent.blocks[rows]])[:, :rank].contiguous(), LOW_RANK_BITS)
            return change if sent.alpha == 1 else change.mul_(sent.alpha)

        with self._in_float32():
            for chunk, stored in sent_bases if sent and sent_bases else self._compute_bases(source, rank):
                basis, mean = stored[:rank].float(), dequantize(answer[chunk.rows(side)], LOW_RANK_BITS)
                if sent is not None:
                    change = _join_stripes(change_of(sent, mean, chunk.rows(side)))
                    _add_products(sent.parameters, chunk, side, basis, change, is_exact=False)
                _add_products(reference, chunk, side, basis, _round_columns(_join_stripes(mean)), is_exact=True)

        if self._layout.vector_indices:
            rows = slice(num_tile_rows, None)
            mean = dequantize(answer[rows], LOW_RANK_BITS)
            self._add_to_vectors(reference, mean, source)
            if sent is not None:
                self._add_to_vectors(sent.parameters, change_of(sent, mean, rows), source)

        if is_probe:  # its one direction would replace all others
            return source
        return BasisSource(1 - side, source.num_directions + rank, answer[:num_tile_rows].clone())

    # ---- bases ----------------------------------------------------------------------------------------------------

    def _compute_bases(self, source: BasisSource, rank: int) -> Iterator[tuple[_Chunk, Tensor]]:
        """Yields the basis of each chunk, float16 [rank, values of the other side].

        Its first rows do not depend on the rank.
        """
        other_side = 1 - source.side
        for chunk in self._cut_into_chunks(rank):
            joined = self._zeros(rank, chunk.num_values(other_side), dtype=torch.float64)
            if source.blocks is not None:
                earlier = dequantize(source.blocks[chunk.rows(other_side), :rank].contiguous(), LOW_RANK_BITS)
                joined.view(rank, -1, BLOCK)[: earlier.shape[1]].copy_(earlier.transpose(0, 1))
                joined.nan_to_num_(posinf=0.0, neginf=0.0)  # a finite scale times its level can overflow

            parts = [*chunk.split(joined, other_side)]
            for directions in parts:
                self._normalize_with_noise(directions, source)
            _orthonormalize(parts)
            yield chunk, joined.mul_(_LEVELS).round_().float().div_(_LEVELS).half()

    def _normalize_with_noise(self, directions: Tensor, source: BasisSource) -> None:
        _, rank, length = directions.shape
        norms = torch.linalg.vector_norm(directions, dim=2, keepdim=True).clamp_(min=_SMALLEST_UNIT)
        noise = self._noise.as_strided((rank, length), (1, 1), source.num_directions % _NOISE_SHIFTS)
        directions.div_(norms).add_(noise, alpha=_NOISE / math.sqrt(length))
        if rank > length:  # the tile has no further directions
            directions[:, length:].zero_()

    def _cut_into_chunks(self, rank: int) -> Iterator[_Chunk]:
        max_values, batches = values_at_a_time(self._device) // 2 // rank, list[_Batch]()
        for batch in self._batches:
            if batches and max(map(_Chunk([batches[0], batch]).num_values, (0, 1))) > max_values:
                yield _Chunk(batches)
                batches = []
            batches.append(batch)
        yield _Chunk(batches)

    # ---- tiles and vectors ----------------------------------------------------------------------------------------

    def _subtract(self, tiles: Sequence[Tile], parameters: Sequence[Tensor], reference: Sequence[Tensor]) -> Tensor:
        """Returns the differences from the reference, [tiles, height, width]."""
        own = [tile.view(parameters).to(self._device) for tile in tiles]
        origins = [tile.view(reference) for tile in tiles]
        if len(tiles) == 1:  # saves a pass over the memory
            return (own[0] - origins[0])[None]
        return torch.stack(own).sub_(torch.stack(origins))

    def _select_vectors(self, tensors: Sequence[Tensor]) -> tuple[JoinedVectors, list[Tensor]]:
        layout = self._layout
        selected = [tensors[index] for index in layout.vector_indices]
        if self._vectors is None:
            begins = PaddedTensors(map(len, selected), BLOCK).padded.begins[:-1]
            self._vectors = JoinedVectors(selected, begins, self._device, max_padding=BLOCK * layout.num_vector_rows)
        return self._vectors, selected

    def _read_vectors(self, tensors: Sequence[Tensor]) -> Tensor:
        joined, selected = self._select_vectors(tensors)
        shape = self._layout.num_vector_rows, self._layout.num_vector_stripes, BLOCK
        return joined.read(selected, range(math.prod(shape))).view(shape)

    def _add_to_vectors(self, tensors: Sequence[Tensor], stripes: Tensor, source: BasisSource) -> None:
        joined, selected = self._select_vectors(tensors)
        change = _resize_stripes(stripes, self._layout.num_vector_stripes).roll(source.num_directions, 1).contiguous()
        joined.add(selected, range(change.numel()), change)

    def _write(self, values: Tensor, out: Tensor) -> None:
        encoded = values.new_empty((*values.shape[:2], block_bytes(LOW_RANK_BITS)), dtype=torch.uint8)
        quantize(values.contiguous(), LOW_RANK_BITS, out=encoded)
        self._link.to_host(encoded, [out])

    def _zeros(self, *shape: int, dtype: torch.dtype = torch.float32) -> Tensor:
        return torch.zeros(shape, dtype=dtype, device=self._device)

    def _in_float32(self) -> contextlib.AbstractContextManager[object]:
        """A loop may take its optimizer's step under autocast."""
        kind = self._device.type
        return torch.autocast(kind, enabled=False) if torch.is_autocast_enabled(kind) else contextlib.nullcontext()


def _group_into_batches(tiles: Sequence[Tile], *, max_size: int) -> Iterator[_Batch]:
    first_rows = 0, 0
    for (shape, _), group in itertools.groupby(tiles, key=lambda tile: (tile.shape, tile.is_flipped)):
        alike, count = [*group], max(1, max_size // math.prod(shape))
        for begin in range(0, len(alike), count):
            yield (batch := _Batch(alike[begin : begin + count], first_rows))
            first_rows = batch.end_row(0), batch.end_row(1)


def _orthonormalize(parts: Sequence[Tensor]) -> None:
    """Does in place what Gram-Schmidt would do to the rows of each [tiles, rank, length], with one factorization."""
    grams = torch.cat([torch.bmm(each, each.mT) for each in parts])
    identity = torch.eye(grams.shape[1], dtype=grams.dtype, device=grams.device)
    factors, _ = torch.linalg.cholesky_ex(grams.add_(identity, alpha=_JITTER))  # `cholesky` would wait for the device
    inverses = torch.linalg.solve_triangular(factors, identity, upper=False)
    for directions, inverse in zip(parts, inverses.split_with_sizes([*map(len, parts)]), strict=True):
        directions.copy_(torch.bmm(inverse, directions))


def _add_products(
    tensors: Sequence[Tensor], chunk: _Chunk, side: int, basis: Tensor, coefficients: Tensor, *, is_exact: bool
) -> None:
    """Adds `B^T c` to each tile.

    Args:
        is_exact: the product must be complete before it is added, which `addmm` does not promise.
    """
    parts = chunk.split(basis, 1 - side), chunk.split(coefficients, side)
    for (tiles, _), directions, values in zip(chunk.batches, *parts, strict=True):
        left, right = (values.mT, directions) if tiles[0].is_transposed(side) else (directions.mT, values)
        targets = [tile.view(tensors) for tile in tiles]
        if len(tiles) == 1 and not is_exact and targets[0].device == basis.device:  # saves a pass over the memory
            targets[0].addmm_(left[0], right[0])
        else:
            pairs = zip(torch.bmm(left, right).unbind(), targets, strict=True)
            torch._foreach_add_(targets, [product.to(target.device) for product, target in pairs])


def _round_columns(coefficients: Tensor) -> Tensor:
    """Rounds each column to small multiples of one power of two."""
    largest = coefficients.abs().amax(dim=0)
    powers_of_two = largest.view(torch.int32).bitwise_and_(_EXPONENT_BITS).view(torch.float32)
    units = powers_of_two.mul_(4 / _LEVELS).clamp_(min=_SMALLEST_UNIT)
    return coefficients.div(units).round_().mul_(units)


def _join_stripes(blocks: Tensor) -> Tensor:
    """Turns [rows, rank, BLOCK] into [rank, values]."""
    return blocks.transpose(0, 1).contiguous().flatten(1)


def _resize_stripes(blocks: Tensor, num_stripes: int) -> Tensor:
    """Drops the last stripes of [rows, stripes, BLOCK], or appends zeros."""
    return torch.constant_pad_nd(blocks, (0, 0, 0, num_stripes - blocks.shape[1]))
