"""A training loop to adapt. Every peer runs `train_loop`, and ray_gossip averages their models in the background.

ray-gossip train config.yaml                                          # on this machine
ray-gossip train config.yaml swarm.num_peers=8 swarm.gpus_per_peer=1  # a GPU for each peer
"""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

import ray_gossip


def load_data():
    """Returns the training and test sets: scikit-learn's handwritten digits. Replace them with your data."""
    pixels, digits = load_digits(return_X_y=True)
    images = torch.tensor(pixels, dtype=torch.float32).view(-1, 1, 8, 8) / 16
    labels = torch.tensor(digits)
    is_test = torch.arange(len(labels)) % 5 == 0
    return TensorDataset(images[~is_test], labels[~is_test]), TensorDataset(images[is_test], labels[is_test])


def make_model():
    """Returns a small CNN. Replace it with your model."""
    return nn.Sequential(
        nn.Conv2d(1, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(512, 64), nn.ReLU(),
        nn.Linear(64, 10),
    )  # fmt: skip


def train_loop(config):
    """Trains one peer. `config` is train.loop_args from config.yaml."""
    training, test = load_data()
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=config["lr"], momentum=0.9)

    peer = ray_gossip.join(model, optimizer=optimizer)  # from here on, optimizer steps trigger averaging
    model.to(peer.device)
    loader = peer.loader(training, batch_size=config["batch_size"])  # gives each batch of an epoch to one peer

    for epoch in loader.epochs(config["epochs"]):
        model.train()
        for inputs, labels in loader:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(inputs.to(peer.device)), labels.to(peer.device))
            loss.backward()
            optimizer.step()
            peer.checkpoint()  # saves only when a checkpoint is due; --resume continues from it
        peer.report({"loss": loss, "accuracy": accuracy(model, test, peer.device), "epoch": epoch})


@torch.no_grad()
def accuracy(model, test, device):
    model.eval()
    inputs, labels = test.tensors
    return (model(inputs.to(device)).argmax(dim=1).cpu() == labels).float().mean()
