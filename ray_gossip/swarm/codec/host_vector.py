"""Converts between messages and a plain vector of parameters, in the network process. It takes a few rows at a time."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from ray_gossip.state.tensors.device import CPU
from ray_gossip.state.tensors.host_link import HostLink
from ray_gossip.swarm.codec.basis import BasisSource
from ray_gossip.swarm.codec.low_rank import LowRankCodec
from ray_gossip.swarm.codec.quantization import BLOCK, BlockLayout, dequantize, quantize, values_at_a_time
from ray_gossip.swarm.protocol.round_plan import MessageFormat


def add_answer(
    layout: BlockLayout, values: Tensor, basis: BasisSource, format: MessageFormat, answer: Tensor
) -> BasisSource:
    """Moves a reference by an answer, uint8, to the same bits as `Codec` does. Returns its next basis."""
    blocks = layout.split_message(answer, format).blocks
    if format.is_low_rank:
        tensors = values.split_with_sizes(layout.tensors.sizes)
        return LowRankCodec(layout.tiles, HostLink()).apply(blocks, tensors, basis, is_probe=format.is_probe)

    for rows, runs in _chunks(layout):
        mean, change = dequantize(blocks[rows], format.bits), _new_rows(layout, rows)
        for stripes, positions in layout.stripe_ranges(format):
            change[:, stripes] = mean[:, positions]
        for in_values, in_rows in runs:
            values[in_values] += change.view(-1)[in_rows]
    return basis


def write_blocks(layout: BlockLayout, values: Tensor, bits: int, *, out: Tensor, origin: Tensor | None = None) -> None:
    """Writes all parameters, or their differences from `origin`, to the blocks of a message."""
    for rows, runs in _chunks(layout):
        blocks = _new_rows(layout, rows)
        for in_values, in_rows in runs:
            blocks.view(-1)[in_rows] = values[in_values] if origin is None else values[in_values] - origin[in_values]
        quantize(blocks, bits, out=out[rows])


def _new_rows(layout: BlockLayout, rows: slice) -> Tensor:
    """Returns blocks of -0.0, which changes no bit of a value to which it is added."""
    return torch.full((rows.stop - rows.start, layout.num_stripes, BLOCK), -0.0, dtype=torch.float32, device=CPU)


def _chunks(layout: BlockLayout) -> Iterator[tuple[slice, list[tuple[slice, slice]]]]:
    """Yields a few rows, and where each tensor lies among the parameters and in these rows."""
    tensors, row_size = layout.tensors, layout.row_size
    num_rows = max(1, values_at_a_time(CPU) // row_size)
    for first_row in range(0, layout.num_rows, num_rows):
        rows, runs = slice(first_row, min(layout.num_rows, first_row + num_rows)), []
        for index, span, place in tensors.padded.overlaps(rows.start * row_size, rows.stop * row_size):
            first, size = tensors.packed.begins[index] + span.start, min(span.stop, tensors.sizes[index]) - span.start
            runs.append((slice(first, first + size), slice(place.start, place.start + size)))
        yield rows, runs
