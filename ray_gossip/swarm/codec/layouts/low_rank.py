"""The arithmetic of low-rank rounds, which send the directions in which each matrix moves.

    c_i = round(B (x_i - r))       B: a tile's basis of k orthonormal rows, which all members share
    m = round(mean(c))             the all-reduce
    x_i += alpha B^T (m - c_i)
    r += B^T m
    B = orthonormalize(m)          for the next round, which takes the transposed tile

So each round is one power iteration. The basis costs no bytes, and what it misses stays in `x_i - r`.

Devices round sums differently. So the factors of each product that leads to a reference are rounded to 11 bits. It is
then exact in float32 and in TF32, and only norms and a small factorization need float64. References almost always keep
equal bits. Downloads and the final average check that, and cost more otherwise. Rounds do not need it, because a basis
depends on nothing but one answer.

References:
    Vogels et al., PowerSGD, https://arxiv.org/abs/1905.13727, and Zhang et al., ACP-SGD,
    https://arxiv.org/abs/2306.08881: both compress gradients in this way, and wait for the mean.
"""

from __future__ import annotations

import contextlib
import math
import weakref
from collections.abc import Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from ray_gossip.mixing.bit_budget import LOW_RANK_BITS
from ray_gossip.state.tensors.host_link import HostLink
from ray_gossip.swarm.codec.layouts.tile_batches import Batch, Chunk, ChunkSide, TileBatches
from ray_gossip.swarm.codec.quantization import BLOCK, SentMessage, block_bytes, dequantize, quantize
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.codec.tiles import TileLayout

# Noise gives a tile new directions where its answer has too few, and keeps the basis a smooth function of the answer.
_NOISE = 0.03  # relative to a direction's length; rounding to four bits adds more
_NOISE_SHIFTS = 2**16 + 1
_JITTER = 1e-6  # on the diagonal of a Gram matrix, relative to it, so that its factorization cannot fail
_LEVELS = 2**11  # float16 and TF32 hold all integers up to this one
_NORM = 1900.0  # of a direction before it is rounded to integers. With its noise, it stays below _LEVELS
_INVERSE_NORM = 1e6  # the same for a row of the inverse factor, which has a high part of 11 bits and a low one of 9
_DROPS_LOW_PART = 1.5 * 2**32  # a float32 of this size is a multiple of 2^9
_EXPONENT_BITS = 0x7F800000  # of a float32
_SMALLEST_UNIT = 2.0**-100  # so that no product is denormal


