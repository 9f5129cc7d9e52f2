"""Builds the model: a built-in one, or the result of the user's factory.

It runs in the training process.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from importlib import import_module
from typing import Any

import torch
from torch import nn
from torch.nn.parameter import is_lazy

from ray_gossip.config.factory import Factory, call_factory, import_callable
from ray_gossip.config.model import ModelConfig
from ray_gossip.errors import ConfigError
from ray_gossip.models import libraries
from ray_gossip.models.freezing import freeze
from ray_gossip.models.gpt import GPT
from ray_gossip.models.resnet7 import ResNet7
from ray_gossip.state.eval_mode import eval_mode
from ray_gossip.state.tensors.model_state import check_model_can_be_averaged


def build(
    config: ModelConfig,
    *,
    in_shape: tuple[int, ...],
    num_classes: int | None,
    num_outputs: int | None = None,
    seed: int,
    factory: Factory | None = None,
    input_type: torch.dtype = torch.float32,
    loads_pretrained: bool = False,
) -> nn.Module:
    """Builds the model that `model.name` or `model.factory` names, on the CPU.

    The same seed gives the same parameters on every peer. The caller's random state is not affected.

    Args:
        in_shape: the shape of one sample; (channels, height, width) for images.
        num_classes: None for regression.
        num_outputs: the number of outputs per sample. Default: `num_classes`.
        factory: takes precedence over the function that `model.factory` names.
        input_type: the dtype of the dummy batch that initializes lazy modules.
        loads_pretrained: fetch the weights of `model.pretrained`. A model that will load others does not need them.

    Raises:
        ConfigError: the built-in model does not suit the samples, the factory fails, or its model cannot be averaged.
    """
    if (num_outputs := num_classes if num_outputs is None else num_outputs) is None:
        raise ValueError("neither num_classes nor num_outputs is given")
    # Only the CPU's generator: torch.manual_seed, or fork_rng for all devices, would touch CUDA.
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(seed)
        if config.factory is None:
            with torch.device("cpu"):
                model = _build_builtin_model(config, in_shape, num_outputs, loads_pretrained=loads_pretrained)
        else:
            classes = {} if num_classes is None else {"num_classes": num_classes}
            offered = {"in_shape": in_shape, "num_outputs": num_outputs, **classes}
            model = _build_users_model(config, factory, offered, input_type)
    freeze(model, config.freeze, num_outputs=num_outputs)
    return model


def _build_users_model(
    config: ModelConfig, factory: Factory | None, offered: dict[str, Any], input_type: torch.dtype
) -> nn.Module:
    """Calls the factory with those of the `offered` arguments that it takes, and checks its model."""
    assert config.factory is not None
    factory = factory or import_callable("model.factory", config.factory)
    args = {"num_classes": offered["num_outputs"]} | config.args if config.factory_hides_num_classes else config.args
    with torch.device("cpu"):  # after the import, which may call torch.set_default_device
        model: nn.Module = call_factory(
            "model.factory", config.factory, factory, returns=nn.Module, args=args, offered=offered
        )
        _initialize_lazy_modules(model, torch.zeros(2, *offered["in_shape"], dtype=input_type))

    for name, tensor in [*model.named_parameters(), *model.named_buffers()]:
        if tensor.device.type != "cpu":
            raise ConfigError(f"model.factory={config.factory}: {name} is on {tensor.device}, not on the CPU")
    check_model_can_be_averaged(model, called=f"model.factory={config.factory}")
    if all(module.training for module in model.modules()):
        model.train()  # a model may override train() to keep some modules in evaluation mode
    return model


def _build_builtin_model(
    config: ModelConfig, in_shape: tuple[int, ...], num_outputs: int, *, loads_pretrained: bool
) -> nn.Module:
    """Builds the built-in model that `model.name` names."""
    if config.name == "gpt":
        return GPT(in_shape, num_outputs, **config.args)
    if len(in_shape) != 3:
        raise ConfigError(
            f"model.name={config.name} is for images [channels, height, width], but samples are {list(in_shape)}: "
            "set model.factory, or model.name=gpt for tokens"
        )
    if in_shape[2] <= 4 < in_shape[0]:
        raise ConfigError(
            f"samples {list(in_shape)} look like [height, width, channels], and model.name={config.name} is for "
            "[channels, height, width]: give inputs.permute(0, 3, 1, 2)"
        )
    if config.name in _SMALL_MODELS:
        return _SMALL_MODELS[config.name](in_shape, num_outputs)
    if config.library:
        return libraries.build(config, in_shape=in_shape, num_outputs=num_outputs, loads_pretrained=loads_pretrained)
    norm: Callable[[int], nn.Module] = _group_norm if config.norm == "group" else nn.BatchNorm2d
    if config.name == "resnet7":
        return ResNet7(in_shape[0], num_outputs, norm)
    resnets = import_module("ray_gossip.models.resnets")  # imported late, because torchvision takes 2 s
    network: nn.Module = resnets.build(config, in_shape=in_shape, num_outputs=num_outputs, norm=norm)
    return network


def _group_norm(channels: int) -> nn.Module:
    """Returns GroupNorm (Wu and He, 2018) with 32 groups, or fewer so that each has at least 4 channels."""
    return nn.GroupNorm(min(32, max(1, channels // 4)), channels)


@torch.no_grad()
def _initialize_lazy_modules(model: nn.Module, inputs: torch.Tensor) -> None:
    """Initializes lazy modules with a forward pass, in evaluation mode so that no statistics change."""
    if any(map(is_lazy, [*model.parameters(), *model.buffers()])):
        with eval_mode(model):
            model(inputs)


def _build_cnn(in_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
    """Builds a CNN for images of at least 8x8.

    Only the first convolution is padded, so an 8x8 image shrinks to 1x1. On the digits that is a quarter faster than
    padding all of them, and as accurate.
    """
    return nn.Sequential(
        nn.Conv2d(in_shape[0], 16, 3, padding=1),
        nn.ReLU(),
        nn.Conv2d(16, 32, 3),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(32, 64, 3),
        nn.ReLU(),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(64, num_outputs),
    )


def _build_mlp(in_shape: tuple[int, ...], num_outputs: int) -> nn.Module:
    return nn.Sequential(
        nn.Flatten(),
        nn.Linear(math.prod(in_shape), 128),
        nn.ReLU(),
        nn.Linear(128, 64),
        nn.ReLU(),
        nn.Linear(64, num_outputs),
    )


_SMALL_MODELS = {"cnn": _build_cnn, "mlp": _build_mlp}
