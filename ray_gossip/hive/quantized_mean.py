"""The network process's side of a round: it averages quantized blocks, and quantizes the answer.

A lasting group gets `round(mean(q) + e)`, where the *residual* e is what this rounding has left over so far. In any
other group, member i gets `round(mean(q) - q_i)`. Either way, the error is relative to the change that the answer
causes. This process decodes only its own rows and the sample of the sketch.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.config import GossipConfig
from ray_gossip.gossip.quantization import (
    BLOCK,
    BlockLayout,
    BlockSketch,
    block_bytes,
    compute_reference_id,
    decode_change,
    dequantize,
    has_finite_values,
    quantize,
    split_rows,
)
from ray_gossip.gossip.robust_mean import robust_mean
from ray_gossip.mixing.rescaling import OptimizerUpdate, rescale_factors
from ray_gossip.protocol.group_formation import Group
from ray_gossip.protocol.messages import NO_REFERENCE, Encoding

_CHUNK = 2**17  # values at a time, 512 KB in float32: a core's cache holds them
_BITS_PER_MESSAGE = 2**21  # 256 KB and the scales: each message has a fixed cost, and a channel takes 1 MB
_FLOATS_PER_MESSAGE = 2**16
_BFLOAT16_INFINITY = 0x7F80  # the bits of NaN and of negative numbers are larger


class MeanRule(NamedTuple):
    """How the blocks of an all-reduce are averaged. The defaults are for float32."""

    own: str  # this peer's id
    robust: str  # the value of `gossip.robust`
    part_bits: Mapping[str, int] = {}  # by member
    bits: int = 32  # of the answer
    is_relative: bool = False  # see `Encoding`
    stripe_ranges: Sequence[tuple[slice, slice]] = ()  # see `BlockLayout`
    listeners: frozenset[str] = frozenset()  # their updates count as zero, and their other values do not count


class RoundChange(NamedTuple):
    """The way from a peer's parameters to its group's mean."""

    norm: float
    sketch: NDArray[np.float64]
    rescaling: NDArray[np.float32] | None  # a sketch of what this peer's factors have added to that mean


class Block:
    """The values that one message carries. One member, their owner, averages them.

    The methods that take a payload raise ValueError if it has the wrong size.

    Args:
        part, answer: uint8 [rows, stripes, block_bytes], or [values, 4] for float32, or [values, 2] for bfloat16.
        residual: float32 [rows, all stripes, BLOCK], in the owner.
    """

    def __init__(self, rule: MeanRule, part: NDArray[np.uint8], answer: NDArray[np.uint8], residual: Tensor | None):
        self._rule = rule
        self.part = part
        self._answer = answer
        self._residual = residual
        self._parts = {} if rule.own in rule.listeners else {rule.own: part}
        self.factors: NDArray[np.float32] | None = None  # [rows, stripes], to rescale: the limits, then the factors
        self._relative_answers: dict[str, NDArray[np.uint8]] = {}  # by member, until they are sent
        self.size = len(part) * (1 if part.ndim == 2 else part.shape[1] * BLOCK)  # values

    def store_mean(self, payload: bytes) -> None:
        """Stores the answer that the owner has sent."""
        self._answer[:] = np.frombuffer(payload, np.uint8).reshape(self._answer.shape)

    def add_part(self, member: str, payload: bytes) -> None:
        """Stores a member's values. This and the following methods run in the owner."""
        num_bytes = self.part.shape[1] if self.part.ndim == 2 else block_bytes(self._rule.part_bits[member])
        self._parts[member] = np.frombuffer(payload, np.uint8).reshape(*self.part.shape[:-1], num_bytes)

    def finish_mean(self, weights: Mapping[str, float]) -> list[str]:
        """Computes the answers after the last part. Returns the members that are far from the others."""
        rule, members = self._rule, sorted(self._parts, key=lambda member: (weights[member], member))
        if rule.is_relative:
            self._relative_answers = {each: np.empty_like(self._answer) for each in members if each != rule.own}
        weights = {member: weights[member] for member in members}
        if self.part.ndim == 3:
            weights |= dict.fromkeys(sorted(rule.listeners), sum(weights.values()) / len(members))
        outliers: list[str] = []
        num_rows = len(self.part) if rule.robust != "none" else max(1, _CHUNK * len(self.part) // self.size)
        for rows in (slice(begin, begin + num_rows) for begin in range(0, len(self.part), num_rows)):
            parts = {member: self._decode(member, rows) for member in members}
            if rule.robust == "none":
                mean = _weighted_mean(parts, weights, np.float64 if rule.bits == 32 else np.float32)
            else:
                found = robust_mean(rule.robust, torch.from_numpy(np.stack([*parts.values()])).flatten(1))
                mean, outliers = found.values.view(parts[rule.own].shape), [members[row] for row in found.outliers]
            if self.factors is not None:
                factors = np.minimum(
                    self.factors[rows], rescale_factors(mean.numpy(), parts, weights), out=self.factors[rows]
                )
                mean *= torch.from_numpy(factors[..., None])
            if rule.is_relative:
                self._answer_each_member(mean, parts, weights, rows)
            else:
                self._answer_all_members(mean, rows)
        self._parts.clear()
        return outliers

    def take_answer(self, member: str) -> Any:
        """Returns the answer for a member, as a contiguous buffer."""
        return self._relative_answers.pop(member, self._answer)

    def _decode(self, member: str, rows: slice) -> NDArray[np.float32]:
        part, bits = self._parts[member][rows], self._rule.part_bits.get(member, 32)
        if part.shape[1:] == (2,):
            return (part.view(np.uint16).astype(np.uint32) << 16).view(np.float32)
        return part.view(np.float32) if bits == 32 else dequantize(torch.from_numpy(part.copy()), bits).numpy()

    def _answer_all_members(self, mean: Tensor, rows: slice) -> None:
        rule, answer = self._rule, torch.from_numpy(self._answer[rows])
        if answer.shape[1:] == (2,):
            answer.view(torch.bfloat16).copy_(mean)
            return
        if self._residual is None:
            quantize(mean, rule.bits, out=answer)
            return
        for stripes, positions in rule.stripe_ranges:
            mean[:, positions] += self._residual[rows, stripes]
        quantize(mean, rule.bits, out=answer)
        rounded = dequantize(answer, rule.bits)
        for stripes, positions in rule.stripe_ranges:
            torch.sub(mean[:, positions], rounded[:, positions], out=self._residual[rows, stripes])

    def _answer_each_member(
        self, mean: Tensor, parts: Mapping[str, NDArray[np.float32]], weights: Mapping[str, float], rows: slice
    ) -> None:
        """Passes each rounding error on to the next member, or a change that only one member has would be lost."""
        carry: Any = np.float32(0)
        for member, part in parts.items():
            answer = torch.from_numpy(self._relative_answers.get(member, self._answer)[rows])
            change = torch.from_numpy(mean.numpy() - part + carry / np.float32(weights[member] or 1))
            quantize(change, self._rule.bits, out=answer)
            if self._rule.robust == "none":  # the error of an outlier's answer is as large as that outlier
                carry = change.sub_(dequantize(answer, self._rule.bits)).mul_(weights[member]).numpy()


def _weighted_mean(parts: Mapping[str, NDArray[np.float32]], weights: Mapping[str, float], dtype: Any) -> Tensor:
    """A sum in float64 leaves equal values as they are, and gives the same bits in whatever order they come."""
    total = np.zeros_like(next(iter(parts.values())), dtype)
    for member, part in parts.items():
        total += part if weights[member] == 1.0 else np.multiply(part, weights[member], dtype=dtype)
    total /= sum(weights.values())
    return torch.from_numpy(total.astype(np.float32, copy=False))


def split_floats(rule: MeanRule, members: Sequence[str], values: Tensor, *, out: Tensor) -> dict[str, list[Block]]:
    """Returns the blocks of each member's slice of float32 or bfloat16 [size]. Their means go to `out`."""
    if not len(values):
        return {member: [] for member in members}
    part, answer = (each.view(torch.uint8).numpy().reshape(-1, each.itemsize) for each in (values, out))
    blocks: dict[str, list[Block]] = {}
    for member, own in _slices(members, len(values)).items():
        # Each message has a fixed cost, so a short remainder goes with the block before it.
        begins = range(own.start, own.stop - _FLOATS_PER_MESSAGE // 2, _FLOATS_PER_MESSAGE) or own[:1]
        cuts = itertools.starmap(slice, itertools.pairwise([*begins, own.stop]))
        blocks[member] = [Block(rule, part[cut], answer[cut], None) for cut in cuts]
    return blocks


def _slices(members: Sequence[str], size: int) -> dict[str, range]:
    cuts = [size * index // len(members) for index in range(len(members) + 1)]
    return dict(zip(members, itertools.starmap(range, itertools.pairwise(cuts)), strict=True))


class QuantizedAverager:
    """Turns this peer's messages into the blocks of all-reduces, and keeps the residuals of its rows.

    These are a fraction of one step's update. They are dropped when a round fails or the group changes.

    Attributes:
        answer: uint8, the memory that receives the next answer.
        update: the latest that the trainer has described. It says which blocks to rescale.
    """

    def __init__(self, gossip: GossipConfig, layout: BlockLayout, answer: Tensor) -> None:
        self._gossip = gossip
        self.layout = layout
        self.answer = answer
        self.update: OptimizerUpdate | None = None
        self._factors = np.ones(
            (0, layout.num_stripes), np.float32
        )  # of the latest rescaled round: [own rows, stripes]
        self._first_row = 0  # of these
        self._sketch = BlockSketch(layout, torch.device("cpu"))
        self._residuals: dict[tuple[int, frozenset[str]], Tensor] = {}  # by reference id and members, oldest first
        self._residual: Tensor | None = None  # of the round in flight: float32 [own rows, stripes, BLOCK]

    def split(self, sent: Tensor, group: Group, own: str, agreed: Encoding, *, round: int) -> dict[str, list[Block]]:
        """Returns the blocks of the message `sent`, uint8, by the member that averages them."""
        gossip, layout = self._gossip, self.layout
        message, answer = layout.message(sent, group.encodings[own]), layout.message(self.answer, agreed)
        num_fragments = 1 if gossip.is_exact_round(round) else gossip.fragments
        begin, end = (len(message.others) * (round % num_fragments + step) // num_fragments for step in (0, 1))
        if num_fragments > 1:
            answer.others.copy_(message.others)
        rule = MeanRule(own, gossip.robust, listeners=group.listeners)
        blocks = split_floats(rule, group.members, message.others[begin:end], out=answer.others[begin:end])
        moments = message.second_moments[: len(answer.second_moments)]
        for member, more in split_floats(rule, group.members, moments, out=answer.second_moments).items():
            blocks[member] += more

        part_bits = {member: encoding.bits for member, encoding in group.encodings.items()}
        ranges = [*layout.stripe_ranges(agreed)]
        rule = rule._replace(
            part_bits=part_bits, bits=agreed.bits, is_relative=agreed.is_relative, stripe_ranges=ranges
        )
        # In a lasting group, each member keeps the rows of its residual.
        slices = _slices(sorted(group.members) if agreed.is_lasting else group.members, layout.num_rows)
        self._residual = self._residuals.pop((group.encodings[own].reference_id, frozenset(group.members)), None)
        if self._residual is None and agreed.is_lasting and agreed.bits < 32:
            self._residual = torch.zeros(len(slices[own]), layout.num_stripes, BLOCK)
        parts, answers = layout.select_fragment(message.blocks, agreed).contiguous().numpy(), answer.blocks.numpy()
        max_values = _BITS_PER_MESSAGE // min(16, max(part_bits.values()))
        for member, owned in slices.items():
            for rows in split_rows(owned, agreed, max_values=max_values):
                residual = self._residual if member == own and agreed.is_lasting else None
                if residual is not None:
                    residual = residual[rows.start - owned.start : rows.stop - owned.start]
                blocks[member].append(Block(rule, parts[rows], answers[rows], residual))
        if self.update is not None and agreed.is_rescaled:
            self._add_rescaling([each for each in blocks[own] if each.part.ndim == 3], slices[own], self.update)
        return blocks

    def _add_rescaling(self, blocks: Sequence[Block], rows: range, update: OptimizerUpdate) -> None:
        """Makes this peer rescale the mean of its rows."""
        num_stripes = self.layout.num_stripes
        is_normalized = update.normalized_blocks(range(rows.start * num_stripes, rows.stop * num_stripes), BLOCK)
        self._factors = limits = np.where(is_normalized, np.float32("inf"), np.float32(1)).reshape(-1, num_stripes)
        self._first_row = rows.start
        for block in blocks:
            block.factors, limits = np.split(limits, [len(block.part)])

    @property
    def rescale_factor(self) -> float:
        """The mean factor of this peer's rows in the latest rescaled all-reduce."""
        return float(self._factors.mean()) if self._factors.size else 1.0

    def keep_residual(self, group: Group, agreed: Encoding, *, num_axes: int) -> None:
        """Keeps the residual of a complete round for the next one of its group."""
        if self._residual is not None and agreed.is_lasting:
            self._residuals[agreed.reference_id, frozenset(group.members)] = self._residual
        while agreed.is_lasting and len(self._residuals) > num_axes:
            del self._residuals[next(iter(self._residuals))]

    def name_common_reference(self, encoding: Encoding, agreed: Encoding) -> Encoding:
        """Gives the mean of the whole swarm a reference id, if the answer holds all its parameters themselves."""
        layout = self.layout
        if agreed.is_lasting or encoding.reference_id != NO_REFERENCE or agreed.num_stripes < layout.num_stripes:
            return agreed
        mean = layout.message(self.answer, agreed).blocks.view(-1).view(torch.float32)
        return agreed._replace(reference_id=compute_reference_id(mean[: layout.num_parameters]))

    def is_answer_finite(self, agreed: Encoding) -> bool:
        answer = self.layout.message(self.answer, agreed)
        if (answer.second_moments.view(torch.int16).numpy().view(np.uint16) >= _BFLOAT16_INFINITY).any():
            return False
        return has_finite_values(answer.blocks, agreed.bits) and has_finite_values(answer.others, 32)

    def measure_change(self, sent: Tensor, encoding: Encoding, agreed: Encoding) -> RoundChange:
        """Estimates the way to the group's mean from the sketch's sample."""
        layout = self.layout
        rows, stripes = np.divmod(np.arange(self._sketch.num_sampled) * self._sketch.stride, layout.num_stripes)
        (chosen,) = np.nonzero((stripes - agreed.first_stripe) % layout.num_stripes < agreed.num_stripes)

        def sample(memory: Tensor, encoding: Encoding) -> Tensor:
            positions = (stripes[chosen] - encoding.first_stripe) % layout.num_stripes
            return torch.from_numpy(layout.message(memory, encoding).blocks.numpy()[rows[chosen], positions])

        change, rescaling = torch.zeros(len(rows), BLOCK), None
        if len(chosen):
            mean = dequantize(sample(self.answer, agreed), agreed.bits)
            if agreed.is_rescaled and not agreed.spans_grid:  # it sends all stripes
                factors = np.ones((layout.num_rows, layout.num_stripes), np.float32)
                factors[self._first_row :][: len(self._factors)] = self._factors
                rescaling = self._sketch(mean * torch.from_numpy(1 - 1 / factors[rows, stripes, None]))[1].numpy()
            change.numpy()[chosen] = decode_change(
                mean, agreed, sample(sent, encoding), encoding.bits, out=mean
            ).numpy()
        norm, sketch = self._sketch(change)
        return RoundChange(float(norm), sketch.numpy().astype(np.float64), rescaling)
