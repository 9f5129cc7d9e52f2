"""Reads samples of the optimizers' updates and divisors, from which the gains follow. It never waits for the device.

A sample holds evenly spaced values of a whole tensor in row-major order. So it has the same positions in all peers,
whatever their memory formats and their numbers of ranks.
"""

from __future__ import annotations

import functools
import itertools
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from ray_gossip.mixing.update_samples import pack_sample, sample_width
from ray_gossip.state.optimizers.optimizer_group import Divisor, OptimizerGroup
from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.tensors.device import HostCopy
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.shard import count_shards, indices_of_shard
from ray_gossip.state.tensors.tensor_memory import is_dtensor, is_plain, local_tensor

_FIRST_SAMPLES, _DIVISOR_EVERY = 6, 12  # samples of updates; a divisor changes fast only at the start


class _Updates(NamedTuple):
    """The sample of one step."""

    positions: list[int]  # of the parameters that it has updated
    sizes: list[int]
    values: HostCopy | None  # the samples after the step, and then those before it
    held_ids: set[int]  # of all the optimizer's parameters


class _Divisors(NamedTuple):
    by_position: dict[int, dict[str, Any]]  # the fields of a `Divisor`, with a slice of `values` for each tensor
    values: HostCopy
    num_seen_steps: dict[int, int]


class UpdateSampler:
    """Holds each optimizer's latest samples until a round takes them. All ranks call it alike."""

    def __init__(self, averaged: ModelState, ranks: RankGroup) -> None:
        self._averaged = averaged
        self._ranks = ranks
        self._width = sample_width(len(averaged.checked_parameters))
        self.is_sharded = any(map(is_dtensor, averaged.checked_parameters))
        self._turns = WeakKeyDictionary[Optimizer, int]()
        self._num_samples = WeakKeyDictionary[Optimizer, int]()
        self._due_divisors = WeakSet[Optimizer]()
        self._updates = WeakKeyDictionary[Optimizer, _Updates]()
        self._divisors = WeakKeyDictionary[Optimizer, _Divisors]()

    def is_update_due(self, optimizer: Optimizer, turn: int) -> bool:
        has_part = self._ranks.rank == 0 or self.is_sharded
        return has_part and self._turns.get(optimizer) != turn and not self.is_divisor_due(optimizer)

    def is_divisor_due(self, optimizer: Optimizer) -> bool:
        return optimizer in self._due_divisors

    def sample_updates(
        self, optimizer: Optimizer, turn: int, starts: Mapping[int, Tensor], *, is_divisor_settling: bool = False
    ) -> None:
        """Queues a sample of the step that has just ended. A collective call if the model is sharded.

        Args:
            starts: this rank's parts of the parameters before their update, by position.
            is_divisor_settling: see `OptimizerGroup`.
        """
        parameters = [self._averaged.checked_parameters[each] for each in starts]
        self._turns[optimizer] = turn
        count = self._num_samples[optimizer] = self._num_samples.get(optimizer, 0) + 1
        if is_divisor_settling or count <= _FIRST_SAMPLES or count % _DIVISOR_EVERY == 0:
            self._due_divisors.add(optimizer)

        values = None
        if parameters:
            parts = [*map(local_tensor, parameters), *starts.values()]
            values = HostCopy(self._join_shards(parts, 2 * parameters) if self.is_sharded else self._join(parts))
        sizes = [len(_sampled_range(each.numel(), self._width)) for each in parameters]
        held_ids = {id(each) for group in optimizer.param_groups for each in group["params"]}
        self._updates[optimizer] = _Updates([*starts], sizes, values, held_ids)

    def sample_divisors(self, optimizer: Optimizer, groups: Mapping[int, OptimizerGroup]) -> None:
        """Queues a sample of what the step has divided these parameters' updates by."""
        self._due_divisors.discard(optimizer)
        by_position = {}
        for position, group in groups.items() if self._ranks.rank == 0 else ():
            divisor = group.divisor(self._averaged.checked_parameters[position])
            if divisor is not None and is_plain(local_tensor(divisor.values)):
                by_position[position] = divisor._asdict()

        tensors, end = [], 0
        for name, fields in itertools.product(Divisor._fields, by_position.values()):  # neighbours share their dtype
            if not isinstance(value := fields[name], Tensor):
                continue
            if value.is_cpu and name != "values":
                fields[name] = value.item()
            else:
                tensors.append(local_tensor(value))
                fields[name] = slice(end, end + len(_sampled_range(tensors[-1].numel(), self._width)))
                end = fields[name].stop
        if tensors:
            num_seen_steps = {position: group.num_steps for position, group in groups.items()}
            self._divisors[optimizer] = _Divisors(by_position, HostCopy(self._join(tensors)), num_seen_steps)

    def have_samples_arrived(self) -> bool:
        """Returns whether all queued samples have reached the host."""
        samples: list[_Updates | _Divisors] = [*self._updates.values(), *self._divisors.values()]
        return all(sample.values is None or sample.values.has_arrived for sample in samples)

    def take_updates(self, *, untrained: Collection[int]) -> bytes:
        """Returns the packed samples that have reached the host, or nothing.

        Args:
            untrained: the positions of the parameters that no optimizer of this peer holds.
        """
        arrived = [key for key, each in self._updates.items() if each.values is None or each.values.has_arrived]
        if not arrived:
            return b""
        parameters = self._averaged.checked_parameters
        updates = np.full((len(parameters), self._width), np.nan, np.float32)
        held_ids, updated = {id(parameters[each]) for each in untrained}, list[int]()
        for sample in map(self._updates.pop, arrived):
            held_ids |= sample.held_ids
            updated += sample.positions
            if sample.values is not None:
                after, before = sample.values.result().float().view(2, -1)
                updates[sample.positions] = (after - before).numpy()[_fill_rows(tuple(sample.sizes), self._width)]

        is_unused = np.array([id(each) in held_ids for each in parameters])
        is_unused[updated] = False
        return pack_sample(updates, is_unused)

    def take_divisors(self) -> list[tuple[int, Divisor, int]]:
        """Returns the samples that have reached the host: a position, its divisor, and `OptimizerGroup.num_steps`."""
        samples = []
        for key in [key for key, each in self._divisors.items() if each.values.has_arrived]:
            by_position, copy, num_seen_steps = self._divisors.pop(key)
            values = copy.result().double().numpy()
            for position, fields in by_position.items():
                on_host = Divisor._make(values[each] if isinstance(each, slice) else each for each in fields.values())
                samples.append((position, on_host, num_seen_steps[position]))
        return samples

    def _join(self, tensors: Sequence[Tensor]) -> Tensor:
        return _concatenate([_select(each, _sampled_range(each.numel(), self._width)) for each in tensors])

    def _join_shards(self, parts: Sequence[Tensor], parameters: Sequence[Any]) -> Tensor:
        """Returns the samples of the whole tensors. Each rank adds the values that it holds to zeros."""
        zeros, rank, pieces = parts[0].new_zeros(self._width), self._ranks.rank, list[Tensor]()
        for part, parameter in zip(parts, parameters, strict=True):
            sampled = _sampled_range(parameter.numel(), self._width)
            if rank >= count_shards(parameter):  # a replica
                pieces.append(zeros[: len(sampled)])
                continue
            own, offset = _as_consecutive_values(part, parameter, rank)
            first, end = (len(range(0, each, sampled.step)) for each in (offset, offset + own.numel()))
            held = range(first * sampled.step - offset, own.numel(), sampled.step)
            # A copy, or the padded tensors of all parameters would stay in memory together.
            values = _select(own, held) if own is part else _select(own, held).clone()
            pieces += zeros[:first], values, zeros[end : len(sampled)]
        return self._ranks.all_reduce_sum(_concatenate(pieces).float())


