"""The `model:` section."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, model_validator

from ray_gossip.config.section import Meaning, Section
from ray_gossip.config.user_code import Args, check_factory, name_or_factory, no_args_without


class ModelConfig(Section):
    """The network."""

    meaning: ClassVar[Meaning] = Meaning(shared=True)

    name: Literal["cnn", "mlp", "resnet18", "resnet20", "resnet50"] | None = "cnn"
    """A built-in image model. cnn: three 3x3 convolutions. mlp: two hidden layers. resnet20: He et al.'s CIFAR model,
    0.27 million parameters. resnet18: 11 million, with a 3x3 stem and no max-pool. resnet50: torchvision's, 24 million,
    with a 3x3 stem."""
    factory: str | None = None
    """Your own model, instead of `name`: package.module:function, importable like `data.factory`. It is called with
    `args`, and with any of in_shape (of one sample), num_classes and num_outputs (classes, or numbers to predict) that
    it accepts. It returns a float32 torch.nn.Module on the CPU whose output suits `train.loss`: by default logits
    [batch_size, *label_shape, num_classes]. Draw its random numbers from torch, which is seeded, so that all peers
    start with the same parameters."""
    args: Args = Field(default_factory=dict)
    """Keyword arguments of `factory`."""
    weights: Annotated[Path | None, Meaning()] = None
    """A state_dict to start from, such as the model.pt of another run, saved by `torch.save` or as safetensors. It must
    exist on every node; a relative path starts at the current folder. Unset: random parameters from `seed`."""
    norm: Literal["batch", "group"] = "batch"
    """The normalization layers of the resnets. Use group for batches below 16, and for shards so skewed that the peers'
    batch statistics differ widely."""

    @model_validator(mode="before")
    @classmethod
    def _one_source(cls, values: Any) -> Any:
        return name_or_factory(values)

    @model_validator(mode="after")
    def _consistent(self) -> ModelConfig:
        check_factory(self.name, self.factory)
        no_args_without(self.factory, self.args)
        return self