class LowRankCodec:
    """Encodes and applies the blocks of low-rank messages. Only its creation waits for the device.

    Parameters and references are float32 vectors, one for each tensor. Blocks are in host memory.
    """

    def __init__(self, layout: TileLayout, link: HostLink) -> None:
        self._layout = layout
        self._link = link
        self._device = link.device
        self._batches = TileBatches(layout, link.device)
        self._sent_bases: list[tuple[Chunk, Tensor]] = []  # of the round in flight
        self._turns = torch.arange(layout.num_vector_stripes, dtype=torch.int64, device=link.device).repeat(2)
        self._norm = torch.full((), _NORM, dtype=torch.float64, device=link.device)
        self._identity = torch.eye(layout.max_rank, dtype=torch.float64, device=link.device)
        self._constants = weakref.WeakKeyDictionary[ChunkSide, tuple[Tensor, Tensor]]()

        # The raw bits of a generator are the same in all versions of numpy. Each row of noise is a window on them.
        longest = max(max(tile.shape) for tile in layout.tiles) + BLOCK
        random_bits = np.random.PCG64(0).random_raw(_NOISE_SHIFTS + longest + layout.max_rank)
        noise = torch.from_numpy(math.sqrt(3) * ((random_bits >> 11) / 2.0**52 - 1))
        self._noise = noise.bfloat16().float().to(link.device)

    def encode(
        self, parameters: Sequence[Tensor], reference: Sequence[Tensor], source: BasisSource, *, out: Tensor
    ) -> list[Tensor]:
        """Writes the blocks of a message. Returns numbers that are finite only if all parameters are."""
        side, rank, batches = source.side, out.shape[1], self._batches
        with self._in_float32():
            self._sent_bases.clear()  # those of a round that has failed
            self._sent_bases += self._compute_bases(source, rank)

            small = batches.read_small_tensors(parameters).sub_(batches.read_small_tensors(reference))
            extremes, packed = [*small.aminmax()], batches.pack(small)
            stripes = batches.view_vectors(small).index_select(1, self._find_turns(source, rank))
            del small

            for chunk, basis in self._sent_bases:
                coefficients = packed.new_zeros(rank, *chunk.sides[side].shape)
                parts = chunk.split(basis.float(), 1 - side), chunk.split(coefficients.transpose(0, 1), side)
                for batch, directions, target in zip(chunk.batches, *parts, strict=True):
                    differences = self._subtract(batch, parameters, reference, packed)
                    _bmm(directions, differences.mT if side else differences, out=target)

                values = chunk.sides[side].to_rows(coefficients)
                values = torch.cat([values, _pad_stripes(stripes, rank)]) if chunk.is_last else values.contiguous()
                extremes += values.aminmax() if chunk.batches[-1].packed_at is None else ()
                encoded = values.new_empty((len(values), rank, block_bytes(LOW_RANK_BITS)), dtype=torch.uint8)
                quantize(values, LOW_RANK_BITS, out=encoded)
                self._link.to_host(encoded, [out[chunk.rows(side)]])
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
        answer = self._link.to_device([answer])
        sent_bases, self._sent_bases = self._sent_bases, []
        turns = self._find_turns(source, rank)
        reference_move = _Move(self._batches, reference, turns, is_exact=True)
        own_move = _Move(self._batches, sent.parameters if sent else (), turns, is_exact=False)

        with self._in_float32():
            for chunk, stored in sent_bases if sent and sent_bases else self._compute_bases(source, rank):
                rows, basis = chunk.rows(side), stored[:, :rank].float()
                mean = dequantize(answer[rows], LOW_RANK_BITS)
                reference_move.add_rows(chunk, side, basis, mean)
                if sent is not None:
                    own = self._link.to_device([sent.blocks[rows]])[:, :rank].contiguous()
                    change = mean - dequantize(own, LOW_RANK_BITS)
                    own_move.add_rows(chunk, side, basis, change if sent.alpha == 1 else change.mul_(sent.alpha))

        if is_probe:  # its one direction would replace all others
            return source
        blocks = answer[: self._layout.num_tile_rows[side]]
        return BasisSource(1 - side, source.num_directions + rank, blocks.clone() if blocks.is_cpu else blocks)

    def _find_turns(self, source: BasisSource, rank: int) -> Tensor:
        """Returns the stripes of the vectors that a round sends."""
        num_stripes = self._layout.num_vector_stripes
        return self._turns[source.num_directions % max(1, num_stripes) :][: min(rank, num_stripes)]

    def _subtract(
        self, batch: Batch, parameters: Sequence[Tensor], reference: Sequence[Tensor], packed: Tensor
    ) -> Tensor:
        """Returns the differences from the reference, in the shape of the batch."""
        if batch.packed_at is not None:
            return batch.view(packed)
        own = [tile.view(parameters).to(self._device) for tile in batch.tiles]
        origins = [tile.view(reference) for tile in batch.tiles]
        if batch.has_large_tiles:
            differences = packed.new_empty(len(own), *own[0].shape)
            for values, origin, out in zip(own, origins, differences, strict=True):
                torch.sub(values, origin, out=out)
        else:
            differences = torch.stack(own).sub_(torch.stack(origins))
        return differences.mT if batch.tiles[0].is_flipped else differences

    def _in_float32(self) -> contextlib.AbstractContextManager[object]:
        """A loop may take its optimizer's step under autocast."""
        kind = self._device.type
        return torch.autocast(kind, enabled=False) if torch.is_autocast_enabled(kind) else contextlib.nullcontext()

    # ---- bases ----------------------------------------------------------------------------------------------------

    def _compute_bases(self, source: BasisSource, rank: int) -> Iterator[tuple[Chunk, Tensor]]:
        """Yields the basis of each chunk, [tiles, rank, length of the other side], with zeros as padding.

        Its first rows do not depend on the rank. float16 holds it too, and saves memory in a large model.
        """
        chunks = self._batches.cut_into_chunks(rank)
        for chunk in chunks:
            amplitudes, row_levels = self._find_constants(side := chunk.sides[1 - source.side])
            noise = self._noise.as_strided((rank, 1, side.shape[1]), (1, 0, 1), source.num_directions % _NOISE_SHIFTS)
            directions = self._read_directions(source, side, rank).addcmul_(noise, amplitudes).round_()

            levels = self._orthonormalize(directions.transpose(0, 1), row_levels[:, :rank])
            del directions
            out = torch.empty_like(levels, dtype=torch.float16) if len(chunks) > 1 else levels
            yield chunk, torch.mul(levels, 1 / _LEVELS, out=out)

    def _find_constants(self, side: ChunkSide) -> tuple[Tensor, Tensor]:
        """Returns the amplitude of each value's noise, and _LEVELS for each direction that a tile has."""
        if side not in self._constants:
            amplitudes = (_NOISE * _NORM / side.lengths.double().sqrt_()).clamp_(min=1).bfloat16().float()
            has_direction = torch.arange(self._layout.max_rank, device=self._device) < side.lengths
            self._constants[side] = amplitudes * side.is_valid, has_direction.float().mul_(_LEVELS)[..., None]
        return self._constants[side]

    def _read_directions(self, source: BasisSource, side: ChunkSide, rank: int) -> Tensor:
        """Returns those of the latest answer, [rank, tiles, length], each with a norm of about _NORM, or of 0."""
        if source.blocks is None:
            return torch.zeros(rank, *side.shape, dtype=torch.float32, device=self._device)
        earlier = dequantize(source.blocks[side.rows, :rank].contiguous(), LOW_RANK_BITS)
        earlier.nan_to_num_(posinf=0.0, neginf=0.0)  # a finite scale times its level can overflow
        directions = side.to_array(_pad_stripes(earlier, rank)).mul_(side.is_valid)

        norms = torch.linalg.vector_norm(directions, dim=2, keepdim=True, dtype=torch.float64)
        return directions.mul_(_divide_coarsely(self._norm, norms.clamp_(min=_SMALLEST_UNIT)))

    def _orthonormalize(self, directions: Tensor, row_levels: Tensor) -> Tensor:
        """Does what Gram-Schmidt would do to the rows of integers [tiles, rank, length], with one factorization.

        Returns:
            Integers. The norm of each row is its entry of `row_levels`.
        """
        identity = self._identity[: directions.shape[1], : directions.shape[1]]
        grams = torch.add(_bmm(directions, directions.mT), identity, alpha=_JITTER * _NORM**2)
        factors, _ = torch.linalg.cholesky_ex(grams)  # `cholesky` would wait for the device
        inverses = torch.linalg.solve_triangular(factors, identity, upper=False)

        units = _divide_coarsely(torch.linalg.vector_norm(inverses, dim=2, keepdim=True), _INVERSE_NORM)
        whole = torch.div(inverses, units, out=directions.new_empty(inverses.shape)).round_()
        high = whole.add(_DROPS_LOW_PART).sub_(_DROPS_LOW_PART)
        total = _bmm(high, directions).add_(_bmm(whole.sub_(high), directions))
        return total.mul_(units * row_levels).round_()


