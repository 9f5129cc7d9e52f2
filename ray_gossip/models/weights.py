"""Loads the file that `model.weights` names: the tensors that fit the model. It names the others."""

from __future__ import annotations

import argparse
import contextlib
import pickle
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from ray_gossip.errors import ConfigError, first_line
from ray_gossip.models.fitting import Mismatch, load_what_fits
from ray_gossip.state.tensors.named_tensors import strip_wrapper_prefix, unwrap_model
from ray_gossip.system.state_dicts import select_prefix

_ENTRIES = ("state_dict", "model", "model_state_dict")  # under which training scripts usually save the model
_HOW_TO_WRITE = "write it by torch.save(model.state_dict(), ...)"
_MIN_LOADED_SHARE = 0.5  # of the parameter tensors; with fewer, the file is that of another architecture
_MAX_NAMED = 6


def load_weights(model: nn.Module, path: Path) -> list[str]:
    """Loads the file, and returns notices. Raises ConfigError if it is unreadable, or of another architecture."""
    model, called = unwrap_model(model), f"model.weights={path}"
    entry, state = _find_state_dict(_read_file(path), called)
    state = strip_wrapper_prefix(state, model)
    file_prefix, model_prefix = _find_prefixes(state, model.state_dict())
    selected, target = select_prefix(state, file_prefix), model.get_submodule(model_prefix.removesuffix("."))
    if any(value.isnan().any() for value in selected.values()):
        raise ConfigError(f"{called} holds NaN: the training that wrote it had diverged")

    try:
        mismatch = load_what_fits(target, selected)
    except Exception as error:  # the libraries' conversions and a model's hooks raise many types
        raise ConfigError(f"{called} does not fit this model: {first_line(error)}") from error
    _check_same_architecture(target, selected, mismatch, called)

    notices = []
    if source := f"{entry}.{file_prefix}".strip("."):
        notices.append(f"the weights are those under {source}")
    if mismatch.resized:
        notices.append(f"resized for this model: {_name_some(model_prefix + key for key in mismatch.resized)}")
    missing = [model_prefix + key for key in mismatch.missing]
    missing += [key for key, _ in model.named_parameters() if not key.startswith(model_prefix)]
    if missing:
        notices.append(f"{_name_some(missing)} start from random values, because the file has none of their shape")
    unused = [file_prefix + key for key in mismatch.unused] + [key for key in state if not key.startswith(file_prefix)]
    if unused:
        notices.append(f"the model has no place for {_name_some(unused)}")
    return [f"{called}: {each}" for each in notices]


def _read_file(path: Path) -> Any:
    allow_classes: Any = getattr(torch.serialization, "safe_globals", contextlib.nullcontext)  # new in torch 2.5
    try:
        if path.suffix == ".safetensors":
            return import_module("safetensors.torch").load_file(path.expanduser())
        with allow_classes([argparse.Namespace]):  # the scripts of timm and torchvision save their arguments
            return torch.load(path.expanduser(), map_location="cpu", weights_only=True)
    except Exception as error:  # torch raises many types for an invalid file
        reason = _HOW_TO_WRITE if isinstance(error, pickle.UnpicklingError) else first_line(error)
        raise ConfigError(f"model.weights={path} cannot be read: {reason}") from error


def _find_state_dict(content: Any, called: str) -> tuple[str, Mapping[str, Tensor]]:
    """Returns the name of the entry that holds the state_dict, or "" if the file is one, and the state_dict."""
    if _is_state_dict(content):
        return "", content
    entries = [key for key, each in content.items() if _is_state_dict(each)] if isinstance(content, Mapping) else []
    usual = [key for key in _ENTRIES if key in entries]
    if not entries:
        raise ConfigError(f"{called} holds no state_dict: {_HOW_TO_WRITE}")
    if len(entries) > 1 and not usual:
        raise ConfigError(f"{called} holds the state_dicts {_name_some(map(str, entries))}: save one in its own file")
    entry = (usual or entries)[0]
    return str(entry), content[entry]


def _is_state_dict(value: Any) -> bool:
    if not isinstance(value, Mapping) or not value:
        return False
    return all(isinstance(key, str) and isinstance(each, Tensor) for key, each in value.items())


def _find_prefixes(state: Mapping[str, Any], own: Mapping[str, Any]) -> tuple[str, str]:
    """Returns the prefixes of the file's keys and of the model's, without which the most keys are the same.

    A checkpoint of Lightning has a prefix such as "model.", and a model around a backbone one such as "backbone.".
    """
    matches = Counter({("", ""): len(state.keys() & own.keys())})
    matches.update((prefix, "") for prefix, rest in _split_at_each_dot(state) if rest in own)
    matches.update(("", prefix) for prefix, rest in _split_at_each_dot(own) if rest in state)
    return matches.most_common(1)[0][0]


def _split_at_each_dot(keys: Iterable[str]) -> Iterator[tuple[str, str]]:
    for key in keys:
        yield from ((key[:end], key[end:]) for end, letter in enumerate(key, start=1) if letter == ".")


def _check_same_architecture(model: nn.Module, state: Mapping[str, Tensor], mismatch: Mismatch, called: str) -> None:
    parameters = dict(model.named_parameters(remove_duplicate=False))
    missing = [key for key in mismatch.missing if key in parameters]
    # A head differs only in its first dimension. A wider hidden layer would also change the inputs of the next one.
    are_heads = all(key in state and state[key].shape[1:] == parameters[key].shape[1:] for key in missing)
    if not are_heads and len(missing) > (1 - _MIN_LOADED_SHARE) * len(parameters):
        found = f', but has "{min(mismatch.unused)}"' if mismatch.unused else ""
        raise ConfigError(
            f"{called} does not fit this model: it lacks {len(missing)} of {len(parameters)} parameters in their "
            f'shapes, such as "{missing[0]}"{found}; choose the model from which it was saved'
        )


def _name_some(keys: Iterable[str]) -> str:
    """Lists keys. If they are many, it counts those of each top-level module."""
    names = list(keys)
    if len(names) > _MAX_NAMED:
        counts = Counter(name.partition(".")[0] for name in names)
        single = {name.partition(".")[0]: name for name in names}
        names = [f"{count} tensors of {module}" if count > 1 else single[module] for module, count in counts.items()]
    if len(names) > _MAX_NAMED:
        names[_MAX_NAMED:] = ["others"]
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))
