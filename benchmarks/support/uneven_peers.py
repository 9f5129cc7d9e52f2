"""The built-in model and the loop of `ray-gossip init` with steps that sleep, for `slow_peers.py`."""

from __future__ import annotations

import importlib
import os
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn

from ray_gossip import models
from ray_gossip.config import Config
from ray_gossip.loop.session import current_session


class Sleeping(nn.Module):
    """Sleeps in each training step, the last peer `slowness` times as long. Waits for the file `go` first."""

    def __init__(self, network: nn.Module, *, folder: str, step_s: float, slowness: float) -> None:
        super().__init__()
        self.network = network
        self._folder = Path(folder)
        self._step_s = step_s
        self._slowness = slowness
        self._has_begun = False

    def forward(self, inputs: torch.Tensor) -> Any:
        if self.training and (session := current_session()) is not None:
            if not self._has_begun:
                self._has_begun = True
                (self._folder / f"ready-{session.peer_index}-{os.getpid()}").touch()
                while not (self._folder / "go").exists():
                    time.sleep(0.01)
            is_slow = session.peer_index == session.num_peers - 1
            time.sleep(self._step_s * (self._slowness if is_slow else 1))
        return self.network(inputs)


def build_model(in_shape: tuple[int, ...], num_classes: int, pace: dict[str, Any]) -> nn.Module:
    return Sleeping(models.build(Config().model, in_shape=in_shape, num_classes=num_classes, seed=0), **pace)


def init_loop(config: dict[str, Any]) -> None:
    """Runs the `train.py` of the working directory unchanged, and then reports the accuracy of the averaged model."""
    script: Any = importlib.import_module("train")
    model = Sleeping(script.make_model(), **config["pace"])
    script.make_model = lambda: model
    _, test = data = script.load_data()
    script.load_data = lambda: data
    script.train_loop(config)
    session: Any = current_session()
    session.peer.leave()
    session.peer.report({"merged_accuracy": script.accuracy(model, test, session.device)})
