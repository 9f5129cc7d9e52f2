"""Exports, imports and resets the state of an optimizer, such as Adam's moments."""

from __future__ import annotations

import hashlib
import inspect
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import Parameter
from torch.optim import Adagrad, Adam, AdamW, Optimizer

from ray_gossip.state.tensors.tensor_memory import (
    cpu_copy,
    from_sparse_parts,
    is_dtensor,
    is_finite,
    is_plain,
    sparse_parts,
    tensor_to_bytes,
)

# An exported state maps the first key to JSON, and the others to the tensors that the JSON refers to by number.
_DESCRIPTION = "optimizer/description/json"
_TENSOR = "optimizer/{}/tensor"
_ROUNDED_DTYPES = {str(each): each for each in (torch.float32, torch.float64)}  # a compact state sends bfloat16
_STATE_OPTIONS = ("amsgrad", "centered", "momentum")  # a step expects more state if one of these is set
_SCHEDULER_KEYS = ("max_lr", "min_lr", "base_momentum", "max_momentum", "swa_lr")  # of torch, besides `initial_lr`


class NotTransferable(Exception):
    """The state of an optimizer cannot be given to another one. The message says why."""


def flatten_optimizer_state(optimizer: Optimizer) -> tuple[str, list[Tensor]]:
    """Returns a description of the state as JSON, and the dense tensors that it refers to. They are not copied.

    It reads `optimizer.state`, because `state_dict()` may raise, or wait for other ranks.

    Raises:
        NotTransferable: the state is sharded while the parameters are not, is hidden, or holds other objects than
            tensors, numbers and containers.
    """
    description, tensors = _describe_state(optimizer)
    return json.dumps(description), [each.detach() for each in tensors]


def _describe_state(optimizer: Optimizer) -> tuple[dict[str, Any], list[Tensor]]:
    _check_state_transferable(optimizer)
    tensors = list[Tensor]()
    optimizers = [
        {
            "signature": optimizer_signature(each),
            "options": _state_affecting_options(each),
            "state": _encode_value_for_json(_state_by_parameter_index(each), tensors),
            "counters": _encode_value_for_json(param_group_counters(each), tensors),
            "counters_on_device": [_names_on_device(group) for group in param_group_counters(each)],
        }
        for each in _optimizer_and_wrapped_optimizers(optimizer)
    ]
    if any(map(is_dtensor, tensors)) and not any(map(is_dtensor, _optimizer_parameters(optimizer))):
        raise NotTransferable(f"{type(optimizer).__name__} shards its state")
    return {"optimizers": optimizers}, tensors


def load_flattened_state(optimizer: Optimizer, description: str, tensors: Sequence[Tensor]) -> None:
    """Replaces the state by a result of `flatten_optimizer_state`, and keeps the hyperparameters.

    It does not call `load_state_dict()`, which would cast the uint8 state of an 8-bit optimizer to floats. Nothing is
    modified if it raises.

    Raises:
        NotTransferable: the state belongs to another class of optimizer, other parameters or other options.
    """
    given = json.loads(description)
    if "reason" in given:
        raise NotTransferable(given["reason"])
    _check_state_transferable(optimizer)
    loaded = [
        (each, *_decode_state(each, theirs, tensors))
        for each, theirs in zip(_optimizer_and_wrapped_optimizers(optimizer), given["optimizers"], strict=True)
    ]
    for each, state, counters in loaded:
        each.state.clear()
        each.state.update(state)
        for group, own in zip(each.param_groups, counters, strict=True):
            _set_counters(each, group, own)


def export_optimizer_state(
    optimizer: Optimizer, copy_to_host: Callable[[Tensor], Tensor] = cpu_copy, *, is_compact: bool = False
) -> dict[str, Tensor]:
    """Returns a copy of the state on the CPU, for another peer. Raises NotTransferable.

    Args:
        is_compact: for torch's Adam and AdamW, leave out the first moment, which a few steps rebuild, and round the
            second to bfloat16. That takes 2 bytes for each parameter instead of 8. Other optimizers stay whole.
    """
    description, tensors = _describe_state(optimizer)
    compaction = _choose_compaction(optimizer, tensors, is_compact=is_compact)
    description["omitted"] = [*compaction.omitted.items()]
    description["rounded"] = [(number, str(tensors[number].dtype)) for number in sorted(compaction.rounded)]

    exported = _pack_exported_state(json.dumps(description))
    for number, tensor in enumerate(tensors):
        if number not in compaction.omitted:
            copy = copy_to_host(tensor.detach())  # before rounding: a sharded peer gathers only tensors that it knows
            exported[_TENSOR.format(number)] = copy.bfloat16() if number in compaction.rounded else copy
    return exported


