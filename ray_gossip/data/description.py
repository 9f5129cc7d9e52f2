"""What a saved model must know of its data set: the content of a run's `model.json`."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from ray_gossip.config.data import DataConfig
from ray_gossip.data.augment import Normaliser
from ray_gossip.data.dataset import Dataset, Scale
from ray_gossip.errors import ConfigError
from ray_gossip.images.decoding import convert_image, decode
from ray_gossip.images.transforms import Framing


@dataclass(frozen=True, kw_only=True)
class DataDescription:
    """The inputs and outputs of a model. The fields are those of `Dataset`."""

    in_shape: tuple[int, ...]
    num_outputs: int
    class_names: tuple[str, ...] = ()  # empty for regression
    scale: Scale | None = None  # None: it is unknown how an image becomes an input
    eval_crop: float = 1.0
    fit: str = "crop"
    input_type: str = "float32"

    @classmethod
    def of(cls, dataset: Dataset, config: DataConfig) -> DataDescription:
        return cls(
            in_shape=dataset.in_shape,
            num_outputs=dataset.num_outputs,
            class_names=dataset.class_names or tuple(map(str, range(dataset.num_classes or 0))),
            scale=_recover_scale(dataset) if config.source.is_normalized else dataset.scale,
            eval_crop=config.eval_crop,
            fit=config.fit,
            input_type=str(dataset.shapes["input_type"]).removeprefix("torch."),
        )

    @classmethod
    def from_json(cls, text: bytes) -> DataDescription:
        def with_tuples(values: dict[str, Any]) -> dict[str, Any]:
            return {key: tuple(each) if isinstance(each, list) else each for key, each in values.items()}

        fields = json.loads(text, object_hook=with_tuples)
        return cls(**fields | {"scale": None if fields["scale"] is None else Scale(**fields["scale"])})

    def to_json(self) -> bytes:
        return json.dumps(asdict(self), indent=2).encode()

    @property
    def shapes(self) -> dict[str, Any]:
        """See `Dataset.shapes`."""
        return {
            "in_shape": self.in_shape,
            "num_classes": len(self.class_names) or None,
            "num_outputs": self.num_outputs,
            "input_type": getattr(torch, self.input_type),
        }

    def preprocess(self, image: Image.Image | Path | str) -> Tensor:
        """Returns an image or its file as the run's evaluation gave it to the model: [channels, height, width] float32.

        Raises:
            ConfigError: the run did not train on images with a scale.
            DataError: the file cannot be read.
        """
        shape = self.in_shape
        if not isinstance(image, (Image.Image, Path, str)):
            raise ConfigError(f"preprocess got a {type(image).__name__}: give a path, or PIL.Image.fromarray(pixels)")
        if self.scale is None or shape[0] not in (1, 3):
            raise ConfigError(
                "the data of this run was not grey or RGB images with a scale: prepare inputs as its data set did, and "
                "pass them to ray_gossip.load_model(RUN)"
            )
        opened = convert_image(image, shape) if isinstance(image, Image.Image) else decode(image, shape).image
        framed = Framing(shape, self.fit, self.eval_crop).frame(opened)
        pixels = torch.from_numpy(np.atleast_3d(np.array(framed))).permute(2, 0, 1)[None]
        return Normaliser(self.scale, device=pixels.device)(pixels)[0]


def _recover_scale(dataset: Dataset) -> Scale:
    """Returns the scale with which a source has normalized its grey images."""
    black, white = dataset.train_inputs.min().item(), dataset.train_inputs.max().item()
    return Scale(mean=(-black / (white - black),), std=(1 / (white - black),))
