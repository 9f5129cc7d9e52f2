"""The variants of docs/methods.md on real peers, and beside torchft."""

import os
import subprocess
import sys

import pytest
import torch
from torch import nn

from tests.pages import ROOT
from tests.swarm.test_fixed_pace import build_model, train_swarm
from tests.swarm.torch_jobs import DEADLINE_S
from tests.unit.project.test_methods_page import VARIANTS

pytestmark = pytest.mark.slow

TORCHFT_FOLDER = os.environ.get("TORCHFT_FOLDER")
# torchft listens on all addresses, so it gets a network that has only the loopback.
IN_OWN_NETWORK = ("unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")


def train_variant(name):
    return train_swarm({key.removeprefix("gossip."): value for key, value in VARIANTS[name].items()})


@pytest.mark.skipif(not TORCHFT_FOLDER, reason="needs TORCHFT_FOLDER; see docs/methods.md")
@pytest.mark.parametrize("name", ["local_sgd", "diloco"])
def test_variant_equals_torchft_on_the_same_batches(name, tmp_path):
    command = [*IN_OWN_NETWORK, sys.executable, "-m", "tests.swarm.torchft_replicas", name, tmp_path / "weights.pt"]
    environment = os.environ | {"PYTHONPATH": f"{TORCHFT_FOLDER}:{ROOT}", "GLOO_SOCKET_IFNAME": "lo"}
    subprocess.run(command, env=environment, check=True, timeout=DEADLINE_S)

    difference = (train_variant(name) - torch.load(tmp_path / "weights.pt")).abs().max()
    print(f"largest difference of {name}: {difference:.1e}")
    assert difference < 1e-4


@pytest.mark.parametrize("name", ["streaming_diloco", "moshpit"])
def test_variant_averages_in_every_round_and_learns(name):
    model = build_model()
    inputs = torch.randn(256, 32)
    untrained_loss = nn.functional.mse_loss(model(inputs), inputs.flip(1).sin())
    nn.utils.vector_to_parameters(train_variant(name), model.parameters())
    assert nn.functional.mse_loss(model(inputs), inputs.flip(1).sin()) < untrained_loss / 3
