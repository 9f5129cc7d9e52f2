"""A peer's side of a round: it sends its rounded difference from reference parameters, and applies the group's mean.

    q_i = round(x_i - r)       r: the reference, bit for bit the same in all members; 0 if they send float32
    x_i += alpha (mean(q) - q_i)

The changes of a group sum to zero, and what rounding leaves out stays in `x_i - r` and is sent later. A round that
fails changes nothing. `encoding_choice.py` says which r a round uses, and `hive/quantized_mean.py` computes the mean.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.config import GossipConfig
from ray_gossip.gossip.encoding_choice import COMMON, EncodingChooser, Reference
from ray_gossip.gossip.interfaces import TrainingState
from ray_gossip.gossip.quantization import (
    BlockLayout,
    BlockSketch,
    compute_reference_id,
    decode_change,
    dequantize,
    quantize,
    split_rows,
)
from ray_gossip.gossip.round_result import RoundResult
from ray_gossip.mixing.outer_momentum import outer_step
from ray_gossip.mixing.rescaling import OptimizerUpdate
from ray_gossip.protocol.messages import Encoding
from ray_gossip.training.device import CPU

_CPU_CHUNK, _DEVICE_CHUNK = 2**17, 2**24  # values at a time: a core's cache holds them, or a kernel is worth its launch


class Quantizer:
    """Encodes the state for a round, and applies the result. Neither waits for the device.

    Its *averaging state* is what checkpoints and joining peers get: outer momentum and the common reference.
    """

    def __init__(self, gossip: GossipConfig, layout: BlockLayout) -> None:
        self._gossip = gossip
        self.layout = layout
        self.chooser = EncodingChooser(gossip, num_stripes=layout.num_stripes, num_parameters=layout.num_parameters)
        self._outer: list[Tensor] = []  # the anchor and the velocity of `mixing.OuterMomentum`
        # Of the round in flight:
        self._sent: Tensor | None = None
        self._to_anchor: Tensor | None = None  # the anchor minus the parameters
        self._tensor_sizes: Sequence[int] = ()  # of the parameters, once a round was rescaled
        self.move_to(CPU)

    @property
    def host_bytes(self) -> int:
        """The host memory that its references and outer momentum take."""
        arrays = [*self._outer, *(each.values for each in self.chooser.references.values())]
        return sum(each.nbytes for each in arrays if each is not None and each.is_cpu)

    @torch.inference_mode(False)  # or rounds outside that mode could not change its tensors
    def move_to(self, device: torch.device) -> None:
        """Sets the device of the arithmetic. It waits for the copies."""
        self._device = device
        self._sketch = BlockSketch(self.layout, device)
        self._host_buffer: Tensor | None = None
        self._outer = [each.to(device) for each in self._outer]
        for reference in self.chooser.references.values():
            reference.values = None if reference.values is None else reference.values.to(device)

    def start(self, state: Tensor, *, num_axes: int, is_shared: bool = False) -> None:
        """Starts from `state`, float32 [size] in host memory, whatever the averaging state lacks.

        Args:
            is_shared: all peers begin with this state, so lasting groups need not build their references.
        """
        chooser, parameters = self.chooser, state[: self.layout.num_parameters]
        chooser.num_axes = num_axes
        if self._gossip.outer != "none" and not self._outer:
            self._outer = [self._to_blocks(parameters), self._new_blocks()]
        for axis in [*[COMMON] * chooser.needs_common_reference, *range(num_axes if is_shared else 0)]:
            if axis not in chooser.references:
                chooser.references[axis] = Reference(compute_reference_id(parameters), self._to_blocks(parameters))

    def reset(self) -> None:
        """Drops what stems from a model that was replaced. Call `start` before the next round."""
        self.chooser.references, self._outer = {}, []

    def averaging_state(self) -> list[Tensor]:
        """Returns views that form a vector: whether the last array is a reference, then arrays [num_parameters]."""
        common = self.chooser.references.get(COMMON)
        arrays = [*self._outer, *([] if common is None or common.values is None else [common.values])]
        flag = torch.full((1,), float(common is not None), dtype=torch.float32, device=CPU)
        return [flag, *(each.view(-1)[: self.layout.num_parameters] for each in arrays)] if arrays else []

    def load_averaging_state(self, saved: Tensor) -> None:
        """Continues from the parts of a saved vector that fit the config. Call `start` before the next round."""
        common = self.chooser.references.get(COMMON)
        self.chooser.references, self._outer = {} if common is None else {COMMON: common}, []
        if len(saved) <= 1 or (len(saved) - 1) % self.layout.num_parameters:
            return
        arrays = torch.split(saved[1:], self.layout.num_parameters)
        if len(arrays) >= 2 and self._gossip.outer != "none":
            self._outer = [*map(self._to_blocks, arrays[:2])]
        if saved[0] and self._gossip.is_compressed:
            self.chooser.references[COMMON] = Reference(compute_reference_id(arrays[-1]), self._to_blocks(arrays[-1]))

    def encode(self, state: TrainingState, out: Tensor, update: OptimizerUpdate | None = None) -> None:
        """Writes the message of the encoding that `chooser` has chosen to `out`, uint8. Keep it unchanged meanwhile."""
        layout, encoding, reference = self.layout, self.chooser.encoding, self.chooser.reference
        message = layout.message(out, encoding)
        vector = self._state_buffer()
        state.read_state(vector[: layout.size])
        zero_if_finite = torch.stack(vector[: layout.size].aminmax()).mul_(0).sum()
        message.others.copy_(vector[layout.num_parameters : layout.size])
        vector[layout.num_parameters :].zero_()
        blocks = vector[: layout.padded_size].view(layout.shape)
        norm, sketch = self._sketch(self._sketch.sample(blocks))
        message.norm.copy_(norm + zero_if_finite)
        message.sketch.copy_(sketch)
        self._to_anchor = self._outer[0] - blocks if self._outer else None
        if encoding.spans_grid and reference is not None and reference.values is None:
            reference.values = self._new_blocks().copy_(blocks)
        if update is not None and encoding.is_rescaled:  # rescaling must not enlarge weight decay
            assert reference is not None
            self._tensor_sizes = update.sizes
            self._add_multiples(blocks, reference, 1 - _decay_factors(encoding))
        if len(message.second_moments):
            state.read_second_moments(encoding.second_moments[0], message.second_moments)
        for rows, stripes, positions in self._chunks(encoding):
            values = blocks[rows, stripes]
            if reference is not None and reference.values is not None:
                values.sub_(reference.values[rows, stripes])
            quantize(values, encoding.bits, out=message.blocks[rows, positions])
        self._sent = out

    def end_round(self, result: RoundResult, state: TrainingState, answer: Tensor | None) -> None:
        """Applies a round's result, and remembers what its group has agreed on.

        Args:
            answer: uint8, the message with the mean. None unless the round has averaged.
        """
        reference = self.chooser.end_round(result)
        if result.encoding is not None and answer is not None:
            self._apply_mean(state, answer, result.encoding, reference, self._gossip.is_exact_round(result.round))
        self._sent = self._to_anchor = None

    def apply_missed_means(self, state: TrainingState, means: Iterator[tuple[Encoding, Tensor]]) -> None:
        """Applies the answers of the rounds in which this peer has listened: it moves as the reference does."""
        layout, reference = self.layout, self.chooser.references[0]
        assert reference.values is not None
        delta = self._state_buffer().zero_()
        blocks = delta[: layout.padded_size].view(layout.shape).sub_(reference.values)
        for agreed, answer in means:
            reference.id = agreed.reference_id
            self._decay(reference, agreed)
            received = layout.message(answer.to(self._device), agreed)
            for rows, stripes, positions in self._chunks(agreed):
                reference.values[rows, stripes].add_(dequantize(received.blocks[rows, positions], agreed.bits))
        blocks.add_(reference.values)
        delta[layout.num_parameters :].zero_()
        state.add_to_state(delta[: layout.size])

    def _apply_mean(
        self, state: TrainingState, answer: Tensor, agreed: Encoding, reference: Reference | None, is_exact: bool
    ) -> None:
        assert self._sent is not None
        layout, own = self.layout, self.chooser.encoding
        received, sent = layout.message(answer, agreed), layout.message(self._sent, own)
        sent_blocks = layout.select_fragment(sent.blocks, agreed)
        delta = self._state_buffer()
        if agreed.num_stripes < layout.num_stripes:
            delta.zero_()
        blocks = delta[: layout.padded_size].view(layout.shape)
        if reference is not None and reference.values is None:
            reference.values = self._new_blocks()
        self._decay(reference, agreed)
        for rows, stripes, positions in self._chunks(agreed):
            mean, change = dequantize(received.blocks[rows, positions], agreed.bits), blocks[rows, stripes]
            if reference is not None and reference.values is not None:
                reference.values[rows, stripes].add_(mean)
            decode_change(mean, agreed, sent_blocks[rows, positions], own.bits, out=change)
            if self._to_anchor is not None:
                self._take_outer_step(change, self._to_anchor[rows, stripes], (rows, stripes), is_exact=is_exact)
        if reference is not None and agreed.is_rescaled:  # the group's weight decay replaces this peer's
            self._add_multiples(blocks, reference, _decay_factors(agreed) - _decay_factors(own))
        if len(received.second_moments):
            state.update_second_moments(agreed.second_moments[0], received.second_moments, sent.second_moments)
        torch.sub(received.others, sent.others, out=delta[layout.num_parameters : layout.size])
        if self._gossip.alpha != 1.0 and not is_exact:
            delta.mul_(self._gossip.alpha)
        state.add_to_state(delta[: layout.size])

    def _decay(self, reference: Reference | None, agreed: Encoding) -> None:
        """Multiplies, because a fused multiply-add would round differently on different devices."""
        if reference is not None and reference.values is not None and agreed.is_rescaled:
            for factor, spans in self._spans_by_value(_decay_factors(agreed), skipped=1).items():
                torch._foreach_mul_([reference.values.view(-1)[span] for span in spans], factor)

    def _add_multiples(self, blocks: Tensor, reference: Reference, multiples: NDArray[np.float32]) -> None:
        """Adds to each tensor a multiple of its reference."""
        assert reference.values is not None
        for multiple, spans in self._spans_by_value(multiples, skipped=0).items():
            targets, sources = ([each.view(-1)[span] for span in spans] for each in (blocks, reference.values))
            torch._foreach_add_(targets, sources, alpha=multiple)

    def _spans_by_value(self, values: NDArray[np.float32], *, skipped: float) -> dict[float, list[slice]]:
        """Returns the ranges of the parameters for each of the tensors' values, of which there are usually few."""
        spans, end = defaultdict[float, list[slice]](list), 0
        for value, size in zip(values.tolist(), self._tensor_sizes, strict=True):
            begin = spans[value].pop().start if spans[value] and spans[value][-1].stop == end else end
            end += size
            spans[value].append(slice(begin, end))
        return {value: each for value, each in spans.items() if value != skipped}

    def _take_outer_step(self, change: Tensor, to_anchor: Tensor, at: tuple[slice, slice], *, is_exact: bool) -> None:
        """Turns the way to the group's mean into the way to the new anchor, in place. An exact mean is that anchor."""
        gossip, (anchor, velocity) = self._gossip, (each[at] for each in self._outer)
        step = to_anchor - change
        if not is_exact:
            is_nesterov = gossip.outer == "nesterov"
            step = outer_step(step, velocity, lr=gossip.outer_lr, momentum=gossip.outer_momentum, nesterov=is_nesterov)
            torch.sub(to_anchor, step, out=change)
        anchor.sub_(step)

    def _chunks(self, encoding: Encoding) -> Iterator[tuple[slice, slice, slice]]:
        """Yields rows and stripes of a fragment, and the positions of these stripes in its message."""
        max_values = _CPU_CHUNK if self._device.type == "cpu" else _DEVICE_CHUNK
        for stripes, positions in self.layout.stripe_ranges(encoding):
            for rows in split_rows(range(self.layout.num_rows), encoding, max_values=max_values):
                yield rows, stripes, positions

    @torch.inference_mode(False)
    def _state_buffer(self) -> Tensor:
        """Returns room for the padded state. On an accelerator, activations can use that memory between two rounds."""
        vector = self._host_buffer
        if vector is None:
            size = max(self.layout.size, self.layout.padded_size)
            vector = torch.empty(size, dtype=torch.float32, device=self._device)
            self._host_buffer = vector if vector.is_cpu else None  # fresh pages cost more than the arithmetic
        return vector

    @torch.inference_mode(False)
    def _new_blocks(self) -> Tensor:
        """Returns negative zeros, because only they leave the bits of whatever is added, and ids depend on bits."""
        return torch.full(self.layout.shape, -0.0, dtype=torch.float32, device=self._device)

    def _to_blocks(self, parameters: Tensor) -> Tensor:
        blocks = self._new_blocks()
        blocks.view(-1)[: len(parameters)].copy_(parameters)
        return blocks


def _decay_factors(encoding: Encoding) -> NDArray[np.float32]:
    return np.frombuffer(encoding.decay_factors, np.float32)