class _Compaction(NamedTuple):
    """The tensors that do not travel whole, by their numbers."""

    omitted: dict[int, int]  # for each, another tensor with the same shape and dtype
    rounded: set[int]


def _choose_compaction(optimizer: Optimizer, tensors: Sequence[Tensor], *, is_compact: bool) -> _Compaction:
    if not is_compact:
        return _Compaction({}, set())

    # A subclass may give the same keys another meaning.
    adams = [each for each in _optimizer_and_wrapped_optimizers(optimizer) if type(each) in (Adam, AdamW)]
    states = [state for each in adams for state in each.state.values() if type(state) is dict and "exp_avg" in state]
    second_by_first = {state["exp_avg"]: state["exp_avg_sq"] for state in states}
    second_moments = {state[name] for state in states for name in ("exp_avg_sq", "max_exp_avg_sq") if name in state}

    numbers = {tensor: number for number, tensor in enumerate(tensors)}
    compaction = _Compaction({}, set())
    for number, tensor in enumerate(tensors):
        if tensor in second_by_first:
            compaction.omitted[number] = numbers[second_by_first[tensor]]
        elif tensor in second_moments and str(tensor.dtype) in _ROUNDED_DTYPES:
            compaction.rounded.add(number)
    return compaction


def _restore_tensors(description: Mapping[str, Any], exported: Mapping[str, Tensor]) -> list[Tensor]:
    """Returns all tensors of an exported state in their original dtypes, with zeros for the omitted ones."""
    omitted = dict(description.get("omitted", ()))
    numbers = range(len(exported) - 1 + len(omitted))
    tensors = {number: exported[_TENSOR.format(number)] for number in numbers if number not in omitted}

    for number, dtype in description.get("rounded", ()):
        tensors[number] = tensors[number].to(_ROUNDED_DTYPES[dtype])
    for number, similar in omitted.items():
        tensors[number] = torch.zeros_like(tensors[similar])
    return [tensors[number] for number in numbers]


def export_untransferable_marker(reason: str) -> dict[str, Tensor]:
    """Returns an exported state whose import raises NotTransferable with this reason."""
    return _pack_exported_state(json.dumps({"reason": reason}))


def import_optimizer_state(optimizer: Optimizer, exported: Mapping[str, Tensor]) -> None:
    """Loads another peer's exported state. Nothing is modified if it raises.

    Raises:
        NotTransferable: there is no state, it does not fit, or it is not finite and would make any model diverge.
    """
    if _DESCRIPTION not in exported:
        raise NotTransferable("the donor sent none")

    description = tensor_to_bytes(exported[_DESCRIPTION]).decode()
    tensors = _restore_tensors(json.loads(description), exported)
    if not all(is_finite(each.reshape(-1)) for each in tensors if each.element_size() > 1):  # float8 has no isfinite
        raise NotTransferable("the donor's is not finite")
    load_flattened_state(optimizer, description, tensors)


def optimizer_state_bytes(optimizer: Optimizer, *, is_compact: bool = False) -> int:
    """Returns the bytes of the tensors that `export_optimizer_state` returns. Raises NotTransferable."""
    _, tensors = _describe_state(optimizer)
    compaction = _choose_compaction(optimizer, tensors, is_compact=is_compact)
    return sum(
        tensor.numel() * torch.bfloat16.itemsize if number in compaction.rounded else tensor.nbytes
        for number, tensor in enumerate(tensors)
        if number not in compaction.omitted
    )


def has_state(optimizer: Optimizer) -> bool:
    """Returns whether the optimizer, or one that it wraps, holds any state in this process."""
    return any(each.state for each in _optimizer_and_wrapped_optimizers(optimizer))


def _pack_exported_state(description: str) -> dict[str, Tensor]:
    return {_DESCRIPTION: torch.frombuffer(bytearray(description.encode()), dtype=torch.uint8)}


