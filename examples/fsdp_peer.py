"""A model under `fully_shard` (FSDP2). It runs under torchrun, and as `train.loop` under a driver."""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

import ray_gossip


def build_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


def main(config):
    digits = load_digits()
    dataset = TensorDataset(torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target))
    model = build_model()
    for module in (model[0], model[2], model):
        fully_shard(module)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

    peer = ray_gossip.join(model, optimizer=optimizer)  # in every rank
    sampler = peer.sampler(dataset)
    for _ in sampler.epochs(config.get("epochs", 10)):
        for inputs, labels in DataLoader(dataset, batch_size=16, sampler=sampler):
            loss = nn.functional.cross_entropy(model(inputs.to(peer.device)), labels.to(peer.device))
            optimizer.zero_grad()
            loss.backward()
            peer.saw(len(labels))
            optimizer.step()
            peer.checkpoint()  # in every rank
            peer.report({"loss": loss})
    peer.leave()


if __name__ == "__main__":
    main({})
