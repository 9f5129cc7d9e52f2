"""Observes the optimizers of a model: what their latest steps did, and where Adam keeps its second moments."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from ray_gossip.mixing.rescaling import NORMALIZING_OPTIMIZERS, OptimizerUpdate

_ALWAYS_DECOUPLED = ("AdamW", "Muon")


class _GroupStep(NamedTuple):
    """The latest step of a parameter group."""

    lr: Any  # reading a tensor would wait for its device, which a CUDA graph forbids
    decoupled_decay: float
    beta2: Any
    has_gradient: dict[int, bool]  # by the id of each parameter


class OptimizerSteps:
    """Records steps as they happen, because a loop may change the rate and drop the gradients before a round begins.

    If several optimizers step one parameter, as a wrapper and the one inside it do, the last one counts.
    """

    def __init__(self) -> None:
        self._latest: WeakKeyDictionary[Optimizer, list[_GroupStep]] = WeakKeyDictionary()  # oldest first
        self._recent = set[int]()  # the ids of those that have stepped since `end_local_step`

    def record(self, optimizer: Optimizer, *_: Any) -> None:
        """Call it after each step of any optimizer. It has the signature of a step hook."""
        is_decoupled = _is_one_of(optimizer, _ALWAYS_DECOUPLED)
        self._latest.pop(optimizer, None)
        self._latest[optimizer] = [
            _GroupStep(
                group.get("lr"),
                group.get("weight_decay", 0.0) if group.get("decoupled_weight_decay", is_decoupled) else 0.0,
                group["betas"][1] if _is_one_of(optimizer, NORMALIZING_OPTIMIZERS) and "betas" in group else None,
                {id(each): getattr(each, "grad", None) is not None for each in group["params"]},
            )
            for group in optimizer.param_groups
        ]
        self._recent.add(id(optimizer))

    def end_local_step(self) -> None:
        self._recent.clear()

    def describe_update(self, parameters: Sequence[Tensor]) -> OptimizerUpdate | None:
        """Returns what the current local step did to these parameters, or None if it has normalized no update."""
        factors: list[float | None] = []
        for parameter, found in zip(parameters, self._latest_steps(parameters), strict=True):
            if found is None or id(found[0]) not in self._recent or not _is_one_of(found[0], NORMALIZING_OPTIMIZERS):
                factors.append(None)
                continue
            # An optimizer skips a parameter without a gradient, and bfloat16 rounds a usual decay away.
            step = found[1]
            decays = step.decoupled_decay and step.has_gradient[id(parameter)] and parameter.itemsize >= 4
            factors.append(min(1.0, max(0.0, 1 - float(step.lr) * step.decoupled_decay)) if decays else 1.0)
        if all(factor is None for factor in factors):
            return None
        return OptimizerUpdate(
            sizes=[each.numel() for each in parameters],
            decay_factors=[1.0 if factor is None else factor for factor in factors],
            is_normalized=[factor is not None for factor in factors],
        )

    def normalizes(self, parameters: Sequence[Tensor]) -> bool:
        """Returns whether a known optimizer normalizes the updates of any of these parameters."""
        return any(_is_one_of(each, NORMALIZING_OPTIMIZERS) for each in self.optimizers_of(parameters))

    @property
    def has_second_moments(self) -> bool:
        return any(step.beta2 is not None for steps in list(self._latest.values()) for step in steps)

    def optimizers_of(self, parameters: Sequence[Tensor]) -> list[Optimizer]:
        """Returns the optimizers that have stepped these parameters."""
        return [*dict.fromkeys(found[0] for found in self._latest_steps(parameters) if found is not None)]

    def second_moments(self, parameters: Sequence[Tensor]) -> Iterator[tuple[Tensor, Tensor] | None]:
        """Yields for each parameter the second moment of Adam or its kin, and the divisor that removes its bias."""
        for parameter, found in zip(parameters, self._latest_steps(parameters), strict=True):
            state = {} if found is None or found[1].beta2 is None else found[0].state.get(parameter, {})
            if found is None or not _has_moment_like_adam(state, parameter):
                yield None
            else:  # a fused optimizer creates its state also in a step that it skips
                yield state["exp_avg_sq"], 1 - found[1].beta2 ** torch.as_tensor(state["step"]).clamp(min=1)

    def find_unreadable_optimizer(self, parameters: Sequence[Tensor]) -> Optimizer | None:
        """Returns one of Adam's kin that keeps its second moments in another form, as a subclass may."""
        for parameter, found in zip(parameters, self._latest_steps(parameters), strict=True):
            if found is not None and found[1].beta2 is not None:
                state = found[0].state.get(parameter)
                if state and not _has_moment_like_adam(state, parameter):
                    return found[0]
        return None

    def _latest_steps(self, parameters: Sequence[Tensor]) -> Iterator[tuple[Optimizer, _GroupStep] | None]:
        by_id = {
            key: (optimizer, step)
            for optimizer, steps in list(self._latest.items())
            for step in steps
            for key in step.has_gradient
        }
        return (by_id.get(id(parameter)) for parameter in parameters)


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
