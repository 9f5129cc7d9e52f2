"""A script for torchrun, whose processes train on different data. Each writes what it saw to `rank-N.json`.

under_torchrun.py [--peer-per machine] [--init] [--device sim] [--options JSON]
"""

from __future__ import annotations

import argparse
import json
import os
import time
from pathlib import Path

import torch
from torch import distributed, nn
from torch.utils.data import DataLoader

import ray_gossip

CONFIG = {"gossip": {"steps": 5, "equal_steps": True}, "swarm": {"final_s": 60}}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--peer-per", default="process")
    parser.add_argument("--init", action="store_true", help="create the default process group first")
    parser.add_argument("--options", type=json.loads, default={}, help="more arguments of join")
    parser.add_argument("--device", default="cpu")
    arguments = parser.parse_args()
    if arguments.init:
        distributed.init_process_group("gloo")
    rank = int(os.environ["RANK"])
    torch.manual_seed(rank)
    layer = nn.Linear(4, 1, bias=False).to(arguments.device)
    optimizer = torch.optim.SGD(layer.parameters(), lr=0.01)

    options = {"config": CONFIG, **arguments.options}
    model, peer = ray_gossip.join_torchrun(layer, optimizer=optimizer, peer_per=arguments.peer_per, **options)
    seen = {"peer": peer.rank, "num_peers": peer.world_size, "start": layer.weight.tolist()}
    seen["num_batches"] = len(DataLoader(range(240), batch_size=10, sampler=peer.sampler(range(240))))  # type: ignore[arg-type]
    for _ in range(50):
        optimizer.zero_grad()
        model(torch.full((1, 4), float(rank), device=arguments.device)).sum().backward()  # the gradient is the rank
        time.sleep(0.02)
        optimizer.step()
    assert layer.weight.grad is not None
    seen |= {"gradient": layer.weight.grad.mean().item(), "outcome": peer.leave()}
    seen |= {"num_averaged": peer.rounds["averaged"], "end": layer.weight.tolist()}

    if seen["outcome"] == "averaged":  # else other ranks have failed
        distributed.barrier(distributed.new_group())  # the script can still create groups of its own
    distributed.destroy_process_group()
    Path(f"rank-{rank}.json").write_text(json.dumps(seen))


if __name__ == "__main__":
    main()
