"""The format of a quantized round, which the training process and the network process share.

The parameters are cut into blocks of 64 values, and the blocks are dealt out to up to 32 *stripes*. A fragment is a
range of stripes, so it touches every layer. Members own rows of blocks, so they own the same ones in every fragment.

A quantized block holds one code for each value, and a scale in bfloat16. The codes stand for evenly spaced levels
around zero. The product of a level and a scale is exact in float32, so all devices decode the same bits.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from ray_gossip.mixing import SKETCH_SIZE
from ray_gossip.protocol.messages import MAX_STRIPES, Encoding

BLOCK = 64  # values that share a scale
MAX_EXTRA_VALUES = MAX_STRIPES * BLOCK + SKETCH_SIZE + 1  # by which a message can exceed the state in float32

_SCALE_BYTES = 2
_MIN_ROWS = 64  # so that padding adds little, and each member has rows
_MAX_SKETCHED_BLOCKS = 1024
_HEADROOM = 1.005  # the scale may be rounded down by 0.4 %, and must not clip even then
_LEVELS_OF_BYTE = ((np.arange(256)[:, None] >> np.arange(0, 8, 2) & 3) - 1.5).astype(np.float32).view("V16").ravel()


def block_bytes(bits: int) -> int:
    """Returns the size of a quantized block. With 32 bits it holds the values themselves."""
    return BLOCK * bits // 8 + (_SCALE_BYTES if bits < 32 else 0)


def quantize(values: Tensor, bits: int, *, out: Tensor) -> None:
    """Writes float32 [..., BLOCK] to uint8 [..., block_bytes(bits)].

    With four bits or more, the levels span the block. Two bits clip large values. Their thresholds are one root mean
    square apart, which suits normal values, and their scale is fitted by least squares. So the result is never longer
    than the block, which keeps rounds stable if a loop resets values, as pruning does.
    """
    if bits == 32:
        out.view(torch.float32).copy_(values)
        return
    half, tiny = 2 ** (bits - 1), torch.finfo(torch.float32).tiny
    if bits == 2:
        spacing = torch.linalg.vector_norm(values, dim=-1, keepdim=True).div_(math.sqrt(BLOCK))
    else:
        spacing = values.abs().amax(dim=-1, keepdim=True).mul_(_HEADROOM / half).bfloat16().float()
    levels = values.div(spacing.clamp(min=tiny)).add_(half).clamp_(0, 2 * half - 1)
    codes = levels.int()
    if bits == 2:
        levels.floor_().sub_(half - 0.5)
        squared_length = torch.linalg.vector_norm(levels, dim=-1, keepdim=True).square_()
        spacing = levels.mul_(values).sum(dim=-1, keepdim=True).div_(squared_length)
    out[..., -_SCALE_BYTES:].view(torch.bfloat16).copy_(spacing)
    if bits < 8:  # neighbouring bytes form a word, whose codes move into its lowest byte
        codes = codes.byte().view(torch.int16 if bits == 4 else torch.int32)
        codes |= codes >> (8 - bits)
        if bits == 2:
            codes |= codes >> 12
    out[..., :-_SCALE_BYTES].view(torch.int16 if bits == 16 else torch.uint8).copy_(codes)


def dequantize(blocks: Tensor, bits: int) -> Tensor:
    """Returns a new tensor with the values of the result of `quantize`."""
    if bits == 32:
        return blocks.view(torch.float32).clone()
    codes = blocks[..., :-_SCALE_BYTES]
    if bits == 2 and blocks.is_cpu:  # one look-up for each byte is faster than five passes
        return torch.from_numpy(_LEVELS_OF_BYTE.take(codes.numpy(), mode="wrap").view(np.float32)).mul_(_scales(blocks))
    if bits == 16:
        codes = codes.view(torch.int16).int().bitwise_and_(0xFFFF)
    elif bits == 4:
        codes = codes.short()
        codes = codes.bitwise_or_(codes << 4).bitwise_and_(0x0F0F).view(torch.uint8)
    elif bits == 2:
        codes = codes.int()
        codes |= codes << 12
        codes = codes.bitwise_or_(codes << 6).bitwise_and_(0x03030303).view(torch.uint8)
    return codes.float().sub_(2 ** (bits - 1) - 0.5).mul_(_scales(blocks))


def has_finite_values(blocks: Tensor, bits: int) -> bool:
    """Returns whether quantized blocks in host memory decode to finite values."""
    numbers = blocks.view(torch.float32) if bits == 32 else _scales(blocks)
    return bool(numbers.sum().isfinite())  # `isfinite` of all would allocate a byte for each


def _scales(blocks: Tensor) -> Tensor:
    return blocks[..., -_SCALE_BYTES:].view(torch.bfloat16).float()


class Message(NamedTuple):
    """Views into the bytes that the two processes exchange. The answer uses only the last two."""

    norm: Tensor  # float32 [1], of the parameters
    sketch: Tensor  # float32 [SKETCH_SIZE], of the parameters
    others: Tensor  # float32: the rest of the state, such as running statistics, or in the answer its change
    blocks: Tensor  # uint8 [rows, stripes of the fragment, block_bytes]


class BlockLayout:
    """Presents the parameters as [num_rows, num_stripes, BLOCK], padded with zeros.

    Args:
        size: elements of the state, of which the first `num_parameters` are quantized.
    """

    def __init__(self, size: int, num_parameters: int) -> None:
        self.size = size
        self.num_parameters = num_parameters
        num_blocks = max(1, math.ceil(num_parameters / BLOCK))
        self.num_stripes = min(MAX_STRIPES, max(1, num_blocks // _MIN_ROWS))
        self.num_rows = math.ceil(num_blocks / self.num_stripes)
        self.shape = (self.num_rows, self.num_stripes, BLOCK)
        self.padded_size = math.prod(self.shape)

    def message_bytes(self, encoding: Encoding) -> int:
        num_floats = 1 + SKETCH_SIZE + self.size - self.num_parameters
        return 4 * num_floats + self.num_rows * encoding.num_stripes * block_bytes(encoding.bits)

    def message(self, memory: Tensor, encoding: Encoding) -> Message:
        """Returns the message at the beginning of `memory`, uint8."""
        sizes = [1, SKETCH_SIZE, self.size - self.num_parameters]
        norm, sketch, others = memory[: 4 * sum(sizes)].view(torch.float32).split_with_sizes(sizes)
        blocks = memory[4 * sum(sizes) : self.message_bytes(encoding)]
        return Message(norm, sketch, others, blocks.view(self.num_rows, encoding.num_stripes, -1))

    def stripe_ranges(self, encoding: Encoding) -> Iterator[tuple[slice, slice]]:
        """Yields the stripes of a fragment, and their positions in its message. It may wrap around the last stripe."""
        first, count = encoding.first_stripe, encoding.num_stripes
        before_end = min(count, self.num_stripes - first)
        yield slice(first, first + before_end), slice(0, before_end)
        if before_end < count:
            yield slice(0, count - before_end), slice(before_end, count)

    def select_fragment(self, blocks: Tensor, encoding: Encoding) -> Tensor:
        """Returns a fragment of [rows, stripes, ...], which holds all stripes or a fragment that begins with it."""
        if blocks.shape[1] < self.num_stripes:
            return blocks[:, : encoding.num_stripes]
        parts = [blocks[:, stripes] for stripes, _ in self.stripe_ranges(encoding)]
        return torch.cat(parts, dim=1) if parts[1:] else parts[0]


def split_rows(rows: range, encoding: Encoding, *, max_values: int) -> list[slice]:
    """Returns ranges of rows in which a fragment has at most `max_values` values."""
    begins = rows[:: max(1, max_values // (encoding.num_stripes * BLOCK))]
    return [slice(begin, end) for begin, end in itertools.pairwise([*begins, rows.stop])]


class BlockSketch:
    """A count sketch like `mixing.Sketch` that runs on any device, and reads an even sample of a large model's blocks.

    The network process can afford to decode that sample, and so knows how a round changes the sketch.

    Attributes:
        stride: every `stride`-th block is in the sample.
    """

    def __init__(self, layout: BlockLayout, device: torch.device) -> None:
        num_blocks = layout.num_rows * layout.num_stripes
        strides = itertools.count(math.ceil(num_blocks / _MAX_SKETCHED_BLOCKS))
        self.stride = next(each for each in strides if math.gcd(each, layout.num_stripes) == 1)  # meets every stripe
        self.num_sampled = math.ceil(num_blocks / self.stride)
        self.scale = math.sqrt(num_blocks / self.num_sampled)  # from a norm of the sample to that of the model
        signs = np.where(np.random.PCG64(0).random_raw((self.num_sampled, BLOCK)) & 1, self.scale, -self.scale)
        self._weights = torch.from_numpy(signs.astype(np.float32)).to(device)

    def __call__(self, sample: Tensor) -> Tensor:
        """Returns the sketch [SKETCH_SIZE] of the sampled blocks, [num_sampled, BLOCK]."""
        signed = (sample * self._weights).view(-1)
        return torch.nn.functional.pad(signed, (0, -len(signed) % SKETCH_SIZE)).view(-1, SKETCH_SIZE).sum(dim=0)