def _optimizer_and_wrapped_optimizers(optimizer: Optimizer) -> list[Optimizer]:
    """Returns the optimizer and those that it wraps, as SAM, Lookahead and ZeroRedundancyOptimizer do."""
    found = [optimizer]
    for outer in found:
        for attribute in vars(outer).values():
            for value in attribute if isinstance(attribute, (list, tuple)) else [attribute]:
                if isinstance(value, Optimizer) and value not in found:
                    found.append(value)
    return found


def _optimizer_parameters(optimizer: Optimizer) -> Iterator[Tensor]:
    return (parameter for group in optimizer.param_groups for parameter in group["params"])


def _check_state_transferable(optimizer: Optimizer) -> None:
    name = type(optimizer).__name__
    wrapped = _optimizer_and_wrapped_optimizers(optimizer)[1:]
    if wrapped and {*_optimizer_parameters(optimizer)} != {
        each for inner in wrapped for each in _optimizer_parameters(inner)
    }:
        raise NotTransferable(f"{name} shards its state, or keeps it for copies of the parameters")
    has_own_format = type(optimizer).state_dict is not Optimizer.state_dict
    is_copy = optimizer.state is not optimizer.state  # a property that builds it
    if is_copy or (has_own_format and not wrapped and not optimizer.state and _holds_tensors(optimizer)):
        raise NotTransferable(f"{name} keeps its state outside of optimizer.state")


def _holds_tensors(optimizer: Optimizer) -> bool:
    """Returns whether an attribute is a tensor, or a list or mapping of tensors."""
    for attribute in vars(optimizer).values():
        values = attribute.values() if isinstance(attribute, dict) else attribute
        if any(isinstance(each, Tensor) for each in (values if isinstance(attribute, (dict, list)) else [attribute])):
            return True
    return False


def _state_affecting_options(optimizer: Optimizer) -> list[list[str]]:
    """Returns for each parameter the options that decide which state it has."""
    groups = optimizer.param_groups
    return [[name for name in _STATE_OPTIONS if group.get(name)] for group in groups for _ in group["params"]]


def _state_by_parameter_index(optimizer: Optimizer) -> dict[int | str, Any]:
    """Returns the state with numbers in place of parameters. Some optimizers also keep global values by name."""
    indices = {parameter: index for index, parameter in enumerate(_optimizer_parameters(optimizer))}
    if not all(isinstance(key, str) or key in indices for key in optimizer.state):
        raise NotTransferable(f"{type(optimizer).__name__} keeps state for other objects than its parameters")
    return {key if isinstance(key, str) else indices[key]: value for key, value in optimizer.state.items()}


def _encode_value_for_json(value: Any, tensors: list[Tensor]) -> Any:
    """Returns a value as JSON can hold it, and appends its tensors to `tensors`."""
    value = _without_numpy(value)
    if value is None or type(value) in (bool, int, float, str):
        return value
    if type(value) in (list, tuple):
        return {type(value).__name__: [_encode_value_for_json(each, tensors) for each in value]}
    if type(value) is dict:
        return {
            "dict": [
                [_encode_value_for_json(key, tensors), _encode_value_for_json(each, tensors)]
                for key, each in value.items()
            ]
        }
    if is_dtensor(value) or (type(value) in (Tensor, Parameter) and is_plain(value)):
        tensors.append(value)
        return {"tensor": len(tensors) - 1}
    if type(value) is Tensor and value.is_sparse:
        return {"sparse": _encode_value_for_json([*sparse_parts(value).values()], tensors), "shape": [*value.shape]}
    raise NotTransferable(f"the donor's holds a {type(value).__name__}, which cannot be sent")


def _decode(value: Any, tensors: Sequence[Tensor]) -> Any:
    match value:
        case {"list": items}:
            return [_decode(each, tensors) for each in items]
        case {"tuple": items}:
            return tuple(_decode(each, tensors) for each in items)
        case {"dict": pairs}:
            return {_decode(key, tensors): _decode(each, tensors) for key, each in pairs}
        case {"tensor": number}:
            return tensors[number]
        case {"sparse": parts, "shape": shape}:
            return from_sparse_parts(_decode(parts, tensors), layout=torch.sparse_coo, shape=shape)
    return value


