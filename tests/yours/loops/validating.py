"""A loop with DataLoader workers whose validation takes longer than any stop allows."""

import time
from pathlib import Path

import torch
from torch import distributed, nn

import ray_gossip


def train_loop(config):
    model = nn.Linear(4, 1)
    wrapped = nn.parallel.DistributedDataParallel(model) if distributed.is_initialized() else model
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    peer = ray_gossip.join(wrapped, optimizer=optimizer)
    for batch in peer.loader(torch.randn(100_000, 4), batch_size=4, num_workers=1).steps(100_000):
        optimizer.zero_grad()
        time.sleep(0.2)
        wrapped(batch).square().mean().backward()
        optimizer.step()
        peer.checkpoint()
        if peer.local_step == 10:
            validate(model, peer, config)


def validate(model, peer, config):
    model.eval()
    if peer.peer_index == 1:  # as libraries swap in an EMA
        for parameter in model.parameters():
            parameter.data.zero_()

    Path(config["folder"], f"ready-{peer.peer_index}").touch()
    for batch in torch.randn(10_000, 4):
        model(batch)
        time.sleep(0.1)
