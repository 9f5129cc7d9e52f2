"""One rank of a short training on the digits, under torchrun: METHOD DEVICE_TYPE BACKEND STEPS RESULT_FILE.

The ranks divide each batch among them, so any number of ranks trains on the same samples. The methods:

    ddp        DistributedDataParallel
    gossip     each rank is a peer
    gradients  its rounds carry gradients
    pairs      each peer has two ranks
    overflow   gossip in float16 with a fused optimizer. One rank skips a step, while the other waits in a collective
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

import ray_gossip
from ray_gossip import data
from ray_gossip.config.data import DataConfig

OVERFLOW_STEP = 20
BATCH_SIZE = 128  # of all ranks together
PACE = {"gossip": {"steps": 1, "delay": 0, "compression": "8bit"}}  # fixed, so that no timing changes the loss


def wrap(model: nn.Module, method: str) -> DistributedDataParallel:
    if method == "ddp":
        return DistributedDataParallel(model)
    if method == "gradients":
        return ray_gossip.GossipDataParallel(model, average="gradients", config={"gossip": {"compression": "8bit"}})
    if method == "pairs":
        os.environ["GROUP_RANK"] = str(distributed.get_rank() // 2)  # as if each pair had its own torchrun
    return ray_gossip.GossipDataParallel(model, config=None if method == "overflow" else PACE)


def main(method: str, device_type: str, backend: str, steps: str, result_file: str) -> None:
    device = torch.device(device_type)
    if device_type != "cpu":
        module = torch.get_device_module(device)
        module.set_device(distributed.get_node_local_rank() % module.device_count())
    distributed.init_process_group(backend)
    rank, num_ranks = distributed.get_rank(), distributed.get_world_size()

    torch.manual_seed(0)
    digits = data.load(DataConfig())
    batches = torch.randint(digits.num_train, (int(steps), BATCH_SIZE))[:, rank::num_ranks]
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 10)).to(device)
    wrapped, overflows = wrap(model, method), method == "overflow"
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003, fused=overflows or None)
    scaler = torch.amp.GradScaler(device_type, init_scale=1024, enabled=overflows)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, len(batches))

    began_at = time.monotonic()
    for step, batch in enumerate(batches):
        inputs, labels = digits.train_inputs[batch].to(device), digits.train_labels[batch].to(device)
        optimizer.zero_grad()
        with torch.autocast(device_type, torch.float16, enabled=overflows):
            loss = nn.functional.cross_entropy(wrapped(inputs), labels)
        factor = torch.inf if overflows and (rank, step) == (1, OVERFLOW_STEP) else 1.0
        scaler.scale(factor * loss).backward()  # type: ignore[no-untyped-call]
        distributed.all_reduce(loss.detach())  # as a script does for its log, so that collectives run beside rounds
        scaler.step(optimizer)
        scaler.update()
        loss.item()
        scheduler.step()
    distributed.destroy_process_group()  # takes the final average

    outputs = model(digits.test_inputs.to(device)).detach().cpu()
    result = {
        "loss": nn.functional.cross_entropy(outputs, digits.test_labels).item(),
        "accuracy": (outputs.argmax(dim=1) == digits.test_labels).float().mean().item(),
        "seconds": time.monotonic() - began_at,
        "rounds": wrapped.peer.rounds["averaged"] if isinstance(wrapped, ray_gossip.GossipDataParallel) else 0,
    }
    if rank == 0:
        Path(result_file).write_text(json.dumps(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
