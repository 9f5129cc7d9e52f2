"""A DistributedDataParallel script as one peer. It runs under torchrun, and as `train.loop` under a driver."""

import sys

import torch
from sklearn.datasets import load_digits
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, TensorDataset

import ray_gossip


def train(**options):
    digits = load_digits()
    dataset = TensorDataset(torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target))
    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    model = DistributedDataParallel(nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)).to(device))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

    peer = ray_gossip.join(model, optimizer=optimizer, **options)  # in every rank
    sampler = peer.sampler(dataset)  # this rank's share of this peer's share
    for epoch in sampler.epochs(10):
        for inputs, labels in DataLoader(dataset, batch_size=16, sampler=sampler):
            loss = nn.functional.cross_entropy(model(inputs.to(device)), labels.to(device))
            optimizer.zero_grad()
            loss.backward()
            peer.saw(len(labels))
            optimizer.step()
            peer.checkpoint()
        peer.report({"loss": loss.item(), "epoch": epoch})
    outcome = peer.leave()

    inputs, labels = dataset.tensors
    accuracy = (model.module(inputs.to(device)).argmax(1).cpu() == labels).float().mean()
    print(f"rank {distributed.get_rank()} of peer {peer.rank}: {outcome}, accuracy {accuracy:.6f}")


def main():
    """For a driver, which has created the process group and chosen the GPU."""
    train()


if __name__ == "__main__":
    distributed.init_process_group()
    if torch.cuda.is_available():
        torch.cuda.set_device(distributed.get_node_local_rank())
    train(initial_peers=sys.argv[1:], founders=2)
    distributed.destroy_process_group()
