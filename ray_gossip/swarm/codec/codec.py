"""A peer's side of a round: it sends its rounded difference from reference parameters, and applies the group's mean.

    q_i = round(x_i - r)       r: the reference, bit for bit the same in all members; 0 if they send float32
    x_i += alpha (mean(q) - q_i)

The changes of a group sum to zero, and what rounding leaves out stays in `x_i - r` and is sent later. A round that
fails changes nothing. `planning.py` says which r a round uses, and `slice_mean.py` computes the mean. On a slow
link, `low_rank.py` puts a linear map before the rounding.

The arithmetic takes a few rows at a time, and messages stay in host memory. So a device holds little but references.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from ray_gossip.config import GossipConfig
from ray_gossip.mixing.outer_momentum import outer_step
from ray_gossip.state.tensors.flat_tensors import JoinedVectors
from ray_gossip.state.tensors.host_link import HostLink
from ray_gossip.state.tensors.shard import Concatenation, PaddedTensors, Shard
from ray_gossip.state.training_state import TrainingState
from ray_gossip.swarm.codec.low_rank import Bases, LowRankCodec, SentMessage
from ray_gossip.swarm.codec.planning import COMMON, Reference, RoundPlanner
from ray_gossip.swarm.codec.quantization import (
    BLOCK,
    BlockLayout,
    BlockSketch,
    Message,
    compute_reference_id,
    decode_change,
    dequantize,
    quantize,
    values_at_a_time,
)
from ray_gossip.swarm.codec.round_result import MissedRound, RoundResult
from ray_gossip.swarm.protocol.round_plan import MessageFormat

_OUTER_NAMES = ("anchor", "velocity")
_MASK = 2.0**16  # a mask, such as -1e9 on a logit, is below -_MASK times the smallest value of its block
_MASK_PERIOD, _MASK_PAUSE = 61, 45  # masks are held back in 45 of 61 rounds; the rest send them, in case they train


class _Chunk(NamedTuple):
    """Rows that are processed together."""

    rows: slice  # among the rows that this rank holds
    values: range  # their positions in this rank's padded tensors, which may end within the last row
    message_rows: Sequence[slice]
    sampled: Tensor  # the indices of its blocks that are in the sketch's sample

    def select_sample(self, blocks: Tensor) -> Tensor:
        return blocks.view(-1, BLOCK).index_select(0, self.sampled)


class Codec:
    """Encodes the state for a round, and applies the result. Neither waits for the device.

    Its *averaging state* is what checkpoints and joining peers get: outer momentum and the common reference. Each rank
    of a sharded peer has its own codec. They get the same calls, and work on different rows of the same messages.
    """

    def __init__(self, gossip: GossipConfig, layout: BlockLayout) -> None:
        self._gossip = gossip
        self.layout = layout
        self.planner = RoundPlanner(gossip, layout)
        self._outer: list[Tensor] = []  # the anchor and the velocity of `mixing.OuterMomentum`
        self.has_masks = False
        # Of the round in flight:
        self._sent: Tensor | None = None
        self._bases: Bases = []
        self._is_outdated = False
        self._to_anchor: Tensor | None = None  # the anchor minus the parameters
        self.set_shard(Shard([range(layout.num_parameters)]))

    @property
    def host_bytes(self) -> int:
        """The host memory that its references and outer momentum take."""
        arrays = [*self._outer, *(each.values for each in self.planner.references.values())]
        return sum(each.nbytes for each in arrays if each is not None and each.is_cpu)

    def set_shard(self, shard: Shard) -> None:
        """Restricts the codec to one rank's rows of the parameters. Call it before `start` or any loading."""
        self.shard = shard
        layout, ends = self.layout, map(shard.count_before, self.layout.tensors.packed.begins)
        self._tensors = PaddedTensors((end - begin for begin, end in itertools.pairwise(ends)), BLOCK)  # its parts
        size = self._tensors.padded.size
        self._shape = (-(-size // layout.row_size), layout.num_stripes, BLOCK)
        self._others = range(size, size + shard.is_first * (layout.size - layout.num_parameters))
        self.move_to(HostLink())

    @torch.inference_mode(False)  # or rounds outside that mode could not change its tensors
    def move_to(self, link: HostLink) -> None:
        """Makes the link's device that of the arithmetic. It waits for the copies."""
        self._link, self._device = link, link.device
        self._vector: JoinedVectors | None = None
        self._zero = torch.zeros((), dtype=torch.float32, device=link.device)
        self._sketch = BlockSketch(self.layout, link.device)
        self._chunks, self._sample_positions = self._cut_into_chunks()
        self._outer = [each.to(link.device) for each in self._outer]
        for reference in self.planner.references.values():
            reference.values = None if reference.values is None else reference.values.to(link.device)
            reference.basis = reference.basis.to(link.device)
        if self._gossip.may_use_low_rank and self.layout.tiles.max_rank:
            self._low_rank = LowRankCodec(self.layout.tiles, link)

    def start(self, state: Tensor, *, num_axes: int, is_shared: bool = False) -> None:
        """Initializes any missing reference and outer momentum with `state`, float32 [size] in host memory.

        Args:
            is_shared: all peers begin with this state, so lasting groups need not build their references.
        """
        planner, parameters = self.planner, state[: self.layout.num_parameters]
        planner.num_axes = num_axes
        self.has_masks = bool(parameters.min() < -_MASK)
        if self._gossip.outer != "none" and not self._outer:
            self._outer = [self._to_blocks(parameters), self._new_blocks()]
        compute_id = functools.cache(lambda: compute_reference_id(parameters))
        for axis in [*[COMMON] * planner.needs_common_reference, *range(num_axes if is_shared else 0)]:
            if axis not in planner.references:
                planner.references[axis] = Reference(compute_id(), self._to_blocks(parameters))

    def reset(self) -> None:
        """Drops the references and the outer momentum of a replaced model. Call `start` before the next round."""
        self.planner.references, self._outer = {}, []

    def saved_arrays(self) -> dict[str, Tensor]:
        """Returns the arrays of the averaging state by name, in blocks."""
        arrays = dict(zip(_OUTER_NAMES, self._outer, strict=False))
        if (common := self.planner.references.get(COMMON)) is not None and common.values is not None:
            arrays["reference"] = common.values
        return arrays

    def averaging_state(self) -> dict[str, list[Tensor]]:
        """Returns the same arrays as views that form vectors [shard.size]."""
        runs = self._tensors.runs(0, self.shard.size)
        return {name: [blocks.view(-1)[run] for run in runs] for name, blocks in self.saved_arrays().items()}

    def read_blocks(self, blocks: Tensor, *, out: Tensor) -> None:
        """Copies this rank's rows to a vector of all parameters."""
        for source, target in self._pair_views(blocks, out):
            target.copy_(source)

    def set_reference(self, axis: int, reference: Reference, parameters: Tensor) -> None:
        """Takes a vector of all parameters in host memory as the values of a reference."""
        self.planner.references.pop(axis, None)  # a device may have no room for both
        basis = reference.basis.to(self._device)
        self.planner.references[axis] = replace(reference, values=self._to_blocks(parameters), basis=basis)

    def _pair_views(self, blocks: Tensor, parameters: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yields the same values as views of this rank's blocks, and of a vector of all parameters."""
        for span in self.shard.ranges:
            runs = self._tensors.runs(self.shard.count_before(span.start), self.shard.count_before(span.stop))
            own = [blocks.view(-1)[run] for run in runs]
            yield from zip(own, parameters[span.start : span.stop].split_with_sizes([*map(len, own)]), strict=True)

    def load_averaging_state(self, saved: Mapping[str, Tensor]) -> None:
        """Continues from the saved vectors that fit the config. Call `start` before the next round."""
        # The references of lasting groups may be far from the new model, after it has diverged.
        common = self.planner.references.get(COMMON)
        self.planner.references = {} if common is None else {COMMON: common}

        arrays = {name: each for name, each in saved.items() if each.shape == (self.layout.num_parameters,)}
        self._outer = []
        if self._gossip.outer != "none" and arrays.keys() >= {*_OUTER_NAMES}:
            self._outer = [self._to_blocks(arrays[name]) for name in _OUTER_NAMES]
        if self._gossip.is_compressed and "reference" in arrays:
            self.set_reference(COMMON, Reference(compute_reference_id(arrays["reference"])), arrays["reference"])

    def encode(self, state: TrainingState, out: Tensor) -> None:
        """Writes the message for `planner.plan` to `out`, uint8, which must stay unchanged until `end_round`.

        It is complete when the device has finished the work that is queued now.
        """
        format, link = self.planner.plan.format, self._link
        message = self.layout.message(out, format)
        with state.flat_views() as views:
            vector = self._join(views)
            encode_blocks = self._encode_low_rank if format.is_low_rank else self._encode_fragment
            extremes, samples = encode_blocks(views, message)
            if self._others:
                others = vector.read(views, self._others)
                extremes += others.aminmax()
                link.to_host(others, [message.others])
            if span := range(*format.second_moments):
                targets = self._own_second_moments(message, span)
                moments = torch.empty(sum(map(len, targets)), dtype=torch.bfloat16, device=self._device)
                state.read_second_moments(span, moments)
                link.to_host(moments, targets)
        self._write_summary(message, samples, zero_if_finite=torch.stack([self._zero, *extremes]).mul_(0).sum())
        self._sent = out

    def _encode_fragment(self, views: Sequence[Tensor], message: Message) -> tuple[list[Tensor], list[Tensor]]:
        """Returns numbers that are finite only if all parameters are, and the blocks for the sketch."""
        layout, format, reference = self.layout, self.planner.plan.format, self.planner.reference
        extremes, samples = list[Tensor](), []
        self._to_anchor = torch.empty_like(self._outer[0]) if self._outer else None
        references = None if reference is None else reference.values
        for chunk in self._chunks:
            blocks = self._read_chunk(views, chunk)
            extremes += blocks.aminmax()
            if format.is_sampled:
                samples.append(chunk.select_sample(blocks))
            if self._to_anchor is not None:
                torch.sub(self._outer[0][chunk.rows], blocks, out=self._to_anchor[chunk.rows])

            values = layout.select_fragment(blocks, format)
            if references is not None:
                values.sub_(origin := layout.select_fragment(references[chunk.rows], format))
                if self.has_masks and format.bits < 32 and self.planner.round % _MASK_PERIOD < _MASK_PAUSE:
                    _hold_back_masks(values, origin)
            encoded = values.new_empty((values.shape[0], *message.blocks.shape[1:]), dtype=torch.uint8)
            quantize(values, format.bits, out=encoded)
            self._link.to_host(encoded, [message.blocks[rows] for rows in chunk.message_rows])
        return extremes, samples

    def _encode_low_rank(self, views: Sequence[Tensor], message: Message) -> tuple[list[Tensor], list[Tensor]]:
        """Returns the same."""
        reference = self.planner.reference
        assert reference is not None
        origins = self._split_reference(reference)
        self._bases, extremes = self._low_rank.encode(views, origins, reference.basis, out=message.blocks)
        sampled_chunks = self._chunks if self.planner.plan.format.is_sampled else []
        return extremes, [chunk.select_sample(self._read_chunk(views, chunk)) for chunk in sampled_chunks]

    def end_round(self, result: RoundResult, state: TrainingState, answer: Tensor | None) -> None:
        """Applies a round's result, and remembers what its group has agreed on.

        Args:
            answer: uint8 in host memory, the message with the mean. None unless the round has averaged.
        """
        reference = self.planner.end_round(result)
        if result.plan is not None and answer is not None:
            self._is_outdated = result.is_behind
            self._apply_mean(state, answer, result.plan.format, reference, result.alpha(self._gossip))
        self._sent = self._to_anchor = None
        self._bases = []

    def apply_missed_round(self, missed: MissedRound, answers: Tensor) -> None:
        """Moves a reference by the mean of a round that the trainer has missed. `answers` is uint8 on the host."""
        reference = self.planner.end_missed_round(missed)
        if reference is None or missed.result.plan is None:
            return
        agreed = missed.result.plan.format
        if reference.values is None:
            reference.values = self._new_blocks()
            reference.basis = reference.basis.to(self._device)
        received = self.layout.message(answers[missed.offset :], agreed)
        if agreed.is_low_rank:
            self._apply_low_rank(received, agreed, reference)
            return
        for chunk in self._chunks:
            self._move_reference(reference.values[chunk.rows], self._read_mean(chunk, received, agreed), agreed)

    def take_latest_mean(self, state: TrainingState, axis: int) -> None:
        """Replaces the parameters by the reference of a lasting group."""
        reference = self.planner.references.get(axis)
        if reference is None or reference.values is None or reference.num_missing:
            return
        with state.flat_views(write=True) as views:
            vector = self._join(views)
            for chunk in self._chunks:
                mean = reference.values[chunk.rows].view(-1)
                vector.add(views, chunk.values, mean - vector.read(views, chunk.values, size=len(mean)))

    def _apply_mean(
        self, state: TrainingState, answer: Tensor, agreed: MessageFormat, reference: Reference | None, alpha: float
    ) -> None:
        assert self._sent is not None
        layout, own, link = self.layout, self.planner.plan.format, self._link
        received, sent = layout.message(answer, agreed), layout.message(self._sent, own)
        if reference is not None and reference.values is None:
            reference.values = self._new_blocks()
        with state.flat_views(write=True) as views:
            if span := range(*agreed.second_moments):
                moments = (link.to_device(self._own_second_moments(each, span)) for each in (received, sent))
                state.update_second_moments(span, *moments)
            vector = self._join(views)
            if not agreed.is_low_rank:
                self._apply_fragment(views, received, sent, agreed, reference, alpha)
            elif reference is not None:  # or its groups have just ceased to last
                self._apply_low_rank(received, agreed, reference, SentMessage(views, sent.blocks, self._bases, alpha))
            if self._others:
                mean, before = link.to_device([received.others]), link.to_device([sent.others])
                vector.add(views, self._others, mean - before if alpha == 1 else (mean - before).mul_(alpha))

    def _apply_fragment(
        self,
        views: Sequence[Tensor],
        received: Message,
        sent: Message,
        agreed: MessageFormat,
        reference: Reference | None,
        alpha: float,
    ) -> None:
        layout, own_bits = self.layout, self.planner.plan.format.bits
        takes_mean = agreed.kind == "exact" or self._is_outdated
        for chunk in self._chunks:
            mean = self._read_mean(chunk, received, agreed)
            if reference is not None and reference.values is not None:
                self._move_reference(reference.values[chunk.rows], mean, agreed)

            sent_blocks = self._link.to_device([sent.blocks[rows] for rows in chunk.message_rows])
            delta = change = decode_change(mean, agreed, layout.select_fragment(sent_blocks, agreed), own_bits)
            if agreed.num_stripes < layout.num_stripes:
                delta = change.new_zeros((len(change), *self._shape[1:]))
            for stripes, positions in layout.stripe_ranges(agreed):
                if self._to_anchor is not None:
                    self._take_outer_step(change[:, positions], (chunk.rows, stripes), takes_mean=takes_mean)
                if delta is not change:
                    delta[:, stripes].copy_(change[:, positions])
            self._join(views).add(views, chunk.values, delta if alpha == 1 else delta.mul_(alpha))

    def _apply_low_rank(
        self, received: Message, agreed: MessageFormat, reference: Reference, sent: SentMessage | None = None
    ) -> None:
        origins = self._split_reference(reference)
        reference.basis = self._low_rank.apply(
            received.blocks, origins, reference.basis, is_probe=agreed.is_probe, sent=sent
        )

    def _split_reference(self, reference: Reference) -> list[Tensor]:
        """Returns a view of each tensor."""
        assert reference.values is not None
        flat, tensors = reference.values.view(-1), self._tensors
        return [flat.narrow(0, *place) for place in zip(tensors.padded.begins, tensors.sizes, strict=False)]

    def _read_chunk(self, views: Sequence[Tensor], chunk: _Chunk) -> Tensor:
        size = (chunk.rows.stop - chunk.rows.start) * self.layout.row_size
        return self._join(views).read(views, chunk.values, size=size).view(-1, *self._shape[1:])

    def _join(self, views: Sequence[Tensor]) -> JoinedVectors:
        if self._vector is None:
            begins = [*map(self._tensors.pad, Concatenation(each.numel() for each in views).begins[:-1])]
            self._vector = JoinedVectors(views, begins, self._device, max_padding=self.layout.row_size)
        return self._vector

    def _read_mean(self, chunk: _Chunk, received: Message, agreed: MessageFormat) -> Tensor:
        return dequantize(self._link.to_device([received.blocks[rows] for rows in chunk.message_rows]), agreed.bits)

    def _move_reference(self, blocks: Tensor, mean: Tensor, agreed: MessageFormat) -> None:
        if agreed.num_stripes == self.layout.num_stripes:
            blocks.add_(mean)
            return
        for stripes, positions in self.layout.stripe_ranges(agreed):
            blocks[:, stripes].add_(mean[:, positions])

    def _take_outer_step(self, change: Tensor, at: tuple[slice, slice], *, takes_mean: bool) -> None:
        """Replaces `change` by the move to the outer optimizer's new anchor, unless the peer `takes_mean`."""
        assert self._to_anchor is not None
        gossip, to_anchor, (anchor, velocity) = self._gossip, self._to_anchor[at], (each[at] for each in self._outer)
        step = to_anchor - change
        if not takes_mean:
            is_nesterov = gossip.outer == "nesterov"
            step = outer_step(step, velocity, lr=gossip.outer_lr, momentum=gossip.outer_momentum, nesterov=is_nesterov)
            torch.sub(to_anchor, step, out=change)
        anchor.sub_(step)

    def _own_second_moments(self, message: Message, span: range) -> list[Tensor]:
        ranges = self.shard.locate(self.shard.count_before(span.start), self.shard.count_before(span.stop))
        parts = [message.second_moments[each.start - span.start : each.stop - span.start] for each in ranges]
        return parts or [message.second_moments[:0]]

    def _write_summary(self, message: Message, samples: Sequence[Tensor], *, zero_if_finite: Tensor) -> None:
        """Writes the norm and the sketch. Call it last: its sum over the ranks also waits for their copies."""
        summary = zero_if_finite[None]
        if is_sampled := self.planner.plan.format.is_sampled:
            sample = torch.cat([*samples]) if samples else self._zero.new_zeros(0, BLOCK)
            if sample.shape[0] < (num_sampled := self._sketch.num_sampled):  # other ranks have the rest
                sample = sample.new_zeros(num_sampled, BLOCK).index_copy_(0, self._sample_positions, sample)
            norm, sketch = self._sketch(sample)
            summary = torch.cat([summary.addcmul_(norm, norm), sketch])
        summary = self.shard.sum_over_ranks(summary)
        if is_sampled:
            summary[:1].sqrt_()
        if self.shard.is_first:
            self._link.to_host(summary, [message.summary[: summary.numel()]])

    def _cut_into_chunks(self) -> tuple[list[_Chunk], Tensor]:
        """Returns the chunks, and the positions of their sampled blocks in the whole sample."""
        row_size, num_stripes, stride = self.layout.row_size, self.layout.num_stripes, self._sketch.stride
        chunks, positions = [], [np.zeros(0, np.int64)]
        size = max(1, values_at_a_time(self._device) // row_size) * row_size
        pad = self.layout.tensors.pad
        padded = Shard([range(pad(each.start), pad(each.stop)) for each in self.shard.ranges])
        for begin in range(0, padded.size, size):
            values = range(begin, min(padded.size, begin + size))
            ranges = padded.locate(values.start, values.stop)
            message_rows = [slice(each.start // row_size, -(-each.stop // row_size)) for each in ranges]
            blocks = np.concatenate(
                [np.arange(rows.start * num_stripes, rows.stop * num_stripes) for rows in message_rows]
            )
            (sampled,) = np.nonzero(blocks % stride == 0)
            positions.append(blocks[sampled] // stride)
            rows = slice(begin // row_size, -(-values.stop // row_size))
            chunks.append(_Chunk(rows, values, message_rows, torch.from_numpy(sampled).to(self._device)))
        return chunks, torch.from_numpy(np.concatenate(positions)).to(self._device)

    @torch.inference_mode(False)
    def _new_blocks(self) -> Tensor:
        """Returns blocks of -0.0. Unlike 0.0 + x, -0.0 + x always has the bits of x, on which reference ids depend."""
        return torch.full(self._shape, -0.0, dtype=torch.float32, device=self._device)

    def _to_blocks(self, parameters: Tensor) -> Tensor:
        """Returns this rank's rows of all parameters."""
        blocks = self._new_blocks()
        for target, source in self._pair_views(blocks, parameters):
            target.copy_(source)
        return blocks


def _hold_back_masks(differences: Tensor, reference: Tensor) -> None:
    """Sets the differences of masks to zero. A mask's weight decay is so large that its block would round to zero."""
    limits = reference.abs().amin(dim=-1, keepdim=True).clamp_(min=1).mul_(-_MASK)
    differences.mul_(reference >= limits)
