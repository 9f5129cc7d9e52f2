"""Gives each rank of a sharded model whole rows of the flat vector, so that it can quantize them by itself.

The rows of a message do not depend on the number of ranks, so one may reach from a shard into the next. It belongs to
the rank that holds its first value. The other ranks pass it the rest, less than a row for each shard, through one small
all-reduce of the model's process group.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.shard import PaddedTensors, Piece, count_shards, indices_of_shard
from ray_gossip.state.tensors.tensor_memory import is_dtensor, local_tensor


class _Span(NamedTuple):
    """Consecutive values of one rank's part of a tensor, which one rank quantizes."""

    tensor_index: int
    holder: int
    encoder: int
    in_vector: range
    offset: int  # in the holder's part


class ShardPieces:
    """Assigns the values to the ranks that encode them. Rank 0 also takes unsharded tensors and the statistics.

    Attributes:
        own_ranges: the parameters that this rank quantizes.
    """

    def __init__(self, averaged: ModelState, ranks: RankGroup, row_size: int, tensors: PaddedTensors) -> None:
        self._averaged = averaged
        self._ranks = ranks
        self._spans: list[_Span] = []  # that this rank quantizes, or that any rank passes on
        self.own_ranges: list[range] = []
        encoder = 0  # of the latest row
        for index, holder, held in _held_ranges(averaged):
            is_parameter = held.start < averaged.num_parameters
            cut = -tensors.pad(held.start) % row_size if is_parameter else len(held)
            for rank, part in ((encoder if is_parameter else 0, held[:cut]), (holder, held[cut:])):
                if part and (rank == ranks.rank or rank != holder):
                    self._spans.append(_Span(index, holder, rank, part, part.start - held.start))
                if part and rank == ranks.rank and is_parameter:
                    is_adjacent = self.own_ranges and self.own_ranges[-1].stop == part.start
                    self.own_ranges.append(range((self.own_ranges.pop() if is_adjacent else part).start, part.stop))
                encoder = rank if part else encoder

    @contextlib.contextmanager
    def collect(self, vectors: Mapping[int, Tensor], *, write: bool) -> Iterator[list[Piece]]:
        """Yields what this rank quantizes. A collective call.

        Args:
            vectors: float32, as long as this rank's parts of the state's tensors at these indices.
            write: changes to the pieces are changes to the vectors, in all ranks that hold them.
        """
        rank, likes = self._ranks.rank, self._averaged.checked_tensors
        tensors = {index: each.view(local_tensor(likes[index]).shape) for index, each in vectors.items()}
        by_rows = {index: _shard_by_rows(tensor, like=likes[index]) for index, tensor in tensors.items()}
        spans = [span for span in self._spans if span.tensor_index in tensors]
        flat = {index: tensor.view(-1) for index, tensor in by_rows.items()}
        held = {
            span: flat[span.tensor_index][span.offset : span.offset + len(span.in_vector)]
            for span in spans
            if span.holder == rank
        }
        passed = [span for span in spans if span.holder != span.encoder]
        received = self._pass_on(passed, held, like=likes[0])
        own = {span: received[span] if span in received else held[span] for span in spans if span.encoder == rank}
        yield [Piece(span.tensor_index, span.in_vector.start, values) for span, values in own.items()]
        if not write:
            return
        _copy(held, self._pass_on(passed, own, like=likes[0]))
        for index, tensor in tensors.items():
            if is_dtensor(like := likes[index]) and (
                by_rows[index] is not tensor or count_shards(like) < self._ranks.size
            ):
                tensor.copy_(_shard_like(by_rows[index], like, is_replica=rank >= count_shards(like)))
        whole = [tensor for index, tensor in tensors.items() if not is_dtensor(likes[index])]
        if whole and self._ranks.is_connected:  # a change fits only rank 0's values of what each rank updates by itself
            self._ranks.broadcast(whole)

    def _pass_on(self, spans: Sequence[_Span], given: Mapping[_Span, Tensor], *, like: Tensor) -> dict[_Span, Tensor]:
        """Returns the values of all spans, each of which one rank gives.

        It runs even without spans: no rank may write the next message while another still reads this one.
        """
        sizes = [len(span.in_vector) for span in spans]
        buffer = torch.zeros(sum(sizes) + 1, dtype=torch.float32, device=like.device)
        views = dict(zip(spans, buffer[:-1].split_with_sizes(sizes), strict=True))
        _copy(views, given)
        self._ranks.all_reduce_sum(buffer)
        return views


def _held_ranges(averaged: ModelState) -> Iterator[tuple[int, int, range]]:
    """Yields the index of each tensor, a rank, and what it holds if the tensor is sharded along its first dimension."""
    for index, tensor in enumerate(averaged.current_tensors()):
        begin, length = averaged.positions.begins[index], len(tensor) if tensor.dim() else 1
        for rank in range(count_shards(tensor)):
            rows, width = indices_of_shard(length, rank, count_shards(tensor)), tensor.numel() // length
            yield index, rank, range(begin + rows.start * width, begin + rows.stop * width)


def _copy(targets: Mapping[_Span, Tensor], sources: Mapping[_Span, Tensor]) -> None:
    if spans := [span for span in targets if span in sources]:
        torch._foreach_copy_([targets[span] for span in spans], [sources[span] for span in spans])


def _shard_by_rows(part: Tensor, *, like: Any) -> Tensor:
    if not is_dtensor(like) or like.placements[-1].dim == 0:
        return part
    return _redistribute(part, like, like.placements, [*like.placements[:-1], type(like.placements[-1])(0)])


def _shard_like(part: Tensor, like: Any, *, is_replica: bool) -> Tensor:
    """Reverses `_shard_by_rows`, and gives the replicas the values of the first ranks."""
    from torch.distributed.tensor import Partial, Shard  # a second to import, unless the model is sharded

    placements = [*[Partial()] * (len(like.placements) - 1), Shard(0)]
    return _redistribute(torch.zeros_like(part) if is_replica else part, like, placements, like.placements)


def _redistribute(part: Tensor, like: Any, before: Sequence[Any], after: Sequence[Any]) -> Tensor:
    from torch.distributed.tensor import DTensor

    stride = torch.empty(like.shape, device="meta").stride()
    whole = DTensor.from_local(part, like.device_mesh, before, run_check=False, shape=like.shape, stride=stride)
    return whole.redistribute(placements=after).to_local().to(part.device).contiguous()
