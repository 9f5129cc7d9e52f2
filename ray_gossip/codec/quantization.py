"""The format of a round, which the training process and the network process share.

The parameters are cut into blocks of 64 values, and the blocks are dealt out to *stripes*. A fragment is a range of
stripes, so it touches every layer. Members own rows of blocks, so they own the same ones in every fragment.

A quantized block holds one code for each value, and a scale in bfloat16. The codes stand for evenly spaced levels
around zero. The product of a level and a scale is exact in float32, so all devices decode the same bits.
"""

from __future__ import annotations

import itertools
import math
import zlib
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.config.gossip import MAX_FRAGMENTS
from ray_gossip.mixing import SKETCH_SIZE
from ray_gossip.mixing.bit_budget import MAX_STRIPES
from ray_gossip.protocol.messages import RoundPlan

BLOCK = 64  # values that share a scale
MOMENT_PARTS = 20  # a round carries at most one such part of the second moments

_SCALE_BYTES = 2
_MIN_ROWS = 64  # so that padding adds little, and each member has rows
_MAX_CACHED_MESSAGES = 16
_MAX_SKETCHED_BLOCKS = 1024
_LARGE = 1e15  # the squares of a sample of such values still have a sum in float32
_HEADROOM = 1.005  # the scale may be rounded down by 0.4 %, and must not clip even then
_BFLOAT16_INFINITY = 0x7F80  # the bits of NaN and of negative numbers are larger
_INTEGERS = {8: torch.int8, 16: torch.int16}
_LEVELS_OF_BYTE = ((np.arange(256)[:, None] >> np.arange(0, 8, 2) & 3) - 1.5).astype(np.float32).view("V16").ravel()


def block_bytes(bits: int) -> int:
    """Returns the size of a quantized block. With 32 bits it holds the values themselves."""
    return BLOCK * bits // 8 + (_SCALE_BYTES if bits < 32 else 0)


def values_at_a_time(device: torch.device) -> int:
    """Returns how many values to work on at once: the cache holds them, and each operation is worth its call."""
    return 2**18 if device.type == "cpu" else 2**25


