"""The format of a round, which the training process and the network process share.

Each tensor is cut into blocks of 64 values, which fill a table row by row. A column of that table is a *stripe*. A
fragment is a range of stripes, so it touches every layer. Each member averages a range of rows, in any fragment.

A quantized block holds one code for each value, and a scale in bfloat16. The codes stand for evenly spaced levels, of
which zero is one. So rounding never adds more to a value than its own size, however large its neighbours are. The
product of a level and a scale is exact in float32, so all devices decode the same bits.
"""

from __future__ import annotations

import ctypes
import functools
import itertools
import math
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.config.gossip import MAX_FRAGMENTS
from ray_gossip.mixing.bit_budget import LOW_RANK_BITS, MAX_STRIPES, MOMENT_PARTS
from ray_gossip.mixing.spread import SKETCH_SIZE
from ray_gossip.state.tensors.shard import PaddedTensors
from ray_gossip.state.training_state import StateShape
from ray_gossip.swarm.codec.kernel_cache import CACHE
from ray_gossip.swarm.codec.kernels import BLOCK as BLOCK
from ray_gossip.swarm.codec.kernels import (
    FRAGMENT,
    HEADROOM,
    MAX_RESIDUALS,
    MAX_SKETCHED,
    MAX_SPACING,
    ROOT_BITS,
    SAMPLE,
    TINY,
)
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.codec.tiles import TileLayout
from ray_gossip.swarm.protocol.round_plan import MessageFormat, RoundKind

_SCALE_BYTES = 2
_MIN_ROWS = 64  # so that padding adds little, and each member has rows
_MAX_CACHED_MESSAGES = 16
_MAX_SKETCHED_BLOCKS = 1024
_MAX_SCANNED_ITEMS = 2**14  # for more floats than this, numpy checks finiteness faster than the kernel
_BFLOAT16_INFINITY = 0x7F80  # the bits of NaN and of negative numbers are larger
_INTEGERS = {8: torch.int8, 16: torch.int16}


@functools.cache
def block_bytes(bits: int) -> int:
    """Returns the size of a quantized block. With 32 bits it holds the values themselves."""
    return BLOCK * bits // 8 + (_SCALE_BYTES if bits < 32 else 0)


def values_at_a_time(device: torch.device) -> int:
    """Returns how many values to work on at once: the cache holds them, and each operation is worth its call."""
    return 2**18 if device.type == "cpu" else 2**25


