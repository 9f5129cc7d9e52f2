"""A loop that logs images and histograms."""

import os
import signal
import time
from pathlib import Path

import torch
from torch.utils.tensorboard import SummaryWriter

import ray_gossip

LARGE_FILE = bytes(range(251)) * 40_000  # takes three reads


def draw(config):
    """Draws at the steps 0 and 2. With `crash_dir`, peer 1 dies in between, and its replacement draws at 1 and 2."""
    model = torch.nn.Linear(4, 1)
    peer = ray_gossip.join(model, process_group=torch.distributed.group.WORLD)
    crash_dir = config.get("crash_dir")
    is_replacement = bool(crash_dir) and peer.peer_index == 1 and Path(crash_dir, "crashed").exists()
    for _ in range(20):
        time.sleep(0.02)
        peer.step()
    peer.report({"loss": 1.0, "digit": torch.rand(1, 8, 8)})

    with SummaryWriter(peer.log_dir) as writer:
        writer.add_image("digit", torch.rand(1, 8, 8), int(is_replacement))
        if is_replacement:
            Path(crash_dir, "replaced").touch()
        elif crash_dir and peer.peer_index == 1:
            writer.flush()
            Path(crash_dir, "crashed").touch()
            (peer.log_dir / "large.bin").write_bytes(LARGE_FILE)
            os.kill(os.getpid(), signal.SIGKILL)
        while crash_dir and not Path(crash_dir, "replaced").exists():
            time.sleep(0.02)
            peer.step()

        peer.leave()
        writer.add_image("digit", torch.rand(1, 8, 8), 2)
        writer.add_histogram("weights", model.weight, 2)
