"""The layout in which a message holds the parameters themselves: all stripes, or a range of them, the *fragment*."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from ray_gossip.swarm.codec.quantization import (
    BLOCK,
    SentMessage,
    dequantize,
    quantize,
)
from ray_gossip.swarm.codec.rank_rows import Chunk, RankRows
from ray_gossip.swarm.codec.reference import Reference
from ray_gossip.swarm.protocol.round_plan import MessageFormat

MASK = 2.0**16  # a mask, such as -1e9 on a logit, is below -MASK times the smallest value of its block
_MASK_PERIOD, _MASK_PAUSE = 61, 45  # masks are held back in 45 of 61 rounds; the rest send them, in case they train


class StripeCodec:
    """Encodes and applies the blocks of such messages, without waiting for the device.

    Parameters are float32 vectors on that device, which `RankRows` reads and changes. Blocks are in host memory.
    """

    def __init__(self, rows: RankRows) -> None:
        self._rows = rows

    def encode(
        self, parameters: Sequence[Tensor], reference: Reference | None, format: MessageFormat, round: int, out: Tensor
    ) -> list[Tensor]:
        """Writes the blocks of a message. Returns numbers that are finite only if all parameters are."""
        rows, model, extremes = self._rows, self._rows.model, list[Tensor]()
        holds_back_masks = rows.has_masks and format.bits < 32 and round % _MASK_PERIOD < _MASK_PAUSE
        for chunk in rows.chunks:
            blocks = rows.read(parameters, chunk)
            extremes += blocks.aminmax()

            values = model.select_fragment(blocks, format)
            if reference is not None and reference.values is not None:
                values.sub_(origin := model.select_fragment(reference.values[chunk.rows], format))
                if holds_back_masks:
                    _hold_back_masks(values, origin)

            encoded = values.new_empty((values.shape[0], *out.shape[1:]), dtype=torch.uint8)
            quantize(values, format.bits, out=encoded)
            rows.link.to_host(encoded, [out[each] for each in chunk.message_rows])
        return extremes

    def apply(
        self, answer: Tensor, agreed: MessageFormat, reference: Reference | None, sent: SentMessage | None
    ) -> None:
        """Adds the blocks of an answer to the reference, and the answer minus `sent.blocks` to the parameters.

        Args:
            reference: None if the round does not move it.
            sent: None if the trainer has missed the round. Its blocks may have more stripes than the answer.
        """
        for chunk in self._rows.chunks:
            mean = dequantize(self._read_blocks(answer, chunk), agreed.bits)
            if reference is not None and reference.values is not None:
                self._move_reference(reference.values[chunk.rows], mean, agreed)
            if sent is not None:
                self._move_parameters(sent, chunk, mean, agreed)

    def _read_blocks(self, blocks: Tensor, chunk: Chunk) -> Tensor:
        return self._rows.link.to_device([blocks[rows] for rows in chunk.message_rows])

    def _move_reference(self, blocks: Tensor, mean: Tensor, agreed: MessageFormat) -> None:
        model = self._rows.model
        if agreed.num_stripes == model.num_stripes:
            blocks.add_(mean)
            return
        for stripes, positions in model.stripe_ranges(agreed):
            blocks[:, stripes].add_(mean[:, positions])

    def _move_parameters(self, sent: SentMessage, chunk: Chunk, mean: Tensor, agreed: MessageFormat) -> None:
        model = self._rows.model
        own = model.select_fragment(self._read_blocks(sent.blocks, chunk), agreed)
        delta = change = mean - dequantize(own, sent.format.bits)
        if agreed.num_stripes < model.num_stripes:
            delta = change.new_zeros((len(change), model.num_stripes, BLOCK))

        for stripes, positions in model.stripe_ranges(agreed):
            if sent.adjust is not None:
                sent.adjust(change[:, positions], (chunk.rows, stripes))
            if delta is not change:
                delta[:, stripes].copy_(change[:, positions])
        self._rows.add(sent.parameters, chunk, delta if sent.alpha == 1 else delta.mul_(sent.alpha))


def _hold_back_masks(differences: Tensor, reference: Tensor) -> None:
    """Sets the differences of masks to zero. A mask's weight decay is so large that its block would round to zero."""
    limits = reference.abs().amin(dim=-1, keepdim=True).clamp_(min=1).mul_(-MASK)
    differences.mul_(reference >= limits)
