"""The `model:` section."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, field_validator, model_validator

from ray_gossip.config.error_text import masked_repr
from ray_gossip.config.section import (
    Args,
    Meaning,
    Section,
    check_args,
    check_factory,
    unset_name_if_factory,
)

_BUILT_IN = ("cnn", "mlp", "resnet7", "resnet18", "resnet20", "resnet50", "gpt")


class ModelConfig(Section):
    """The model."""

    meaning: ClassVar[Meaning] = Meaning(shared=True)

    name: str | None = "cnn"
    """A built-in model. cnn: three convolutions. mlp: two hidden layers. resnet7, resnet20, resnet18, resnet50: 0.29,
    0.27, 11 and 24 million parameters, for small images. gpt: a transformer for data.name=text. Or a classifier of
    torchvision or timm, optionally with the tag of its weights: torchvision/resnet50, timm/resnet18.a1_in1k."""
    pretrained: bool = False
    """Start a model of torchvision or timm from its published weights, and normalize images as they expect."""
    factory: str | None = None
    """Your own model, instead of `name`: package.module:function. It takes `args`, and optionally in_shape, num_classes
    and num_outputs. It returns a float32 Module on the CPU, initialized from torch's random numbers. The default loss
    expects logits with classes last."""
    args: Args = Field(default_factory=dict)
    """Keyword arguments of `factory`, or of a model of torchvision or timm. For name=gpt: width (64; a multiple of
    16) and num_layers (2)."""
    weights: Annotated[Path | None, Meaning()] = None
    """A file of weights (.pt or .safetensors) to start from, on every node. The run loads the tensors that fit, and
    names the others. Unset: random from `seed`."""
    freeze: bool | tuple[str, ...] = False
    """What training leaves unchanged, with its BatchNorm statistics. true: all but the head. Or a list of modules and
    parameters, by name or pattern: [conv1, bn1, layer1.*]."""
    norm: Literal["batch", "group"] = "batch"
    """The normalization of the resnets. Use group for batches below 16 and very skewed shards."""

    @property
    def library(self) -> str:
        """torchvision or timm if `name` is a model of theirs, and otherwise empty."""
        return (self.name or "").rpartition("/")[0]

    @property
    def is_builtin(self) -> bool:
        """Whether the model is ours, and not the user's or a library's."""
        return self.name in _BUILT_IN

    @property
    def factory_hides_num_classes(self) -> bool:
        """Whether `factory` is a classifier of torchvision or timm, which takes `num_classes` through **kwargs."""
        name = self.factory or ""
        if re.match(r"torchvision\.models(\.(?!segmentation|detection|video|optical_flow)\w+)?:", name):
            return not (self.args.get("weights") or self.args.get("pretrained"))  # its weights fix the number
        return name.startswith(("timm:", "timm.")) and name.endswith(":create_model")

    @field_validator("name")
    @classmethod
    def _check_name(cls, name: str | None) -> str | None:
        if name is not None and name not in _BUILT_IN and not re.fullmatch(r"(torchvision|timm)/[\w.-]{1,200}", name):
            raise ValueError(f"{masked_repr(name)} is none of {', '.join(_BUILT_IN)}, torchvision/NAME or timm/NAME")
        return name

    @field_validator("freeze", mode="before")
    @classmethod
    def _check_freeze(cls, parts: Any) -> Any:
        if isinstance(parts, bool):
            return parts
        if not isinstance(parts, (list, tuple)) or not all(type(each) in (str, int) for each in parts):
            raise ValueError("write true for all but the head, or a list of names such as [conv1, layer1, '0.1']")
        return tuple(map(str, parts))  # the modules of a Sequential have numbers

    @model_validator(mode="before")
    @classmethod
    def _unset_default_name_if_factory_set(cls, values: Any) -> Any:
        return unset_name_if_factory(values)

    @model_validator(mode="after")
    def _check_consistent(self) -> ModelConfig:
        check_factory(self.name, self.factory)
        if not self.library:
            check_args(self.name, self.factory, self.args)
            if self.pretrained:
                raise ValueError("pretrained needs a name such as torchvision/resnet18 or timm/resnet18; set one")
        return self
