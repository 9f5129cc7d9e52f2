"""Freezes the parts of a model that `model.freeze` names."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Any

from torch import nn

from ray_gossip.errors import ConfigError
from ray_gossip.text import did_you_mean_suffix


def freeze(model: nn.Module, parts: bool | Sequence[str], *, num_outputs: int) -> None:
    """Keeps training from changing these parts, or with True all but the head. Raises ConfigError.

    Their BatchNorm layers go into evaluation mode, so that the running statistics stay as they are too.
    """
    if not parts:
        return
    frozen = _all_but_head(model, num_outputs) if parts is True else _named_parts(model, parts)
    for each in frozen:
        if isinstance(each, nn.Parameter):
            each.requires_grad_(False)
        elif hasattr(each, "running_mean"):
            each.eval()
    if not any(each.requires_grad for each in model.parameters()):
        raise ConfigError("model.freeze leaves no parameter to train: name fewer modules")


def _named_parts(model: nn.Module, patterns: Sequence[str]) -> list[nn.Module | nn.Parameter]:
    parts: dict[str, nn.Module | nn.Parameter] = dict(model.named_modules(remove_duplicate=False))
    parts.update(model.named_parameters(remove_duplicate=False))
    found = []
    for pattern in patterns:
        matches = [each for name, each in parts.items() if fnmatchcase(f"{name}.", f"{pattern}.*")]
        if not matches:
            children = ", ".join(name for name, _ in model.named_children())
            hint = did_you_mean_suffix(pattern, parts) or f"; name some of {children}, or set true for all but the head"
            raise ConfigError(f"model.freeze: the model has no {pattern}{hint}")
        found += matches
    return found


def _all_but_head(model: nn.Module, num_outputs: int) -> list[nn.Module | nn.Parameter]:
    head = nn.ModuleList(_head_layers(model, num_outputs))
    trained = {*head.modules(), *head.parameters()}
    parts: list[nn.Module | nn.Parameter] = [*model.modules(), *model.parameters()]
    return [each for each in parts if each not in trained]


def _head_layers(model: Any, num_outputs: int) -> Sequence[nn.Module]:
    if hasattr(model, "get_classifier"):  # a model of timm; a distilled one has two heads
        head = model.get_classifier()
        return head if isinstance(head, tuple) else [head]
    layers = [each for each in model.modules() if isinstance(each, (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d))]
    if heads := [each for each in layers if len(each.weight) == num_outputs]:
        return heads[-1:]
    raise ConfigError(f"model.freeze=true finds no layer with {num_outputs} outputs: give a list of modules to freeze")
