"""A peer's side of quantized rounds: it sends rounded differences from reference parameters that move with each round.

    q_i = round(x_i - r)       r: the group's reference, bit for bit the same in all its members
    m   = round(mean(q) + e)   e: what this rounding has left over so far (`hive/quantized_mean.py`)
    r  += m;  x_i += m - q_i

What rounding leaves out stays in `x_i - r`, and is sent later. A round that fails changes nothing. Without a reference,
r is 0 and a round sends 16 or 32 bits; its mean can become the reference. On a grid, each axis has its own.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from ray_gossip.config import GossipConfig
from ray_gossip.events.causes import Code, cause_codes
from ray_gossip.gossip.interfaces import TrainingState
from ray_gossip.gossip.quantization import BLOCK, BlockLayout, BlockSketch, dequantize, quantize, split_rows
from ray_gossip.gossip.round_result import RoundResult
from ray_gossip.mixing.bit_budget import MIN_BITS_WITHOUT_REFERENCE, BitBudget, choose_bits
from ray_gossip.protocol.messages import NO_REFERENCE, Encoding

_GOLDEN_RATIO = (5**0.5 - 1) / 2  # its multiples spread the fragments evenly, whatever their sizes
_MIN_BYTES = 4096  # sending less saves no time
_CPU_CHUNK, _DEVICE_CHUNK = 2**17, 2**24  # values at a time: a core's cache holds them, or a kernel is worth its launch


@dataclass
class Reference:
    """The latest mean of a group."""

    id: int  # equal only for equal values
    values: Tensor  # float32, in the shape of the layout


class Quantizer:
    """Encodes the state for a round, and applies the group's mean. It never waits for `device`.

    Attributes:
        references: by the axis of the grid.
    """

    def __init__(self, gossip: GossipConfig, layout: BlockLayout, device: torch.device) -> None:
        self._gossip = gossip
        self._layout = layout
        self._device = device
        self._chunk = _CPU_CHUNK if device.type == "cpu" else _DEVICE_CHUNK
        self._sketch = BlockSketch(layout, device)
        self._host_buffer: Tensor | None = None
        self._budget = BitBudget()
        self._num_axes = 1  # 0: groups do not last
        self._group_budgets: dict[int, float] = {}  # by axis: what its group has agreed on for its next round
        self.references: dict[int, Reference] = {}
        # Of the round in flight:
        self._axis = 0
        self._encoding = Encoding(32, NO_REFERENCE, 0, 1, 0.0)
        self._sent_blocks: Tensor | None = None

    def choose_encoding(self, round: int, *, within_s: float) -> Encoding:
        """Returns the format of a round.

        Args:
            within_s: how long an all-reduce may take with `gossip.compression=auto`.
        """
        gossip, num_stripes = self._gossip, self._layout.num_stripes
        groups_last = self._num_axes > 0
        turn = round if gossip.fragments > 1 else round // max(1, self._num_axes)
        self._axis = self._axis_of_round(round)
        if gossip.compression == "auto":
            wanted = self._budget.bits(within_s, turn=turn, has_reference=groups_last)
            if self._layout.num_stripes == 1:  # else it must be able to probe
                wanted = max(wanted, min(32.0, 8 * _MIN_BYTES / max(1, self._layout.num_parameters)))
        else:
            wanted = gossip.bits / gossip.fragments
        reference = self.references.get(self._axis)
        bits, share = choose_bits(self._group_budgets.get(self._axis, wanted), has_reference=reference is not None)
        if reference is None and groups_last:
            share = 1.0  # the mean may become the reference
        elif reference is not None and gossip.compression != "auto":
            bits, share = gossip.bits, 1 / gossip.fragments
        count = max(1, int(share * num_stripes + 0.5))
        first = 0 if count == num_stripes else int(turn * _GOLDEN_RATIO % 1 * num_stripes)
        self._encoding = Encoding(bits, NO_REFERENCE if reference is None else reference.id, first, count, wanted)
        return self._encoding

    def encode(self, state: TrainingState, out: Tensor) -> None:
        """Writes the message for the result of `choose_encoding` to `out`, uint8. Keep it unchanged meanwhile."""
        layout, encoding = self._layout, self._encoding
        message = layout.message(out, encoding)
        vector = self._state_buffer()
        state.read_state(vector[: layout.size])
        message.others.copy_(vector[layout.num_parameters : layout.size])
        vector[layout.num_parameters :].zero_()
        blocks = vector[: layout.padded_size].view(layout.shape)
        message.norm.copy_(torch.linalg.vector_norm(blocks))
        message.sketch.copy_(self._sketch(blocks.view(-1, BLOCK)[:: self._sketch.stride]))
        reference = self.references.get(self._axis)
        for stripes, positions in layout.stripe_ranges(encoding):
            for rows in split_rows(range(layout.num_rows), encoding, max_values=self._chunk):
                values = blocks[rows, stripes]
                difference = values if reference is None else values.sub_(reference.values[rows, stripes])
                quantize(difference, encoding.bits, out=message.blocks[rows, positions])
        self._sent_blocks = message.blocks

    def end_round(self, result: RoundResult, state: TrainingState, answer: Tensor | None) -> None:
        """Applies a round's result, and remembers what its group has agreed on.

        Args:
            answer: uint8, the message with the mean. None unless the round has averaged.
        """
        self._num_axes = self._num_axes if result.num_axes is None else result.num_axes
        axis, agreed = self._axis_of_round(result.round), result.encoding
        if agreed is not None:
            self._group_budgets[axis] = agreed.bit_budget
        if Code.NEW_REFERENCE in cause_codes(result.causes):
            self.references.pop(axis, None)
        if agreed is not None and answer is not None:
            reference = self.references.pop(self._axis, None)  # of another axis, if the grid has changed
            is_whole = agreed.num_stripes == self._layout.num_stripes
            if agreed.bit_budget >= MIN_BITS_WITHOUT_REFERENCE or not self._num_axes:
                reference = None
            elif reference is None and is_whole:
                reference = Reference(NO_REFERENCE, self._empty(self._layout.shape).zero_())
            self._apply_mean(state, answer, agreed, reference)
            if reference is not None:
                self.references[axis] = Reference(agreed.reference_id, reference.values)
            sent_bits = agreed.bits * agreed.num_stripes / self._layout.num_stripes
            self._budget.record(bits=sent_bits, seconds=result.allreduce_s, is_smallest=agreed.num_stripes == 1)
        self.references = {axis: each for axis, each in self.references.items() if axis < self._num_axes}
        self._sent_blocks = None

    def _apply_mean(self, state: TrainingState, answer: Tensor, agreed: Encoding, reference: Reference | None) -> None:
        assert self._sent_blocks is not None
        layout = self._layout
        message = layout.message(answer, agreed)
        sent = layout.select_fragment(self._sent_blocks, agreed)
        delta = self._state_buffer()
        if agreed.num_stripes < layout.num_stripes:
            delta.zero_()
        blocks = delta[: layout.padded_size].view(layout.shape)
        for stripes, positions in layout.stripe_ranges(agreed):
            for rows in split_rows(range(layout.num_rows), agreed, max_values=self._chunk):
                mean = dequantize(message.blocks[rows, positions], agreed.bits)
                if reference is not None:
                    reference.values[rows, stripes].add_(mean)
                blocks[rows, stripes].copy_(mean.sub_(dequantize(sent[rows, positions], self._encoding.bits)))
        delta[layout.num_parameters : layout.size].copy_(message.others)
        if self._gossip.alpha != 1.0:
            delta.mul_(self._gossip.alpha)
        state.add_to_state(delta[: layout.size])

    def _axis_of_round(self, round: int) -> int:
        return round // self._gossip.fragments % max(1, self._num_axes)

    def _state_buffer(self) -> Tensor:
        """Returns room for the padded state. On an accelerator, activations can use that memory between two rounds."""
        vector = self._host_buffer
        if vector is None:
            vector = self._empty((max(self._layout.size, self._layout.padded_size),))
            self._host_buffer = vector if vector.is_cpu else None  # fresh pages cost more than the arithmetic
        return vector

    @torch.inference_mode(False)  # or rounds outside that mode could not change it
    def _empty(self, shape: tuple[int, ...]) -> Tensor:
        return torch.empty(shape, dtype=torch.float32, device=self._device)
