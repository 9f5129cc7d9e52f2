"""Observes the optimizers of a model, and says for each parameter which mean suits its latest update."""

from __future__ import annotations

import sys
from array import array
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, cast
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from ray_gossip.mixing.rescaling import LINEAR, PLAIN, UNUSED, OptimizerUpdate
from ray_gossip.system.tensor_memory import is_plain, local_tensor
from ray_gossip.training.optimizer_group import Divisor, OptimizerGroup, SecondMoment
from ray_gossip.training.outside_changes import OutsideChanges

# Checks read the parameters and the optimizer's state, so after the first updates they run only now and then. The
# period is a prime, so that it does not always miss what a loop does every n steps.
_FIRST_CHECKS, _CHECK_EVERY = 32, 61
_SAMPLE_SIZE = 512  # values of a tensor's optimizer state from which the share of `eps` is estimated
_NO_GRADIENT = 1e-30  # a second moment below it belongs to a value that does not train


class ParameterStatus(NamedTuple):
    """How this peer trains a parameter."""

    group: OptimizerGroup | None  # that has last updated it
    is_repeated: bool  # several steps have updated it for one round
    is_changed_outside: bool
    is_partly_used: bool  # it has had no gradient in some steps


class _StepHooks:
    """Marks where an optimizer's own step begins and ends. Changes by other hooks or a closure count as outside it."""

    def __init__(self, optimizer: Optimizer, changes: OutsideChanges) -> None:
        self.has_begun_step = True
        # Noted before a step without a closure, because the step or a hook may drop the gradients.
        self.ids_with_gradient = set[int]()
        self._changes = changes
        self._before = optimizer.register_step_pre_hook(_without_compiler(self._before_step)).id
        self._after: int | None = None  # registered later, because torch is iterating over its post hooks now

    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        self.has_begun_step = True
        closure = args[1] if args[1:] else kwargs.get("closure")
        groups = () if callable(closure) else optimizer.param_groups
        self.ids_with_gradient = {id(each) for group in groups for each in group["params"] if each.grad is not None}
        if not self._changes.is_checking:
            return None
        if self._after is None:
            self._after = optimizer.register_step_post_hook(_without_compiler(self._after_step)).id
            cast(Any, optimizer._optimizer_step_post_hooks).move_to_end(self._after, last=False)
        self._changes.enter_step(optimizer)
        if not callable(closure):
            return None

        def run_closure(*arguments: Any, **options: Any) -> Any:
            _without_compiler(self._changes.leave_step)(optimizer)
            loss = closure(*arguments, **options)
            _without_compiler(self._changes.enter_step)(optimizer)
            return loss

        return ((args[0], run_closure, *args[2:]), kwargs) if args[1:] else (args, kwargs | {"closure": run_closure})

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        if self._changes.is_checking:
            self._changes.leave_step(optimizer)
            cast(Any, optimizer._optimizer_step_pre_hooks).move_to_end(self._before)


class _Assignment:
    """Maps each parameter to the optimizer groups that hold it. The group that has stepped last is its owner."""

    def __init__(self, parameters: Sequence[Tensor], groups: list[OptimizerGroup]) -> None:
        self.parameters = parameters
        self.groups = groups
        by_id = defaultdict[int, list[OptimizerGroup]](list)
        for group in groups:
            for key in group.parameter_ids:
                by_id[key].append(group)
        self.holders = [by_id[id(each)] for each in parameters]
        self.owners = [each[-1] if each else None for each in self.holders]
        self.distinct_owners = [each for each in dict.fromkeys(self.owners) if each is not None]


