"""Keeps optimizers and their hooks away from torch's compiler, whose import takes seconds."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer

_COMPILER = "torch._dynamo"
_STEP_WRAPPER = "_use_grad"  # torch's wrapper around Optimizer.step, which imports the compiler


def avoid_dynamo_import() -> None:
    """Stops torch's optimizers from importing torch._dynamo in this process. Models can still be compiled later.

    Does nothing if it is already imported, or if this version of torch wraps its optimizers differently.
    """
    if _COMPILER in sys.modules:
        return
    for function in vars(Optimizer).values():
        if (plain := getattr(function, "__wrapped__", None)) and function.__module__ == Optimizer.__module__:
            plain.__dict__.setdefault("__dynamo_disable", plain)  # torch's cache of the function that it calls instead
    for optimizer_class in vars(torch.optim).values():
        if isinstance(optimizer_class, type) and issubclass(optimizer_class, Optimizer):
            step: Any = vars(optimizer_class).get("step")
            if getattr(getattr(step, "__code__", None), "co_name", "") == _STEP_WRAPPER:
                optimizer_class.step = _wrap_step_without_dynamo(step.__wrapped__)  # type: ignore[method-assign]


def exclude_from_compilation(hook: Callable[..., Any]) -> Callable[..., Any]:
    """Keeps torch.compile from tracing a hook, if this process has imported the compiler."""
    return torch.compiler.disable(hook) if _COMPILER in sys.modules else hook


def _wrap_step_without_dynamo(plain: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps a step as torch does, but without the calls into the compiler."""

    @functools.wraps(plain)
    def step(self: Optimizer, *args: Any, **kwargs: Any) -> Any:
        with torch.set_grad_enabled(self.defaults["differentiable"]):
            return plain(self, *args, **kwargs)

    return step
