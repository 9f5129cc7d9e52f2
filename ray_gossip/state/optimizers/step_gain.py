"""Lengthens the steps of a peer's optimizers by their gains; see `mixing/gain.py`.

    start = d x_before                    d: what the decoupled weight decay leaves, which the gain must not enlarge
    x = start + f (x_after - start)

On a GPU, the copy `start` lives only during the optimizer's step, after backward has freed the activations. On the
CPU, its memory is kept: torch caches none there, and page faults in new memory take several times as long as the copy.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from ray_gossip.config.gossip import RARE_INTERVAL
from ray_gossip.state.optimizers.known_optimizers import Options, StepRule
from ray_gossip.state.optimizers.optimizer_group import OptimizerGroup
from ray_gossip.state.optimizers.update_sampler import UpdateSampler
from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.tensors.device import is_capturing_graph, profiled, tensor_buckets_for_transfer
from ray_gossip.state.tensors.flat_tensors import FlatTensors
from ray_gossip.state.tensors.host_link import OutOfMemoryError
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.tensor_memory import is_plain, local_tensor

_BUCKET_SIZE = 2**25  # values that are converted to float32 at once
_HAS_LERP_WITH_LIST = hasattr(torch.ops.aten._foreach_lerp_, "ScalarList")  # torch 2.4 lacks it


class Gains(NamedTuple):
    """What the steps of all ranks do until the next local step. Each sequence has a number for each parameter."""

    factors: Sequence[float]
    decay_powers: Sequence[float]  # see `GainEstimator.compute`
    turn: int  # when it changes, each optimizer's next update is sampled
    is_on_host: bool = False  # the device has no room for the copy


class _Copy(NamedTuple):
    """A parameter before a step."""

    position: int  # among the state's parameters
    parameter: Tensor
    start: Tensor  # of this rank's part
    group: OptimizerGroup
    options: Options
    rule: StepRule
    decay: float | Tensor  # with `rule.tensor_decay`, it is 1 until the step has ended
    is_decayed: bool  # `start` includes the decay


class StepGain:
    """Applies the gains in one rank. It does not wait for the device, unless its copies are on the host.

    Attributes:
        gains: None leaves all steps as they are.
        repeated: the positions of the parameters that have taken too many steps in this local step to get a gain.
        has_run_out_of_memory: a copy did not fit on the device, so all later ones are on the host.
    """

    def __init__(self, averaged: ModelState, ranks: RankGroup) -> None:
        self._averaged = averaged
        self._ranks = ranks
        self.sampler = UpdateSampler(averaged, ranks)
        self.gains: Gains | None = None
        self.repeated = set[int]()
        self.has_run_out_of_memory = False
        self._parameters: list[Tensor] = []
        self._positions: dict[int, int] = {}
        self._copies: dict[int, list[_Copy]] = {}  # by the id of an optimizer that is in its step
        self._cpu_buffers: dict[int, Tensor] = {}  # by position
        self._num_steps = Counter[Optimizer]()  # in this local step

    @property
    def is_on_host(self) -> bool:
        return self._averaged.keeps_copies_on_host or self.has_run_out_of_memory

    def begin_local_step(self, gains: Gains | None) -> None:
        self.gains = gains
        self.repeated = set()
        self._copies.clear()  # of a step that has raised
        self._num_steps.clear()

    @profiled("gain")
    @torch.no_grad()
    def begin_step(
        self, optimizer: Optimizer, groups: Sequence[OptimizerGroup], *, is_inherited: bool, has_gradients: bool = True
    ) -> None:
        """Copies the parameters that the step will update.

        Args:
            is_inherited: it is the step of a parent class, which the optimizer's own step calls.
            has_gradients: False if a closure has yet to compute them.
        """
        self._copies.pop(id(optimizer), None)
        if self.gains is None or is_capturing_graph():  # a graph would replay today's gains for ever
            return
        positions = self._positions_by_id()
        # The step of a declared wrapper includes this one.
        wrapped = {id(copy.parameter) for outer_copies in self._copies.values() for copy in outer_copies}

        copies = []
        for group, options in zip(groups, optimizer.param_groups, strict=True):
            trained = [each for each in options["params"] if id(each) in positions and group.is_normalized]
            if self._num_steps[optimizer] + 1 >= RARE_INTERVAL:
                self.repeated.update(positions[id(each)] for each in trained)
                continue
            trained = [
                each for each in trained if id(each) not in wrapped and (each.grad is not None or not has_gradients)
            ]
            rule = group.inherited_rule if is_inherited else group.rule
            for alike, num_listings in _group_by_kind(trained):
                decay = group.decay_factor(options, rule)
                if num_listings > 1:  # torch only warns of that, and decays the parameter each time
                    decay = decay**num_listings
                # Other steps round the decay by itself, as this copy does. A fused one rounds it with the update.
                is_decayed = alike[0].itemsize >= 4 or not (options.get("fused") or rule.rounds_once)
                starts = self._copy(alike, decay if is_decayed else 1.0)
                for parameter, start in zip(alike, starts, strict=True):
                    position = positions[id(parameter)]
                    copies.append(_Copy(position, parameter, start, group, options, rule, decay, is_decayed))
        self._copies[id(optimizer)] = copies

    @torch.no_grad()
    def enter_closure(self, optimizer: Optimizer) -> None:
        """Keeps what changes until `leave_closure` out of the update."""
        self._add_parameters_to_copies(optimizer, sign=-1)

    @torch.no_grad()
    def leave_closure(self, optimizer: Optimizer) -> None:
        self._add_parameters_to_copies(optimizer, sign=1)
        if copies := self._copies.get(id(optimizer)):
            copies[:] = [each for each in copies if each.parameter.grad is not None]

    @profiled("gain")
    @torch.no_grad()
    def end_step(self, optimizer: Optimizer) -> None:
        """Samples the update if that is due, and lengthens it."""
        copies = self._copies.pop(id(optimizer), None)
        if copies is None or self.gains is None:
            return
        self._num_steps[optimizer] += 1
        if self._num_steps[optimizer] >= RARE_INTERVAL:
            return
        copies = [_with_tensor_decay(each, optimizer) for each in copies]

        factors, decay_powers, turn, _ = self.gains
        if self.sampler.is_update_due(optimizer, turn):
            starts = {each.position: each.start for each in copies}
            is_settling = any(each.group.is_divisor_settling(each.parameter) for each in copies)
            self.sampler.sample_updates(optimizer, turn, starts, is_divisor_settling=is_settling)
        elif self.sampler.is_divisor_due(optimizer):  # in another step, which spreads the launches
            self.sampler.sample_divisors(optimizer, {each.position: each.group for each in copies})

        for bucket in _split_into_buckets([each for each in copies if factors[each.position] != 1]):
            self._lengthen(bucket, [factors[each.position] for each in bucket])
        for copy in copies:
            if (power := decay_powers[copy.position]) != 1:
                local_tensor(copy.parameter).mul_(copy.decay ** (power - 1))

    def _positions_by_id(self) -> dict[int, int]:
        if self._parameters is not self._averaged.checked_parameters:
            self._parameters = self._averaged.checked_parameters
            self._positions = {id(each): position for position, each in enumerate(self._parameters)}
        return self._positions

    def _copy(self, parameters: list[Tensor], decay: float | Tensor) -> Sequence[Tensor]:
        assert self.gains is not None
        tensors = [*map(local_tensor, parameters)]
        if isinstance(decay, Tensor):
            decay = decay.to(tensors[0].device)

        # A buffer that is created in inference mode cannot be written outside it.
        if tensors[0].is_cpu and all(map(is_plain, tensors)) and not torch.is_inference_mode_enabled():
            return [torch.mul(local_tensor(each), decay, out=self._cpu_buffer(each)) for each in parameters]

        if not (self.is_on_host or self.gains.is_on_host):
            try:
                return torch._foreach_mul(tensors, decay)
            except OutOfMemoryError:
                self.has_run_out_of_memory = True
        return [torch._foreach_mul([each], decay)[0].cpu() for each in tensors]

    def _cpu_buffer(self, parameter: Tensor) -> Tensor:
        position, tensor = self._positions[id(parameter)], local_tensor(parameter)
        buffer = self._cpu_buffers.get(position)
        if buffer is None or (buffer.shape, buffer.dtype) != (tensor.shape, tensor.dtype):
            buffer = self._cpu_buffers[position] = torch.empty_like(tensor)
        return buffer

    def _add_parameters_to_copies(self, optimizer: Optimizer, *, sign: int) -> None:
        for bucket in _split_into_buckets(self._copies.get(id(optimizer), [])):
            values = [local_tensor(each.parameter).to(each.start.device) for each in bucket]
            torch._foreach_add_([each.start for each in bucket], values, alpha=sign)

    def _lengthen(self, copies: list[_Copy], factors: list[float]) -> None:
        tensors = [local_tensor(each.parameter) for each in copies]
        starts = [each.start for each in copies]
        if starts[0].device != tensors[0].device:
            starts = [each.to(tensors[0].device) for each in starts]
        if tensors[0].itemsize >= 4:
            _extrapolate(tensors, starts, factors)
            return

        # In bfloat16, a gain of 1.4 would round back to the step itself. So the rest goes to the remainder.
        flat, sizes = FlatTensors(tensors, num_parameters=len(tensors)), [each.numel() for each in tensors]
        vectors = flat.read(will_write=True)
        start = torch.cat([each.reshape(-1) for each in starts]).float()
        if not copies[0].is_decayed:  # a value that has not changed has not decayed either
            start = start.where(start == torch.cat(vectors), start * copies[0].decay)
        _extrapolate(vectors, start.split_with_sizes(sizes), factors)
        flat.write(vectors)
        if self._ranks.rank == 0 or self.sampler.is_sharded:  # other ranks take no part in rounds
            self._averaged.add_remainders(flat)


def _with_tensor_decay(copy: _Copy, optimizer: Optimizer) -> _Copy:
    """Applies a decay that is known only after the step."""
    if copy.rule.tensor_decay is None or not (state := optimizer.state.get(copy.parameter)):
        return copy
    decay = 1 - copy.rule.tensor_decay(copy.parameter, state, copy.options)
    if copy.is_decayed:
        copy.start.mul_(decay.to(copy.start.device) if isinstance(decay, Tensor) else decay)
    return copy._replace(decay=decay)


def _extrapolate(tensors: list[Tensor], starts: Sequence[Tensor], factors: Sequence[float]) -> None:
    """Sets each tensor to `start + factor * (tensor - start)`. It may overwrite `starts`."""
    weights = [1 - each for each in factors]
    if _HAS_LERP_WITH_LIST:
        torch._foreach_lerp_(tensors, [*starts], weights)
        return
    torch._foreach_sub_([*starts], tensors)
    torch._foreach_mul_([*starts], weights)
    torch._foreach_add_(tensors, [*starts])


def _group_by_kind(tensors: Sequence[Tensor]) -> list[tuple[list[Tensor], int]]:
    """Returns distinct tensors of one device and dtype, for one `foreach` call, and how often each was listed."""
    counts = Counter(map(id, tensors))
    groups: dict[tuple[torch.device, torch.dtype, int], list[Tensor]] = {}
    for key, tensor in {id(each): each for each in tensors}.items():
        groups.setdefault((tensor.device, tensor.dtype, counts[key]), []).append(tensor)
    return [(alike, count) for (_, _, count), alike in groups.items()]


def _split_into_buckets(copies: Sequence[_Copy]) -> Iterator[list[_Copy]]:
    """Yields the copies that are processed together. A bucket that needs temporary memory has a limited size."""
    groups: dict[tuple[object, ...], list[_Copy]] = {}
    for copy in copies:
        key = copy.parameter.device, copy.start.is_cpu, copy.start.dtype, copy.is_decayed or id(copy.decay)
        groups.setdefault(key, []).append(copy)
    for alike in groups.values():
        if alike[0].start.device != alike[0].parameter.device:
            yield from ([each] for each in alike)
        elif alike[0].start.itemsize < 4:
            sizes = [each.start.numel() for each in alike]
            yield from (alike[members] for members, _ in tensor_buckets_for_transfer(sizes, max_size=_BUCKET_SIZE))
        else:
            yield alike
