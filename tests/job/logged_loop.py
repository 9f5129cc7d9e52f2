"""A loop on the digits that writes down each of its steps. It is slow until the file `hurry` exists."""

import itertools
import json
import os
import time
from pathlib import Path

import torch
from sklearn.datasets import load_digits
from torch.utils.data import TensorDataset

import ray_gossip

NUM_SAMPLES, NUM_EPOCHS = 1500, 30


def train(config):
    folder = Path(config["folder"])
    pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
    pixels = pixels.float() / 16
    torch.manual_seed(0)
    model = torch.nn.Linear(64, 10)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
    with ray_gossip.join(model, optimizer=optimizer) as peer, (folder / f"{os.getpid()}.steps").open("w") as log:
        loader = peer.loader(TensorDataset(torch.arange(NUM_SAMPLES)), batch_size=10, shuffle=True)
        counts = itertools.count()
        for _ in loader.epochs(NUM_EPOCHS):
            for (batch,) in loader:
                optimizer.zero_grad()
                torch.nn.functional.cross_entropy(model(pixels[batch]), labels[batch]).backward()
                optimizer.step()
                peer.checkpoint()
                print(json.dumps([time.time(), batch.tolist()]), file=log, flush=True)
                print(f"count {next(counts)}")
                time.sleep(0 if (folder / "hurry").exists() else 0.15)
        print(f"counted {next(counts)}")


def held_out_accuracy(model_file):
    pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
    scores = torch.nn.functional.linear(pixels.float() / 16, **torch.load(model_file, weights_only=True))
    return (scores.argmax(1) == labels)[NUM_SAMPLES:].float().mean().item()
