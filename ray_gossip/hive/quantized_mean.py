"""The network process's side of a round: it cuts a message into the blocks of an all-reduce, and has its own averaged.

`codec/slice_mean.py` has the arithmetic. Beyond that, this process decodes only the sample of the sketch.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.codec.quantization import (
    BLOCK,
    BlockLayout,
    block_bytes,
    compute_reference_id,
    has_finite_values,
)
from ray_gossip.codec.sketch import ChangeMeter, RoundChange
from ray_gossip.codec.slice_mean import MeanResult, MeanTask, average
from ray_gossip.config import GossipConfig
from ray_gossip.link.shared_memory import INBOX_BYTES
from ray_gossip.mixing.rescaling import OptimizerUpdate
from ray_gossip.protocol.group_formation import Group
from ray_gossip.protocol.messages import NO_REFERENCE, RoundPlan

_MIN_BLOCK_BYTES = 2**18  # each block has a fixed cost
_BLOCKS_PER_SLICE = 4  # so that the means of the first are ready when the parts of the last have arrived
_LARGE_BLOCK = 2**19  # values of all members, which take a core about a millisecond


class MeanRule(NamedTuple):
    """How the blocks of an all-reduce are averaged. The defaults are for float32 and bfloat16."""

    own: str  # this peer's id
    robust: str  # the value of `gossip.robust`
    listeners: frozenset[str] = frozenset()  # their updates count as zero, and their other values do not count
    part_bits: Mapping[str, int] = {}  # by member


class Block:
    """Values that one member, their owner, averages at once.

    Args:
        part, answer: uint8 [rows, stripes, block_bytes], or [values, 4] for float32, or [values, 2] for bfloat16.

    Attributes:
        is_large: it is worth a thread of its own and a device, and its parts fit into an inbox.
        inbox: shared memory for the parts, in the owner. Without it they get memory of their own.
        task, result: in the owner. The task lacks what depends on the order of the parts.
        is_finite: whether this peer's answer is, once it is there.
    """

    def __init__(self, rule: MeanRule, part: NDArray[np.uint8], answer: NDArray[np.uint8], *, num_members: int):
        self._rule = rule
        self.part = part
        self.answer = answer
        self.size = len(part) * (1 if part.ndim == 2 else part.shape[1] * BLOCK)  # values
        widest = block_bytes(max(rule.part_bits.values())) if part.ndim == 3 else part.shape[1]
        fits = num_members * (widest * (part.size // part.shape[-1]) + 4) <= INBOX_BYTES
        self.is_large = fits and num_members * self.size >= _LARGE_BLOCK
        self.inbox: NDArray[np.uint8] | None = None
        self.task = MeanTask(rule.robust)
        self.result = MeanResult()
        self.is_finite = True
        self._parts = {} if rule.own in rule.listeners else {rule.own: part}
        self._relative_answers: dict[str, NDArray[np.uint8]] = {}  # by member, until they are sent

    def check_answer(self) -> None:
        """Call it as soon as the answer is there, while it is still in the processor's cache."""
        self.is_finite = has_finite_values(self.answer)

    def reserve_part(self, member: str) -> NDArray[np.uint8]:
        """Returns the memory for a member's values. This and the following methods run in the owner."""
        num_bytes = self.part.shape[1] if self.part.ndim == 2 else block_bytes(self._rule.part_bits[member])
        part = np.empty((*self.part.shape[:-1], num_bytes), np.uint8)
        if self.inbox is not None:
            part, self.inbox = self.inbox[: part.size].reshape(part.shape), self.inbox[part.size + -part.size % 4 :]
        self._parts[member] = part
        return part

    def finish_mean(self, weights: Mapping[str, float]) -> list[str]:
        """Computes the answers after the last part. Returns the members that are far from the others."""
        rule, members = self._rule, sorted(self._parts, key=lambda member: (weights[member], member))
        parts, answers = [self._parts.pop(member) for member in members], [self.answer]
        task = self.task._replace(
            weights=[weights[member] for member in members],
            part_bits=[rule.part_bits.get(member, 32) for member in members],
        )
        if task.is_relative:
            self._relative_answers = {each: np.empty_like(self.answer) for each in members if each != rule.own}
            answers = [self._relative_answers.get(member, self.answer) for member in members]
        self.result = average(task, [each.reshape(-1).data for each in parts], answers)
        self.check_answer()
        return [members[index] for index in self.result.outliers]

    def take_answer(self, member: str) -> NDArray[np.uint8]:
        return self._relative_answers.pop(member, self.answer)


