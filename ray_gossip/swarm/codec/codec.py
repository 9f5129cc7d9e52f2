"""A peer's side of a round: it sends its rounded difference from reference parameters, and applies the group's mean.

    q_i = round(x_i - r)       r: the reference, bit for bit the same in all members; 0 if they send float32
    x_i += alpha (mean(q) - q_i)

The changes of a group sum to zero, and what rounding leaves out stays in `x_i - r` and is sent later. A round that
fails changes nothing. `planning.py` says which r a round uses, and `slice_mean.py` computes the mean. A message may
hold only a part of `x_i - r`; its layout says which (`formats.py`).

This torch code takes a few rows at a time, and leaves messages in host memory. So it needs little of a device's memory.
`fused.py` runs the usual rounds faster.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.mixing.outer_momentum import outer_step
from ray_gossip.state.tensors.host_link import HostLink
from ray_gossip.state.tensors.shard import Shard
from ray_gossip.state.training_state import TrainingState
from ray_gossip.swarm.codec.formats import allows_low_rank
from ray_gossip.swarm.codec.layouts.low_rank import LowRankCodec
from ray_gossip.swarm.codec.layouts.stripes import MASK, StripeCodec
from ray_gossip.swarm.codec.planning import RoundPlanner
from ray_gossip.swarm.codec.quantization import (
    BlockLayout,
    Message,
    SentMessage,
    compute_reference_id,
)
from ray_gossip.swarm.codec.rank_rows import RankRows
from ray_gossip.swarm.codec.reference import Reference
from ray_gossip.swarm.codec.round_result import MissedRound, RoundResult
from ray_gossip.swarm.protocol.round_plan import MessageFormat

_OUTER_NAMES = ("anchor", "velocity")


class Codec:
    """Encodes the state for a round, and applies the result. Neither waits for the device.

    Its *averaging state* is what checkpoints and joining peers get: the outer momentum. Each rank of a sharded peer
    has its own codec. They get the same calls, and work on different rows of the same messages.
    """

    def __init__(self, gossip: GossipConfig, layout: BlockLayout) -> None:
        self._gossip = gossip
        self.layout = layout
        self.planner = RoundPlanner(gossip, layout)
        self._outer: list[Tensor] = []  # the anchor and the velocity of `OuterMomentum`
        # Of the round in flight:
        self._sent: Tensor | None = None
        self._to_anchor: Tensor | None = None  # the anchor minus the parameters
        self.set_shard(None)

    @property
    def host_bytes(self) -> int:
        """The host memory that its references and outer momentum take."""
        arrays = [*self._outer, *(each.values for each in self.planner.references.values())]
        return sum(each.nbytes for each in arrays if each is not None and each.is_cpu)

    def set_shard(self, shard: Shard | None) -> None:
        """Restricts the codec to one rank's rows of the parameters. Call it before `start` or any loading."""
        self.rows = RankRows(self.layout, shard)
        size = self.rows.tensors.padded.size
        self._others = range(size, size + self.rows.shard.is_first * (self.layout.size - self.layout.num_parameters))
        self.move_to(HostLink())

    @torch.inference_mode(False)  # or rounds outside that mode could not change its tensors
    def move_to(self, link: HostLink) -> None:
        """Makes the link's device that of the arithmetic. It waits for the copies."""
        self._link, self._device = link, link.device
        self._zero = torch.zeros((), dtype=torch.float32, device=link.device)
        self.rows.move_to(link)
        self._stripes = StripeCodec(self.rows)
        self._low_rank = LowRankCodec(self.layout.tiles, link) if allows_low_rank(self._gossip, self.layout) else None
        self._outer = [each.to(link.device) for each in self._outer]
        for reference in self.planner.references.values():
            reference.values = None if reference.values is None else reference.values.to(link.device)
            reference.basis = reference.basis.to(link.device)

    def start(self, state: Tensor, *, num_axes: int, is_shared: bool = False) -> None:
        """Initializes any missing reference and outer momentum with `state`, float32 [size] in host memory.

        Args:
            is_shared: all peers begin with this state, so lasting groups need not build their references.
        """
        planner, parameters = self.planner, state[: self.layout.num_parameters]
        planner.num_axes = num_axes
        self.rows.has_masks = bool(parameters.min() < -MASK)
        if self._gossip.outer != "none" and not self._outer:
            self._outer = [self.rows.to_blocks(parameters), self.rows.new_blocks()]
        compute_id = functools.cache(lambda: compute_reference_id(parameters))
        for axis in range(num_axes if is_shared else 0):
            if axis not in planner.references:
                planner.references[axis] = Reference(compute_id(), self.rows.to_blocks(parameters))

    def reset(self) -> None:
        """Drops the references and the outer momentum of a replaced model. Call `start` before the next round."""
        self.planner.references, self._outer = {}, []

    def saved_arrays(self) -> dict[str, Tensor]:
        """Returns the arrays of the averaging state by name, in blocks."""
        return dict(zip(_OUTER_NAMES, self._outer, strict=False))

    def averaging_state(self) -> dict[str, list[Tensor]]:
        """Returns the same arrays as views that form vectors [shard.size]."""
        runs = self.rows.tensors.runs(0, self.rows.shard.size)
        return {name: [blocks.view(-1)[run] for run in runs] for name, blocks in self.saved_arrays().items()}

    def read_blocks(self, blocks: Tensor, *, out: Tensor) -> None:
        """Copies this rank's rows to a vector of all parameters."""
        for source, target in self.rows.pair_views(blocks, out):
            target.copy_(source)

    def set_reference(self, axis: int, reference: Reference, parameters: Tensor) -> None:
        """Takes a vector of all parameters in host memory as the values of a reference."""
        self.planner.references.pop(axis, None)  # a device may have no room for both
        basis = reference.basis.to(self._device)
        self.planner.references[axis] = replace(reference, values=self.rows.to_blocks(parameters), basis=basis)

    def load_averaging_state(self, saved: Mapping[str, Tensor]) -> None:
        """Continues from the saved vectors that fit the config. Call `start` before the next round."""
        self.reset()  # the references may be far from the new model, after it has diverged

        arrays = {name: each for name, each in saved.items() if each.shape == (self.layout.num_parameters,)}
        if self._gossip.outer != "none" and arrays.keys() >= {*_OUTER_NAMES}:
            self._outer = [self.rows.to_blocks(arrays[name]) for name in _OUTER_NAMES]

    def encode(self, state: TrainingState, out: Tensor) -> None:
        """Writes the message for `planner.plan` to `out`, uint8, which must stay unchanged until `end_round`.

        It is complete when the device has finished the work that is queued now.
        """
        format, link = self.planner.plan.format, self._link
        message = self.layout.message(out, format)
        with state.flat_views() as views:
            extremes = self._encode_blocks(views, format, out=message.blocks)
            sample = self.rows.read_sample(views) if format.is_sampled else None
            self._to_anchor = self._subtract_from_anchor(views) if self._outer else None
            if self._others:
                others = self.rows.join(views).read(views, self._others)
                extremes += others.aminmax()
                link.to_host(others, [message.others])
            if span := range(*format.second_moments):
                targets = self._own_second_moments(message, span)
                moments = torch.empty(sum(map(len, targets)), dtype=torch.bfloat16, device=self._device)
                state.read_second_moments(span, moments)
                link.to_host(moments, targets)
        self._write_summary(message, sample, zero_if_finite=torch.stack([self._zero, *extremes]).mul_(0).sum())
        self._sent = out

    def end_round(self, result: RoundResult, state: TrainingState, answer: Tensor | None) -> None:
        """Applies a round's result, and remembers what its group has agreed on.

        Args:
            answer: uint8 in host memory, the message with the mean. None unless the round has averaged.
        """
        reference = self.planner.end_round(result)
        if result.plan is not None and answer is not None:
            if not result.is_absent:
                self._apply(state, answer, reference, result)
            elif reference is not None:
                self._move_reference(reference, result.plan.format, answer)
        self._sent = self._to_anchor = None

    def apply_missed_round(self, missed: MissedRound, answers: Tensor) -> None:
        """Moves a reference by the mean of a round that the trainer has missed. `answers` is uint8 on the host."""
        reference = self.planner.end_missed_round(missed)
        if reference is not None and missed.result.plan is not None:
            self._move_reference(reference, missed.result.plan.format, answers[missed.offset :])

    def _move_reference(self, reference: Reference, agreed: MessageFormat, answer: Tensor) -> None:
        if reference.values is None:
            reference.values = self.rows.new_blocks()
            reference.basis = reference.basis.to(self._device)
        received = self.layout.message(answer, agreed)
        self._apply_blocks(received.blocks, agreed, reference, None)

    def take_latest_mean(self, state: TrainingState, axis: int) -> None:
        """Replaces the parameters by the reference of a lasting group."""
        reference = self.planner.references.get(axis)
        if reference is None or reference.values is None or reference.num_missing:
            return
        with state.flat_views(write=True) as views:
            for chunk in self.rows.chunks:
                self.rows.add(views, chunk, reference.values[chunk.rows] - self.rows.read(views, chunk))

    def _encode_blocks(self, parameters: Sequence[Tensor], format: MessageFormat, *, out: Tensor) -> list[Tensor]:
        """Returns numbers that are finite only if all parameters are, including those that the format leaves out."""
        reference = self.planner.reference
        if not format.is_low_rank:
            return self._stripes.encode(parameters, reference, format, self.planner.round, out)

        assert self._low_rank is not None
        assert reference is not None
        assert reference.values is not None
        return self._low_rank.encode(parameters, self.rows.split(reference.values), reference.basis, out=out)

    def _apply_blocks(
        self, answer: Tensor, agreed: MessageFormat, reference: Reference | None, sent: SentMessage | None
    ) -> None:
        if not agreed.is_low_rank:
            self._stripes.apply(answer, agreed, reference, sent)
        elif reference is not None and reference.values is not None:  # or its groups have just ceased to last
            assert self._low_rank is not None
            origins = self.rows.split(reference.values)
            reference.basis = self._low_rank.apply(
                answer, origins, reference.basis, is_probe=agreed.is_probe, sent=sent
            )

    def _apply(self, state: TrainingState, answer: Tensor, reference: Reference | None, result: RoundResult) -> None:
        assert self._sent is not None
        assert result.plan is not None
        agreed = result.plan.format
        own, link, alpha = self.planner.plan.format, self._link, result.alpha(self._gossip)
        received, sent = self.layout.message(answer, agreed), self.layout.message(self._sent, own)
        if reference is not None and reference.values is None:
            reference.values = self.rows.new_blocks()
        adjust = None
        if self._to_anchor is not None:
            adjust = functools.partial(self._take_outer_step, takes_mean=agreed.kind == "exact" or result.is_behind)

        with state.flat_views(write=True) as views:
            if span := range(*agreed.second_moments):
                moments = (link.to_device(self._own_second_moments(each, span)) for each in (received, sent))
                state.update_second_moments(span, *moments)
            own_side = SentMessage(views, own, sent.blocks, alpha, adjust)
            self._apply_blocks(received.blocks, agreed, reference, own_side)
            if self._others:
                change = link.to_device([received.others]) - link.to_device([sent.others])
                self.rows.join(views).add(views, self._others, change if alpha == 1 else change.mul_(alpha))

    def _subtract_from_anchor(self, views: Sequence[Tensor]) -> Tensor:
        anchor, to_anchor = self._outer[0], torch.empty_like(self._outer[0])
        for chunk in self.rows.chunks:
            torch.sub(anchor[chunk.rows], self.rows.read(views, chunk), out=to_anchor[chunk.rows])
        return to_anchor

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
        ranges = self.rows.shard.locate(
            self.rows.shard.count_before(span.start), self.rows.shard.count_before(span.stop)
        )
        parts = [message.second_moments[each.start - span.start : each.stop - span.start] for each in ranges]
        return parts or [message.second_moments[:0]]

    def _write_summary(self, message: Message, sample: Tensor | None, *, zero_if_finite: Tensor) -> None:
        """Writes the norm and the sketch. Call it last: its sum over the ranks also waits for their copies."""
        summary = zero_if_finite[None]
        if sample is not None:
            norm, sketch = self.rows.sketch(sample)
            summary = torch.cat([summary.addcmul_(norm, norm), sketch])
        summary = self.rows.shard.sum_over_ranks(summary)
        if sample is not None:
            summary[:1].sqrt_()
        if self.rows.shard.is_first:
            self._link.to_host(summary, [message.summary[: summary.numel()]])
