"""Builds the optimizer of the local steps, and its learning rate schedule."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Container, Iterable
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from ray_gossip.config.error_text import masked_repr, suggest_names
from ray_gossip.config.factory import call_factory
from ray_gossip.config.optimizer import OptimizerConfig
from ray_gossip.config.schema import Config
from ray_gossip.errors import ConfigError
from ray_gossip.state.optimizers.eager import avoid_dynamo_import

_UNSUPPORTED = {
    "LBFGS": "it evaluates the loss several times in a step",
    "Muon": "it takes matrices only, and networks have biases",
    "SparseAdam": "it takes sparse gradients only",
}
_OPTIONS = ("momentum", "weight_decay")  # config keys that only some optimizers accept
_FUSABLE = ("SGD", "Adam", "AdamW")
_IMPLEMENTATION_ARGS = {"fused", "foreach", "differentiable"}


def check_optimizer(config: OptimizerConfig) -> None:
    """Builds an optimizer of torch.optim for a dummy tensor. Raises ConfigError for a bad name or bad arguments."""
    avoid_dynamo_import()
    if config.factory is None:
        _build_torch_optimizer(config, [nn.Parameter(torch.zeros(2, 2))])


def build_optimizer(config: OptimizerConfig, model: nn.Module) -> tuple[Optimizer, list[str]]:
    """Returns the optimizer of the trainable parameters, and a notice for each ignored setting. Raises ConfigError."""
    avoid_dynamo_import()
    trained: list[Any] = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if not config.decay_norms_and_biases:
        matrices = [each for each in trained if each.dim() > 1]
        vectors = [each for each in trained if each.dim() <= 1]
        trained = [{"params": matrices}, {"params": vectors, "weight_decay": 0.0}]
    if config.factory is None:
        return _build_torch_optimizer(config, trained)
    args = {**config.args, "params": trained}
    optimizer: Optimizer = call_factory(
        "optimizer.factory", config.factory, None, returns=Optimizer, args=args, offered=config.lr_kwargs
    )
    return optimizer, _skipped_option_notices(config, (), owner="a call of optimizer.factory")


def fuse_optimizer(optimizer: Optimizer, config: Config, device: torch.device) -> None:
    """Makes a new optimizer of a built-in model step with one kernel, unless `optimizer.args` choose how it steps.

    Another model may have sparse or missing gradients, and engine=hivemind loads state with other strides than the
    parameters have. Fused steps refuse all three.
    """
    is_fusable = config.optimizer.name in _FUSABLE and _IMPLEMENTATION_ARGS.isdisjoint(config.optimizer.args)
    if is_fusable and device.type == "cuda" and config.model.is_builtin and config.engine != "hivemind":
        # With the constructor's `fused=True`, GradScaler would also call the steps that overflow. A first one of SGD
        # leaves its momentum uninitialized.
        for group in optimizer.param_groups:
            group["fused"] = True


def _build_torch_optimizer(config: OptimizerConfig, parameters: Iterable[nn.Parameter]) -> tuple[Optimizer, list[str]]:
    optimizer_class = _find_optimizer_class(config.name or "")
    known = inspect.signature(optimizer_class).parameters
    for key in config.args:
        if key not in known:
            others = known.keys() - {"params", "lr", *_OPTIONS}
            raise ConfigError(
                f"optimizer.args.{key} is unknown to torch.optim.{config.name}; {suggest_names(key, others)}"
            )
    options = {key: getattr(config, key) for key in _OPTIONS if key in known}
    try:
        optimizer = optimizer_class(parameters, **config.lr_kwargs, **options, **config.args)
    except (ValueError, TypeError, RuntimeError) as error:
        raise ConfigError(
            f"optimizer.args={masked_repr(config.args)}: torch.optim.{config.name} says: {error}"
        ) from error
    return optimizer, _skipped_option_notices(config, options, owner=f"torch.optim.{config.name}")


def _skipped_option_notices(config: OptimizerConfig, taken: Container[str], *, owner: str) -> list[str]:
    return [
        f"optimizer.{key}={value} is skipped: {owner} has no {key}"
        for key in _OPTIONS
        if key not in taken and (value := getattr(config, key)) not in (0, OptimizerConfig.model_fields[key].default)
    ]


def _find_optimizer_class(name: str) -> Callable[..., Optimizer]:
    classes = {
        known: member
        for known, member in vars(torch.optim).items()
        if isinstance(member, type) and issubclass(member, Optimizer) and member is not Optimizer
    }
    if name in _UNSUPPORTED:
        raise ConfigError(f"optimizer.name={name} is not supported: {_UNSUPPORTED[name]}; try SGD or AdamW")
    if name not in classes:
        raise ConfigError(f"optimizer.name={name} is not in torch.optim; {suggest_names(name, classes)}")
    return classes[name]


def lr_factor(step: float, *, schedule: str, local_steps: float, warmup_steps: int) -> float:
    """Returns the learning rate after `step` local steps, as a fraction of its peak.

    It rises linearly over `warmup_steps`, starting above zero, and then decays to zero at `local_steps`.
    """
    if step < warmup_steps:
        return min(1.0, (step + 1) / warmup_steps)
    if schedule in ("constant", "step"):
        return 1.0
    progress = min(1.0, (step - warmup_steps) / max(1, local_steps - warmup_steps))
    return (1.0 + math.cos(math.pi * progress)) / 2 if schedule == "cosine" else 1.0 - progress


def lr_schedule(config: OptimizerConfig, num_steps: float) -> Callable[[int], float]:
    """Returns the factor of the learning rate at each step of a run, as a function for LambdaLR."""
    factor = partial(lr_factor, schedule=config.schedule, local_steps=num_steps, warmup_steps=config.warmup_steps)
    milestones = [round(each * num_steps) for each in config.milestones if config.schedule == "step"]
    return lambda step: factor(step) * config.gamma ** sum(step >= each for each in milestones)
