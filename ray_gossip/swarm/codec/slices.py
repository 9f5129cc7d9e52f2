"""Cuts a message into one *slice* for each member of a group, and averages this peer's slice.

A message has three sections: statistics, quantized blocks and second moments. A *piece* is a range of one section. A
slice travels in *chunks*: a small slice is one chunk with all its pieces. A large slice has a chunk for each piece,
but short pieces of statistics and second moments travel with its first blocks.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.mixing.schedule import axis_of_round
from ray_gossip.swarm.codec.formats import GOLDEN_RATIO
from ray_gossip.swarm.codec.quantization import (
    BLOCK,
    BlockLayout,
    Message,
    block_bytes,
    has_finite_values,
)
from ray_gossip.swarm.codec.slice_mean import MeanTask, average
from ray_gossip.swarm.protocol.round_decision import RoundDecision
from ray_gossip.swarm.protocol.round_plan import MessageFormat, RoundPlan

_MIN_CHUNK_BYTES, _MAX_CHUNK_BYTES = 2**18, 2**21  # each chunk has a fixed cost
_CHUNKS_PER_SLICE = 4  # so that the means of the first are ready when the parts of the last have arrived
_MAX_CACHED_CUTS = 16
_STATISTICS_SHARE = 0.1  # the most that they add to a message that holds no stripes

Pieces = Sequence[memoryview]  # the bytes of a chunk


class _Piece(NamedTuple):
    rows: slice  # of its section
    num_blocks: int  # 0 unless it is quantized
    sent: NDArray[np.uint8]  # [rows, stripes, block_bytes], or [values, 4] for float32, or [values, 2] for bfloat16
    answer: NDArray[np.uint8]
    sent_bytes: memoryview  # the same memory, flat
    answer_bytes: memoryview

    def part_bytes(self, bits: int) -> int:
        return self.num_blocks * block_bytes(bits) or len(self.answer_bytes)


class _Cut(NamedTuple):
    slices: list[list[list[_Piece]]]  # by owner and chunk
    num_bytes: int
    is_small: bool
    answers: list[NDArray[np.uint8]]  # the whole sections


def _cut(sections: Sequence[tuple[Tensor, Tensor]], num_members: int, *, bits: int, is_robust: bool) -> _Cut:
    """Cuts the message and the answer into slices. `bits` is the group's maximum, so all members cut alike."""
    arrays = [[_as_rows(sent), _as_rows(answer)] for sent, answer in sections if len(answer)]
    row_bytes = [each.shape[1] * (block_bytes(bits) if each.ndim == 3 else 1) for _, each in arrays]
    num_bytes = sum(len(answer) * size for (_, answer), size in zip(arrays, row_bytes, strict=True))
    slices: list[list[_Piece]] = [[] for _ in range(num_members)]
    for (sent, answer), size in zip(arrays, row_bytes, strict=True):
        for pieces, owned in zip(slices, _split_evenly(slice(0, len(answer)), num_members), strict=True):
            num_rows = owned.stop - owned.start
            count = count_pieces(num_rows * size, is_robust=is_robust)
            for rows in _split_evenly(owned, min(num_rows, count)) if num_rows else ():
                own, mean = sent[rows], answer[rows]
                num_blocks = len(mean) * mean.shape[1] if mean.ndim == 3 else 0
                pieces.append(_Piece(rows, num_blocks, own, mean, own.data.cast("B"), mean.data.cast("B")))
    is_small = is_small_slice(num_bytes / num_members)
    # An empty slice is one empty chunk, whose mean shows that its owner has taken part.
    chunks = [[pieces] if is_small or not pieces else _group_into_chunks(pieces) for pieces in slices]
    return _Cut(chunks, num_bytes, is_small, [answer for _, answer in arrays])


def is_small_slice(num_bytes: float) -> bool:
    """Returns whether slices of this size are one chunk each, for which the data thread does all work itself."""
    return num_bytes <= _MIN_CHUNK_BYTES


