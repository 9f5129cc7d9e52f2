"""The arithmetic of a slice's owner: it decodes the members' parts, averages them, and encodes the answer.

Quantized parts get `round(mean(q) + e)`, where the *residual* e is what this rounding has left over so far. So the
error is relative to the change that the answer causes. Only stripes keep their meaning between rounds, so other means
are rounded at random.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.state.tensors.device import CPU
from ray_gossip.swarm.codec.kernel_cache import CACHE, Kernels
from ray_gossip.swarm.codec.kernels import FRAGMENT, PART, TINY
from ray_gossip.swarm.codec.quantization import (
    BLOCK,
    add_residual,
    address_of,
    block_bytes,
    dequantize,
    dequantize_gradients,
    quantize,
    quantize_gradients,
    quantize_without_bias,
    values_at_a_time,
)
from ray_gossip.swarm.codec.robust_mean import robust_mean


class MeanTask(NamedTuple):
    """How to average one piece of a slice. The defaults are for values that are not quantized."""

    robust: str  # the value of `gossip.robust`
    weights: Sequence[float] = ()  # of the parts
    part_bits: Sequence[int] = ()
    bits: int = 32  # of the answer
    stripe_ranges: Sequence[tuple[slice, slice]] = ()  # see `BlockLayout`
    residual: NDArray[np.float32] | None = None  # [the task's rows, all stripes, BLOCK]; the task updates it
    has_gradients: bool = False  # see `quantize_gradients` and `add_residual`
    seed: tuple[int, ...] = ()  # if given, the mean is rounded at random


def average(task: MeanTask, parts: Sequence[memoryview], answer: NDArray[np.uint8]) -> Sequence[int]:
    """Writes the answer, and returns the parts that are far from the others. Several threads may call it at once.

    A plain mean is not finite if any part is not.

    Args:
        parts: the members' bytes, with any content. They may be read-only and unaligned.
        answer: contiguous [rows, stripes, block_bytes], or [values, 4] for float32, or [values, 2] for bfloat16.
    """
    kernels = CACHE.get()
    if kernels is None or task.robust != "none" or task.seed:
        return _average_with_torch(task, parts, answer)
    _average_fused(kernels, task, parts, answer)
    return ()


def _average_fused(kernels: Kernels, task: MeanTask, parts: Sequence[memoryview], answer: NDArray[np.uint8]) -> None:
    has_blocks, width, out = answer.ndim == 3, answer.shape[-1], address_of(answer.data)
    length, count, table = answer.size // width, len(parts), b""
    part_bits = task.part_bits if has_blocks else [32] * count
    for part, bits, weight in zip(parts, part_bits, task.weights, strict=True):
        assert part.nbytes == length * (block_bytes(bits) if has_blocks else width)
        table += PART.pack(address_of(part), bits, weight)
    if task.bits == 32 == min(part_bits):
        itemsize = min(width, 4)
        kernels.average_floats(table, count, out, answer.size // itemsize, itemsize)
        return
    assert width == block_bytes(task.bits)
    num_rows, num_stripes, _ = answer.shape
    residual, first_stripe, all_stripes = None, 0, num_stripes
    if task.residual is not None:
        residual = address_of(task.residual.data)
        first_stripe, all_stripes = task.stripe_ranges[0][0].start, task.residual.shape[1]
        assert task.residual.nbytes >= 4 * BLOCK * num_rows * max(all_stripes, num_stripes)
    fragment = FRAGMENT.pack(out, task.bits, first_stripe, num_stripes, all_stripes)
    kernels.average_blocks(table, count, sum(task.weights), fragment, length, residual, task.has_gradients)


def _average_with_torch(task: MeanTask, parts: Sequence[memoryview], answer: NDArray[np.uint8]) -> Sequence[int]:
    *shape, width = answer.shape
    widths = [*map(block_bytes, task.part_bits)] if shape[1:] else [width] * len(parts)
    arrays = [np.frombuffer(part, np.uint8).reshape(*shape, each) for part, each in zip(parts, widths, strict=True)]
    length, row_size = shape[0], len(parts) * (BLOCK * shape[1] if shape[1:] else 1)
    # Twice as many as usual, because most operations see only the mean.
    num_rows = max(1, length if task.robust != "none" else 2 * values_at_a_time(CPU) // row_size)
    outliers: Sequence[int] = ()
    for begin in range(0, length, num_rows):
        rows = slice(begin, begin + num_rows)
        values = _decode([each[rows] for each in arrays], task)
        if task.robust == "none" and width == 2:  # in second moments, 0 is a missing value
            present = _weighted_mean((values != 0).float(), task, torch.float64)
            mean = _weighted_mean(values, task, torch.float64).div_(present.clamp_(min=TINY))
        elif task.robust == "none":
            mean = _weighted_mean(values, task, torch.float64 if task.bits == 32 else torch.float32)
        else:
            mean, outliers = robust_mean(task.robust, values.flatten(1))
            mean = mean.view(values.shape[1:])
        target = torch.from_numpy(answer[rows])
        if task.seed:
            quantize_without_bias(mean, np.random.default_rng([*task.seed, begin]), out=target)
        else:
            residual = None if task.residual is None else torch.from_numpy(task.residual[rows])
            _encode_mean(mean, task, target, residual)
    return outliers


def _decode(parts: Sequence[NDArray[np.uint8]], task: MeanTask) -> Tensor:
    """Returns float32 [members, ...]. It copies the parts, because torch needs aligned and writable memory."""
    if parts[0].ndim == 2:
        dtype = torch.bfloat16 if parts[0].shape[1] == 2 else torch.float32
        return torch.from_numpy(np.stack(parts)).view(dtype).float()
    bits, decode = task.part_bits, dequantize_gradients if task.has_gradients else dequantize
    if len({*bits}) == 1:
        return decode(torch.from_numpy(np.stack(parts)), bits[0])
    return torch.stack([*map(decode, (torch.from_numpy(each.copy()) for each in parts), bits)])


def _weighted_mean(values: Tensor, task: MeanTask, dtype: torch.dtype) -> Tensor:
    """Returns the mean over the members. In float64, equal values stay as they are, and their order has no effect."""
    if {*task.weights} == {1.0}:
        total = values.sum(dim=0, dtype=dtype)
    else:
        total = torch.zeros_like(values[0], dtype=dtype)
        for part, weight in zip(values, task.weights, strict=True):
            total.add_(part, alpha=weight)
    return total.div_(sum(task.weights)).float()


def _encode_mean(mean: Tensor, task: MeanTask, answer: Tensor, residual: Tensor | None) -> None:
    if answer.shape[1:] == (2,):
        answer.view(torch.bfloat16).copy_(mean)
        return
    encode, decode = (quantize_gradients, dequantize_gradients) if task.has_gradients else (quantize, dequantize)
    if residual is None:
        encode(mean, task.bits, out=answer)
        return

    for stripes, positions in task.stripe_ranges:
        if task.has_gradients:
            add_residual(mean[:, positions], residual[:, stripes], task.bits)
        else:
            mean[:, positions].add_(residual[:, stripes])
    encode(mean, task.bits, out=answer)
    rounded = decode(answer, task.bits)
    for stripes, positions in task.stripe_ranges:
        torch.sub(mean[:, positions], rounded[:, positions], out=residual[:, stripes])