def split_floats(rule: MeanRule, members: Sequence[str], values: Tensor, *, out: Tensor) -> dict[str, list[Block]]:
    """Returns the blocks of each member's slice of float32 or bfloat16 [size]. Their means go to `out`."""
    if not len(values):
        return {member: [] for member in members}
    part, answer = (each.view(torch.uint8).numpy().reshape(-1, each.itemsize) for each in (values, out))
    slices = zip(members, _split_evenly(slice(0, len(values)), len(members)), strict=True)
    return {
        member: [
            Block(rule, part[cut], answer[cut], num_members=len(members))
            for cut in _cut_into_blocks(owned, values.itemsize, rule, len(members))
        ]
        for member, owned in slices
    }


def _cut_into_blocks(rows: slice, row_bytes: int, rule: MeanRule, num_members: int) -> list[slice]:
    num_rows = rows.stop - rows.start
    count = num_rows * row_bytes // _MIN_BLOCK_BYTES
    if rule.robust == "none":  # a robust mean needs a whole block in memory at once
        rows_per_inbox = max(1, (INBOX_BYTES // num_members - 4) // row_bytes)
        count = min(count, max(_BLOCKS_PER_SLICE, -(-num_rows // rows_per_inbox)))
    return _split_evenly(rows, min(num_rows, max(1, count))) if num_rows else []


def _split_evenly(span: slice, count: int) -> list[slice]:
    cuts = (span.start + (span.stop - span.start) * index // count for index in range(count + 1))
    return [*itertools.starmap(slice, itertools.pairwise(cuts))]


class QuantizedAverager:
    """Turns this peer's messages into the blocks of all-reduces, and says which residual its rows continue from.

    A residual is a fraction of one step's update. It is dropped when a round fails or the group changes.

    Attributes:
        answer: uint8, the memory that receives the next answer.
        update: the latest that the trainer has described. It says which blocks to rescale.
    """

    def __init__(self, gossip: GossipConfig, layout: BlockLayout, answer: Tensor) -> None:
        self._gossip = gossip
        self.layout = layout
        self.answer = answer
        self.update: OptimizerUpdate | None = None
        self._meter = ChangeMeter(layout)
        self._residuals: dict[tuple[int, frozenset[str]], NDArray[np.float32]] = {}  # by reference id and members
        # Of the latest all-reduce:
        self._residual: NDArray[np.float32] | None = None
        self._own_blocks: list[Block] = []
        self._first_sampled = 0  # the position in the sketch's sample of the first block in this peer's rows

    def split(self, sent: Tensor, group: Group, own: str, agreed: RoundPlan, *, round: int) -> dict[str, list[Block]]:
        """Returns the blocks of the message `sent`, uint8, by the member that averages them."""
        gossip, layout, num_members = self._gossip, self.layout, len(group.members)
        message, answer = layout.message(sent, group.plans[own]), layout.message(self.answer, agreed)
        num_fragments = 1 if gossip.is_exact_round(round) else gossip.fragments
        begin, end = (len(message.others) * (round % num_fragments + step) // num_fragments for step in (0, 1))
        if num_fragments > 1:
            answer.others.copy_(message.others)
        rule = MeanRule(own, gossip.robust, group.listeners)
        blocks = split_floats(rule, group.members, message.others[begin:end], out=answer.others[begin:end])
        moments = message.second_moments[: len(answer.second_moments)]
        for member, more in split_floats(rule, group.members, moments, out=answer.second_moments).items():
            blocks[member] += more

        rule = rule._replace(part_bits={member: plan.bits for member, plan in group.plans.items()})
        parts, answers = layout.select_fragment(message.blocks, agreed).contiguous().numpy(), answer.blocks.numpy()
        row_bytes = agreed.num_stripes * block_bytes(max(rule.part_bits.values()))
        # In a lasting group, each member keeps the rows of its residual.
        owners = sorted(group.members) if agreed.is_lasting else group.members
        for member, owned in zip(owners, _split_evenly(slice(0, layout.num_rows), num_members), strict=True):
            cuts = _cut_into_blocks(owned, row_bytes, rule, num_members)
            more = [Block(rule, parts[rows], answers[rows], num_members=num_members) for rows in cuts]
            blocks[member] += more
            if member == own:
                self._own_blocks, make_task = more, self._prepare_tasks(owned, group, own, agreed)
                for block, rows in zip(more, cuts, strict=True):
                    block.task = make_task(rows)
        return blocks

    def _prepare_tasks(self, owned: slice, group: Group, own: str, agreed: RoundPlan) -> Callable[[slice], MeanTask]:
        """Returns a function that gives the task for some of the rows that this peer owns."""
        num_stripes, stride = self.layout.num_stripes, self._meter.stride
        residual = self._residuals.pop((group.plans[own].reference_id, frozenset(group.members)), None)
        if not agreed.is_lasting or agreed.bits == 32:
            residual = None
        elif residual is None:
            residual = np.zeros((owned.stop - owned.start, num_stripes, BLOCK), np.float32)
        self._residual = residual
        plain = self.update.plain_blocks(BLOCK) if self.update is not None and agreed.is_rescaled else None
        self._first_sampled = -(-owned.start * num_stripes // stride)

        def make_task(rows: slice) -> MeanTask:
            first, end = rows.start * num_stripes, rows.stop * num_stripes
            overlapping = (each for each in plain or () if each.start < end and first < each.stop)
            return MeanTask(
                self._gossip.robust,
                bits=agreed.bits,
                is_relative=agreed.is_relative,
                num_listeners=len(group.listeners),
                stripe_ranges=[*self.layout.stripe_ranges(agreed)],
                residual=None if residual is None else residual[rows.start - owned.start : rows.stop - owned.start],
                plain=[slice(max(0, each.start - first), each.stop - first) for each in overlapping],
                sampled=None if plain is None else slice(-first % stride, None, stride),
            )

        return make_task

    @property
    def rescale_factor(self) -> float:
        """The mean factor of this peer's rows in the latest all-reduce, from the sketch's sample."""
        factors = self._sampled_factors()
        return sum(factors) / len(factors) if factors else 1.0

    def _sampled_factors(self) -> list[float]:
        return [float(factor) for block in self._own_blocks for factor in block.result.factors]

    def keep_residual(self, group: Group, agreed: RoundPlan, *, num_axes: int) -> None:
        """Keeps the residual of a complete round for the next one of its group."""
        if self._residual is not None:
            self._residuals[agreed.reference_id, frozenset(group.members)] = self._residual
        while agreed.is_lasting and len(self._residuals) > num_axes:
            del self._residuals[next(iter(self._residuals))]

    def name_common_reference(self, plan: RoundPlan, agreed: RoundPlan) -> RoundPlan:
        """Gives the mean of the whole swarm a reference id, if the answer holds all its parameters themselves."""
        layout = self.layout
        if agreed.is_lasting or plan.reference_id != NO_REFERENCE or agreed.num_stripes < layout.num_stripes:
            return agreed
        mean = layout.message(self.answer, agreed).blocks.view(-1).view(torch.float32)
        return agreed._replace(reference_id=compute_reference_id(mean[: layout.num_parameters]))

    def measure_change(self, sent: Tensor, plan: RoundPlan, agreed: RoundPlan) -> RoundChange:
        """Estimates the way to the group's mean from the sketch's sample."""
        factors = np.array(self._sampled_factors(), np.float32)
        return self._meter.measure(sent, plan, self.answer, agreed, factors=factors, first_factor=self._first_sampled)
