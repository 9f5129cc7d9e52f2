"""Loads weights to start from, whose head may be for other classes."""

from __future__ import annotations

import pickle
import textwrap
from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from torch import nn

from ray_gossip.errors import ConfigError
from ray_gossip.training.named_tensors import strip_wrapper_prefix, unwrap_model


def load_weights(model: nn.Module, path: Path) -> list[str]:
    """Loads the file that `model.weights` names, and returns notices. Raises ConfigError if that fails."""
    try:
        if path.suffix == ".safetensors":
            state = import_module("safetensors.torch").load_file(path.expanduser())
        else:
            state = torch.load(path.expanduser(), map_location="cpu", weights_only=True)
    except Exception as error:  # torch raises many types for an invalid file
        reason = str(error).strip().partition("\n")[0] or type(error).__name__
        if isinstance(error, pickle.UnpicklingError):
            reason = "write it by torch.save(model.state_dict(), ...)"
        raise ConfigError(f"model.weights={path} cannot be read: {reason}") from error
    if not isinstance(state, Mapping) or not all(isinstance(value, torch.Tensor) for value in state.values()):
        raise ConfigError(f"model.weights={path} holds no state_dict: write it by torch.save(model.state_dict(), ...)")
    if any(value.isnan().any() for value in state.values()):
        raise ConfigError(f"model.weights={path} holds NaN: the training that wrote it had diverged")
    model = unwrap_model(model)
    try:
        head = load_all_but_head(model, strip_wrapper_prefix(state, model))
    except RuntimeError as error:
        reason = " ".join(textwrap.shorten(line, 200) for line in str(error).splitlines()[1:3])
        raise ConfigError(f"model.weights={path} does not fit this model: {reason}") from error
    notice = f"model.weights={path} has another number of outputs, so {' and '.join(head)} start from random values"
    return [notice] if head else []


def load_all_but_head(model: nn.Module, state: Mapping[str, Any]) -> list[str]:
    """Loads a state_dict, but not a head with another number of outputs. Returns the names that it has left out.

    A head differs only in its first dimension. A wider hidden layer would also change the inputs of the next one.

    Raises:
        RuntimeError: other tensors are missing, unexpected, or of another shape.
    """
    own = dict(model.named_parameters(remove_duplicate=False))
    head = [name for name in own if name in state and state[name].shape != own[name].shape]
    layers = [model.get_submodule(name.rpartition(".")[0]) for name in head]
    is_head = all(isinstance(each, (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)) for each in layers)
    if head and is_head and all(state[name].shape[1:] == own[name].shape[1:] for name in head):
        state = {**state, **{name: own[name].detach() for name in head}}
    model.load_state_dict(state)
    return head