class _Move:
    """Adds `B^T c` to each tile of some tensors, and the rest of a message's rows to the vectors.

    Args:
        turns: the stripes of the vectors that the message holds.
        is_exact: all devices must get the same bits.
    """

    def __init__(self, batches: TileBatches, tensors: Sequence[Tensor], turns: Tensor, *, is_exact: bool) -> None:
        self._turns = turns
        self._batches = batches
        self._tensors = tensors
        self._is_exact = is_exact
        self._packed: Tensor | None = None

    def add_rows(self, chunk: Chunk, side: int, basis: Tensor, rows: Tensor) -> None:
        """Takes the chunks in their order."""
        if self._packed is None:
            self._packed = rows.new_empty(self._batches.packed_size)
        own = chunk.sides[side]
        num_tile_rows = own.rows.stop - own.rows.start
        tile_rows = rows[:num_tile_rows]
        coefficients = own.to_array(_round_columns(tile_rows) if self._is_exact else tile_rows).transpose(0, 1)

        parts = chunk.split(basis, 1 - side), chunk.split(coefficients, side)
        for batch, directions, values in zip(chunk.batches, *parts, strict=True):
            left, right = (values, directions) if side else (directions, values)
            if batch.packed_at is not None:
                _bmm(left.mT, right, out=batch.view(self._packed))
            else:
                self._add_products(batch, *((right.mT, left) if batch.tiles[0].is_flipped else (left.mT, right)))

        if chunk.is_last:
            self._batches.add_to_small_tensors(self._tensors, rows[num_tile_rows:], self._turns, self._packed)
            self._packed = None

    def _add_products(self, batch: Batch, left: Tensor, right: Tensor) -> None:
        targets = [tile.view(self._tensors) for tile in batch.tiles]
        # `addmm` saves a pass over the memory, but does not promise that the product is complete before it is added.
        if batch.has_large_tiles and not self._is_exact and all(each.device == left.device for each in targets):
            for target, *factors in zip(targets, left, right, strict=True):
                target.addmm_(*factors)
        else:
            pairs = zip(_bmm(left, right).unbind(), targets, strict=True)
            torch._foreach_add_(targets, [product.to(target.device) for product, target in pairs])


