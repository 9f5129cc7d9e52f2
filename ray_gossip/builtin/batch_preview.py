"""Turns a training batch back into pictures with their labels."""

from __future__ import annotations

import math
import time

import torch
from torch import Tensor
from torch.nn import functional as F

from ray_gossip.data import Dataset
from ray_gossip.events.records import BatchPreview

_MAX_IMAGES = 16
_MAX_SIDE = 160  # pixels


def can_preview(dataset: Dataset) -> bool:
    """Returns whether the samples are grey or RGB images."""
    return dataset.has_images and dataset.in_shape[0] in (1, 3) and not dataset.train_inputs.is_complex()


def preview_batch(
    dataset: Dataset, inputs: Tensor, labels: Tensor, own_weight: float, *, peer_index: int
) -> BatchPreview:
    """Returns the first images of a batch without their normalization. Waits for the device.

    Args:
        own_weight: of each image's own label after mixup or CutMix. The label before it has the rest.
    """
    images = inputs[:_MAX_IMAGES].cpu().float().nan_to_num(posinf=0.0, neginf=0.0)
    if dataset.scale is None:
        images = (images - images.min()) / (images.max() - images.min()).clamp(min=1e-12)
    else:
        mean, std = (images.new_tensor(each).view(-1, 1, 1) for each in (dataset.scale.mean, dataset.scale.std))
        images = images * std + mean
    if (longest := max(images.shape[2:])) > _MAX_SIDE:
        images = F.interpolate(
            images, [math.ceil(each * _MAX_SIDE / longest) for each in images.shape[2:]], mode="area"
        )
    pixels = (255 * images).round().clamp(0, 255).to(torch.uint8).expand(-1, 3, -1, -1).permute(0, 2, 3, 1)

    names = _name_labels(dataset, labels)
    captions: list[tuple[str, ...]] = []
    for index, name in enumerate(names[:_MAX_IMAGES]):
        other = names[index - 1]
        is_mixed = own_weight < 1 and other != name
        captions.append((f"{own_weight:.0%} {name}", f"{1 - own_weight:.0%} {other}") if is_mixed else (name,))
    return BatchPreview(
        peer_index=peer_index,
        wall_time=time.time(),
        labels=tuple(captions),
        size=(images.shape[2], images.shape[3]),
        pixels=pixels.numpy().tobytes(),
    )


def _name_labels(dataset: Dataset, labels: Tensor) -> list[str]:
    if labels.dim() > 1:  # such as a mask, which no caption can hold
        return [""] * len(labels)
    return [dataset.class_names[each] if dataset.class_names else f"{each:g}" for each in labels.cpu().tolist()]
