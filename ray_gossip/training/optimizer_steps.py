"""Observes the optimizers of a model: what their latest steps did, and where Adam keeps its second moments."""

from __future__ import annotations

import functools
import math
import weakref
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from ray_gossip.mixing.rescaling import NORMALIZING_OPTIMIZERS, OptimizerUpdate

_ALWAYS_DECOUPLED = ("AdamW", "Muon")


class SecondMoment(NamedTuple):
    """The second moment that Adam or its kin keeps for a parameter."""

    values: Tensor
    beta2: Any
    step: Any  # a fused optimizer counts on the device, and creates its state also in a step that it skips

    @property
    def is_counted_on_host(self) -> bool:
        return getattr(self.step, "is_cpu", True) and getattr(self.beta2, "is_cpu", True)

    def bias_correction(self) -> float:
        """Returns the divisor that removes its bias. It waits for the device unless `is_counted_on_host`."""
        step = self.step.item() if isinstance(self.step, Tensor) else self.step
        return 1 - math.pow(self.beta2, max(1.0, step))


class _Group:
    """A parameter group, and its latest step."""

    def __init__(self, optimizer: Optimizer, parameter_ids: list[int]) -> None:
        self.optimizer = weakref.ref(optimizer)
        self.parameter_ids = parameter_ids
        self.is_normalized = _is_one_of(optimizer, NORMALIZING_OPTIMIZERS)
        self.is_recent = False  # it has stepped since `end_local_step`
        self.beta2: Any = None
        self.skipped_ids: list[int] = []  # of the parameters that had no gradient, and so no decay
        self._is_decoupled = _is_one_of(optimizer, _ALWAYS_DECOUPLED)
        self._lr: Any = None  # reading a tensor would wait for its device, which a CUDA graph forbids
        self._decay = 0.0

    def record_step(self, group: Mapping[str, Any]) -> None:
        self.is_recent = True
        if self.is_normalized:
            self.beta2 = group["betas"][1] if "betas" in group else None
            self._lr = group.get("lr")
            is_decoupled = group.get("decoupled_weight_decay", self._is_decoupled)
            self._decay = group.get("weight_decay", 0.0) if is_decoupled else 0.0
            self.skipped_ids = [id(each) for each in group["params"] if each.grad is None] if is_decoupled else []

    def decay_factor(self) -> float:
        return min(1.0, max(0.0, 1 - float(self._lr) * self._decay)) if self._decay else 1.0


class _Assignment:
    """Says which of `groups` has last stepped each parameter."""

    def __init__(self, parameters: Sequence[Tensor], groups: list[_Group]) -> None:
        self.parameters = parameters
        self.groups = groups
        self.sizes = [each.numel() for each in parameters]
        by_id = {key: group for group in groups for key in group.parameter_ids}
        self.owners = [by_id.get(id(each)) for each in parameters]
        self.distinct_owners = [each for each in dict.fromkeys(self.owners) if each is not None]
        # bfloat16 rounds a usual decay away.
        self.decaying_owners = [by_id.get(id(each)) if each.itemsize >= 4 else None for each in parameters]
        self.indices = {id(each): index for index, each in enumerate(parameters)}


