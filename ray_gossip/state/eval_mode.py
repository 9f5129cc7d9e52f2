"""Switches modules and schedule-free optimizers between training and evaluation mode."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim import Optimizer


@contextlib.contextmanager
def eval_mode(model: nn.Module) -> Iterator[None]:
    """Puts all modules into evaluation mode, and then restores the mode of each."""
    modes = [(module, module.training) for module in model.modules()]
    model.eval()
    try:
        yield
    finally:
        if model.training != modes[0][1]:
            model.train(modes[0][1])  # some modules override train(), for example to unmerge adapters
        for module, training in modes:
            module.training = training


def set_optimizer_train_mode(optimizer: Optimizer) -> None:
    """Puts the optimizer into training mode if it has one, as schedule-free optimizers do."""
    if has_train_and_eval_modes(optimizer):
        optimizer.train()  # type: ignore[attr-defined]


@contextlib.contextmanager
def optimizer_eval_mode(optimizer: Optimizer | None) -> Iterator[None]:
    """Puts the optimizer into evaluation mode if it has one, and then restores its mode.

    A schedule-free optimizer computes gradients at one point and evaluates the model at another, the average of its
    steps. Its evaluation mode moves the parameters there. This is the model to evaluate, to average and to save.
    """
    modes: Any = optimizer if has_train_and_eval_modes(optimizer) else None
    if modes is None or not all(group.get("train_mode", True) for group in modes.param_groups):
        yield
        return
    modes.eval()
    try:
        yield
    finally:
        modes.train()


def has_train_and_eval_modes(optimizer: Any) -> bool:
    """Returns whether the optimizer has train() and eval(), as schedule-free optimizers do."""
    return callable(getattr(optimizer, "train", None)) and callable(getattr(optimizer, "eval", None))


def training_batch_norm_layers(model: nn.Module) -> list[_BatchNorm]:
    """Returns the BatchNorm layers whose statistics training updates. Layers in evaluation mode are left out."""
    return [
        module
        for module in model.modules()
        if isinstance(module, _BatchNorm) and module.training and module.track_running_stats
    ]
