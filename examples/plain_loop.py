"""A plain PyTorch loop as a peer, without Ray. The peers share each epoch, so a fast one takes more batches.

python plain_loop.py            # prints its address, and waits for the second peer
python plain_loop.py ADDRESS    # in another shell
"""

import sys

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

import ray_gossip


def main():
    torch.set_num_threads(1)  # the two peers would compete for the cores of one machine
    pixels, digits = load_digits(return_X_y=True)
    dataset = TensorDataset(torch.tensor(pixels / 16, dtype=torch.float32), torch.tensor(digits))
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

    peer = ray_gossip.join(model, optimizer=optimizer, initial_peers=sys.argv[1:], founders=2)
    model.to(peer.device)
    loader = peer.loader(dataset, batch_size=32, device=peer.device)
    for _ in loader.epochs(10):
        for inputs, labels in loader:
            loss = nn.functional.cross_entropy(model(inputs), labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()  # also averages with the other peer
    peer.leave()  # takes the final average

    inputs, labels = dataset.tensors
    accuracy = (model(inputs.to(peer.device)).argmax(1).cpu() == labels).float().mean()
    print(f"training accuracy {accuracy:.4f}")


if __name__ == "__main__":
    main()