def _as_consecutive_values(part: Tensor, parameter: Any, rank: int) -> tuple[Tensor, int]:
    """Returns a range of the whole tensor, with zeros for what other ranks hold, and where that range begins."""
    if not is_dtensor(parameter):
        return part, 0
    dim = parameter.placements[-1].dim
    held = indices_of_shard(parameter.shape[dim], rank, count_shards(parameter))
    if dim == 0:
        return part, held.start * math.prod(parameter.shape[1:])
    whole = part.new_zeros(parameter.shape)
    whole.narrow(dim, held.start, len(held)).copy_(part)
    return whole, 0


def _select(tensor: Tensor, positions: range) -> Tensor:
    """Returns the values at these positions of the row-major order. Only another memory format takes launches."""
    if tensor.is_contiguous() and positions:
        return tensor.as_strided((len(positions),), (positions.step,), tensor.storage_offset() + positions.start)
    return tensor.reshape(-1)[positions.start :: positions.step].clone()


def _concatenate(vectors: Sequence[Tensor]) -> Tensor:
    device = vectors[0].device
    # Vectors of several dtypes would take a launch each.
    runs = [torch.cat([*run]) for _, run in itertools.groupby(vectors, lambda each: (each.device, each.dtype))]
    return torch.cat([each.to(device) for each in runs]) if runs[1:] else runs[0]


@functools.cache
def _sampled_range(size: int, width: int) -> range:
    """Returns at most `width` positions. Their distance shares no factor with the shape, so they meet all columns."""
    steps = itertools.count(max(1, math.ceil(size / width)))
    return range(0, size, next(each for each in steps if math.gcd(each, size) == 1))


@functools.lru_cache(8)
def _fill_rows(sizes: tuple[int, ...], width: int) -> Any:
    """Returns the indices that turn joined samples into rows of one width, in which a short sample repeats."""
    return (np.cumsum(sizes) - sizes)[:, None] + np.arange(width) % np.array(sizes)[:, None]
