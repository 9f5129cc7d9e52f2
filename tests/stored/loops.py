"""The loops of the archives: `epochs` has a sampler, and `batches` a loader. Both list their samples."""

from pathlib import Path

import torch
from torch.utils.data import DataLoader, TensorDataset

import ray_gossip

NUM_SAMPLES = 1600
NUM_EPOCHS = 4


def join():
    torch.manual_seed(0)
    inputs = torch.randn(NUM_SAMPLES, 8)
    dataset = TensorDataset(inputs, (inputs.sum(1) > 0).long(), torch.arange(NUM_SAMPLES))
    model = torch.nn.Linear(8, 2)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    return ray_gossip.join(model, optimizer=optimizer), optimizer, dataset


def train_epoch(peer, optimizer, batches, *, epoch, folder):
    with Path(folder, f"seen-{peer.peer_index}.txt").open("a", buffering=1) as seen:
        for inputs, labels, indices in batches:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(peer.model(inputs), labels).backward()
            peer.saw(len(inputs))
            optimizer.step()
            seen.writelines(f"{epoch} {index}\n" for index in indices.tolist())
            peer.checkpoint()


def epochs(config):
    peer, optimizer, dataset = join()
    sampler = peer.sampler(dataset)
    for epoch in sampler.epochs(NUM_EPOCHS):
        train_epoch(peer, optimizer, DataLoader(dataset, 8, sampler=sampler), epoch=epoch, folder=config["log"])


def batches(config):
    peer, optimizer, dataset = join()
    loader = peer.loader(dataset, batch_size=8)
    peer.follow_progress(torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=400))
    for epoch in loader.epochs(NUM_EPOCHS):
        train_epoch(peer, optimizer, loader, epoch=epoch, folder=config["log"])
