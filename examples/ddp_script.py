"""A DDP script in which one line has changed. Each machine is a peer; on a single machine, each process is.

torchrun --standalone --nproc-per-node=2 ddp_script.py
"""

import os

import torch
from sklearn.datasets import load_digits
from torch import distributed, nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import ray_gossip


def main():
    device = torch.device("cpu")
    if torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"]):  # a GPU for each process
        device = torch.device("cuda", distributed.get_node_local_rank())
        torch.cuda.set_device(device)
    distributed.init_process_group("nccl" if device.type == "cuda" else "gloo")

    pixels, digits = load_digits(return_X_y=True)
    dataset = TensorDataset(torch.tensor(pixels / 16, dtype=torch.float32), torch.tensor(digits))
    sampler = DistributedSampler(dataset)
    loader = DataLoader(dataset, batch_size=32, sampler=sampler)

    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)).to(device)
    model = ray_gossip.GossipDataParallel(model)  # was DistributedDataParallel
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for epoch in range(10):
        sampler.set_epoch(epoch)
        for inputs, labels in loader:
            loss = nn.functional.cross_entropy(model(inputs.to(device)), labels.to(device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
    distributed.destroy_process_group()  # takes the final average

    inputs, labels = dataset.tensors
    accuracy = (model.module(inputs.to(device)).argmax(1).cpu() == labels).float().mean()
    print(f"training accuracy {accuracy:.4f}")


if __name__ == "__main__":
    main()
