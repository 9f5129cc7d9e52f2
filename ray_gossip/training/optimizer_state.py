"""What an optimizer remembers from step to step, such as Adam's moments, as tensors on their way to another peer."""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import Parameter
from torch.optim import Adagrad, Optimizer

from ray_gossip.tensor_memory import copy_of

_NUMBER = "number"  # marks what is no tensor in the optimizer


def memory_of(optimizer: Optimizer) -> dict[str, Tensor]:
    """Copies on the CPU of all that it remembers, by `<kind>/<parameter>/<name>`. Empty before its first step, and
    where something of it is neither plain tensor nor number, as with 8 bits: then who takes it over begins without."""
    found: dict[str, Tensor] = {}
    kind = kind_of(optimizer)
    of_groups = {-1 - index: counts for index, counts in enumerate(counts_of(optimizer))}
    for index, state in [*optimizer.state_dict()["state"].items(), *of_groups.items()]:
        if not isinstance(state, dict):  # of an optimizer that is wrapped by another
            return {}
        for name, value in state.items():
            key = f"{kind}/{index}/{name}"
            if type(value) in (Tensor, Parameter):
                found[key] = copy_of(value)
            elif isinstance(value, (int, float)):
                found[f"{key}/{_NUMBER}"] = torch.tensor(value, dtype=torch.float64, device="cpu")
            elif value is not None:
                return {}
    return found


def num_bytes_of(optimizer: Optimizer) -> int:
    """Of all tensors that it remembers."""
    states = [state for state in optimizer.state.values() if isinstance(state, dict)]
    return sum(value.nbytes for state in states for value in state.values() if isinstance(value, Tensor))


def take_memory(optimizer: Optimizer, memory: Mapping[str, Tensor]) -> None:
    """Go on with what an optimizer of the same kind, for the same parameters, remembers elsewhere; learning rate and
    other hyperparameters stay. What another kind remembers, or one of other parameters, is passed over."""
    own_kind = kind_of(optimizer)
    state: dict[int, dict[str, Any]] = {}
    for key, value in memory.items():
        kind, index, name, *is_number = key.split("/")
        if kind != own_kind:
            return
        number = float(value) if is_number else 0.0
        kept = int(number) if number.is_integer() else number
        state.setdefault(int(index), {})[name] = kept if is_number else value
    if not state:
        return
    counts = [state.pop(-1 - index, {}) for index in range(len(optimizer.param_groups))]
    optimizer.load_state_dict({"state": state, "param_groups": groups_with(optimizer, counts)})
    lie_as_parameters(optimizer)


def counts_of(optimizer: Optimizer) -> list[dict[str, Any]]:
    """What the optimizer keeps in each of its parameter groups beside its hyperparameters, such as the number of steps:
    schedule-free optimizers and Prodigy do. Hyperparameters are what its class is called with."""
    initial = _initial_counts(optimizer)
    return [
        {name: group[name] for name, value in initial.items() if group[name] != value}
        for group in optimizer.param_groups
    ]


def groups_with(optimizer: Optimizer, counts: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Its parameter groups, for `load_state_dict`, with what `counts_of` has returned and their own hyperparameters."""
    groups: list[dict[str, Any]] = optimizer.state_dict()["param_groups"]
    return [{**group, **_initial_counts(optimizer), **own} for group, own in zip(groups, counts, strict=True)]


def _initial_counts(optimizer: Optimizer) -> dict[str, Any]:
    arguments = inspect.signature(type(optimizer)).parameters
    if "params" not in arguments:  # it wraps another
        return {}
    return {name: value for name, value in optimizer.defaults.items() if name not in arguments}


def lie_as_parameters(optimizer: Optimizer) -> None:
    """Have what it remembers lie in memory as the parameters do: fused optimizers take nothing else."""
    for parameter, remembered in optimizer.state.items():
        if not isinstance(remembered, dict):  # of an optimizer that keeps something for all parameters there
            continue
        for name, value in remembered.items():
            if isinstance(value, Tensor) and value.shape == parameter.shape and value.stride() != parameter.stride():
                remembered[name] = torch.empty_like(parameter, dtype=value.dtype).copy_(value)


def forget_divergence(optimizer: Optimizer) -> None:
    """Begin without what it remembers if some of that is not finite: it would end any model as it did the last."""
    states = [state for state in optimizer.state.values() if isinstance(state, dict)]
    tensors = [value for state in states for value in state.values() if isinstance(value, Tensor)]
    if not all(tensor.isfinite().all() for tensor in tensors):
        forget(optimizer)


def forget(optimizer: Optimizer) -> None:
    """Go on as a new one does: what it remembers is of another model."""
    if not isinstance(optimizer, Adagrad):
        optimizer.state.clear()
        for group in optimizer.param_groups:
            group.update(
                {**_initial_counts(optimizer), **{name: group[name] for name in group.keys() & {"train_mode"}}}
            )
        return
    for state in optimizer.state.values():  # it makes them before its first step, and never again
        state["step"].zero_()
        state["sum"].fill_(optimizer.defaults["initial_accumulator_value"])


def follow_parameters(optimizer: Optimizer) -> None:
    """The model may have moved to its device since its optimizer was given something to remember: so does that."""
    for parameter, state in optimizer.state.items():
        if not isinstance(state, dict):  # of an optimizer that keeps something for all parameters there
            continue
        if any(isinstance(each, Tensor) and each.dim() and each.device != parameter.device for each in state.values()):
            optimizer.load_state_dict(optimizer.state_dict())  # torch knows what of it belongs where
            return


def kind_of(optimizer: Optimizer) -> str:
    """The same for optimizers of the same class, for parameters of the same shapes in the same order."""
    shapes = [list(parameter.shape) for group in optimizer.param_groups for parameter in group["params"]]
    return f"{type(optimizer).__name__}.{hashlib.blake2b(str(shapes).encode(), digest_size=8).hexdigest()}"
