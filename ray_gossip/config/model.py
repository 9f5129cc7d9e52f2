"""The `model:` section."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, model_validator

from ray_gossip.config.section import (
    Args,
    Meaning,
    Section,
    check_args,
    check_factory,
    unset_name_if_factory,
)


class ModelConfig(Section):
    """The model."""

    meaning: ClassVar[Meaning] = Meaning(shared=True)

    name: Literal["cnn", "mlp", "resnet18", "resnet20", "resnet50", "gpt"] | None = "cnn"
    """A built-in model. cnn: three convolutions. mlp: two hidden layers. resnet20, resnet18, resnet50: 0.27, 11 and 24
    million parameters, with a 3x3 stem. gpt: a transformer for data.name=text."""
    factory: str | None = None
    """Your own model, instead of `name`: package.module:function. It takes `args`, and optionally in_shape, num_classes
    and num_outputs. It returns a float32 Module on the CPU, initialized from torch's random numbers. The default loss
    expects logits with classes last."""
    args: Args = Field(default_factory=dict)
    """Keyword arguments of `factory`. For name=gpt: width (64; a multiple of 16) and num_layers (2)."""
    weights: Annotated[Path | None, Meaning()] = None
    """A state_dict file (.pt or .safetensors) to start from, on every node. Unset: random from `seed`."""
    norm: Literal["batch", "group"] = "batch"
    """The normalization of the resnets. Use group for batches below 16 and very skewed shards."""

    @model_validator(mode="before")
    @classmethod
    def _unset_default_name_if_factory_set(cls, values: Any) -> Any:
        return unset_name_if_factory(values)

    @model_validator(mode="after")
    def _check_consistent(self) -> ModelConfig:
        check_factory(self.name, self.factory)
        check_args(self.name, self.factory, self.args)
        return self
