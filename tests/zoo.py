"""Models with features that are common in practice, and that naive averaging of all tensors would break."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor, nn


class Plain(nn.Module):
    """A body and a head, for the digits."""

    def __init__(self, in_shape: tuple[int, ...], num_classes: int) -> None:
        super().__init__()
        self.body = nn.Linear(64, 64, bias=False)
        self.head = nn.Linear(64, num_classes)
        self.extend()

    def extend(self) -> None:
        """Adds the feature of a subclass."""

    def forward(self, images: Tensor) -> Tensor:
        logits: Tensor = self.head(self.body(images.flatten(1)).relu())
        return logits


class Masked(Plain):
    """Has a causal mask as a float buffer. Differences of its infinite values are NaN."""

    def extend(self) -> None:
        super().extend()
        self.register_buffer("mask", torch.full((8, 8), -torch.inf).triu(1))


class Growing(Plain):
    """Creates a buffer in its first forward pass, after the peer has joined."""

    positions: Tensor | None

    def extend(self) -> None:
        super().extend()
        self.register_buffer("positions", None, persistent=False)

    def forward(self, images: Tensor) -> Tensor:
        if self.positions is None:
            self.positions = torch.arange(64.0, device=images.device) / 64
        return super().forward(images.flatten(1) + self.positions)


class Expanded(Plain):
    """Has an expanded buffer, which cannot be written in place."""

    def extend(self) -> None:
        self.register_buffer("eye", torch.eye(4).expand(3, 4, 4))


class Short(Plain):
    """Has bfloat16 parameters, as pretrained language models do."""

    def extend(self) -> None:
        self.bfloat16()

    def forward(self, images: Tensor) -> Tensor:
        return super().forward(images.bfloat16()).float()


class Quantised(Plain):
    """Has a frozen uint8 parameter."""

    def extend(self) -> None:
        self.codes = nn.Parameter(torch.arange(9, dtype=torch.uint8), requires_grad=False)


class TiedByData(Plain):
    """Ties two parameters through `.data`, so that a delta could be added twice."""

    def extend(self) -> None:
        super().extend()
        self.again = nn.Linear(64, 64, bias=False)
        self.again.weight.data = self.body.weight.data

    def forward(self, images: Tensor) -> Tensor:
        logits: Tensor = self.head(self.again(self.body(images.flatten(1)).relu()))
        return logits


class Normed(Plain):
    """Has BatchNorm statistics, which are recalibrated for the averaged model."""

    def extend(self) -> None:
        super().extend()
        self.norm = nn.BatchNorm1d(64)

    def forward(self, images: Tensor) -> Tensor:
        return super().forward(self.norm(images.flatten(1)))


class Several(Growing, Normed, TiedByData, Masked):
    """Combines four of the features."""


class Frozen(nn.Module):
    """Has a pretrained body that stays in evaluation mode, with statistics of other data."""

    def __init__(self, in_shape: tuple[int, ...], num_classes: int) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(64)
        self.body = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), self.norm, nn.ReLU()).requires_grad_(False)
        self.norm.running_mean = torch.full((64,), -1.0)
        self.norm.running_var = torch.full((64,), 0.02)
        self.head = nn.Linear(64, num_classes)

    def train(self, mode: bool = True) -> Frozen:
        super().train(mode)
        self.body.eval()
        return self

    def forward(self, images: Tensor) -> Tensor:
        logits: Tensor = self.head(self.body(images))
        return logits


class NumpyInit(Plain):
    """Is initialized by numpy, which the run's seed does not reach, so peers start with different weights."""

    def extend(self) -> None:
        self.body.weight.data.copy_(torch.from_numpy(np.random.randn(64, 64) / 8))
