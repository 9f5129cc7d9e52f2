"""The layout in which a message holds the parameters themselves: all stripes, or a range of them, the *fragment*."""

from __future__ import annotations

import functools
from collections.abc import Sequence

import torch
from torch import Tensor

from ray_gossip.config import GossipConfig
from ray_gossip.mixing.bit_budget import choose_bits
from ray_gossip.swarm.codec.message_layout import FormatRequest, MessageLayout, SentMessage
from ray_gossip.swarm.codec.quantization import (
    BLOCK,
    BlockLayout,
    dequantize,
    quantize,
)
from ray_gossip.swarm.codec.rank_rows import Chunk, RankRows
from ray_gossip.swarm.codec.reference import BasisSource, Reference
from ray_gossip.swarm.protocol.round_plan import MessageFormat, RoundPlan

GOLDEN_RATIO = (5**0.5 - 1) / 2  # its multiples spread the fragments evenly, whatever their sizes
MASK = 2.0**16  # a mask, such as -1e9 on a logit, is below -MASK times the smallest value of its block
_MASK_PERIOD, _MASK_PAUSE = 61, 45  # masks are held back in 45 of 61 rounds; the rest send them, in case they train


class StripeLayout(MessageLayout):
    """Any group can use it, also without a reference and with sharded members."""

    @staticmethod
    def is_allowed(gossip: GossipConfig, model: BlockLayout) -> bool:
        return True

    @staticmethod
    def is_wanted(gossip: GossipConfig, previous: RoundPlan | None) -> bool:
        return True

    @staticmethod
    def choose_format(gossip: GossipConfig, model: BlockLayout, request: FormatRequest) -> MessageFormat:
        """Taking the stripes in order needs a fixed fragment size, and groups that last for a whole cycle.

        Otherwise a stripe could always fall on the same group or on a lost round, so the golden ratio picks the start.
        """
        kind, budget, bits, turn, reference = request
        bits, share = choose_bits(budget, fewest=bits) if gossip.is_quantized else (bits, 1 / gossip.fragments)
        num_stripes = model.num_stripes
        count = max(1, int(share * num_stripes + 1e-6))  # rounded down, to stay within the budget

        if reference is not None and reference.num_missing:
            first, count = reference.next_stripe, min(count, reference.num_missing)
        elif gossip.is_quantized and (not gossip.has_fixed_bits or kind != "lasting" or reference is None):
            first = int(turn * GOLDEN_RATIO % 1 * num_stripes)
        else:
            first = turn * count % num_stripes
        return MessageFormat(
            kind, bits, model.num_rows, count, first if count < num_stripes else 0, count / num_stripes
        )

    @staticmethod
    def is_valid(model: BlockLayout, format: MessageFormat) -> bool:
        if format.share == 1:
            return (format.num_rows, format.num_stripes, format.first_stripe) == (model.num_rows, model.num_stripes, 0)
        return format.num_rows == model.num_rows and format.first_stripe < model.num_stripes > format.num_stripes

    def encode(
        self, parameters: Sequence[Tensor], reference: Reference | None, format: MessageFormat, round: int, out: Tensor
    ) -> list[Tensor]:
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

    @staticmethod
    def add_to_vector(
        model: BlockLayout, values: Tensor, basis: BasisSource, format: MessageFormat, answer: Tensor
    ) -> BasisSource:
        rows, views = _rows_on_host(model), values.split_with_sizes(model.tensors.sizes)
        for chunk in rows.chunks:
            mean = dequantize(answer[chunk.rows], format.bits)
            change = mean.new_full((len(mean), *rows.shape[1:]), -0.0)  # which changes no bit of a value
            for stripes, positions in model.stripe_ranges(format):
                change[:, stripes] = mean[:, positions]
            rows.add(views, chunk, change)
        return basis


def _hold_back_masks(differences: Tensor, reference: Tensor) -> None:
    """Sets the differences of masks to zero. A mask's weight decay is so large that its block would round to zero."""
    limits = reference.abs().amin(dim=-1, keepdim=True).clamp_(min=1).mul_(-MASK)
    differences.mul_(reference >= limits)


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
