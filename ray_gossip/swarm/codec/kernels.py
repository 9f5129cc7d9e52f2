"""The arithmetic of a round as CPU kernels, each of which passes over memory once, a block at a time.

The torch code in `quantization.py`, `codec.py` and `slice_mean.py` defines and explains what they compute. They decode
the same bits, and move a reference to the same bits. They may round a value at a threshold to the other level.

`swarm/codec/vector_ir.py` traces them, and `kernel_cache.py` compiles them. They take raw addresses, where 0 stands for
None, and check no bounds. No address depends on the content of a message.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from ray_gossip.swarm.codec import vector_ir as ir
from ray_gossip.swarm.codec.vector_ir import Value, Variable, load, loop, store, switch, when

BLOCK = 64  # values that share a scale
HEADROOM = 1.005  # the scale may be rounded down by 0.4 %, and must not clip even then
TINY = 2.0**-126  # the smallest normal float32
MAX_SPACING = 2.0**61  # between two-bit levels; it caps the norm of a block, which can overflow to infinity
ROOT_BITS = (8, 16)  # see `quantize_gradients`
# By bits: the largest residual of a block, relative to its largest gradient. That is about eight usual ones.
MAX_RESIDUALS = {2: 8.0, 4: 2.0**-1, 8: 2.0**-3, 16: 2.0**-11, 32: 0.0}
MAX_SKETCHED = 1e15  # the squares of a sample of such values still have a sum in float32

# Arguments that are packed into bytes. A table is a sequence of PIECE or PART.
PIECE = struct.Struct("4qd")  # see `_Piece`
PART = struct.Struct("2qd")  # a member's address, bits and weight
FRAGMENT = struct.Struct("5q")  # see `_Fragment`
SAMPLE = struct.Struct("3q")  # see `_Sketch`

# The annotations of a kernel give its signature in C.
Address = Value
Int = Value
Float = Value

_WIDTHS = (4, 2, 8, 16, 32)  # the most common first
_FLOATS = 4 * BLOCK  # bytes of a block of float32
_LANES = 8  # a running sum stays this wide, because adding within a register is slow
_TILE = 16  # blocks
_SLOT = _FLOATS + 64  # bytes for each block of a tile, in whole cache lines
_AHEAD = 2048  # bytes by which prefetching leads


class _Piece(NamedTuple):
    """Contiguous float32 that form the range from `begin` to `end` of a vector. A parameter begins a block."""

    address: Value
    begin: Value
    end: Value
    tensor: Value  # the index of a parameter, or -1
    correction: Value  # of the bias of second moments

    def locate(self, block: Value) -> Value:
        return self.address + block * _FLOATS - self.begin * 4

    def masks(self, block: Value) -> Iterator[Value | None]:
        """Emits two branches: yields None for a whole block, then a mask of the valid values for the last block."""
        count = self.end - block * BLOCK
        for is_partial in switch(count < BLOCK, (0, 1)):
            yield ir.constant(range(BLOCK), "i32") < count.to("i32") if is_partial else None


class _Fragment:
    """The blocks of a message; see `BlockLayout`."""

    def __init__(self, packed: Address) -> None:
        self.address, self.bits, self.first_stripe, self.num_stripes, self.all_stripes = _integers(packed, 5)

    def locate(self, block: Value) -> Value:
        """Returns the address of a block of the model, or 0 if the fragment lacks it."""
        address = Variable(self.address + block * _block_bytes(self.bits))
        with when(self.num_stripes < self.all_stripes):
            position = (block + self.all_stripes - self.first_stripe) % self.all_stripes
            index = block // self.all_stripes * self.num_stripes + position
            address.value = ir.where(position < self.num_stripes, self.address + index * _block_bytes(self.bits), 0)
        return address.value

    def model_block(self, index: Value) -> Value:
        """Returns which block of the model is at this index of the fragment."""
        block = Variable(index)
        with when(self.num_stripes < self.all_stripes):
            stripe = (index % self.num_stripes + self.first_stripe) % self.all_stripes
            block.value = index // self.num_stripes * self.all_stripes + stripe
        return block.value

    def read(self, block: Value) -> Value:
        """Returns the values of a block of the model, or zeros if the fragment lacks it."""
        address, values = self.locate(block), _zeros(BLOCK)
        for bits in switch(ir.where(address > 0, self.bits, 0), _WIDTHS):
            levels, scale = _read_levels(address, bits)
            values.value = levels * scale
        return values.value


@dataclass
class _Tile:
    """A range of blocks, each with scratch memory for its values and for a spare number."""

    first: Value
    end: Value
    scratch: Value

    def __iter__(self) -> Iterator[tuple[Value, Value, Value]]:
        for block in loop(self.first, self.end):
            slot = self.scratch + (block - self.first) * _SLOT
            yield block, slot, slot + _FLOATS


class _Sketch:
    """Sums sampled blocks into `out`, as `BlockSketch` does."""

    def __init__(self, sample: Address, out: Address) -> None:
        self._weights, self.stride, self._num_blocks = _integers(sample, 3)
        self._out = out
        self._squares = _zeros(_LANES)
        for block in loop(0, self._num_blocks):
            store(out + block * _FLOATS, ir.constant([0] * BLOCK))

    def add(self, position: Value, values: Value) -> None:
        signed = values * _floats(self._weights + position * _FLOATS)
        signed = ir.minimum(ir.constant(MAX_SKETCHED), ir.maximum(ir.constant(-MAX_SKETCHED), signed))
        self._squares.value += _dot(signed, signed)
        target = self._out + position % self._num_blocks * _FLOATS
        store(target, _floats(target) + signed)

    def norm(self) -> Value:
        return ir.call("sqrt", self._squares.value.sum())


def encode(table: Address, count: Int, reference: Address, out: Address, summary: Address, sample: Address) -> None:
    """Writes the parameters' difference from the reference to a fragment. A sample with a stride of 0 is empty."""
    message, sketch = _Fragment(out), _Sketch(sample, summary + 4)
    zero_if_finite = _zeros(_LANES)
    for piece in _pieces(table, count):
        for block in _blocks(piece.begin, piece.end):
            target, values = message.locate(block), _zeros(BLOCK)
            for mask in piece.masks(block):
                values.value = _stream(piece.locate(block), mask)
            zero_if_finite.value += _dot(values.value, ir.constant([0] * BLOCK))
            with when(sketch.stride > 0), when((block % sketch.stride).equals(0)):
                sketch.add(block // sketch.stride, values.value)
            for bits in switch(ir.where(target > 0, message.bits, 0), _WIDTHS):
                difference = values.value - _stream(reference + block * _FLOATS)
                _write_block(target, difference, _choose_spacing(difference, bits), bits)
    store(summary, sketch.norm() + zero_if_finite.value.sum())


def apply(table: Address, count: Int, reference: Address, sent: Address, answer: Address, alpha: Float) -> None:
    """Moves the reference by the fragment `answer`, and the parameters by its difference from the fragment `sent`."""
    own, received = _Fragment(sent), _Fragment(answer)
    for piece in _pieces(table, count):
        for block in _blocks(piece.begin, piece.end):
            with when(received.locate(block) > 0):
                mean = received.read(block)
                delta = (mean - own.read(block)) * alpha
                store(reference + block * _FLOATS, _stream(reference + block * _FLOATS) + mean)
                with when(piece.tensor >= 0):  # the padding stays zero
                    for mask in piece.masks(block):
                        store(piece.locate(block), _stream(piece.locate(block), mask) + delta, mask)


def encode_gradients(table: Address, count: Int, residual: Address, out: Address) -> None:
    """Writes the gradients to a fragment of all stripes, and updates the residual. A piece without address is 0."""
    message = _Fragment(out)
    for bits in switch(message.bits, _WIDTHS):
        for piece in _pieces(table, count):
            for block in _blocks(piece.begin, piece.end):
                target, values = _locate_block(message.address, block, bits), _zeros(BLOCK)
                with when(piece.address > 0):
                    for mask in piece.masks(block):
                        values.value = _stream(piece.locate(block), mask)
                if bits < 32:
                    values.value += _small_residual(values.value, _stream(residual + block * _FLOATS), bits)
                roots = _to_roots(values.value, bits)
                _write_block(target, roots, _choose_spacing(roots, bits), bits)
                if bits < 32:
                    store(residual + block * _FLOATS, values.value - _read_gradients(target, bits))


def decode_gradients(table: Address, count: Int, answer: Address) -> None:
    """Replaces the gradients by a fragment of all stripes. It skips a piece without address."""
    received = _Fragment(answer)
    for piece in _pieces(table, count):
        for bits in switch(ir.where(piece.address > 0, received.bits, 0), _WIDTHS):
            for block in _blocks(piece.begin, piece.end):
                mean = _read_gradients(_locate_block(received.address, block, bits), bits)
                _prefetch_block(piece.locate(block) + _AHEAD)
                for mask in piece.masks(block):
                    store(piece.locate(block), mean, mask)


def read_statistics(table: Address, count: Int, out: Address, summary: Address) -> None:
    """Copies the rest of the state, and makes the summary's norm NaN unless that rest is finite."""
    for piece in _pieces(table, count):
        for index, size in _runs(piece.end - piece.begin):
            values = load(piece.address + index * 4, "float", size)
            store(out + (piece.begin + index) * 4, values)
            store(summary, load(summary) + (values * 0).sum())


def update_statistics(table: Address, count: Int, sent: Address, mean: Address, alpha: Float) -> None:
    for piece in _pieces(table, count):
        for index, size in _runs(piece.end - piece.begin):
            before, target = (load(each + (piece.begin + index) * 4, "float", size) for each in (sent, mean))
            store(piece.address + index * 4, load(piece.address + index * 4, "float", size) + (target - before) * alpha)


def read_second_moments(table: Address, count: Int, out: Address, lowest: Float) -> None:
    """See `TrainingState.read_second_moments`."""
    for piece in _pieces(table, count):
        for index, size in _runs(piece.end - piece.begin):
            unbiased = load(piece.address + index * 4, "float", size) / piece.correction
            rounded = _to_bfloat16(ir.maximum(lowest, unbiased))
            store(out + (piece.begin + index) * 2, ir.where(rounded & 0x7FFF < 0x7F80, rounded, 0))


def update_second_moments(table: Address, count: Int, sent: Address, mean: Address) -> None:
    """See `TrainingState.update_second_moments`."""
    for piece in _pieces(table, count):
        for index, size in _runs(piece.end - piece.begin):
            before, target = (_load_bfloat16(each + (piece.begin + index) * 2, size) for each in (sent, mean))
            moved = (target - before) * piece.correction + load(piece.address + index * 4, "float", size)
            store(piece.address + index * 4, ir.maximum(target * (piece.correction / 2), moved))


def average_blocks(
    table: Address, count: Int, divisor: Float, out: Address, num_blocks: Int, residual: Address, has_gradients: Int
) -> None:
    """Writes the mean of the parts to a fragment.

    It makes several short passes over a tile of blocks. Most end in a long chain of dependent instructions, which the
    processor overlaps with the next block. One long pass would wait for each chain, and run out of registers.
    """
    answer, scratch, inverse = _Fragment(out), ir.allocate(_TILE * _SLOT), ir.constant(1) / divisor
    for first in loop(0, num_blocks, _TILE):
        tile = _Tile(first, ir.minimum(first + _TILE, num_blocks), scratch)
        _sum_parts(table, count, tile, has_gradients)
        for bits in switch(answer.bits, _WIDTHS):
            for block, total, spare in tile:
                values = Variable(_floats(total) * inverse)
                with when(residual > 0):
                    _prefetch_block(residual + answer.model_block(block + _TILE) * _FLOATS)
                    errors = Variable(_floats(residual + answer.model_block(block) * _FLOATS))
                    with when(has_gradients > 0):
                        errors.value = _small_residual(values.value, errors.value, bits)
                    values.value += errors.value
                    store(residual + answer.model_block(block) * _FLOATS, values.value)
                with when(has_gradients > 0):
                    values.value = _to_roots(values.value, bits)
                store(total, values.value)
                store(spare, _choose_spacing(values.value, bits))
            for block, mean, spacing in tile:
                _write_block(_locate_block(answer.address, block, bits), _floats(mean), load(spacing), bits)
            with when(residual > 0):
                for block, _, _ in tile:
                    target = residual + answer.model_block(block) * _FLOATS
                    _add_block(target, _locate_block(answer.address, block, bits), bits, ir.constant(-1), has_gradients)


def average_floats(table: Address, count: Int, out: Address, length: Int, itemsize: Int) -> None:
    """Writes the mean of parts of float32, or of second moments, in which 0 is a missing value. It sums in float64."""
    weights = Variable(ir.constant(0, "double"))
    for _, _, weight in _parts(table, count):
        weights.value += weight
    inverse = ir.constant(1, "double") / weights.value
    for width in switch(itemsize, (2, 4)):
        for index, size in _runs(length):
            total, present = (Variable(ir.constant(0, "double").take([0] * size)) for _ in range(2))
            for address, _, weight in _parts(table, count):
                source = address + index * width
                values = load(source, "float", size) if width == 4 else _load_bfloat16(source, size)
                total.value += values.to("double") * weight
                present.value = ir.where(values.equals(0), present.value, present.value + weight)
            mean = (total.value * inverse if width == 4 else total.value / ir.maximum(present.value, TINY)).to("float")
            store(out + index * width, mean if width == 4 else _to_bfloat16(mean))


def sketch_change(sent: Address, answer: Address, sample: Address, num_sampled: Int, out: Address) -> Value:
    """Writes a sketch of the difference between two fragments, and returns the norm of that difference."""
    own, received, sketch = _Fragment(sent), _Fragment(answer), _Sketch(sample, out)
    for position in loop(0, num_sampled):
        block = position * sketch.stride
        with when(received.locate(block) > 0):
            sketch.add(position, received.read(block) - own.read(block))
    return sketch.norm()


def largest_last_word(items: Address, num_bytes: Int, itemsize: Int, mask: Int) -> Value:
    """Returns the maximum of the masked last 16 bits of each item."""
    largest = Variable(ir.constant(0, "i64"))
    for address in loop(items + itemsize - 2, items + num_bytes, itemsize):
        largest.value = ir.maximum(load(address, "i16").to("i64") & mask, largest.value)
    return largest.value.to("float")


KERNELS: list[Callable[..., Value | None]] = [
    *(encode, read_statistics, read_second_moments),
    *(average_blocks, average_floats, largest_last_word, sketch_change),
    *(apply, update_statistics, update_second_moments),
    *(encode_gradients, decode_gradients),
]


def _sum_parts(table: Address, count: Int, tile: _Tile, has_gradients: Int) -> None:
    """Writes the weighted sum of each block."""
    for _, total, _ in tile:
        store(total, ir.constant([0] * BLOCK))
    for address, part_bits, precise_weight in _parts(table, count):
        weight = precise_weight.to("float")
        for bits in switch(part_bits, _WIDTHS):
            for block, total, _ in tile:
                ir.prefetch(_locate_block(address, block + _TILE, bits))
                _add_block(total, _locate_block(address, block, bits), bits, weight, has_gradients)


def _add_block(total: Value, address: Value, bits: int, weight: Value, has_gradients: Int) -> None:
    """Adds a multiple of a quantized block to the floats at `total`."""
    for has_roots in switch(has_gradients, (0, 1)) if bits in ROOT_BITS else [0]:
        levels, scale = (_read_gradients(address, bits), ir.constant(1)) if has_roots else _read_levels(address, bits)
        store(total, ir.call("fmuladd", levels, scale * weight, _floats(total)))


def _to_roots(gradients: Value, bits: int) -> Value:
    if bits not in ROOT_BITS:
        return gradients
    return ir.call("copysign", ir.call("sqrt", ir.call("sqrt", ir.call("fabs", gradients))), gradients)


def _read_gradients(address: Value, bits: int) -> Value:
    levels, scale = _read_levels(address, bits)
    values = levels * scale
    if bits in ROOT_BITS:
        values *= ir.call("fabs", values)
        values *= ir.call("fabs", values)
    return values


def _read_levels(address: Value, bits: int) -> tuple[Value, Value]:
    """Returns the levels of a quantized block, and its scale."""
    if bits == 32:
        return _floats(address), ir.constant(1)
    scale = _load_bfloat16(address + BLOCK * bits // 8)
    if bits >= 8:
        return load(address, f"i{bits}", BLOCK).to("float"), scale
    offsets = range(0, BLOCK * bits, bits)
    words = load(address, "i32", BLOCK * bits // 32).take([each // 32 for each in offsets])
    codes = (words >> ir.constant([each % 32 for each in offsets], "i32")) & (2**bits - 1)
    return codes.to("float") - (2 ** (bits - 1) - 1), scale


def _magnitudes(values: Value) -> Value:
    """Returns the bits of the absolute values. As integers they keep their order, and NaN is the largest."""
    return values.view("i32") & 0x7FFFFFFF


def _small_residual(gradients: Value, residual: Value, bits: int) -> Value:
    """Returns what `add_residual` adds."""
    limits, errors = _magnitudes(gradients), _magnitudes(residual)
    largest = limits.reduce(ir.maximum)
    if bits not in ROOT_BITS:
        limits = ir.where(limits.equals(0), limits, largest)
    is_usual = errors.reduce(ir.maximum).view("float") < largest.view("float") * MAX_RESIDUALS[bits]
    return ir.where(is_usual, ir.where(errors < limits, residual, 0), 0)


def _choose_spacing(values: Value, bits: int) -> Value:
    """Returns the distance between the thresholds of a block."""
    if bits == 2:
        return ir.minimum(ir.call("sqrt", _dot(values, values).sum() / BLOCK), MAX_SPACING)
    largest = _magnitudes(values).reduce(ir.maximum).view("float")
    return _from_bfloat16(_to_bfloat16(largest * (HEADROOM / (7.5 if bits == 4 else 2 ** (bits - 1) - 1))))


def _write_block(address: Value, values: Value, spacing: Value, bits: int) -> None:
    if bits == 32:
        store(address, values)
        return
    half, inverse, scale = 2 ** (bits - 1), ir.constant(1) / ir.maximum(spacing, TINY), spacing
    if bits >= 8:
        shifted = ir.call("fmuladd", values, inverse, 1.5 * 2**23)  # leaves the nearest integer in the low bits
        store(address, shifted.view("i32").to(f"i{bits}"))
    else:
        if bits == 2:
            inverse = ir.where(_dot(values * values, values).sum() < 0, inverse * -1, inverse)
        positions = ir.call("fmuladd", values, inverse, half - 0.5)
        codes = (ir.minimum(ir.maximum(positions, 0.5), 3) if bits == 2 else positions).to("i32")
        packed = ir.call("smin", ir.call("smax", codes, 0), 255).to("i8")  # processors narrow with saturation
        for width in range(bits, 5, 2):  # neighbouring bytes merge
            pairs = packed.view("i16")
            packed = (pairs | (pairs >> (8 - width))).to("i8")
        store(address, packed)
    if bits == 2:
        levels = codes.to("float") - 1
        scale = _from_bfloat16(_to_bfloat16(_dot(levels, values).sum() / ir.maximum(_dot(levels, levels).sum(), 1)))
    store(address + BLOCK * bits // 8, (scale.view("i32") >> 16).to("i16"))


def _to_bfloat16(values: Value) -> Value:
    """Rounds to the nearest, and ties to even. The carry could turn NaN into zero."""
    bits = values.view("i32")
    return ir.where(values.equals(values), (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16, 0x7FC0).to("i16")


def _from_bfloat16(bits: Value) -> Value:
    return (bits.to("i32") << 16).view("float")


def _load_bfloat16(address: Value, size: int = 1) -> Value:
    return _from_bfloat16(load(address, "i16", size))


def _dot(left: Value, right: Value) -> Value:
    """Returns _LANES numbers whose sum is the dot product of two blocks."""
    first, *others = (range(begin, begin + 2 * _LANES) for begin in range(0, BLOCK, 2 * _LANES))
    total = left.take(first) * right.take(first)
    for lanes in others:
        total = ir.call("fmuladd", left.take(lanes), right.take(lanes), total)
    return total.sum(_LANES)


def _pieces(table: Address, count: Int) -> Iterator[_Piece]:
    for row in loop(table, table + count * PIECE.size, PIECE.size):
        address, begin, end, tensor = _integers(row, 4)
        yield _Piece(address, begin, end, tensor, load(row + 32, "double").to("float"))


def _parts(table: Address, count: Int) -> Iterator[list[Value]]:
    for row in loop(table, table + count * PART.size, PART.size):
        yield [*_integers(row, 2), load(row + 16, "double")]


def _blocks(begin: Value, end: Value) -> Iterator[Value]:
    return loop(begin // BLOCK, (end + BLOCK - 1) // BLOCK)


def _runs(length: Value) -> Iterator[tuple[Value, int]]:
    """Loops over a range in vectors, and over its rest in single values. Yields their index and size."""
    size = 2 * _LANES
    yield from ((index, size) for index in loop(0, length - length % size, size))
    yield from ((index, 1) for index in loop(length - length % size, length))


def _block_bytes(bits: Value) -> Value:
    return ir.where(bits < 32, bits * (BLOCK // 8) + 2, _FLOATS)


def _locate_block(first: Value, index: Value, bits: int) -> Value:
    return first + index * _block_bytes(ir.constant(bits, "i64"))


def _floats(address: Value, mask: Value | None = None) -> Value:
    return load(address, "float", BLOCK, mask)


def _stream(address: Value, mask: Value | None = None) -> Value:
    """Reads a block, and asks for a later one, because the processor's own prefetcher stops at each page."""
    _prefetch_block(address + _AHEAD)
    return _floats(address, mask)


def _prefetch_block(address: Value) -> None:
    for offset in range(0, _FLOATS, 64):
        ir.prefetch(address + offset)


def _integers(address: Value, count: int) -> list[Value]:
    return [load(address + 8 * index, "i64") for index in range(count)]


def _zeros(size: int) -> Variable:
    return Variable(ir.constant([0] * size))
