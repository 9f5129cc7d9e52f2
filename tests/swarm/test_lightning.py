"""Lightning's trainers as real peers, without a driver."""

from __future__ import annotations

import re
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import ray_gossip
from tests import simulated_device
from tests.job.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

DEADLINE_S = 300.0
ADDRESS = re.compile(r"initial_peers: (/\S+)")
WITH_ONE_PACKAGE = """
import importlib, sys
package, missing = sys.argv[1:]
sys.modules[missing] = None  # as if it were not installed
from ray_gossip.integrations.lightning import GossipCallback
lightning = importlib.import_module(package)
trainer = lightning.Trainer(max_steps=2, accelerator="cpu", callbacks=GossipCallback())
trainer.fit(importlib.import_module(f"{package}.demos.boring_classes").BoringModel())
"""


@pytest.mark.parametrize(
    ("package", "missing"), [("lightning.pytorch", "pytorch_lightning"), ("pytorch_lightning", "lightning")]
)
def test_callback_works_with_only_one_lightning_package_installed(package: str, missing: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", WITH_ONE_PACKAGE, package, missing]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert done.returncode == 0, done.stderr
    assert "this is peer 0" in done.stderr


@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
def test_gossip_callback_subclasses_callback_of_both_lightning_packages(package: str) -> None:
    from ray_gossip.integrations.lightning import GossipCallback

    assert isinstance(GossipCallback(), pytest.importorskip(package).Callback)


def make_module(package: str = "lightning.pytorch") -> Any:
    class Module(pytest.importorskip(package).LightningModule):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            self.backbone = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
            self.head = nn.Linear(4, 1)
            self.register_buffer("mask", torch.tensor([0.0, -torch.inf]))

        def training_step(self, inputs: torch.Tensor) -> Any:
            time.sleep(0.02)  # so that rounds end during training
            return (self.head(self.backbone(inputs)) - inputs[:, :1]).square().mean()

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD([each for each in self.parameters() if each.requires_grad], lr=0.02, momentum=0.5)

    return Module()


@pytest.fixture
def fit_two_peers(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Callable[..., list[Any]]:
    """A function that trains two peers on different data, and returns their trainers.

    Its argument takes a GossipCallback and returns all callbacks of a trainer.
    """
    from ray_gossip.integrations.lightning import GossipCallback

    printed = list[str]()

    def addresses() -> list[str]:
        printed.append(capsys.readouterr().err)
        return ADDRESS.findall("".join(printed))

    def fit(callbacks: Callable[[Any], list[Any]], package: str = "lightning.pytorch", **options: Any) -> list[Any]:
        trainers, fits = [], []
        with ThreadPoolExecutor(2) as pool:
            for index in range(2):
                initial_peers = wait_for(addresses, within_s=DEADLINE_S, what="the first address") if index else []
                config = {"gossip": {"steps": 5}}
                gossip = GossipCallback(initial_peers=initial_peers, founders=2, config=config, **options)
                trainer = pytest.importorskip(package).Trainer(
                    default_root_dir=tmp_path / str(index),
                    accelerator="cpu",
                    max_epochs=3,
                    enable_progress_bar=False,
                    callbacks=callbacks(gossip),
                )
                samples: Any = torch.randn(160, 4) + index
                trainers.append(trainer)
                fits.append(pool.submit(trainer.fit, make_module(package), DataLoader(samples, batch_size=8)))
        for each in fits:
            each.result()
        assert "not averaged" not in "".join(printed) + capsys.readouterr().err
        return trainers

    return fit


def floats(state: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    return {name: tensor for name, tensor in state.items() if tensor.is_floating_point()}


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("EMAWeightAveraging", {"decay": 0.9, "use_buffers": False}),
        ("StochasticWeightAveraging", {"swa_lrs": 0.01, "swa_epoch_start": 1}),
    ],
)
def test_peers_using_weight_averaging_callback_finish_and_save_same_model(
    name: str, arguments: dict[str, Any], fit_two_peers: Callable[..., list[Any]], tmp_path: Path
) -> None:
    averaging = getattr(pytest.importorskip("lightning.pytorch.callbacks"), name)
    trainers = fit_two_peers(lambda gossip: [gossip, averaging(**arguments)])
    expected = floats(trainers[0].lightning_module.state_dict())
    for trainer in trainers:
        trainer.save_checkpoint(tmp_path / "final.ckpt")
        saved = torch.load(tmp_path / "final.ckpt", weights_only=False)["state_dict"]
        torch.testing.assert_close(floats(trainer.lightning_module.state_dict()), expected)
        torch.testing.assert_close(floats(saved), expected)


@pytest.mark.parametrize(("package", "is_first"), [("lightning.pytorch", True), ("pytorch_lightning", False)])
def test_backbone_finetuning_callback_works_without_extra_configuration(
    package: str, is_first: bool, fit_two_peers: Callable[..., list[Any]]
) -> None:
    def callbacks(gossip: Any) -> list[Any]:
        finetuning = pytest.importorskip(package).callbacks.BackboneFinetuning(unfreeze_backbone_at_epoch=1)
        return [finetuning, gossip] if is_first else [gossip, finetuning]

    check_finetuned(fit_two_peers(callbacks, package))


def test_finetuning_callback_can_unfreeze_batch_norm_during_training(fit_two_peers: Callable[..., list[Any]]) -> None:
    class Finetuning(pytest.importorskip("lightning.pytorch.callbacks").BaseFinetuning):  # type: ignore[misc]
        def freeze_before_training(self, pl_module: Any) -> None:
            self.freeze(pl_module.backbone, train_bn=False)
            pl_module.backbone.eval()

        def finetune_function(self, pl_module: Any, epoch: int, optimizer: torch.optim.Optimizer) -> None:
            if epoch == 1:
                self.unfreeze_and_add_param_group(pl_module.backbone.train(), optimizer)

    check_finetuned(fit_two_peers(lambda gossip: [gossip, Finetuning()], extra_tensors="head"))


def check_finetuned(trainers: list[Any]) -> None:
    """Checks that both peers have trained the backbone, and that they end with one model."""
    for trainer in trainers:
        optimizer, backbone = trainer.optimizers[0], trainer.lightning_module.backbone
        assert len(optimizer.param_groups) == 2
        assert optimizer.state[backbone[0].weight]["momentum_buffer"].any()
        assert backbone[1].running_mean.any()
    torch.testing.assert_close(*(floats(trainer.lightning_module.state_dict()) for trainer in trainers))


def test_fit_resumed_from_final_checkpoint_gives_every_gpu_rank_averaged_model(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    command += ["--nproc-per-node=2", "-m", "tests.swarm.anywhere.lightning_on_device"]
    environment = simulated_device.environment() | {"GLOO_SOCKET_IFNAME": "lo"}
    log = tmp_path / "log"
    with log.open("w") as output:
        launcher = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=output, stderr=output)

    def has_joined_or_failed() -> bool:
        return bool(ADDRESS.search(log.read_text())) or launcher.poll() is not None

    try:
        wait_for(has_joined_or_failed, within_s=DEADLINE_S, what="the first address")
        assert launcher.poll() is None, log.read_text()
        other = nn.ModuleDict({"layer": nn.Linear(4, 1, bias=False)})
        with ray_gossip.join(other, initial_peers=ADDRESS.findall(log.read_text()), founders=2):
            other["layer"].weight.data += 2.0
        assert launcher.wait(DEADLINE_S) == 0, log.read_text()
    finally:
        launcher.terminate()
        launcher.wait()

    trained, resumed = (torch.load(tmp_path / name, weights_only=False) for name in ("trained.ckpt", "resumed.ckpt"))
    mean = {"layer.weight": trained["state_dict"]["layer.weight"] + 1.0}
    for state in (resumed["state_dict"], torch.load(tmp_path / "rank-0.pt"), torch.load(tmp_path / "rank-1.pt")):
        torch.testing.assert_close(dict(state), mean)
    torch.testing.assert_close(resumed["optimizer_states"][0]["state"], trained["optimizer_states"][0]["state"])