def max_message_bytes(size: int, num_tensors: int = 1) -> int:
    """Returns the room for any message of a state with this many elements."""
    return 4 * (size + (MAX_FRAGMENTS + num_tensors) * BLOCK + SKETCH_SIZE + 1 + size // (2 * MOMENT_PARTS) + 1)


def quantize(values: Tensor, bits: int, *, out: Tensor) -> None:
    """Writes float32 [..., BLOCK] to uint8 [..., block_bytes(bits)].

    With four bits or more, the levels span the block. Two bits have the levels -1, 0, 1 and 2, and the sign of their
    scale turns the last toward the larger values. Their thresholds are one root mean square apart, which suits normal
    values, and their scale is fitted by least squares. So the result is never longer than the block, which keeps rounds
    stable if a loop resets values, as pruning does.
    """
    if bits == 32:
        out.view(torch.float32).copy_(values)
        return
    half, codes, scales = 2 ** (bits - 1), out[..., :-_SCALE_BYTES], _scales(out)
    if bits == 2:
        spacing = torch.linalg.vector_norm(values, dim=-1, keepdim=True).div_(math.sqrt(BLOCK))
        spacing.clamp_(TINY, MAX_SPACING).copysign_(values.pow(3).sum(dim=-1, keepdim=True))
        levels = values.div(spacing).add_(1.5).clamp_(0, 3)
        _pack(levels, bits, out=codes)
        levels.floor_().sub_(1)
        squared_length = torch.linalg.vector_norm(levels, dim=-1, keepdim=True).square_().clamp_(min=1)
        torch.div(levels.mul_(values).sum(dim=-1, keepdim=True), squared_length, out=scales)
        return
    largest = values.abs().amax(dim=-1, keepdim=True)
    torch.mul(largest, HEADROOM / (half - 0.5 if bits == 4 else half - 1), out=scales)
    levels = values.div(scales.clamp(min=TINY))
    if bits == 4:
        _pack(levels.add_(half - 0.5), bits, out=codes)
    else:
        codes.view(_INTEGERS[bits]).copy_(levels.round_())


def quantize_without_bias(values: Tensor, random: np.random.Generator, *, out: Tensor) -> None:
    """Is like `quantize` with four bits on the host, but rounds up or down at random, so that errors average out."""
    scales = _scales(out)
    torch.mul(values.abs().amax(dim=-1, keepdim=True), HEADROOM / 7, out=scales)
    offsets = torch.from_numpy(random.random(values.shape, np.float32))
    _pack(offsets.addcdiv_(values, scales.float().clamp_(min=TINY)).add_(7), 4, out=out[..., :-_SCALE_BYTES])


def _pack(positions: Tensor, bits: int, *, out: Tensor) -> None:
    """Rounds down to codes of two or four bits. The first code of a byte is in its lowest bits."""
    # Neighbouring bytes form a word, whose codes move into its lowest byte.
    words = positions.int().byte().view(torch.int16 if bits == 4 else torch.int32)
    words |= words >> (8 - bits)
    if bits == 2:
        words |= words >> 12
    out.copy_(words)


def dequantize(blocks: Tensor, bits: int) -> Tensor:
    """Returns the values of the result of `quantize`. With 32 bits they are a view of it."""
    if bits == 32:
        return blocks.view(torch.float32)
    codes = blocks[..., :-_SCALE_BYTES]
    if bits >= 8:
        levels = codes.view(_INTEGERS[bits]).float()
    elif bits == 2:  # the reverse of `_pack`
        words = codes.int()
        words |= words << 12
        levels = words.bitwise_or_(words << 6).bitwise_and_(0x03030303).view(torch.uint8).float().sub_(1)
    else:
        words = codes.short()
        levels = words.bitwise_or_(words << 4).bitwise_and_(0x0F0F).view(torch.uint8).float().sub_(7)
    return levels.view(*blocks.shape[:-1], BLOCK).mul_(_scales(blocks))


def quantize_gradients(gradients: Tensor, bits: int, *, out: Tensor) -> None:
    """Is like `quantize`, but with 8 or 16 bits it rounds the fourth roots (companding).

    An adaptive optimizer needs the small values of a block as much as the large ones. Eight bits then have an error of
    1 % for the largest, and of 9 % for one that is 10,000 times smaller. Fewer bits have too few levels for that.
    """
    quantize(gradients.abs().sqrt_().sqrt_().copysign_(gradients) if bits in ROOT_BITS else gradients, bits, out=out)


def dequantize_gradients(blocks: Tensor, bits: int) -> Tensor:
    """Undoes `quantize_gradients`. It only multiplies, so all devices get the same bits."""
    values = dequantize(blocks, bits)
    if bits in ROOT_BITS:
        values.mul_(values.abs())
        values.mul_(values.abs())
    return values


def add_residual(gradients: Tensor, residual: Tensor, bits: int) -> None:
    """Adds earlier rounding errors to [..., BLOCK], except those that outweigh their gradients.

    Such an error stems from a spike that the loop has skipped or clipped, or from a weight that it has pruned since.
    With two or four bits, small values get through only as a sum of errors. There, the largest value of the block is
    the limit, except for a zero. A block that shows a spike drops all its errors, because the small ones stem from it
    too.
    """
    limits, errors = gradients.abs(), residual.abs()
    largest = limits.amax(dim=-1, keepdim=True)
    if bits not in ROOT_BITS:
        limits = largest.where(limits > 0, 0)
    is_usual = errors.amax(dim=-1, keepdim=True) < largest * MAX_RESIDUALS[bits]
    gradients.add_(residual.where((errors < limits).logical_and_(is_usual), 0))


def compute_reference_id(*parts: Tensor) -> int:
    """Returns a number that is equal for equal bits of a float32 vector in host memory, however it is cut."""
    return functools.reduce(lambda before, part: zlib.crc32(part.numpy().data, before), parts, 0)


def has_finite_values(encoded: NDArray[np.uint8]) -> bool:
    """Returns whether these bytes decode to finite values: [..., block_bytes], or [..., 2] for second moments."""
    itemsize, kernels = encoded.shape[-1] if encoded.shape[-1] % 4 else 4, CACHE.get()
    is_worth_kernel = itemsize > 4 or encoded.size <= _MAX_SCANNED_ITEMS * itemsize
    if kernels is not None and is_worth_kernel and (data := encoded.data).c_contiguous:
        mask = 0xFFFF if itemsize == 2 else 0x7FFF  # the last two bytes of a float32 are a bfloat16 too
        return bool(kernels.largest_last_word(address_of(data), encoded.size, itemsize, mask) < _BFLOAT16_INFINITY)
    if encoded.shape[-1] == 2:
        return bool(encoded.view(np.uint16).max() < _BFLOAT16_INFINITY)
    if encoded.shape[-1] % 4:
        return bool((encoded.view(np.uint16)[..., -1] & 0x7FFF).max() < _BFLOAT16_INFINITY)
    values = encoded.view(np.float32)
    return math.isfinite(values.min()) and math.isfinite(values.max())  # `isfinite` would allocate a copy


def address_of(buffer: memoryview) -> int:
    """Returns the address of contiguous memory for a kernel. Keep the memory's owner until the kernel has returned."""
    if buffer.readonly or not buffer.nbytes:
        return np.frombuffer(buffer, np.uint8).ctypes.data
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer))  # several times as fast