def count_pieces(num_bytes: int, *, is_robust: bool = False) -> int:
    """Returns into how many pieces a slice cuts this many bytes of one section."""
    if is_robust:  # a robust mean needs a whole chunk in memory at once
        return max(1, num_bytes // _MIN_CHUNK_BYTES)
    most = max(1, num_bytes // (2 * _MIN_CHUNK_BYTES))
    return min(most, max(_CHUNKS_PER_SLICE, -(-num_bytes // _MAX_CHUNK_BYTES)))


def _group_into_chunks(pieces: list[_Piece]) -> list[list[_Piece]]:
    """Returns the chunks of a large slice. A short piece is not worth two more messages for each groupmate."""
    first_blocks = next((piece for piece in pieces if piece.num_blocks), pieces[0])
    chunks: list[list[_Piece]] = [[]]
    for piece in pieces:
        is_short = not piece.num_blocks and len(piece.answer_bytes) < _MIN_CHUNK_BYTES
        if piece is first_blocks or is_short:
            chunks[0].append(piece)
        else:
            chunks.append([piece])
    return chunks


def _as_rows(section: Tensor) -> NDArray[np.uint8]:
    return section.numpy() if section.dim() == 3 else section.view(torch.uint8).numpy().reshape(-1, section.itemsize)


def _split_evenly(span: slice, count: int) -> list[slice]:
    cuts = (span.start + (span.stop - span.start) * index // count for index in range(count + 1))
    return [*itertools.starmap(slice, itertools.pairwise(cuts))]


class Slices:
    """The values of one all-reduce. Several threads may average and store different chunks at once.

    Attributes:
        chunks: the chunks of each slice, by the peer id of the member that averages it.
        part_bits: the bits for each parameter that each member sends. Listeners send nothing, and are left out.
        early: the members whose parts are small enough to travel with their headers, in a standing group.
        stripes: those of this peer's message that the group averages. None: all.
        tasks: for the quantized pieces of this peer's slice, by their first row.
        behind: the members whose parts have the weight 0.
    """

    def __init__(self, cut: _Cut, owners: Sequence[str], own: str, *, robust: str, part_bits: dict[str, int]) -> None:
        self._own = own
        self._robust = robust
        self.chunks = dict(zip(owners, cut.slices, strict=True))
        _, self.num_bytes, self.is_small, self._answers = cut
        self.part_bits = part_bits
        self.early: Sequence[str] = ()
        self.stripes: NDArray[np.int64] | None = None
        self.tasks: dict[int, MeanTask] = {}
        self.behind: Sequence[str] = ()
        self._are_chunks_finite = True  # those of a large message are checked while they are in the cache
        self._outliers: list[str] = []  # once for each piece

    @classmethod
    def of_floats(cls, values: Tensor, members: Sequence[str], own: str, *, out: Tensor, robust: str) -> Slices:
        """Returns the slices of float32 [size], whose mean goes to `out`."""
        cut = _cut([(values, out)], len(members), bits=32, is_robust=robust != "none")
        return cls(cut, members, own, robust=robust, part_bits=dict.fromkeys(members, 32))

    @classmethod
    def of_message(cls, sent: Message, members: Sequence[str], own: str, *, out: Message, bits: int) -> Slices:
        """Returns the slices of a whole message. All members get the same rounded mean, and no residual is kept."""
        cut = _cut([(sent.others, out.others), (sent.blocks, out.blocks)], len(members), bits=bits, is_robust=False)
        slices = cls(cut, members, own, robust="none", part_bits=dict.fromkeys(members, bits))
        slices.tasks = {each.rows.start: MeanTask("none", bits=bits) for chunk in slices.chunks[own] for each in chunk}
        return slices

    @property
    def is_finite(self) -> bool:
        """Whether all values of the mean are finite. Read it after the all-reduce is complete."""
        return all(map(has_finite_values, self._answers)) if self.is_small else self._are_chunks_finite

    @property
    def outliers(self) -> list[str]:
        """The members that are far from the others in most pieces of this peer's slice."""
        counts = Counter(self._outliers).items() if self._outliers else ()
        return [member for member, count in counts if 2 * count > sum(map(len, self.chunks[self._own]))]

    def part(self, owner: str, index: int) -> Pieces:
        """Returns this peer's values for a chunk."""
        return [*map(self._sent_bytes, self.chunks[owner][index])]

    def split_part(self, member: str, index: int, part: Pieces) -> Pieces | None:
        """Returns the pieces of a member's part for a chunk of this peer's slice, or None if it owes no such part."""
        chunks, bits = self.chunks[self._own], self.part_bits.get(member, 0)
        if not bits or index >= len(chunks):
            return None
        return _split_into(part, [each.part_bytes(bits) for each in chunks[index]])

    def split_mean(self, owner: str, index: int, mean: Pieces) -> Pieces | None:
        """Does the same for the mean of a chunk of another member's slice."""
        if index >= len(self.chunks[owner]):
            return None
        return _split_into(mean, [len(each.answer_bytes) for each in self.chunks[owner][index]])

    def average(self, index: int, parts: Mapping[str, Pieces], weights: Mapping[str, float]) -> Pieces:
        """Averages a chunk with the other members' parts, and returns its mean."""
        own, pieces = self._own, self.chunks[self._own][index]
        if self.behind:
            weights = {**weights, **dict.fromkeys(self.behind, 0.0)}
        members = sorted(self.part_bits, key=weights.__getitem__)  # equal weights keep the order of `Group.plans`
        ranked, bits = [weights[each] for each in members], [self.part_bits[each] for each in members]
        for position, piece in enumerate(pieces):
            values = [self._sent_bytes(piece) if each == own else parts[each][position] for each in members]
            task = MeanTask(self._robust, ranked, bits, *(self.tasks[piece.rows.start][3:] if piece.num_blocks else ()))
            outliers = average(task, values, piece.answer)
            self._outliers.extend(map(members.__getitem__, outliers))
            if not self.is_small and not has_finite_values(piece.answer):
                self._are_chunks_finite = False
        return [each.answer_bytes for each in pieces]

    def store_mean(self, owner: str, index: int, mean: Pieces) -> None:
        """Copies a result of `split_mean` into the answer."""
        for piece, values in zip(self.chunks[owner][index], mean, strict=True):
            if self.is_small:
                piece.answer_bytes[:] = values
            else:  # numpy takes longer to call, but releases the GIL
                np.copyto(np.asarray(piece.answer_bytes), values)
                if not has_finite_values(piece.answer):
                    self._are_chunks_finite = False

    def _sent_bytes(self, piece: _Piece) -> memoryview:
        if self.stripes is None or not piece.num_blocks:
            return piece.sent_bytes
        return piece.sent.take(self.stripes, axis=1).data.cast("B")


def _split_into(content: Pieces, sizes: list[int]) -> Pieces | None:
    """Returns pieces of these sizes. The content has them already, or is all of them in one."""
    if [*map(len, content)] == sizes:
        return content
    if len(content) != 1 or len(content[0]) != sum(sizes):
        return None
    return [content[0][begin:end] for begin, end in itertools.pairwise(itertools.accumulate(sizes, initial=0))]


@dataclass(slots=True)
class _Residual:
    rows: slice
    values: NDArray[np.float32]  # [rows, stripes, BLOCK]
    num_senders: int  # that have applied its mean
    unfinished: MessageFormat | None = None  # of an all-reduce that has begun to change it

    def move_to(self, rows: slice) -> None:
        values = np.zeros((rows.stop - rows.start, *self.values.shape[1:]), np.float32)
        first, stop = max(rows.start, self.rows.start), min(rows.stop, self.rows.stop)
        if first < stop:
            values[first - rows.start : stop - rows.start] = self.values[
                first - self.rows.start : stop - self.rows.start
            ]
        self.rows = rows
        self.values = values


class MessageSlicer:
    """Turns this peer's messages into slices, and keeps the residuals of its own.

    A residual is the rounding error of the last mean. With small fragments it is worth a few local steps, so a failed
    round drops only its own stripes, and a change of members only the rows that get another owner.

    Attributes:
        answer: uint8, the memory that receives the next answer.
    """

    def __init__(self, gossip: GossipConfig, layout: BlockLayout, own: str, answer: Tensor) -> None:
        self._gossip = gossip
        self._layout = layout
        self._own = own
        self.answer = answer
        self._cuts: dict[tuple[object, ...], _Cut] = {}
        self._residuals: dict[int, _Residual] = {}  # by axis
        self._round = self._num_axes = 0  # of the latest all-reduce, and of the latest complete one
        self._residual: _Residual | None = None  # of the all-reduce in flight

    def early_parts(self, sent: Tensor, plan: RoundPlan, members: Sequence[str], *, round: int) -> dict[str, Pieces]:
        """Returns the parts that travel with the headers, by owner. It assumes that the group will accept `plan`."""
        if plan.is_listening:
            return {}
        cut = self._cut_message(sent, plan.format, plan.format, len(members), plan.format.bits, round)
        if not cut.is_small:
            return {}
        slices = zip(_owners(members, plan.format), cut.slices, strict=True)
        return {owner: [each.sent_bytes for each in pieces] for owner, (pieces,) in slices}

    def split(self, sent: Tensor, decision: RoundDecision, *, round: int) -> Slices:
        """Returns the slices of the message `sent`, uint8."""
        layout, group, agreed = self._layout, decision.group, decision.plan.format
        formats = {member: plan.format for member, plan in group.plans.items() if not plan.is_listening}
        own = formats.get(self._own, agreed)  # the answer of a listener stands in for a message
        owners, bits = _owners(group.members, agreed), {member: each.bits for member, each in formats.items()}
        cut = self._cut_message(sent, own, agreed, len(owners), max(bits.values()), round)

        slices = Slices(cut, owners, self._own, robust=self._gossip.robust, part_bits=bits)
        slices.behind = decision.outdated
        if cut.is_small:
            shape = agreed.num_stripes, agreed.second_moments
            slices.early = [
                member for member, each in formats.items() if (each.num_stripes, each.second_moments) == shape
            ]
        if own.num_stripes > agreed.num_stripes:
            slices.stripes = (agreed.first_stripe - own.first_stripe + np.arange(agreed.num_stripes)) % own.num_stripes
        if self._choose_statistics(agreed, round)[1] > 1:  # the round leaves most statistics as they are
            layout.message(self.answer, agreed).others.copy_(layout.message(sent, own).others)

        owned = [each.rows for chunk in slices.chunks[self._own] for each in chunk if each.num_blocks]
        self._round = round
        self._residual = None
        if agreed.is_low_rank:  # its rows stand for other values in the next round, so a residual would not fit
            slices.tasks = {rows.start: MeanTask("none", bits=agreed.bits, seed=(round, rows.start)) for rows in owned}
            return slices

        axis = axis_of_round(self._gossip, round, self._num_axes)
        if owned and agreed.keeps_residual and agreed.bits < 32:
            self._residual = self._find_residual(axis, slice(owned[0].start, owned[-1].stop), len(bits))
            self._residual.unfinished = agreed
        elif agreed.keeps_residual:  # the group may be building a new reference
            self._residuals.pop(axis, None)
        for rows in owned:
            slices.tasks[rows.start] = self._make_task(agreed, rows, owned[0].start)
        return slices

    def finish(self, agreed: MessageFormat, *, num_axes: int) -> None:
        """Keeps the residual of a complete all-reduce."""
        if agreed.keeps_residual and num_axes != self._num_axes:
            self._num_axes = num_axes
            self._residuals.clear()
        if self._residual is not None and num_axes:
            self._residual.unfinished = None
            self._residuals[axis_of_round(self._gossip, self._round, num_axes)] = self._residual

    def drop_residuals(self) -> None:
        self._residuals.clear()

    def _find_residual(self, axis: int, rows: slice, num_senders: int) -> _Residual:
        if (residual := self._residuals.get(axis)) is None:
            shape = rows.stop - rows.start, self._layout.num_stripes, BLOCK
            return _Residual(rows, np.zeros(shape, np.float32), num_senders)

        if residual.unfinished is not None:
            for stripes, _ in self._layout.stripe_ranges(residual.unfinished):
                residual.values[:, stripes] = 0
        if residual.rows != rows:
            residual.move_to(rows)
        elif residual.num_senders != num_senders:  # only senders apply a mean, and must make up for the whole error
            residual.values *= residual.num_senders / num_senders
        residual.num_senders = num_senders
        return residual

    def _make_task(self, agreed: MessageFormat, rows: slice, first_row: int) -> MeanTask:
        return MeanTask(
            self._gossip.robust,
            bits=agreed.bits,
            stripe_ranges=[*self._layout.stripe_ranges(agreed)],
            residual=None
            if self._residual is None
            else self._residual.values[rows.start - first_row : rows.stop - first_row],
            has_gradients=agreed.kind == "gradients",
        )

    def _choose_statistics(self, agreed: MessageFormat, round: int) -> tuple[int, int]:
        """Returns the part of the running statistics that a round averages, and the number of parts."""
        if agreed.is_low_rank:
            layout = self._layout
            allowed_bytes = _STATISTICS_SHARE * layout.blocks_bytes(agreed)
            num_parts = max(1, math.ceil(4 * (layout.size - layout.num_parameters) / allowed_bytes))
            return int(round * GOLDEN_RATIO % 1 * num_parts), num_parts
        num_parts = 1 if agreed.kind == "exact" else self._gossip.fragments
        return round % num_parts, num_parts

    def _cut_message(
        self, sent: Tensor, own: MessageFormat, agreed: MessageFormat, num_members: int, bits: int, round: int
    ) -> _Cut:
        fragment, num_fragments = self._choose_statistics(agreed, round)
        num_rows, num_moments = agreed.num_rows, len(range(*agreed.second_moments))
        shapes = own.bits, own.num_stripes, agreed.bits, agreed.num_stripes, num_moments, fragment, num_fragments
        key = sent.data_ptr(), self.answer.data_ptr(), num_members, bits, num_rows, shapes
        if key not in self._cuts:
            if len(self._cuts) >= _MAX_CACHED_CUTS:
                self._cuts.clear()
            message, answer = self._layout.message(sent, own), self._layout.message(self.answer, agreed)
            span = _split_evenly(slice(0, len(message.others)), num_fragments)[fragment]
            sections = [
                (message.others[span], answer.others[span]),
                (message.blocks, answer.blocks),
                (message.second_moments, answer.second_moments),
            ]
            self._cuts[key] = _cut(sections, num_members, bits=bits, is_robust=self._gossip.robust != "none")
        return self._cuts[key]


def _owners(members: Sequence[str], format: MessageFormat) -> Sequence[str]:
    """Returns the members in the order of their slices. A lasting group keeps its order, so residuals stay valid."""
    return sorted(members) if format.keeps_residual else members
