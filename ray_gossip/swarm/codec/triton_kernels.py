"""The arithmetic of a round as Triton kernels, each of which passes once over all tensors, wherever they lie.

The torch code in `quantization.py`, `codec.py` and `flat_tensors.py` defines and explains what they compute. They
decode the same bits, and move a reference to the same bits. They may round a value at a threshold to the other level.

A *table* has a row for each `Piece` of a tensor, and a program works on one *tile* of a piece. Bit widths, dtypes and
memory formats are branches that a whole program takes, so each kernel is compiled once, and not again when a group
changes its format. Kernels take raw addresses, where 0 stands for None, and check no bounds.

Only `device_kernels.py` imports this module, and only for a model on a GPU.
"""

import inspect
from collections.abc import Callable
from typing import Any

import triton
import triton.language as tl

from ray_gossip.mixing.spread import SKETCH_SIZE
from ray_gossip.state.training_state import MIN_SECOND_MOMENT
from ray_gossip.swarm.codec import kernels, tensor_table

# A fused multiply-add would round once where torch rounds twice.
OPTIONS = {"num_warps": 4, "enable_fp_fusion": False}

# Triton reads a global only if it is a constexpr.
_BLOCK = tl.constexpr(kernels.BLOCK)
_TILE = tl.constexpr(tensor_table.TILE)
_ROWS = tl.constexpr(tensor_table.TILE // kernels.BLOCK)
_SKETCH_SIZE = tl.constexpr(SKETCH_SIZE)
_TINY = tl.constexpr(kernels.TINY)
_MAX_SPACING = tl.constexpr(kernels.MAX_SPACING)
_MAX_SKETCHED = tl.constexpr(kernels.MAX_SKETCHED)
_MIN_SECOND_MOMENT = tl.constexpr(MIN_SECOND_MOMENT)
_INFINITY = tl.constexpr(0x7F800000)  # the bits of a float32

# The columns of a table. `Piece` explains all but the first.
_NUM_COLUMNS = tl.constexpr(1 + len(tensor_table.Piece._fields))
_FIRST_TILE, _PLACE, _LENGTH, _ADDRESS, _START, _SIZE, _CHANNELS, _AREA = map(tl.constexpr, range(8))
_IS_BFLOAT16, _REMAINDER, _IS_STATISTIC, _IS_VARIANCE, _STEP, _BIAS = map(tl.constexpr, range(8, _NUM_COLUMNS.value))


def _kernel(function: Callable[..., None]) -> Any:
    """Keeps Triton from compiling a kernel again when an argument happens to be 1 or a multiple of 16."""
    return triton.jit(function, do_not_specialize=[*inspect.signature(function).parameters])


# ---- kernels ------------------------------------------------------------------------------------------------------


@_kernel
def encode(
    table: tl.int64,
    num_pieces: tl.int32,
    reference: tl.int64,
    all_stripes: tl.int32,
    others: tl.int64,
    blocks: tl.int64,
    bits: tl.int32,
    first_stripe: tl.int32,
    num_stripes: tl.int32,
    scale_factor: tl.float32,
    sample: tl.int64,
    stride: tl.int32,
    has_diverged: tl.int64,
) -> None:
    """Writes the parameters' difference from the reference to a fragment, and copies the rest of the state.

    For `summarize`, it copies every `stride`-th block to `sample`, and sets `has_diverged` unless all is finite.
    """
    piece, first = _find_tile(table, num_pieces)
    block, exists = _blocks_of_tile(piece, first)
    values = _read_tile(piece, first, exists)

    if _column(piece, _IS_STATISTIC) != 0:
        places, is_inside = _places_of_tile(piece, first)
        tl.store(_pointer(others, tl.float32) + places, values, is_inside)
    else:
        target, is_sent = _locate_blocks(blocks, bits, first_stripe, num_stripes, all_stripes, block, exists)
        difference = values - tl.load(_locate_rows(reference, block), (is_sent & (reference != 0))[:, None], 0.0)
        _write_blocks(target, is_sent, difference, bits, scale_factor)
        if stride > 0:
            tl.store(_locate_rows(sample, block // stride), values, (exists & (block % stride == 0))[:, None])

    if tl.max(tl.max(_magnitudes(values), 1), 0) >= _INFINITY:
        tl.store(_pointer(has_diverged, tl.int32), 1)


@_kernel
def summarize(
    summary: tl.int64, sample: tl.int64, weights: tl.int64, num_values: tl.int32, has_diverged: tl.int64
) -> None:
    """Writes the norm and the sketch, as `BlockSketch` does, and clears `has_diverged`.

    One program does it all, because atomic additions would give other bits in each run.
    """
    index = tl.arange(0, 16)[:, None] * _SKETCH_SIZE + tl.arange(0, _SKETCH_SIZE)[None, :]
    sums = tl.zeros((16, _SKETCH_SIZE), tl.float32)
    squares = tl.zeros((16, _SKETCH_SIZE), tl.float32)
    begin = num_values * 0
    while begin < num_values:
        is_inside = begin + index < num_values
        signed = tl.load(_pointer(sample, tl.float32) + begin + index, is_inside, 0.0)
        signed *= tl.load(_pointer(weights, tl.float32) + begin + index, is_inside, 0.0)
        signed = tl.minimum(tl.maximum(signed, -_MAX_SKETCHED), _MAX_SKETCHED)
        sums += signed
        squares += signed * signed
        begin += 16 * _SKETCH_SIZE

    flag = _pointer(has_diverged, tl.int32)
    norm = tl.sqrt_rn(tl.sum(tl.sum(squares, 0), 0)).to(tl.int32, bitcast=True)
    tl.store(_pointer(summary, tl.int32), tl.where(tl.load(flag) != 0, 0x7FC00000, norm))
    tl.store(_pointer(summary, tl.float32) + 1 + tl.arange(0, _SKETCH_SIZE), tl.sum(sums, 0))
    tl.debug_barrier()
    tl.store(flag, 0)


@_kernel
def apply(
    table: tl.int64,
    num_pieces: tl.int32,
    reference: tl.int64,
    all_stripes: tl.int32,
    sent_others: tl.int64,
    sent_blocks: tl.int64,
    sent_bits: tl.int32,
    sent_first_stripe: tl.int32,
    sent_num_stripes: tl.int32,
    others: tl.int64,
    blocks: tl.int64,
    bits: tl.int32,
    first_stripe: tl.int32,
    num_stripes: tl.int32,
    alpha: tl.float32,
) -> None:
    """Moves the reference by an answer, and the state by the answer's difference from the sent message."""
    piece, first = _find_tile(table, num_pieces)
    block, exists = _blocks_of_tile(piece, first)
    source, is_sent = _locate_blocks(blocks, bits, first_stripe, num_stripes, all_stripes, block, exists)
    is_statistic = _column(piece, _IS_STATISTIC) != 0
    is_moved = tl.where(is_statistic, exists, is_sent)
    values = _read_tile(piece, first, is_moved)

    if is_statistic:
        places, is_inside = _places_of_tile(piece, first)
        change = tl.load(_pointer(others, tl.float32) + places, is_inside, 0.0)
        change -= tl.load(_pointer(sent_others, tl.float32) + places, is_inside, 0.0)
    else:
        origin, has_origin = _locate_rows(reference, block), (is_sent & (reference != 0))[:, None]
        before = tl.load(origin, has_origin, 0.0)
        own, _ = _locate_blocks(sent_blocks, sent_bits, sent_first_stripe, sent_num_stripes, all_stripes, block, exists)
        mean = _read_blocks(source, is_sent, bits)
        change = mean - _read_blocks(own, is_sent, sent_bits)
        tl.store(origin, before + mean, has_origin)

    moved = values + change * alpha
    _write_tile(piece, first, is_moved, tl.where((moved < 0) & (_column(piece, _IS_VARIANCE) != 0), values, moved))


@_kernel
def read_second_moments(table: tl.int64, num_pieces: tl.int32, out: tl.int64) -> None:
    """See `TrainingState.read_second_moments`."""
    piece, first = _find_tile(table, num_pieces)
    places, is_inside = _places_of_tile(piece, first)
    unbiased = tl.div_rn(_read_scattered(piece, first, is_inside), _bias_correction(piece))
    rounded = _to_bfloat16(tl.where(unbiased < _MIN_SECOND_MOMENT, _MIN_SECOND_MOMENT, unbiased))
    is_sent = ((rounded & 0x7FFF) < 0x7F80) & (_column(piece, _SIZE) > 0)
    tl.store(_pointer(out, tl.int16) + places, tl.where(is_sent, rounded, 0).to(tl.int16), is_inside)


@_kernel
def update_second_moments(table: tl.int64, num_pieces: tl.int32, sent: tl.int64, mean: tl.int64) -> None:
    """See `TrainingState.update_second_moments`."""
    piece, first = _find_tile(table, num_pieces)
    places, is_inside = _places_of_tile(piece, first)
    target = _from_bfloat16(tl.load(_pointer(mean, tl.int16) + places, is_inside, 0))
    before = _from_bfloat16(tl.load(_pointer(sent, tl.int16) + places, is_inside, 0))

    correction = _bias_correction(piece)
    moved = (target - before) * correction + _read_scattered(piece, first, is_inside)
    lowest = target * (correction * 0.5)
    _write_scattered(piece, first, is_inside, tl.where(moved < lowest, lowest, moved))


@_kernel
def encode_gradients(
    table: tl.int64,
    num_pieces: tl.int32,
    residual: tl.int64,
    blocks: tl.int64,
    bits: tl.int32,
    scale_factor: tl.float32,
    max_residual: tl.float32,
) -> None:
    """Writes the gradients to a message of all stripes, and updates the residual. See `add_residual`."""
    piece, first = _find_tile(table, num_pieces)
    block, exists = _blocks_of_tile(piece, first)
    values = _read_tile(piece, first, exists)
    errors_at, has_errors = _locate_rows(residual, block), (exists & (residual != 0))[:, None]
    errors = tl.load(errors_at, has_errors, 0.0)

    largest = _largest_magnitudes(values)
    limits = tl.where(_has_roots(bits) | (values == 0), tl.abs(values), largest[:, None])
    is_usual = _largest_magnitudes(errors) < largest * max_residual
    values += tl.where((tl.abs(errors) < limits) & is_usual[:, None], errors, 0.0)

    roots = values
    if _has_roots(bits):
        roots = tl.sqrt_rn(tl.sqrt_rn(tl.abs(values)))
        roots = tl.where(values < 0, -roots, roots)
    rounded = _write_blocks(_locate_block(blocks, bits, block), exists, roots, bits, scale_factor)
    tl.store(errors_at, values - _from_roots(rounded, bits), has_errors)


@_kernel
def decode_gradients(table: tl.int64, num_pieces: tl.int32, blocks: tl.int64, bits: tl.int32) -> None:
    """Replaces the gradients by a message of all stripes."""
    piece, first = _find_tile(table, num_pieces)
    block, exists = _blocks_of_tile(piece, first)
    _write_tile(piece, first, exists, _from_roots(_read_blocks(_locate_block(blocks, bits, block), exists, bits), bits))


# ---- tiles of tensors, [_ROWS, _BLOCK] ----------------------------------------------------------------------------


@triton.jit
def _find_tile(table: tl.tensor, num_pieces: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Returns the row of this program's piece, by bisection, and where in that piece its tile begins."""
    rows, tile = _pointer(table, tl.int64), tl.program_id(0)
    low = num_pieces * 0
    high = num_pieces
    while high - low > 1:
        middle = (low + high) >> 1
        is_later = _column(rows + middle * _NUM_COLUMNS, _FIRST_TILE) > tile
        low = tl.where(is_later, low, middle)
        high = tl.where(is_later, middle, high)
    piece = rows + low * _NUM_COLUMNS
    return piece, (tile - _column(piece, _FIRST_TILE)) * _TILE


@triton.jit
def _column(piece: tl.tensor, column: tl.constexpr) -> tl.tensor:
    return tl.load(piece + column).to(tl.int32)


@triton.jit
def _pointer(address: tl.tensor, dtype: tl.constexpr) -> tl.tensor:
    return address.to(tl.int64).to(tl.pointer_type(dtype))


@triton.jit
def _add_offsets(pointers: tl.tensor, offsets: tl.tensor) -> tl.tensor:
    """Returns their sum, with a hint that neighbours in a row lie close. Triton 3.6 would put a warp along a column.

    The hint cannot merge accesses, because the pointers promise no alignment.
    """
    return tl.max_contiguous(pointers + offsets, [1, 2])


@triton.jit
def _indices() -> tl.tensor:
    return tl.arange(0, _ROWS)[:, None] * _BLOCK + tl.arange(0, _BLOCK)[None, :]


@triton.jit
def _blocks_of_tile(piece: tl.tensor, first: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Returns the model's block in each row of a tile, and whether that row belongs to the piece."""
    rows = tl.arange(0, _ROWS)
    first_block = ((tl.load(piece + _PLACE) + first) // _BLOCK).to(tl.int32)
    return first_block + rows, first + rows * _BLOCK < _column(piece, _LENGTH)


@triton.jit
def _places_of_tile(piece: tl.tensor, first: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Returns the position of each value in a vector without padding, and whether it belongs to the piece."""
    return tl.load(piece + _PLACE) + first + _indices(), first + _indices() < _column(piece, _LENGTH)


@triton.jit
def _locate_rows(array: tl.tensor, rows: tl.tensor) -> tl.tensor:
    """Returns pointers to rows of float32 [..., _BLOCK], which torch's allocator has aligned."""
    start = tl.multiple_of(array.to(tl.int64).to(tl.pointer_type(tl.float32)), 16)  # a call would lose the hint
    return start + rows.to(tl.int64)[:, None] * _BLOCK + tl.arange(0, _BLOCK)[None, :]


@triton.jit
def _locate_plain(piece: tl.tensor, first: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Returns the address of a tile, and whether it is whole, aligned and contiguous float32, which is faster."""
    address = tl.load(piece + _ADDRESS) + 4 * (tl.load(piece + _START) + first)
    is_flat_float = (_column(piece, _AREA) == 1) & (_column(piece, _IS_BFLOAT16) == 0)
    return address, is_flat_float & (first + _TILE <= _column(piece, _SIZE)) & ((address & 15) == 0)


@triton.jit
def _locate_scattered(piece: tl.tensor, first: tl.tensor) -> tuple[tl.tensor, tl.tensor, tl.tensor]:
    """Returns the index of each value in row-major order and in memory, and whether the tensor has that value."""
    index = _column(piece, _START) + first + _indices()
    channels, area = _column(piece, _CHANNELS), _column(piece, _AREA)
    offset = index
    if area > 1:
        plane = index // area
        channel = plane % channels
        offset = (plane - channel) * area + (index - plane * area) * channels + channel
    return index, offset, first + _indices() < _column(piece, _SIZE)


@triton.jit
def _read_tile(piece: tl.tensor, first: tl.tensor, is_wanted: tl.tensor) -> tl.tensor:
    """Returns these rows of a tile in float32. All else is 0."""
    address, is_plain = _locate_plain(piece, first)
    if is_plain:
        values = tl.load(_locate_rows(address, tl.arange(0, _ROWS)), is_wanted[:, None], 0.0)
    else:
        values = _read_scattered(piece, first, is_wanted[:, None])
    return values


@triton.jit
def _write_tile(piece: tl.tensor, first: tl.tensor, is_wanted: tl.tensor, values: tl.tensor) -> None:
    address, is_plain = _locate_plain(piece, first)
    if is_plain:
        tl.store(_locate_rows(address, tl.arange(0, _ROWS)), values, is_wanted[:, None])
    else:
        _write_scattered(piece, first, is_wanted[:, None], values)


@triton.jit
def _read_scattered(piece: tl.tensor, first: tl.tensor, is_wanted: tl.tensor) -> tl.tensor:
    index, offset, exists = _locate_scattered(piece, first)
    address, remainders, mask = tl.load(piece + _ADDRESS), tl.load(piece + _REMAINDER), exists & is_wanted
    if _column(piece, _IS_BFLOAT16) != 0:
        values = _from_bfloat16(tl.load(_add_offsets(_pointer(address, tl.int16), offset), mask, 0))
        remainder = tl.load(_pointer(remainders, tl.float32) + index, mask & (remainders != 0), 0.0)
        values += tl.where(tl.abs(remainder) <= tl.abs(values) * 0.0078125, remainder, 0.0)  # bfloat16's eps
    else:
        values = tl.load(_add_offsets(_pointer(address, tl.float32), offset), mask, 0.0)
    return values


@triton.jit
def _write_scattered(piece: tl.tensor, first: tl.tensor, is_wanted: tl.tensor, values: tl.tensor) -> None:
    index, offset, exists = _locate_scattered(piece, first)
    address, remainders, mask = tl.load(piece + _ADDRESS), tl.load(piece + _REMAINDER), exists & is_wanted
    if _column(piece, _IS_BFLOAT16) != 0:
        stored = _to_bfloat16(values)
        tl.store(_add_offsets(_pointer(address, tl.int16), offset), stored.to(tl.int16), mask)
        tl.store(_pointer(remainders, tl.float32) + index, values - _from_bfloat16(stored), mask & (remainders != 0))
    else:
        tl.store(_add_offsets(_pointer(address, tl.float32), offset), values, mask)


@triton.jit
def _bias_correction(piece: tl.tensor) -> tl.tensor:
    step, correction = tl.load(piece + _STEP), _column(piece, _BIAS).to(tl.float32, bitcast=True)
    if step != 0:
        correction = 1 - tl.exp2(correction * tl.maximum(tl.load(_pointer(step, tl.float32)), 1.0))
    return correction


# ---- blocks of messages -------------------------------------------------------------------------------------------


@triton.jit
def _locate_block(blocks: tl.tensor, bits: tl.tensor, index: tl.tensor) -> tl.tensor:
    return blocks + index.to(tl.int64) * (bits * (_BLOCK // 8) + tl.where(bits < 32, 2, 0))


@triton.jit
def _locate_blocks(
    blocks: tl.tensor,
    bits: tl.tensor,
    first_stripe: tl.tensor,
    num_stripes: tl.tensor,
    all_stripes: tl.tensor,
    block: tl.tensor,
    exists: tl.tensor,
) -> tuple[tl.tensor, tl.tensor]:
    """Returns the addresses of the model's blocks in a fragment, and whether it holds them."""
    row = block // all_stripes
    position = block - row * all_stripes - first_stripe
    position = tl.where(position < 0, position + all_stripes, position)
    return _locate_block(blocks, bits, row * num_stripes + position), exists & (position < num_stripes)


@triton.jit
def _read_blocks(addresses: tl.tensor, is_wanted: tl.tensor, bits: tl.tensor) -> tl.tensor:
    """Is like `dequantize`. Other rows are 0."""
    column = tl.arange(0, _BLOCK)[None, :]
    if bits == 32:
        values = tl.load(_pointer(addresses, tl.float32)[:, None] + column, is_wanted[:, None], 0.0)
    else:
        words, half = _pointer(addresses, tl.int16)[:, None], 1 << (bits - 1)
        scales = _from_bfloat16(
            tl.load(_add_offsets(words, bits * (_BLOCK // 16) + column // _BLOCK), is_wanted[:, None], 0)
        )
        packed = tl.load(_add_offsets(words, column * bits >> 4), is_wanted[:, None], 0).to(tl.int32)
        codes = (packed >> (column * bits & 15)) & (2 * half - 1)
        levels = (codes ^ tl.where(bits < 8, 0, half)) - tl.where(bits < 8, half - 1, half)  # wide codes have a sign
        values = levels.to(tl.float32) * scales
    return values


@triton.jit
def _write_blocks(
    addresses: tl.tensor, is_wanted: tl.tensor, values: tl.tensor, bits: tl.tensor, scale_factor: tl.tensor
) -> tl.tensor:
    """Is like `quantize`. Returns the values that the blocks stand for."""
    if bits == 32:
        tl.store(_pointer(addresses, tl.float32)[:, None] + tl.arange(0, _BLOCK)[None, :], values, is_wanted[:, None])
    else:
        if bits == 2:
            spacing = tl.minimum(tl.maximum(tl.sqrt_rn(tl.sum(values * values, 1)) * 0.125, _TINY), _MAX_SPACING)
            spacing = tl.where(tl.sum(values * values * values, 1) < 0, -spacing, spacing)
            scales = tl.zeros((_ROWS,), tl.int32)
        else:
            scales = _to_bfloat16(_largest_magnitudes(values) * scale_factor)
            spacing = tl.maximum(_from_bfloat16(scales), _TINY)
        positions = tl.div_rn(values, spacing[:, None])

        words = _pointer(addresses, tl.int16)
        if bits == 2:
            levels = tl.minimum(tl.maximum(positions + 1.5, 0.0), 3.0).to(tl.int32) - 1
            squared_length = tl.maximum(tl.sum(levels * levels, 1), 1).to(tl.float32)
            scales = _to_bfloat16(tl.div_rn(tl.sum(levels.to(tl.float32) * values, 1), squared_length))
            _write_codes(words, is_wanted, levels + 1, 2)
        elif bits == 4:
            levels = (positions + 7.5).to(tl.int32) - 7
            _write_codes(words, is_wanted, levels + 7, 4)
        else:
            # Adding 1.5 * 2**23 leaves the nearest integer in the low bits.
            levels = (positions + 12582912.0).to(tl.int32, bitcast=True) - 0x4B400000
            if bits == 8:
                _write_codes(words, is_wanted, levels, 8)
            else:
                _write_codes(words, is_wanted, levels, 16)
        tl.store(words + bits * (_BLOCK // 16), scales.to(tl.int16), is_wanted)
        values = levels.to(tl.float32) * _from_bfloat16(scales)[:, None]
    return values


@triton.jit
def _write_codes(words: tl.tensor, is_wanted: tl.tensor, codes: tl.tensor, bits: tl.constexpr) -> None:
    """Packs codes into words of 16 bits, which is all the alignment that a block has."""
    shifted = (codes & ((1 << bits) - 1)) << (tl.arange(0, _BLOCK)[None, :] * bits & 15)
    packed = tl.sum(tl.reshape(shifted, (_ROWS, _BLOCK * bits // 16, 16 // bits)), 2)
    tl.store(words[:, None] + tl.arange(0, _BLOCK * bits // 16)[None, :], packed.to(tl.int16), is_wanted[:, None])


@triton.jit
def _has_roots(bits: tl.tensor) -> tl.tensor:
    return (bits == 8) | (bits == 16)


@triton.jit
def _from_roots(values: tl.tensor, bits: tl.tensor) -> tl.tensor:
    """See `dequantize_gradients`."""
    if _has_roots(bits):
        values *= tl.abs(values)
        values *= tl.abs(values)
    return values


@triton.jit
def _magnitudes(values: tl.tensor) -> tl.tensor:
    """Returns the bits of the absolute values. Their maximum keeps a NaN, which that of floats would skip."""
    return values.to(tl.int32, bitcast=True) & 0x7FFFFFFF


@triton.jit
def _largest_magnitudes(values: tl.tensor) -> tl.tensor:
    return tl.max(_magnitudes(values), 1).to(tl.float32, bitcast=True)


@triton.jit
def _to_bfloat16(values: tl.tensor) -> tl.tensor:
    """Returns its bits in an int32, rounded to nearest even. GPUs before Ampere have no instruction for that."""
    word = values.to(tl.int32, bitcast=True)
    return tl.where(values == values, (word + 0x7FFF + ((word >> 16) & 1)) >> 16, 0x7FC0)


@triton.jit
def _from_bfloat16(word: tl.tensor) -> tl.tensor:
    return (word.to(tl.int32) << 16).to(tl.float32, bitcast=True)
