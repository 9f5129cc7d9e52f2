"""Mixup (Zhang et al., 2017) and CutMix (Yun et al., 2019), which blend each sample with its neighbour in the batch.

They follow torchvision's classes, but take a seed, and leave the labels as they are, so that any loss works.
"""

from __future__ import annotations

import math

import numpy as np
from torch import Tensor

from ray_gossip.config.data import DataConfig
from ray_gossip.data.dataset import Dataset
from ray_gossip.errors import ConfigError


def check_can_mix(config: DataConfig, dataset: Dataset) -> None:
    """Raises ConfigError if `data.mixup` or `data.cutmix` does not suit the samples."""
    if (config.mixup or config.cutmix) and config.batch_size == 1:
        raise ConfigError("data.mixup and data.cutmix blend the samples of a batch: raise data.batch_size above 1")
    if config.mixup and not dataset.shapes["input_type"].is_floating_point:
        raise ConfigError(f"data.mixup blends floats, but the inputs are {dataset.train_inputs.dtype}: set it to 0")
    if config.cutmix and (not dataset.has_images or len(dataset.label_shape) > 1):
        raise ConfigError("data.cutmix is for images [channels, height, width] with labels of the whole: set it to 0")


def mix_batch(inputs: Tensor, config: DataConfig, seed: tuple[int, ...]) -> tuple[Tensor, float]:
    """Returns the mixed inputs, and the weight w of `labels` in the loss. `labels.roll(1, 0)` gets 1 - w."""
    if not config.mixup and not config.cutmix:
        return inputs, 1.0
    random = np.random.default_rng(seed)
    if config.mixup and (not config.cutmix or random.random() < 0.5):
        weight = float(random.beta(config.mixup, config.mixup))
        return inputs.lerp(inputs.roll(1, 0), 1 - weight), weight
    side = math.sqrt(1 - random.beta(config.cutmix, config.cutmix))
    rows, columns = (_draw_span(length, side, random) for length in inputs.shape[2:])
    patch = inputs[:, :, rows, columns]
    patch.copy_(patch.roll(1, 0))
    return inputs, 1 - patch.numel() / inputs.numel()


def _draw_span(length: int, share: float, random: np.random.Generator) -> slice:
    centre, half = int(random.integers(length)), int(share * length / 2)
    return slice(max(0, centre - half), centre + half)
