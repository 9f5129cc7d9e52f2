"""A model whose rank deadlocks on order, and a user's loop whose DataLoader worker does."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset

import ray_gossip
from ray_gossip.loop.session import no_hang_timeout
from tests.job.networks import Slow


def hang_if_ordered(order: Path) -> None:
    """Deadlocks in the first process that removes the file, and leaves its id in `order.pid`."""
    with contextlib.suppress(FileNotFoundError):
        order.unlink()
        order.with_suffix(".pid").write_text(str(os.getpid()))
        threading.Event().wait()


class StuckRank(Slow):
    def __init__(self, in_shape: tuple[int, ...], num_classes: int, *, order: str, step_s: float) -> None:
        super().__init__(in_shape, num_classes, step_s=step_s)
        self._order = Path(order)

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        if os.environ.get("RANK") == "1":
            hang_if_ordered(self._order)
        return super().forward(inputs)


class Samples(Dataset[torch.Tensor]):
    def __init__(self, order: Path) -> None:
        self._order = order

    def __len__(self) -> int:
        return 10**6

    def __getitem__(self, index: int) -> torch.Tensor:
        hang_if_ordered(self._order)
        time.sleep(0.05)
        return torch.ones(4)


def train(config: dict[str, Any]) -> None:
    """Trains until the file `enough` exists. Then peer 0 evaluates for long."""
    folder = Path(config["folder"])
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with ray_gossip.join(model, optimizer=optimizer) as peer:
        for inputs in DataLoader(Samples(folder / "hang"), num_workers=1):
            optimizer.zero_grad()
            model(inputs).square().sum().backward()
            optimizer.step()
            if (folder / "enough").exists():
                break
        with no_hang_timeout():
            time.sleep(config["pause_s"] if peer.peer_index == 0 else 0)
