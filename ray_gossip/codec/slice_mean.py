"""The arithmetic of a slice's owner: it decodes the members' parts, averages and rescales them, and encodes the answer.

A lasting group gets `round(mean(q) + e)`, where the *residual* e is what this rounding has left over so far. In any
other group, member i gets `round(mean(q) - q_i)`. Either way, the error is relative to the change that the answer
causes. The same code runs in threads of the network process, and on the peer's accelerator (`device_mean.py`).
"""

from __future__ import annotations

import math
import threading
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from ray_gossip.codec.quantization import BLOCK, dequantize, quantize, values_at_a_time
from ray_gossip.codec.robust_mean import robust_mean


class Residual(NamedTuple):
    """Names the residual of a group, and the rows of it that a task uses."""

    key: int
    shape: tuple[int, int, int]  # the owner's rows, all stripes, BLOCK
    kept_keys: frozenset[int]  # of this peer's other groups; all further residuals are dropped
    first_row: int = 0


class MeanTask(NamedTuple):
    """How to average one block of an all-reduce. The defaults are for float32 and bfloat16."""

    robust: str  # the value of `gossip.robust`
    weights: Sequence[float] = ()  # of the parts
    part_bits: Sequence[int] = ()
    bits: int = 32  # of the answer
    is_relative: bool = False  # see `RoundPlan`
    num_listeners: int = 0  # further members, whose updates count as zero
    stripe_ranges: Sequence[tuple[slice, slice]] = ()  # see `BlockLayout`
    residual: Residual | None = None
    # For the rescaled mean, in quantized blocks from the task's first one on:
    plain: Sequence[slice] = ()  # those that keep the plain mean
    sampled: slice | None = None  # those whose factors the result holds. None: nothing is rescaled


class MeanResult(NamedTuple):
    outliers: Sequence[int]  # the parts that are far from the others
    factors: Sequence[float]


