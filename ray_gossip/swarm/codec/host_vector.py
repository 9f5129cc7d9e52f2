"""Converts between messages and a plain vector of parameters, in the network process. It takes a few rows at a time."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from ray_gossip.state.tensors.device import CPU
from ray_gossip.swarm.codec.quantization import BLOCK, BlockLayout, dequantize, quantize, values_at_a_time
from ray_gossip.swarm.protocol.messages import RoundPlan


def add_answer(layout: BlockLayout, values: Tensor, plan: RoundPlan, answer: Tensor, *, begin: int = 0) -> None:
    """Moves a reference by an answer, uint8, to the same bits as `Codec` does.

    Args:
        values: the reference from the parameter `begin` on.
    """
    blocks = layout.split_message(answer, plan).blocks
    for rows, runs in _chunks(layout, begin, begin + len(values)):
        mean, change = dequantize(blocks[rows], plan.bits), _new_rows(layout, rows)
        for stripes, positions in layout.stripe_ranges(plan):
            change[:, stripes] = mean[:, positions]
        for in_values, in_rows in runs:
            values[in_values] += change.view(-1)[in_rows]


def write_blocks(layout: BlockLayout, values: Tensor, bits: int, *, out: Tensor, origin: Tensor | None = None) -> None:
    """Writes all parameters, or their differences from `origin`, to the blocks of a message."""
    for rows, runs in _chunks(layout, 0, layout.num_parameters):
        blocks = _new_rows(layout, rows)
        for in_values, in_rows in runs:
            blocks.view(-1)[in_rows] = values[in_values] if origin is None else values[in_values] - origin[in_values]
        quantize(blocks, bits, out=out[rows])


def _new_rows(layout: BlockLayout, rows: slice) -> Tensor:
    """Returns blocks of -0.0, which changes no bit of a value to which it is added."""
    return torch.full((rows.stop - rows.start, layout.num_stripes, BLOCK), -0.0, dtype=torch.float32, device=CPU)


def _chunks(layout: BlockLayout, begin: int, end: int) -> Iterator[tuple[slice, list[tuple[slice, slice]]]]:
    """Yields the rows that hold a range of the parameters, and where each tensor lies in that range and in them."""
    tensors, row_size = layout.tensors, layout.row_size
    num_rows, end_row = max(1, values_at_a_time(CPU) // row_size), -(-tensors.pad(end) // row_size)
    for first_row in range(tensors.pad(begin) // row_size, end_row, num_rows):
        rows, runs = slice(first_row, min(end_row, first_row + num_rows)), []
        for index, span, _ in tensors.padded.overlaps(rows.start * row_size, rows.stop * row_size):
            offset = tensors.packed.begins[index]
            first, stop = max(begin, offset + span.start), min(end, offset + min(span.stop, tensors.sizes[index]))
            shift = tensors.padded.begins[index] - offset - rows.start * row_size
            if first < stop:
                runs.append((slice(first - begin, stop - begin), slice(first + shift, stop + shift)))
        yield rows, runs