def max_message_bytes(size: int) -> int:
    """Returns the room for any message of a state with this many elements."""
    return 4 * (size + MAX_FRAGMENTS * BLOCK + SKETCH_SIZE + 1 + size // (2 * MOMENT_PARTS) + 1)


def quantize(values: Tensor, bits: int, *, out: Tensor) -> None:
    """Writes float32 [..., BLOCK] to uint8 [..., block_bytes(bits)].

    With four bits or more, the levels span the block. From eight on, zero is one of them, so values that do not train
    stay as they are. Two bits clip large values. Their thresholds are one root mean square apart, which suits normal
    values, and their scale is fitted by least squares. So the result is never longer than the block, which keeps rounds
    stable if a loop resets values, as pruning does.
    """
    if bits == 32:
        out.view(torch.float32).copy_(values)
        return
    half, tiny = 2 ** (bits - 1), torch.finfo(torch.float32).tiny
    if bits >= 8:
        spacing = values.abs().amax(dim=-1, keepdim=True).mul_(_HEADROOM / (half - 1)).bfloat16()
        out[..., -_SCALE_BYTES:].view(torch.bfloat16).copy_(spacing)
        out[..., :-_SCALE_BYTES].view(_INTEGERS[bits]).copy_(values.div(spacing.float().clamp_(min=tiny)).round_())
        return
    if bits == 2:  # the norm of huge values is infinite
        spacing = torch.linalg.vector_norm(values, dim=-1, keepdim=True).div_(math.sqrt(BLOCK)).clamp_(max=2.0**61)
    else:
        spacing = values.abs().amax(dim=-1, keepdim=True).mul_(_HEADROOM / half).bfloat16().float()
    levels = values.div(spacing.clamp(min=tiny)).add_(half).clamp_(0, 2 * half - 1)
    codes = levels.int()
    if bits == 2:
        levels.floor_().sub_(half - 0.5)
        squared_length = torch.linalg.vector_norm(levels, dim=-1, keepdim=True).square_()
        spacing = levels.mul_(values).sum(dim=-1, keepdim=True).div_(squared_length)
    out[..., -_SCALE_BYTES:].view(torch.bfloat16).copy_(spacing)
    # Neighbouring bytes form a word, whose codes move into its lowest byte.
    codes = codes.byte().view(torch.int16 if bits == 4 else torch.int32)
    codes |= codes >> (8 - bits)
    if bits == 2:
        codes |= codes >> 12
    out[..., :-_SCALE_BYTES].copy_(codes)


def dequantize(blocks: Tensor, bits: int) -> Tensor:
    """Returns the values of the result of `quantize`. With 32 bits they are a view of it."""
    if bits == 32:
        return blocks.view(torch.float32)
    codes = blocks[..., :-_SCALE_BYTES]
    if bits == 2 and blocks.is_cpu:  # one look-up for each byte is faster than five passes
        return torch.from_numpy(_LEVELS_OF_BYTE.take(codes.numpy(), mode="wrap").view(np.float32)).mul_(_scales(blocks))
    if bits >= 8:
        return codes.view(_INTEGERS[bits]).float().mul_(_scales(blocks))
    if bits == 4:
        codes = codes.short()
        codes = codes.bitwise_or_(codes << 4).bitwise_and_(0x0F0F).view(torch.uint8)
    else:
        codes = codes.int()
        codes |= codes << 12
        codes = codes.bitwise_or_(codes << 6).bitwise_and_(0x03030303).view(torch.uint8)
    return codes.float().sub_(2 ** (bits - 1) - 0.5).mul_(_scales(blocks))


def decode_change(answer: Tensor, agreed: RoundPlan, sent: Tensor, sent_bits: int) -> Tensor:
    """Returns the way to the group's mean, from the values of an answer and the blocks that were sent."""
    return answer if agreed.is_relative else answer - dequantize(sent, sent_bits)


def compute_reference_id(parameters: Tensor) -> int:
    """Returns a number that is equal for equal bits of float32 [size] in host memory."""
    return zlib.crc32(parameters.numpy().data)


def has_finite_values(encoded: NDArray[np.uint8]) -> bool:
    """Returns whether these bytes decode to finite values: [..., block_bytes], or [..., 2] for second moments."""
    if encoded.shape[-1] == 2:
        return bool(encoded.view(np.uint16).max() < _BFLOAT16_INFINITY)
    if encoded.shape[-1] % 4:
        return bool((encoded.view(np.uint16)[..., -1] & 0x7FFF).max() < _BFLOAT16_INFINITY)
    values = encoded.view(np.float32)
    return math.isfinite(values.min()) and math.isfinite(values.max())  # `isfinite` would allocate a copy


def _scales(blocks: Tensor) -> Tensor:
    return blocks[..., -_SCALE_BYTES:].view(torch.bfloat16).float()


class Message(NamedTuple):
    """Views into the bytes that the two processes exchange. The answer uses only the last three."""

    summary: Tensor  # float32: the parameters' norm, which is not a number unless the state is finite, and their sketch
    others: Tensor  # float32: the rest of the state, such as running statistics
    blocks: Tensor  # uint8 [rows, stripes of the fragment, block_bytes]
    second_moments: Tensor  # bfloat16, which has the range of float32


class BlockLayout:
    """Presents the parameters as [num_rows, num_stripes, BLOCK], padded with zeros.

    Args:
        size: elements of the state, of which the first `num_parameters` are quantized.
        num_fragments: the value of `gossip.fragments`. It divides the number of stripes.
    """

    def __init__(self, size: int, num_parameters: int, num_fragments: int = 1) -> None:
        self.size = size
        self.num_parameters = num_parameters
        num_blocks = max(1, math.ceil(num_parameters / BLOCK))
        self.num_stripes = num_fragments * max(1, min(MAX_STRIPES, num_blocks // _MIN_ROWS) // num_fragments)
        self.num_rows = math.ceil(num_blocks / self.num_stripes)
        self.row_size = self.num_stripes * BLOCK
        self._messages: dict[tuple[int, ...], Message] = {}  # a round asks for the same views many times

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_messages": {}}  # other ranks get the layout, but not the memory

    def message_bytes(self, plan: RoundPlan) -> int:
        num_floats = 1 + SKETCH_SIZE + self.size - self.num_parameters
        num_moments = len(range(*plan.second_moments))
        return 4 * num_floats + self.num_rows * plan.num_stripes * block_bytes(plan.bits) + 2 * num_moments

    def message(self, memory: Tensor, plan: RoundPlan) -> Message:
        """Returns the message at the beginning of `memory`, uint8."""
        key = memory.data_ptr(), plan.bits, plan.num_stripes, len(range(*plan.second_moments))
        if (message := self._messages.get(key)) is None:
            if len(self._messages) >= _MAX_CACHED_MESSAGES:
                self._messages.clear()
            message = self._messages[key] = self._split(memory, plan)
        return message

    @torch.inference_mode(False)  # or rounds outside that mode could not write to the views
    def _split(self, memory: Tensor, plan: RoundPlan) -> Message:
        sizes = [1 + SKETCH_SIZE, self.size - self.num_parameters]
        summary, others = memory[: 4 * sum(sizes)].view(torch.float32).split_with_sizes(sizes)
        end = 4 * sum(sizes) + self.num_rows * plan.num_stripes * block_bytes(plan.bits)
        blocks = memory[4 * sum(sizes) : end].view(self.num_rows, plan.num_stripes, -1)
        return Message(summary, others, blocks, memory[end : self.message_bytes(plan)].view(torch.bfloat16))

    def stripe_ranges(self, plan: RoundPlan) -> Iterator[tuple[slice, slice]]:
        """Yields the stripes of a fragment, and their positions in its message. It may wrap around the last stripe."""
        first, count = plan.first_stripe, plan.num_stripes
        before_end = min(count, self.num_stripes - first)
        yield slice(first, first + before_end), slice(0, before_end)
        if before_end < count:
            yield slice(0, count - before_end), slice(before_end, count)

    def select_fragment(self, blocks: Tensor, plan: RoundPlan) -> Tensor:
        """Returns a fragment of [rows, stripes, ...], which holds all stripes or a fragment that begins with it."""
        if blocks.shape[1] == plan.num_stripes:
            return blocks
        if blocks.shape[1] < self.num_stripes:
            return blocks[:, : plan.num_stripes]
        parts = [blocks[:, stripes] for stripes, _ in self.stripe_ranges(plan)]
        return torch.cat(parts, dim=1) if parts[1:] else parts[0]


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
        scale = math.sqrt(num_blocks / self.num_sampled)  # from a norm of the sample to that of the model
        signs = np.where(np.random.PCG64(0).random_raw((self.num_sampled, BLOCK)) & 1, scale, -scale)
        self._weights = torch.from_numpy(signs.astype(np.float32)).to(device)

    def __call__(self, sample: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the model's norm and its sketch [SKETCH_SIZE], from the sampled blocks, [num_sampled, BLOCK]."""
        signed = (sample * self._weights).clamp_(-_LARGE, _LARGE).view(-1)
        padded = torch.constant_pad_nd(signed, (0, -signed.numel() % SKETCH_SIZE))
        return torch.linalg.vector_norm(signed), padded.view(-1, SKETCH_SIZE).sum(dim=0)
