"""Observes the optimizers of a model, says how each parameter trains, and shows `StepGain` their steps."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from ray_gossip.state.optimizers.clip_detector import ClipDetector
from ray_gossip.state.optimizers.optimizer_group import OptimizerGroup, SecondMoment
from ray_gossip.state.optimizers.optimizer_hooks import OptimizerHooks
from ray_gossip.state.optimizers.registry import OptimizerRegistry
from ray_gossip.state.optimizers.step_gain import StepGain


class ParameterStatus(NamedTuple):
    """How this peer trains a parameter."""

    group: OptimizerGroup | None  # that has last updated it
    is_partly_used: bool  # it has had no gradient in some steps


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
        self.distinct_holders = {group for each in self.holders for group in each}
        self.distinct_owners = [each for each in dict.fromkeys(self.owners) if each is not None]
        self.may_step_copies = None in self.owners and len(by_id) > len(parameters)


class OptimizerSteps:
    """Records steps as they happen, because a loop may change the rate and drop the gradients before a round begins.

    The methods cache their results by the identity of the list of parameters, so do not change that list in place.
    """

    def __init__(self, gain: StepGain | None = None) -> None:
        self._declared: Mapping[str, str] = {}
        self._gain = gain
        self._groups: list[OptimizerGroup] = []  # in the order of their latest steps
        self.registry = OptimizerRegistry()
        self._assignment = _Assignment([], [])
        self._local_step = 0

    @property
    def has_normalizing_optimizer(self) -> bool:
        """Whether `normalizes` may be true. It does not look at the model, so it is cheap."""
        return any(each.is_normalized for each in self._groups)

    @property
    def optimizers(self) -> list[Optimizer]:
        """All that have stepped in this process."""
        return [*self._hooks]

    @property
    def _hooks(self) -> dict[Optimizer, OptimizerHooks]:
        return {optimizer: entry.hooks for optimizer, entry in self.registry.items() if entry.hooks}

    def declare(self, normalized_optimizers: Mapping[str, str]) -> None:
        """Takes the value of `gossip.normalized_optimizers`."""
        if normalized_optimizers != self._declared:
            self._declared = normalized_optimizers
            self.forget_optimizers()

    def forget_optimizers(self) -> None:
        """Removes all hooks, so that later steps are the optimizers' own."""
        for optimizer, hooks in self._hooks.items():
            hooks.remove()
            self.registry[optimizer].hooks = None
        self._groups = []

    def record(self, optimizer: Optimizer, *_: Any) -> Any:
        """Call it after each step of any optimizer. It has the signature of a step hook.

        Returns:
            False for a step that is recorded already: torch calls hooks twice if a subclass calls its parent's step.
        """
        entry = self.registry.entry(optimizer)
        hooks = entry.hooks = entry.hooks or OptimizerHooks(optimizer, self._declared, self._gain)
        if not hooks.has_begun_step:
            return False
        hooks.has_begun_step = False
        own = hooks.current_groups(optimizer)
        for group, options in zip(own, optimizer.param_groups, strict=True):
            group.record_step(options, self._local_step, hooks.ids_with_gradient)
        self._groups = [each for each in self._groups if each.optimizer() not in (None, optimizer)] + own
        return True

    def end_local_step(self) -> None:
        self._local_step += 1

    def watch_for_clip(self) -> None:
        """Makes the optimizers that have stepped so far sample their gradients, for `active_clip_limit`."""
        for hooks in self._hooks.values():
            hooks.clip_detector = hooks.clip_detector or ClipDetector()

    def active_clip_limit(self, parameters: Sequence[Tensor]) -> float | None:
        """Returns the norm to which the gradients of an optimizer have been clipped, or None."""
        owners = {group.optimizer() for group in self._assign(parameters).distinct_owners}
        detectors = [hooks.clip_detector for optimizer, hooks in self._hooks.items() if optimizer in owners]
        return max(filter(None, (each.active_limit() for each in detectors if each)), default=None)

    def untrained(self, parameters: Sequence[Tensor]) -> list[int]:
        """Returns the positions of the parameters that no optimizer holds."""
        return [position for position, owner in enumerate(self._assign(parameters).owners) if owner is None]

    def may_step_copies(self, parameters: Sequence[Tensor]) -> bool:
        """Returns whether the optimizers lack some of these parameters, and hold other tensors."""
        return self._assign(parameters).may_step_copies

    def are_normalized(self, parameters: Sequence[Tensor]) -> list[bool]:
        """Returns for each parameter whether its steps can get a gain."""
        return [any(group.is_normalized for group in holders) for holders in self._assign(parameters).holders]

    def with_eps_under_root(self, parameters: Sequence[Tensor]) -> list[int]:
        """Returns the positions of the parameters whose groups have `has_eps_under_root`."""
        owners = self._assign(parameters).owners
        return [position for position, owner in enumerate(owners) if owner and owner.has_eps_under_root]

    def intermittent(self, parameters: Sequence[Tensor]) -> dict[int, float]:
        """Returns `divisor_bias` by position, for the parameters that have had a gradient in some steps only."""
        found = {}
        for position, (parameter, group) in enumerate(zip(parameters, self._assign(parameters).owners, strict=True)):
            if group and id(parameter) in group.ever_skipped_ids and id(parameter) not in group.always_skipped_ids:
                found[position] = group.divisor_bias(parameter)
        return found

    def describe_parameters(self, parameters: Sequence[Tensor], *, within_steps: int) -> list[ParameterStatus]:
        """Returns how each parameter was trained in the last `within_steps` local steps."""
        found, since = [], self._local_step - within_steps
        for key, holders in zip(map(id, parameters), self._assign(parameters).holders, strict=True):
            active = [each for each in holders if each.stepped_at > since and key not in each.always_skipped_ids]
            active = [each for each in active if each.is_normalized] or active  # a wrapper may be unknown
            is_partly_used = any(key in each.ever_skipped_ids for each in holders)
            found.append(ParameterStatus(active[-1] if active else None, is_partly_used))
        return found

    def normalizes(self, parameters: Sequence[Tensor]) -> bool:
        """Returns whether a known or declared optimizer normalizes the updates of any of these parameters."""
        return any(each.is_normalized for each in self._assign(parameters).distinct_holders)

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