class OptimizerSteps:
    """Records steps as they happen, because a loop may change the rate and drop the gradients before a round begins.

    If several optimizers step one parameter, as a wrapper and the one inside it do, the last one counts. The methods
    remember their latest list of parameters by its identity, so do not change such a list.
    """

    def __init__(self) -> None:
        self._groups: list[_Group] = []  # in the order of their latest steps
        self._assignment = _Assignment([], [])

    def record(self, optimizer: Optimizer, *_: Any) -> None:
        """Call it after each step of any optimizer. It has the signature of a step hook."""
        known, groups = [], []
        for each in self._groups:
            if (owner := each.optimizer()) is optimizer:
                known.append(each)
            elif owner is not None:
                groups.append(each)
        for index, group in enumerate(optimizer.param_groups):
            ids = [*map(id, group["params"])]
            is_known = index < len(known) and known[index].parameter_ids == ids
            groups.append(known[index] if is_known else _Group(optimizer, ids))
            groups[-1].record_step(group)
        self._groups = groups

    def end_local_step(self) -> None:
        for group in self._groups:
            group.is_recent = False

    def describe_update(self, parameters: Sequence[Tensor]) -> OptimizerUpdate | None:
        """Returns what the current local step did to these parameters, or None if it has normalized no update."""
        assignment = self._assign(parameters)
        groups = [each for each in assignment.distinct_owners if each.is_recent and each.is_normalized]
        if not groups:
            return None
        by_group: dict[_Group | None, float] = {each: each.decay_factor() for each in groups}
        factors = [by_group.get(each, 1.0) for each in assignment.decaying_owners]
        for group in groups:
            for key in group.skipped_ids:
                if (index := assignment.indices.get(key)) is not None and assignment.owners[index] is group:
                    factors[index] = 1.0
        return OptimizerUpdate(assignment.sizes, factors, [each in by_group for each in assignment.owners])

    def normalizes(self, parameters: Sequence[Tensor]) -> bool:
        """Returns whether a known optimizer normalizes the updates of any of these parameters."""
        return any(each.is_normalized for each in self._assign(parameters).distinct_owners)

    @property
    def has_second_moments(self) -> bool:
        return any(each.beta2 is not None and each.optimizer() is not None for each in self._groups)

    def optimizers_of(self, parameters: Sequence[Tensor]) -> list[Optimizer]:
        """Returns the optimizers that have stepped these parameters."""
        optimizers = dict.fromkeys(each.optimizer() for each in self._assign(parameters).distinct_owners)
        return [each for each in optimizers if each is not None]

    def second_moment(self, parameters: Sequence[Tensor], index: int) -> SecondMoment | None:
        """Returns the second moment of `parameters[index]`, if it has one."""
        group = self._assign(parameters).owners[index]
        if group is None or group.beta2 is None or (optimizer := group.optimizer()) is None:
            return None
        state = optimizer.state.get(parameters[index], {})
        if not _has_moment_like_adam(state, parameters[index]):
            return None
        return SecondMoment(state["exp_avg_sq"], group.beta2, state["step"])

    def find_unreadable_optimizer(self, parameters: Sequence[Tensor]) -> Optimizer | None:
        """Returns one of Adam's kin that keeps its second moments in another form, as a subclass may."""
        for parameter, group in zip(parameters, self._assign(parameters).owners, strict=True):
            if group is not None and group.beta2 is not None and (optimizer := group.optimizer()) is not None:
                state = optimizer.state.get(parameter)
                if state and not _has_moment_like_adam(state, parameter):
                    return optimizer
        return None

    def _assign(self, parameters: Sequence[Tensor]) -> _Assignment:
        groups = [each for each in self._groups if each.optimizer() is not None]
        if parameters is not self._assignment.parameters or groups != self._assignment.groups:
            self._assignment = _Assignment(parameters, groups)
        return self._assignment


def is_known_optimizer(optimizer: Optimizer) -> bool:
    """Returns whether it is known which mean suits this optimizer's updates."""
    return _is_one_of(optimizer, (*NORMALIZING_OPTIMIZERS, "SGD", "ASGD"))


def _has_moment_like_adam(state: Mapping[str, Any], parameter: Tensor) -> bool:
    moment = state.get("exp_avg_sq")
    is_like_parameter = isinstance(moment, Tensor) and moment.shape == parameter.shape and moment.is_floating_point()
    return is_like_parameter and "step" in state


def _is_one_of(optimizer: Optimizer, names: tuple[str, ...]) -> bool:
    return isinstance(optimizer, _classes(names))


@functools.cache
def _classes(names: tuple[str, ...]) -> tuple[type, ...]:
    return tuple(getattr(torch.optim, name) for name in names if hasattr(torch.optim, name))