class OptimizerSteps:
    """Records steps as they happen, because a loop may change the rate and drop the gradients before a round begins.

    The methods cache their results by the identity of the list of parameters, so do not change that list in place.
    """

    def __init__(self) -> None:
        self._declared: Mapping[str, str] = {}
        self.outside_changes = OutsideChanges()
        self._groups: list[OptimizerGroup] = []  # in the order of their latest steps
        self._hooks = WeakKeyDictionary[Optimizer, _StepHooks]()
        self._assignment = _Assignment([], [])
        self._local_step = self._num_updates = 0
        self._is_check_due = False
        self._linear_shares: dict[int, int] = {}  # by parameter
        # By parameter id: the latest local step in which several optimizer steps updated it.
        self._repeated_at: dict[int, int] = {}

    def declare(self, normalized_optimizers: Mapping[str, str]) -> None:
        """Takes the value of `gossip.normalized_optimizers`."""
        if normalized_optimizers != self._declared:
            self._declared, self._groups = normalized_optimizers, []

    def record(self, optimizer: Optimizer, *_: Any) -> Any:
        """Call it after each step of any optimizer. It has the signature of a step hook.

        Returns:
            False for a step that is recorded already: torch calls hooks twice if a subclass calls its parent's step.
        """
        if (hooks := self._hooks.get(optimizer)) is None:
            hooks = self._hooks[optimizer] = _StepHooks(optimizer, self.outside_changes)
        if not hooks.has_begun_step:
            return False
        hooks.has_begun_step = False
        known, groups = [], []
        for each in self._groups:
            if (owner := each.optimizer()) is optimizer:
                known.append(each)
            elif owner is not None:
                groups.append(each)
        for index, group in enumerate(optimizer.param_groups):
            is_known = index < len(known) and known[index].describes(group)
            groups.append(known[index] if is_known else OptimizerGroup(optimizer, group, self._declared))
            groups[-1].record_step(group, self._local_step, hooks.ids_with_gradient)
        self._groups = groups
        return True

    def end_local_step(self) -> None:
        self._local_step += 1
        self.outside_changes.cancel_check()
        if self._is_check_due:
            self._is_check_due = False
            self._linear_shares.clear()
            by_optimizer = defaultdict[int, list[Tensor]](list)
            for parameter, group in zip(self._assignment.parameters, self._assignment.owners, strict=True):
                if group is not None and group.is_normalized:
                    by_optimizer[id(group.optimizer())].append(parameter)
            self.outside_changes.begin_check(by_optimizer)

    def describe_update(self, parameters: Sequence[Tensor]) -> OptimizerUpdate | None:
        """Returns what this local step did, or None unless an optimizer `normalizes`. It waits for the device."""
        if not self.normalizes(parameters):
            return None
        self._num_updates += 1
        self._is_check_due = self._num_updates < _FIRST_CHECKS or self._num_updates % _CHECK_EVERY == 0
        shares, factors = bytearray([UNUSED]) * len(parameters), array("f", [1.0]) * len(parameters)
        normalized: dict[int, OptimizerGroup] = {}  # by index: the group that has taken its only step
        for index, (key, holders) in enumerate(zip(map(id, parameters), self._assignment.holders, strict=True)):
            if active := [
                each for each in holders if each.stepped_at == self._local_step and key not in each.skipped_ids
            ]:
                shares[index], group = PLAIN, active[-1]
                # A declared optimizer may wrap another one, and their two steps then count as one.
                if group.num_steps > 1 or (len(active) > 1 and not group.is_declared):
                    self._repeated_at[key] = self._local_step
                elif group.is_normalized:
                    normalized[index] = group
        if self.outside_changes.is_checking:
            self.outside_changes.end_check(
                [(parameters[index], each.optimizer()) for index, each in normalized.items()]
            )
        decays: dict[tuple[OptimizerGroup, torch.dtype], float] = {}
        for index, group in normalized.items():
            key, dtype = id(parameters[index]), parameters[index].dtype
            if (factor := decays.get((group, dtype))) is None:
                factor = decays[group, dtype] = group.decay_factor(dtype)
            factors[index] = factor
            if key not in self.outside_changes.changed_ids:
                if key not in self._linear_shares:
                    self._linear_shares[key] = _measure_linear_share(group.divisor(parameters[index]))
                shares[index] = self._linear_shares[key]
        return OptimizerUpdate(factors.tobytes(), bytes(shares))

    def describe_parameters(self, parameters: Sequence[Tensor], *, within_steps: int) -> list[ParameterStatus]:
        """Returns how each parameter was trained in the last `within_steps` local steps."""
        found, since = [], self._local_step - within_steps
        for key, holders in zip(map(id, parameters), self._assign(parameters).holders, strict=True):
            active = [each for each in holders if each.stepped_at > since and key not in each.always_skipped_ids]
            is_repeated, is_changed = self._repeated_at.get(key, since) > since, key in self.outside_changes.changed_ids
            is_partly_used = any(key in each.ever_skipped_ids for each in holders)
            found.append(ParameterStatus(active[-1] if active else None, is_repeated, is_changed, is_partly_used))
        return found

    def normalizes(self, parameters: Sequence[Tensor]) -> bool:
        """Returns whether a known or declared optimizer normalizes the updates of any of these parameters."""
        return any(each.is_normalized for each in self._assign(parameters).distinct_owners)

    def has_second_moments(self, parameters: Sequence[Tensor]) -> bool:
        return any(each.has_second_moments for each in self._assign(parameters).distinct_owners)

    def second_moment(self, parameters: Sequence[Tensor], index: int) -> SecondMoment | None:
        """Returns the second moment of `parameters[index]`, if it has one that rounds average."""
        group = self._assign(parameters).owners[index]
        return group.second_moment(parameters[index]) if group is not None and group.has_second_moments else None

    def _assign(self, parameters: Sequence[Tensor]) -> _Assignment:
        groups = [each for each in self._groups if each.optimizer() is not None]
        if parameters is not self._assignment.parameters or groups != self._assignment.groups:
            self._assignment = _Assignment(parameters, groups)
        return self._assignment


def _measure_linear_share(divisor: Divisor | None) -> int:
    """Returns the share of `eps` in a divisor, in percent. Its values are weighted by their squared updates."""
    if divisor is None or not is_plain(values := local_tensor(divisor.values).detach()):
        return 0
    sample = values.reshape(-1)[:: values.numel() // _SAMPLE_SIZE | 1].cpu().double().numpy()
    sizes = (sample[np.isfinite(sample) & (sample > _NO_GRADIENT)] / divisor.correction) ** divisor.power
    normalized = (1 - divisor.eps / sizes).clip(1e-6) if divisor.includes_eps else sizes / (sizes + divisor.eps)
    weights = normalized**2
    return round(LINEAR * (1 - weights @ normalized / weights.sum())) if weights.any() else 0


def _without_compiler(hook: Callable[..., Any]) -> Any:
    """Keeps torch.compile from tracing a hook. It does not import the compiler for that, which takes seconds."""
    return torch.compiler.disable(hook) if "torch._dynamo" in sys.modules else hook