def _decode_state(
    optimizer: Optimizer, given: Mapping[str, Any], tensors: Sequence[Tensor]
) -> tuple[dict[Any, Any], list[dict[str, Any]]]:
    """Returns the new `optimizer.state` on the devices of the parameters, and the counters of each group."""
    name = type(optimizer).__name__
    their_name = given["signature"].partition(".")[0]
    if their_name != name:
        raise NotTransferable(f"the donor's optimizer is {their_name}, and this one is {name}")
    if given["signature"] != optimizer_signature(optimizer):
        raise NotTransferable(f"the donor's {name} has other parameters in its groups, or has them in another order")
    for own, theirs in zip(_state_affecting_options(optimizer), given["options"], strict=True):
        if differing := {*own} ^ {*theirs}:
            raise NotTransferable(f"the donor's {name} differs from this one in {', '.join(sorted(differing))}")

    places = [(parameter, group) for group in optimizer.param_groups for parameter in group["params"]]
    state = {}
    for key, value in _decode(given["state"], tensors).items():
        if isinstance(key, str):
            state[key] = value
        else:
            parameter, group = places[key]
            state[parameter] = _to_expected_device_and_dtype(value, parameter, group)
    return state, _decode_counters(optimizer, given, tensors)


def _decode_counters(optimizer: Optimizer, given: Mapping[str, Any], tensors: Sequence[Tensor]) -> list[dict[str, Any]]:
    counters: list[dict[str, Any]] = _decode(given["counters"], tensors)
    groups = optimizer.param_groups
    if len(counters) != len(groups):
        if any(own.keys() & {"step", *_initial_param_group_counters(optimizer)} for own in counters):
            raise NotTransferable(f"the donor's {type(optimizer).__name__} has another number of parameter groups")
        return [{} for _ in groups]

    for group, own, names in zip(groups, counters, given.get("counters_on_device", ()), strict=False):
        for name in names:
            parameter = next(iter(group["params"] or _optimizer_parameters(optimizer)))
            own[name] = own[name].to(parameter.device)
    return counters


def _names_on_device(counters: Mapping[str, Any]) -> list[str]:
    return [name for name, value in counters.items() if isinstance(value, Tensor) and not value.is_cpu]


def _to_expected_device_and_dtype(value: Any, parameter: Tensor, group: Mapping[str, Any], name: str = "") -> Any:
    """Returns a part of a parameter's state on the device that torch expects, with its dtype unchanged."""
    if type(value) is dict:
        return {key: _to_expected_device_and_dtype(each, parameter, group, key) for key, each in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_to_expected_device_and_dtype(each, parameter, group) for each in value)
    if not isinstance(value, Tensor):
        return value
    if name == "step" and not (group.get("capturable") or group.get("fused")):
        return value
    if is_dtensor(parameter) and not is_dtensor(value) and value.dim():
        if value.shape != parameter.shape or not name:
            raise NotTransferable("the donor's cannot be sharded like the parameters")
        return value  # it stays on the host until `ShardedState` gives each rank its part
    return _with_parameter_strides(parameter, value.to(parameter.device))


def _with_parameter_strides(parameter: Tensor, value: Tensor) -> Tensor:
    if is_plain(value) and value.shape == parameter.shape and value.stride() != parameter.stride():
        return torch.empty_like(parameter, dtype=value.dtype).copy_(value)
    return value


