"""A script for two processes of torchrun on the simulated device. It trains with Lightning, and then resumes as a peer
from the last checkpoint, where no step is left. It waits for a second peer.
"""

from __future__ import annotations

from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.accelerators import CPUAccelerator
from lightning.pytorch.strategies import DDPStrategy
from torch import distributed, nn
from torch.utils.data import DataLoader

from ray_gossip.integrations.lightning import GossipCallback


class Accelerator(CPUAccelerator):
    def setup_device(self, device: torch.device) -> None:
        """Accepts the simulated device."""


class Strategy(DDPStrategy):
    def determine_ddp_device_ids(self) -> None:
        """Gives no ids, with which Lightning would create a stream of CUDA."""

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """The simulated backend sends no objects. Lightning only sends paths, which are the same in both ranks."""
        return obj


class Module(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(4, 1, bias=False)

    def training_step(self, inputs: torch.Tensor) -> Any:
        assert self.layer.weight.device.type == "sim"
        return self.layer(inputs).square().mean()

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1, momentum=0.9)


def fit(*callbacks: Any, ckpt_path: str | None = None) -> Trainer:
    strategy = Strategy(accelerator=Accelerator(), parallel_devices=[torch.device("sim", 0)] * 2)
    trainer = Trainer(strategy=strategy, max_epochs=1, logger=False, enable_checkpointing=False, callbacks=[*callbacks])
    samples: Any = torch.randn(16, 4)
    trainer.fit(Module(), DataLoader(samples, batch_size=4), ckpt_path=ckpt_path)
    return trainer


if __name__ == "__main__":
    distributed.init_process_group("simccl")
    fit().save_checkpoint("trained.ckpt")
    trainer = fit(GossipCallback(founders=2), ckpt_path="trained.ckpt")
    trainer.save_checkpoint("resumed.ckpt")
    torch.save(trainer.lightning_module.state_dict(), f"rank-{distributed.get_rank()}.pt")
    distributed.destroy_process_group()