def _scales(blocks: Tensor) -> Tensor:
    return blocks[..., -_SCALE_BYTES:].view(torch.bfloat16)


class Message(NamedTuple):
    """Views into the bytes that the two processes exchange. An answer has no summary."""

    summary: Tensor  # float32: the parameters' norm, which is not a number unless the state is finite, and their sketch
    others: Tensor  # float32: the rest of the state, such as running statistics
    blocks: Tensor  # uint8 [rows, stripes of the fragment, block_bytes]
    second_moments: Tensor  # bfloat16, which has the range of float32


class SentMessage(NamedTuple):
    """What a member needs to move its parameters by an answer."""

    parameters: Sequence[Tensor]
    format: MessageFormat
    blocks: Tensor
    alpha: float
    # Changes a move in place, given its rows and stripes. Only stripes get it, for outer momentum.
    adjust: Callable[[Tensor, tuple[slice, slice]], None] | None = None


class BlockLayout:
    """Presents the parameters as [num_rows, num_stripes, BLOCK], padded with zeros.

    Args:
        size: elements of the state, of which the first `num_parameters` are quantized.
        num_fragments: the value of `gossip.fragments`. It divides the number of stripes.
        tensor_sizes: of the parameters. Each begins a block, because a block has one scale.
        tensor_shapes: the same tensors, for low-rank messages, whose rows are those of `tiles` instead.
    """

    def __init__(
        self,
        size: int,
        num_parameters: int,
        num_fragments: int = 1,
        tensor_sizes: Sequence[int] = (),
        tensor_shapes: Sequence[Sequence[int]] = (),
    ) -> None:
        self.size = size
        self.num_parameters = num_parameters
        self.tensors = PaddedTensors(tensor_sizes or [num_parameters], BLOCK)
        num_blocks = max(1, self.tensors.padded.size // BLOCK)
        self.num_stripes = num_fragments * max(1, min(MAX_STRIPES, num_blocks // _MIN_ROWS) // num_fragments)
        self.num_rows = math.ceil(num_blocks / self.num_stripes)
        self.row_size = self.num_stripes * BLOCK
        self.tiles = TileLayout(tensor_shapes)
        self._messages: dict[tuple[int, ...], Message] = {}  # a round asks for the same views many times

    @classmethod
    def from_shape(cls, shape: StateShape, num_fragments: int = 1) -> BlockLayout:
        return cls(
            shape.size + shape.num_flags, shape.num_parameters, num_fragments, shape.tensor_sizes, shape.tensor_shapes
        )

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_messages": {}}  # other ranks get the layout, but not the memory

    def blocks_bytes(self, format: MessageFormat) -> int:
        return format.num_rows * format.num_stripes * block_bytes(format.bits)

    def message_bytes(self, format: MessageFormat) -> int:
        num_floats = 1 + SKETCH_SIZE + self.size - self.num_parameters
        num_moments = len(range(*format.second_moments))
        return 4 * num_floats + self.blocks_bytes(format) + 2 * num_moments

    def max_message_bytes(self, bits: int) -> int:
        """Returns the room for any message with these bits."""
        num_floats = 1 + SKETCH_SIZE + self.size - self.num_parameters
        num_moments = self.num_parameters // MOMENT_PARTS + 1
        return 4 * num_floats + self.num_rows * self.num_stripes * block_bytes(bits) + 2 * num_moments

    def whole_format(self, bits: int, kind: RoundKind = "lasting") -> MessageFormat:
        """Returns the format of a message with all parameters."""
        return MessageFormat(kind, bits, self.num_rows, self.num_stripes)

    def can_hold_basis(self, source: BasisSource) -> bool:
        """Returns whether another peer's basis is one of this model."""
        expected = self.tiles.num_tile_rows[1 - source.side], block_bytes(LOW_RANK_BITS)
        return source.blocks is None or source.blocks.shape[::2] == expected

    def message(self, memory: Tensor, format: MessageFormat) -> Message:
        """Returns the message at the beginning of `memory`, uint8."""
        key = memory.data_ptr(), format.bits, format.num_rows, format.num_stripes, len(range(*format.second_moments))
        if (message := self._messages.get(key)) is None:
            if len(self._messages) >= _MAX_CACHED_MESSAGES:
                self._messages.clear()
            message = self._messages[key] = self.split_message(memory, format)
        return message

    @torch.inference_mode(False)  # or rounds outside that mode could not write to the views
    def split_message(self, memory: Tensor, format: MessageFormat) -> Message:
        """Does the same without the cache, which would keep the memory alive."""
        assert len(memory) >= self.message_bytes(format)  # kernels check no bounds
        sizes = [1 + SKETCH_SIZE, self.size - self.num_parameters]
        summary, others = memory[: 4 * sum(sizes)].view(torch.float32).split_with_sizes(sizes)
        end = 4 * sum(sizes) + self.blocks_bytes(format)
        blocks = memory[4 * sum(sizes) : end].view(format.num_rows, format.num_stripes, -1)
        return Message(summary, others, blocks, memory[end : self.message_bytes(format)].view(torch.bfloat16))

    def pack_fragment(self, message: Message, format: MessageFormat) -> bytes:
        """Describes the blocks of a message to a kernel."""
        address = message.blocks.data_ptr()
        return FRAGMENT.pack(address, format.bits, format.first_stripe, format.num_stripes, self.num_stripes)

    def stripe_ranges(self, format: MessageFormat) -> Iterator[tuple[slice, slice]]:
        """Yields the stripes of a fragment, and their positions in its message. It may wrap around the last stripe."""
        first, count = format.first_stripe, format.num_stripes
        before_end = min(count, self.num_stripes - first)
        yield slice(first, first + before_end), slice(0, before_end)
        if before_end < count:
            yield slice(0, count - before_end), slice(before_end, count)

    def select_fragment(self, blocks: Tensor, format: MessageFormat) -> Tensor:
        """Returns a fragment of [rows, stripes, ...], which holds all stripes or a fragment that begins with it."""
        if blocks.shape[1] == format.num_stripes:
            return blocks
        if blocks.shape[1] < self.num_stripes:
            return blocks[:, : format.num_stripes]
        parts = [blocks[:, stripes] for stripes, _ in self.stripe_ranges(format)]
        return torch.cat(parts, dim=1) if parts[1:] else parts[0]


class BlockSketch:
    """A count sketch like `Sketch` that runs on any device, and reads an even sample of a large model's blocks.

    The network process can afford to decode that sample, and so knows how a round changes the sketch.

    Attributes:
        stride: every `stride`-th block is in the sample.
        weights: of the sampled values, float32 [num_sampled, BLOCK].
    """

    def __init__(self, layout: BlockLayout, device: torch.device, *, max_blocks: int = _MAX_SKETCHED_BLOCKS) -> None:
        num_blocks = layout.num_rows * layout.num_stripes
        strides = itertools.count(math.ceil(num_blocks / max_blocks))
        self.stride = next(each for each in strides if math.gcd(each, layout.num_stripes) == 1)  # meets every stripe
        self.num_sampled = math.ceil(num_blocks / self.stride)
        scale = math.sqrt(num_blocks / self.num_sampled)  # from a norm of the sample to that of the model
        signs = np.where(np.random.PCG64(0).random_raw((self.num_sampled, BLOCK)) & 1, scale, -scale)
        self.weights = torch.from_numpy(signs.astype(np.float32)).to(device)

    def pack(self, stride: int) -> bytes:
        """Returns the sample as an argument of a CPU kernel. With a stride of 0 the sample is empty."""
        return SAMPLE.pack(self.weights.data_ptr(), stride, SKETCH_SIZE // BLOCK)

    def __call__(self, sample: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the model's norm and its sketch [SKETCH_SIZE], from the sampled blocks, [num_sampled, BLOCK]."""
        signed = (sample * self.weights).clamp_(-MAX_SKETCHED, MAX_SKETCHED).view(-1)
        padded = torch.constant_pad_nd(signed, (0, -signed.numel() % SKETCH_SIZE))
        return torch.linalg.vector_norm(signed), padded.view(-1, SKETCH_SIZE).sum(dim=0)
