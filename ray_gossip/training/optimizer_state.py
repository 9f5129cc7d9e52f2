"""Exports, imports and resets the state of an optimizer, such as Adam's moments."""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.optim import Adagrad, Optimizer

from ray_gossip.tensor_memory import cpu_copy

_NUMBER = "number"  # suffix for the keys of Python scalars


def export_optimizer_state(optimizer: Optimizer) -> dict[str, Tensor]:
    """Returns CPU copies of the optimizer's state, with keys `<kind>/<parameter>/<name>`.

    The result is empty before the first step, and if any value is neither a plain tensor nor a number, as in 8-bit
    optimizers. The receiving peer then starts without optimizer state.
    """
    exported: dict[str, Tensor] = {}
    kind = optimizer_signature(optimizer)
    group_counters = {-1 - index: counters for index, counters in enumerate(group_counters_of(optimizer))}
    for index, state in [*optimizer.state_dict()["state"].items(), *group_counters.items()]:
        if not isinstance(state, dict):  # a wrapper around another optimizer
            return {}
        for name, value in state.items():
            key = f"{kind}/{index}/{name}"
            if type(value) in (Tensor, Parameter):
                exported[key] = cpu_copy(value)
            elif isinstance(value, (int, float)):
                exported[f"{key}/{_NUMBER}"] = torch.tensor(value, dtype=torch.float64, device="cpu")
            elif value is not None:
                return {}
    return exported


def optimizer_state_bytes(optimizer: Optimizer) -> int:
    """Returns the bytes of all tensors in the optimizer's state."""
    states = [state for state in optimizer.state.values() if isinstance(state, dict)]
    return sum(value.nbytes for state in states for value in state.values() if isinstance(value, Tensor))


def import_optimizer_state(optimizer: Optimizer, exported: Mapping[str, Tensor]) -> None:
    """Loads another peer's exported state, and keeps this optimizer's hyperparameters.

    Ignores a state from another class of optimizer, or for other parameters.
    """
    own_kind = optimizer_signature(optimizer)
    state: dict[int, dict[str, Any]] = {}
    for key, value in exported.items():
        kind, index, name, *is_number = key.split("/")
        if kind != own_kind:
            return
        number = float(value) if is_number else 0.0
        kept = int(number) if number.is_integer() else number
        state.setdefault(int(index), {})[name] = kept if is_number else value
    if not state:
        return
    counters = [state.pop(-1 - index, {}) for index in range(len(optimizer.param_groups))]
    optimizer.load_state_dict({"state": state, "param_groups": param_groups_with(optimizer, counters)})
    match_parameter_strides(optimizer)


def group_counters_of(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Returns the changed values of each parameter group that are not constructor arguments.

    Schedule-free optimizers and Prodigy keep counters there, such as the number of steps.
    """
    initial = _initial_counters(optimizer)
    return [
        {name: group[name] for name, value in initial.items() if group[name] != value}
        for group in optimizer.param_groups
    ]


def param_groups_with(optimizer: Optimizer, counters: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Returns parameter groups for `load_state_dict`, with the given counters and the current hyperparameters."""
    groups: list[dict[str, Any]] = optimizer.state_dict()["param_groups"]
    return [{**group, **_initial_counters(optimizer), **own} for group, own in zip(groups, counters, strict=True)]


def _initial_counters(optimizer: Optimizer) -> dict[str, Any]:
    arguments = inspect.signature(type(optimizer)).parameters
    if "params" not in arguments:  # a wrapper around another optimizer
        return {}
    return {name: value for name, value in optimizer.defaults.items() if name not in arguments}


def match_parameter_strides(optimizer: Optimizer) -> None:
    """Gives each state tensor the strides of its parameter, which fused optimizers require."""
    for parameter, state in optimizer.state.items():
        if not isinstance(state, dict):  # some optimizers keep global values there
            continue
        for name, value in state.items():
            if isinstance(value, Tensor) and value.shape == parameter.shape and value.stride() != parameter.stride():
                state[name] = torch.empty_like(parameter, dtype=value.dtype).copy_(value)


def reset_if_not_finite(optimizer: Optimizer) -> None:
    """Resets the optimizer if its state is not finite, because it would make any model diverge again."""
    states = [state for state in optimizer.state.values() if isinstance(state, dict)]
    tensors = [value for state in states for value in state.values() if isinstance(value, Tensor)]
    if not all(tensor.isfinite().all() for tensor in tensors):
        forget(optimizer)


def forget(optimizer: Optimizer) -> None:
    """Resets the optimizer to its initial state, for use after the model was replaced."""
    if not isinstance(optimizer, Adagrad):
        optimizer.state.clear()
        for group in optimizer.param_groups:
            group.update(
                {**_initial_counters(optimizer), **{name: group[name] for name in group.keys() & {"train_mode"}}}
            )
        return
    for state in optimizer.state.values():  # Adagrad creates its state only in its constructor
        state["step"].zero_()
        state["sum"].fill_(optimizer.defaults["initial_accumulator_value"])


def move_state_to_parameters(optimizer: Optimizer) -> None:
    """Moves the state to the device of the parameters, in case the model was moved after the state was loaded."""
    for parameter, state in optimizer.state.items():
        if not isinstance(state, dict):  # some optimizers keep global values there
            continue
        if any(isinstance(each, Tensor) and each.dim() and each.device != parameter.device for each in state.values()):
            optimizer.load_state_dict(optimizer.state_dict())  # torch knows which tensors belong on which device
            return


def optimizer_signature(optimizer: Optimizer) -> str:
    """Returns an identifier of the optimizer's class and the shapes of its parameters."""
    shapes = [list(parameter.shape) for group in optimizer.param_groups for parameter in group["params"]]
    return f"{type(optimizer).__name__}.{hashlib.blake2b(str(shapes).encode(), digest_size=8).hexdigest()}"
