"""A residual network that learns CIFAR-10 in minutes on a CPU (`model.name=resnet7`)."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor, nn

_WIDTHS = (32, 64, 128)
_LOGIT_SCALE = 0.125  # max-pooled features are large, so unscaled logits would make the first steps diverge


class ResNet7(nn.Module):
    """Three stages of two convolutions, and a linear layer, for images of at least 8x8.

    Like the networks of KellerJordan/cifar10-airbench, it pools before it normalizes, which is a quarter of the work.
    """

    def __init__(self, in_channels: int, num_outputs: int, norm: Callable[[int], nn.Module]) -> None:
        super().__init__()
        channels = zip((in_channels, *_WIDTHS), _WIDTHS, strict=False)
        self.stages = nn.Sequential(*(_Stage(before, after, norm) for before, after in channels))
        self.head = nn.Sequential(nn.AdaptiveMaxPool2d(1), nn.Flatten(), nn.Linear(_WIDTHS[-1], num_outputs))

    def forward(self, images: Tensor) -> Tensor:
        logits: Tensor = self.head(self.stages(images.contiguous(memory_format=torch.channels_last)))  # a third faster
        return logits * _LOGIT_SCALE


class _Stage(nn.Module):
    def __init__(self, in_channels: int, channels: int, norm: Callable[[int], nn.Module]) -> None:
        super().__init__()
        self.widen = nn.Sequential(
            nn.Conv2d(in_channels, channels, 3, padding=1, bias=False), nn.MaxPool2d(2), norm(channels), nn.GELU()
        )
        self.refine = nn.Sequential(nn.Conv2d(channels, channels, 3, padding=1, bias=False), norm(channels), nn.GELU())

    def forward(self, images: Tensor) -> Tensor:
        features = self.widen(images)
        refined: Tensor = features + self.refine(features)
        return refined
