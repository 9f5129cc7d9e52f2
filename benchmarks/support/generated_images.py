"""A data set with the shapes of CIFAR-10 that needs no download."""

from __future__ import annotations

import torch

from ray_gossip import data

SCALE = data.Scale(mean=(0.4914, 0.4822, 0.4465), std=(0.2470, 0.2435, 0.2616))


def generate(num_train: int, num_test: int) -> data.Dataset:
    """Returns noise on a colour for each class, which crops and flips leave visible."""
    generator = torch.Generator().manual_seed(0)
    colours = torch.randint(128, (10, 3, 1, 1), dtype=torch.uint8, generator=generator)
    labels = torch.randint(10, (num_train + num_test,), generator=generator)
    images = colours[labels] + torch.randint(128, (len(labels), 3, 32, 32), dtype=torch.uint8, generator=generator)
    return data.Dataset(
        train_inputs=images[:num_train],
        train_labels=labels[:num_train],
        test_inputs=images[num_train:],
        test_labels=labels[num_train:],
        num_classes=10,
        scale=SCALE,
    )