def _bmm(left: Tensor, right: Tensor, *, out: Tensor | None = None) -> Tensor:
    """For an outer product on a GPU, `torch.bmm` would build a Triton kernel, which needs a C compiler and seconds."""
    return torch.mul(left, right, out=out) if left.shape[2] == 1 else torch.bmm(left, right, out=out)


def _divide_coarsely(dividend: Tensor, divisor: Tensor | float) -> Tensor:
    """Rounds a quotient of float64 to bfloat16, in which all devices agree."""
    like = divisor if isinstance(divisor, Tensor) else dividend
    return torch.div(dividend, divisor, out=torch.empty_like(like, dtype=torch.bfloat16))


def _round_columns(rows: Tensor) -> Tensor:
    """Rounds [rows, rank, BLOCK] to small multiples of one power of two along the rank."""
    largest = rows.abs().amax(dim=1, keepdim=True)
    powers_of_two = largest.view(torch.int32).bitwise_and_(_EXPONENT_BITS).view(torch.float32)
    powers_of_two.clamp_(_SMALLEST_UNIT * _LEVELS / 4, 1 / _SMALLEST_UNIT)

    # A sum of this size has no bits for less than the unit.
    offset = 1.5 * 2**23 * 4 / _LEVELS
    return rows.add(powers_of_two, alpha=offset).sub_(powers_of_two, alpha=offset)


def _pad_stripes(blocks: Tensor, num_stripes: int) -> Tensor:
    """Appends zeros to [rows, stripes, BLOCK]."""
    num_missing = num_stripes - blocks.shape[1]
    return torch.constant_pad_nd(blocks, (0, 0, 0, num_missing)) if num_missing else blocks
