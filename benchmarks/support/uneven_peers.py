"""The loops of `slow_peers.py`, whose steps sleep. All but the built-in one train the model of `ray-gossip init`."""

from __future__ import annotations

import importlib
import os
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader

from ray_gossip import models
from ray_gossip.config.schema import Config
from ray_gossip.loop.session import current_session


class Sleeping(nn.Module):
    """Sleeps in each training step, the last peer `slowness` times as long. Waits for the file `go` first.

    The file `hang-N` stops peer N for good.
    """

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
            while (self._folder / f"hang-{session.peer_index}").exists():
                time.sleep(1)
            is_slow = session.peer_index == session.num_peers - 1
            time.sleep(self._step_s * (self._slowness if is_slow else 1))
        return self.network(inputs)


def build_model(in_shape: tuple[int, ...], num_classes: int, pace: dict[str, Any], seed: int = 0) -> nn.Module:
    return Sleeping(models.build(Config().model, in_shape=in_shape, num_classes=num_classes, seed=seed), **pace)


def loader_loop(config: dict[str, Any]) -> None:
    """Runs the `train.py` of the working directory unchanged."""
    script: Any = importlib.import_module("train")
    model = _make_model(script, config)
    script.make_model = lambda: model
    _, test = data = script.load_data()
    script.load_data = lambda: data
    script.train_loop(config)
    _report_accuracy(model, test)


def lightning_loop(config: dict[str, Any]) -> None:
    import lightning as L

    from ray_gossip.integrations.lightning import GossipCallback

    class Module(L.LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
            return nn.functional.cross_entropy(self.model(batch[0]), batch[1])

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), lr=config["lr"], momentum=0.9)

    script: Any = importlib.import_module("train")
    training, test = script.load_data()
    model = _make_model(script, config)
    trainer = L.Trainer(max_epochs=config["epochs"], callbacks=[GossipCallback(share_work=True)])
    trainer.fit(Module(), DataLoader(training, config["batch_size"], shuffle=True))
    _report_accuracy(model, test)


def hugging_face_loop(config: dict[str, Any]) -> None:
    from transformers import Trainer, TrainingArguments

    from ray_gossip.integrations.transformers import prepare_trainer

    class Classifier(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def forward(self, images: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
            return {"loss": nn.functional.cross_entropy(self.model(images), labels)}

    script: Any = importlib.import_module("train")
    training, test = script.load_data()
    model = _make_model(script, config)
    arguments = TrainingArguments(
        "trainer",
        num_train_epochs=config["epochs"],
        per_device_train_batch_size=config["batch_size"],
        lr_scheduler_type="constant",
        max_grad_norm=0,
        use_cpu=True,
    )
    samples = [{"images": image, "labels": label} for image, label in training]
    optimizer = torch.optim.SGD(model.parameters(), lr=config["lr"], momentum=0.9)
    trainer = Trainer(Classifier(), arguments, train_dataset=samples, optimizers=(optimizer, None))
    prepare_trainer(trainer, share_work=True).train()
    _report_accuracy(model, test)


def _make_model(script: Any, config: dict[str, Any]) -> nn.Module:
    torch.manual_seed(config["seed"])  # DDP begins with the same weights
    return Sleeping(script.make_model(), **config["pace"])


def _report_accuracy(model: nn.Module, test: Any) -> None:
    """Reports that of the averaged model."""
    script: Any = importlib.import_module("train")
    session: Any = current_session()
    session.peer.leave()
    session.report_metrics(
        {"merged_accuracy": script.accuracy(model, test, session.device)}, local_step=session.peer.local_step
    )