def param_group_counters(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Returns the values of each parameter group that count as state, and not as hyperparameters.

    Schedule-free optimizers and Prodigy declare counters among their defaults, and Adan and Lamb create them at their
    first step. A group does not show who has added a key. So all numbers and tensors count, as in `load_state_dict`,
    unless they belong to the constructor or to a scheduler.
    """
    initial = _initial_param_group_counters(optimizer)
    hyperparameters = _hyperparameter_names(optimizer)

    def is_state(name: object, value: Any) -> bool:
        if not isinstance(name, str):
            return False
        if name in initial:
            return isinstance(value, Tensor) or bool(value != initial[name])
        return name not in hyperparameters and _is_number_or_finite_tensor(value)

    return [
        {name: _without_numpy(value) for name, value in group.items() if is_state(name, value)}
        for group in optimizer.param_groups
    ]


def _without_numpy(value: Any) -> Any:
    """Returns NumPy's numbers as Python's, which JSON and checkpoints can hold."""
    return value.item() if isinstance(value, np.generic) else value


def _hyperparameter_names(optimizer: Optimizer) -> set[str]:
    """Returns the keys of the constructor and of schedulers, which keep a first value in a key like `initial_lr`."""
    declared = {"lr", *getattr(optimizer, "defaults", {}), *inspect.signature(type(optimizer)).parameters}
    return {*declared, *_SCHEDULER_KEYS, *(f"initial_{name}" for name in declared)}


def _is_number_or_finite_tensor(value: Any) -> bool:
    if type(value) is Tensor:
        return is_plain(value) and bool(value.isfinite().all())  # or an import would refuse the whole state
    return type(_without_numpy(value)) in (bool, int, float)


def param_groups_with_counters(optimizer: Optimizer, counters: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Returns parameter groups for `load_state_dict`, with the given counters and the current hyperparameters."""
    groups = [dict(group) for group in optimizer.state_dict()["param_groups"]]
    for group, own in zip(groups, counters, strict=True):
        _set_counters(optimizer, group, own)
    return groups


def _set_counters(optimizer: Optimizer, group: dict[str, Any], counters: Mapping[str, Any]) -> None:
    """Replaces the counters of a group. If they are not given, `step` and those with a default begin again.

    Any other key stays, because it may be a setting that the user's loop reads.
    """
    if _is_number_or_finite_tensor(group.get("step")) and "step" not in _hyperparameter_names(optimizer):
        group["step"] = 0 * group["step"]  # an int for Adan, and a tensor for Lamb
    group.update(_initial_param_group_counters(optimizer))
    group.update(counters)


def _initial_param_group_counters(optimizer: Optimizer) -> dict[str, Any]:
    arguments = inspect.signature(type(optimizer)).parameters
    if "params" not in arguments or _optimizer_and_wrapped_optimizers(optimizer)[1:]:
        return {}  # a wrapper's defaults are the other's arguments
    return {name: value for name, value in getattr(optimizer, "defaults", {}).items() if name not in arguments}


def match_parameter_strides(optimizer: Optimizer) -> None:
    """Gives each state tensor the strides of its parameter, which fused optimizers require."""
    for parameter, state in optimizer.state.items():
        if isinstance(parameter, Tensor) and isinstance(state, dict):  # some optimizers keep global values there
            for name, value in state.items():
                if isinstance(value, Tensor):
                    state[name] = _with_parameter_strides(parameter, value)


def reset_optimizer_state(optimizer: Optimizer) -> None:
    """Resets the optimizer to its initial state, for use after the model was replaced."""
    for each in _optimizer_and_wrapped_optimizers(optimizer):
        _reset_one_optimizer(each)


def _reset_one_optimizer(optimizer: Optimizer) -> None:
    if not isinstance(optimizer, Adagrad):
        optimizer.state.clear()
        for group in optimizer.param_groups:
            _set_counters(optimizer, group, {name: group[name] for name in group.keys() & {"train_mode"}})
        return
    for state in optimizer.state.values():  # Adagrad creates its state only in its constructor
        state["step"].zero_()
        state["sum"].fill_(optimizer.defaults["initial_accumulator_value"])


def move_state_to_parameter_device(optimizer: Optimizer) -> None:
    """Moves the state to the device of the parameters, in case the model was moved after the state was loaded."""
    for each in _optimizer_and_wrapped_optimizers(optimizer):
        for group in each.param_groups:
            for parameter in group["params"]:
                state = each.state.get(parameter)
                values = state.values() if type(state) is dict else ()
                if any(isinstance(v, Tensor) and v.dim() and v.device != parameter.device for v in values):
                    each.state[parameter] = _to_expected_device_and_dtype(state, parameter, group)


def optimizer_signature(optimizer: Optimizer) -> str:
    """Returns an identifier of the optimizer's class and the shapes of its parameters."""
    shapes = [list(parameter.shape) for parameter in _optimizer_parameters(optimizer)]
    return f"{type(optimizer).__name__}.{hashlib.blake2b(str(shapes).encode(), digest_size=8).hexdigest()}"
