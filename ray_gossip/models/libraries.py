"""Builds the classifiers of torchvision and timm by name, and knows what their pretrained weights expect."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from torch import nn

from ray_gossip.config.model import ModelConfig
from ray_gossip.data import Scale
from ray_gossip.errors import ConfigError, UserError, first_line
from ray_gossip.models.fitting import load_what_fits
from ray_gossip.text import did_you_mean_suffix

_WITH_AUXILIARY_HEADS = ("googlenet", "inception_v3")


def check_name(config: ModelConfig) -> None:
    """Raises ConfigError unless the library is installed, and has the model and the weights."""
    architecture = _name_in_library(config).partition(".")[0]
    library = _import_library(config)
    known = library.list_models() if config.library == "timm" else library.list_models(library)
    if architecture not in known:
        suggestion = did_you_mean_suffix(architecture, known)
        raise ConfigError(f"model.name={config.name}: {config.library} has no such classifier{suggestion}")
    if config.pretrained:
        pretrained_scale(config)


def build(config: ModelConfig, *, in_shape: tuple[int, ...], num_outputs: int, loads_pretrained: bool) -> nn.Module:
    """Builds a model with `num_outputs`. Raises ConfigError."""
    check_name(config)
    build_model = _build_timm_model if config.library == "timm" else _build_torchvision_model
    is_loaded = config.pretrained and loads_pretrained
    with _report_errors(config, is_download=is_loaded):
        return build_model(config, in_shape, num_outputs, is_loaded=is_loaded)


def _build_timm_model(
    config: ModelConfig, in_shape: tuple[int, ...], num_outputs: int, *, is_loaded: bool
) -> nn.Module:
    timm, name = _import_library(config), _name_in_library(config)
    options: dict[str, Any] = {"num_classes": num_outputs, "in_chans": in_shape[0]}
    if getattr(timm.models.get_pretrained_cfg(name), "fixed_input_size", False):
        options["img_size"] = in_shape[1:]
    model: nn.Module = timm.create_model(name, pretrained=is_loaded, **options | config.args)
    return model


def _build_torchvision_model(
    config: ModelConfig, in_shape: tuple[int, ...], num_outputs: int, *, is_loaded: bool
) -> nn.Module:
    library, architecture = _import_library(config), _name_in_library(config).partition(".")[0]
    if in_shape[0] != 3:
        raise ConfigError(
            f"model.name={config.name} is for RGB images, but samples are {list(in_shape)}: take a model of timm"
        )

    options: dict[str, Any] = {"num_classes": num_outputs}
    if architecture in _WITH_AUXILIARY_HEADS:
        options |= {"aux_logits": False, "init_weights": True, "transform_input": config.pretrained}
    elif architecture.startswith("vit_"):
        options["image_size"] = in_shape[1]
    elif architecture.startswith("maxvit_"):
        options["input_size"] = in_shape[1:]
    model: nn.Module = library.get_model(architecture, **options | config.args)

    if is_loaded:  # torchvision loads weights only into a model with their own classes and size
        published = library.get_model(architecture, weights=_torchvision_weights(config), progress=False)
        missing = load_what_fits(model, published.state_dict()).missing
        if len({key.rpartition(".")[0] for key in missing if not key.lower().startswith("aux")}) > 1:  # not only a head
            raise ConfigError(f"model.name={config.name}: its weights do not fit {missing[0]}; check model.args")
    return model


def pretrained_scale(config: ModelConfig) -> Scale:
    """Returns the normalization that the published weights expect. Raises ConfigError if there are none."""
    with _report_errors(config):
        if config.library == "torchvision":
            expected = _torchvision_weights(config).transforms()
        else:
            expected = _import_library(config).models.get_pretrained_cfg(_name_in_library(config))
            if expected is None or not expected.has_weights:
                raise ConfigError(f"model.name={config.name}: timm has no weights for it; set model.pretrained=false")
    return Scale(mean=tuple(expected.mean), std=tuple(expected.std))


def _torchvision_weights(config: ModelConfig) -> Any:
    architecture, _, tag = _name_in_library(config).partition(".")
    known = _import_library(config).get_model_weights(architecture).__members__
    if (name := tag.upper() or "DEFAULT") not in known:
        raise ConfigError(f"model.name={config.name}: there are no weights {tag}; choose one of {', '.join(known)}")
    return known[name]


def _name_in_library(config: ModelConfig) -> str:
    return str(config.name).partition("/")[2]


def _import_library(config: ModelConfig) -> Any:
    """Imports torchvision or timm. That takes seconds, so it is not done at the top of this module."""
    if config.library == "torchvision":
        from torchvision import models

        return models
    try:
        import timm
    except ImportError as error:
        raise ConfigError(f"model.name={config.name} needs timm ({first_line(error)}): pip install timm") from None
    return timm


@contextlib.contextmanager
def _report_errors(config: ModelConfig, *, is_download: bool = False) -> Iterator[None]:
    try:
        yield
    except UserError:
        raise
    except Exception as error:  # each library and its HTTP client have their own types
        fix = "check the name, model.args and data.image_size"
        if is_download:
            fix += f"; a node without internet needs the weights in the cache of {config.library}"
        raise ConfigError(f"model.name={config.name}: {first_line(error)}; {fix}") from error
