"""The arithmetic of rounds on one vector of all parameters in host memory, for downloads and the final average."""

from __future__ import annotations

import functools

from torch import Tensor

from ray_gossip.state.tensors.host_link import HostLink
from ray_gossip.swarm.codec.layouts.low_rank import LowRankCodec
from ray_gossip.swarm.codec.quantization import BlockLayout, dequantize, quantize
from ray_gossip.swarm.codec.rank_rows import RankRows
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.protocol.round_plan import MessageFormat


def add_answer(
    model: BlockLayout, values: Tensor, basis: BasisSource, format: MessageFormat, answer: Tensor
) -> BasisSource:
    """Moves a reference by an answer, uint8, to the same bits as `Codec` does. Returns the reference's next basis."""
    blocks = model.split_message(answer, format).blocks
    views = values.split_with_sizes(model.tensors.sizes)
    if format.is_low_rank:
        return LowRankCodec(model.tiles, HostLink()).apply(blocks, views, basis, is_probe=format.is_probe)

    rows = _rows_on_host(model)
    for chunk in rows.chunks:
        mean = dequantize(blocks[chunk.rows], format.bits)
        change = mean.new_full((len(mean), *rows.shape[1:]), -0.0)  # which changes no bit of a value
        for stripes, positions in model.stripe_ranges(format):
            change[:, stripes] = mean[:, positions]
        rows.add(views, chunk, change)
    return basis


def write_blocks(model: BlockLayout, values: Tensor, bits: int, *, out: Tensor, origin: Tensor | None = None) -> None:
    """Writes a vector of all parameters in host memory, or its difference from `origin`, to a message's blocks."""
    rows, sizes = _rows_on_host(model), model.tensors.sizes
    views = values[: model.num_parameters].split_with_sizes(sizes)
    origins = None if origin is None else origin.split_with_sizes(sizes)
    for chunk in rows.chunks:
        blocks = rows.read(views, chunk)
        quantize(blocks.sub_(rows.read(origins, chunk)) if origins else blocks, bits, out=out[chunk.rows])


@functools.lru_cache(1)
def _rows_on_host(model: BlockLayout) -> RankRows:
    return RankRows(model)
