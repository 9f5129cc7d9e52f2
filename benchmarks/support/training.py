"""Models and trainers for the benchmarks that train a real network."""

from __future__ import annotations

import time
from typing import Any

import torch
from torch import nn

from ray_gossip import data, models
from ray_gossip.config.schema import Config


class Paced(nn.Module):
    """A network that sleeps in each training step as if it waited for a GPU, so that many peers fit on few cores."""

    def __init__(self, network: nn.Module, step_s: float) -> None:
        super().__init__()
        self.network, self._step_s = network, step_s

    def forward(self, inputs: torch.Tensor) -> Any:
        if self.training:
            time.sleep(self._step_s)
        return self.network(inputs)


def build_paced(in_shape: tuple[int, ...], num_classes: int, step_s: float) -> nn.Module:
    """Returns the default network, paced. This is the `model.factory` of `paced_overrides`."""
    return Paced(models.build(Config().model, in_shape=in_shape, num_classes=num_classes, seed=0), step_s)


def paced_overrides(num_peers: int, step_s: float) -> list[str]:
    """Returns the config overrides for paced peers that train until they are stopped, and never evaluate."""
    return [
        "model.factory=support.training:build_paced",
        f"model.args={{step_s: {step_s}}}",
        f"swarm.num_peers={num_peers}",
        "swarm.cpus_per_peer=0.1",
        "train.local_steps=1000000000",
        "train.eval_every=1000000000",
    ]


def build_model(config: Config, dataset: data.Dataset) -> nn.Module:
    return models.build(config.model, in_shape=dataset.in_shape, num_classes=dataset.num_classes, seed=config.seed)
