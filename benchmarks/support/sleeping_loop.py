"""The `train.loop` of `scaling.py`: its steps sleep, and move the parameters at random."""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import Any

import numpy as np
import torch

import ray_gossip


def train(config: dict[str, Any]) -> None:
    """Logs each step until the file `stop` exists. Then saves the parameters before and after the final average."""
    folder = Path(config["folder"])
    torch.manual_seed(0)
    model = torch.nn.Linear(100, 100, bias=False)
    torch.manual_seed(os.getpid())
    # `join` imports torch's compiler, as every optimizer does. For 48 peers on two cores that takes four minutes.
    torch.compiler.disable = lambda function: function  # type: ignore[assignment,misc]
    peer = ray_gossip.join(model)
    assert peer.runtime.swarm_client is not None
    snapshot = (
        peer.runtime.swarm_client.network.memory.snapshot
    )  # the final average begins with it, after the round in flight
    with (folder / f"{os.getpid()}.steps").open("w", buffering=1) as log:
        while not (folder / "stop").exists():
            time.sleep(config["step_s"])
            model.weight.data += 0.1 * torch.randn(100, 100)
            outcomes = [report.outcome for report in peer.step()]
            print(json.dumps({"time": time.time(), "rounds": outcomes}), file=log)
    peer.leave()
    np.savez(folder / f"{os.getpid()}.npz", before=snapshot.numpy(), after=model.weight.data.flatten().numpy())