class SliceAverager:
    """Runs tasks on one device, and keeps their residuals there. Several threads may run the tasks of one round."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._residuals: dict[int, Tensor] = {}
        self._lock = threading.Lock()

    def count_residual_bytes(self, residual: Residual | None) -> int:
        """Returns the memory of all residuals during a task with this one."""
        if residual is None:
            return 0
        kept = (each.nbytes for key, each in self._residuals.items() if key in residual.kept_keys)
        return 4 * math.prod(residual.shape) + sum(kept)

    def average(self, task: MeanTask, parts: Sequence[Tensor], answers: Sequence[Tensor]) -> MeanResult:
        """Writes the answers. It waits for the device only to read the factors.

        Args:
            parts: uint8 [rows, stripes, block_bytes], or [values, 4] for float32, or [values, 2] for bfloat16.
            answers: of the same kind. One for each part if the task `is_relative`, and otherwise one for all.
        """
        residual = None if task.residual is None else self._look_up(task.residual)
        factors = None if task.sampled is None else torch.empty(parts[0].shape[:2], device=self._device)
        if factors is not None:  # the limits, until the factors replace them
            factors.fill_(math.sqrt(len(parts) + task.num_listeners))
            for span in task.plain:
                factors.view(-1)[span].fill_(1.0)
        length, row_size = parts[0].shape[0], len(parts) * (BLOCK * parts[0].shape[1] if parts[0].dim() == 3 else 1)
        # Twice as many as usual, because most operations see only the mean.
        num_rows = length if task.robust != "none" else max(1, 2 * values_at_a_time(self._device) // row_size)
        outliers: Sequence[int] = ()
        for begin in range(0, length, num_rows):
            rows = slice(begin, min(length, begin + num_rows))
            values = _decode([each[rows] for each in parts], task.part_bits)
            if task.robust == "none":
                mean = _weighted_mean(values, task, torch.float64 if task.bits == 32 else torch.float32)
            else:
                mean, outliers = robust_mean(task.robust, values.flatten(1))
                mean = mean.view(values.shape[1:])
            if factors is not None:
                _rescale(mean, values, task, factors[rows])
            if task.is_relative:
                _answer_each_member(mean, values, task, [each[rows] for each in answers])
            else:
                _answer_all_members(mean, task, answers[0][rows], None if residual is None else residual[rows])
        return MeanResult(outliers, () if factors is None else factors.view(-1)[task.sampled].tolist())

    def _look_up(self, residual: Residual) -> Tensor:
        with self._lock:
            if residual.key not in self._residuals:
                self._residuals = {key: each for key, each in self._residuals.items() if key in residual.kept_keys}
                self._residuals[residual.key] = (
                    torch.from_numpy(np.zeros(residual.shape, np.float32))  # it takes memory only where it is used
                    if self._device.type == "cpu"
                    else torch.zeros(residual.shape, device=self._device)
                )
            return self._residuals[residual.key][residual.first_row :]


def _decode(parts: Sequence[Tensor], bits: Sequence[int]) -> Tensor:
    """Returns float32 [members, ...]."""
    if parts[0].dim() == 2:
        return torch.stack([*parts]).view(torch.bfloat16 if parts[0].shape[1] == 2 else torch.float32).float()
    if len({*bits}) == 1:
        return dequantize(torch.stack([*parts]), bits[0])
    return torch.stack([*map(dequantize, parts, bits)])


def _weighted_mean(values: Tensor, task: MeanTask, dtype: torch.dtype) -> Tensor:
    """A sum in float64 leaves equal values as they are, and gives the same bits in whatever order they come."""
    if {*task.weights} == {1.0}:
        total = values.sum(dim=0, dtype=dtype)
    else:
        total = torch.zeros_like(values[0], dtype=dtype)
        for part, weight in zip(values, task.weights, strict=True):
            total.add_(part, alpha=weight)
    return total.div_(sum(task.weights) * (1 + task.num_listeners / len(task.weights))).float()


def _rescale(mean: Tensor, updates: Tensor, task: MeanTask, factors: Tensor) -> None:
    """Gives each block of the mean the length of the updates; see `mixing/rescaling.py`.

    Args:
        factors: holds their upper limits, and gets the factors.
    """
    squares = _weighted_mean(torch.linalg.vector_norm(updates, dim=-1).square_(), task, torch.float32)
    ratios = squares.sqrt_().div_(torch.linalg.vector_norm(mean, dim=-1))
    # 0 / 0 where nothing trains, and squares beyond float32
    torch.minimum(ratios.nan_to_num_(nan=1.0).clamp_(min=1.0), factors, out=factors)
    mean.mul_(factors[..., None])


def _answer_all_members(mean: Tensor, task: MeanTask, answer: Tensor, residual: Tensor | None) -> None:
    if answer.shape[1:] == (2,):
        answer.view(torch.bfloat16).copy_(mean)
        return
    if residual is None:
        quantize(mean, task.bits, out=answer)
        return
    for stripes, positions in task.stripe_ranges:
        mean[:, positions].add_(residual[:, stripes])
    quantize(mean, task.bits, out=answer)
    rounded = dequantize(answer, task.bits)
    for stripes, positions in task.stripe_ranges:
        torch.sub(mean[:, positions], rounded[:, positions], out=residual[:, stripes])


def _answer_each_member(mean: Tensor, values: Tensor, task: MeanTask, answers: Sequence[Tensor]) -> None:
    """Passes each rounding error on to the next member, or a change that only one member has would be lost."""
    carry = torch.zeros_like(mean)
    for part, weight, answer in zip(values, task.weights, answers, strict=True):
        change = torch.sub(mean, part).add_(carry, alpha=1 / (weight or 1))
        quantize(change, task.bits, out=answer)
        if task.robust == "none":  # the error of an outlier's answer is as large as that outlier
            carry = change.sub_(dequantize(answer, task.bits)).mul_(weight)
