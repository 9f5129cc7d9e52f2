"""What the host spends on a batch of `tiny_imagenet.yaml`, in a process that has the stand-in for CUDA."""

from __future__ import annotations

import statistics
import time
from pathlib import Path
from typing import NamedTuple

import torch

from ray_gossip import data
from ray_gossip.config.loading import load
from ray_gossip.data.dataset import IMAGENET_SCALE

from . import cuda_runtime

_CONFIG = Path(__file__).parents[2] / "configs" / "tiny_imagenet.yaml"
_NUM_IMAGES = 1000


class BatchCost(NamedTuple):
    cpu_ms: float
    kernels: float
    waits: float
    bytes_to_device: float


def measure_batches(*overrides: str, num_batches: int = 300) -> BatchCost:
    """Includes drawing the crops for each step's samples, as with shared work."""
    keys = load(_CONFIG, overrides=overrides).data.model_copy(update={"factory": "random:images"})
    dataset = data.load(keys, factory=_random_images)
    device = torch.device("cuda:0")
    batches = data.batches_of(
        dataset, torch.arange(_NUM_IMAGES), keys, seed=0, device=device, layout=torch.channels_last
    )
    next(batches)

    before, times_s = cuda_runtime.read_counts(), []
    for samples in torch.randint(_NUM_IMAGES, (num_batches, keys.batch_size)).tolist():
        began = time.process_time()
        batches.set_next_samples(samples)
        next(batches)
        times_s.append(time.process_time() - began)
    counts = cuda_runtime.read_counts().since(before)
    totals = counts.kernels, counts.waits, counts.bytes_to_device
    return BatchCost(1000 * statistics.median(times_s), *(each / num_batches for each in totals))


def _random_images() -> data.Dataset:
    images = torch.randint(256, (_NUM_IMAGES, 3, 64, 64), dtype=torch.uint8)
    labels = torch.arange(_NUM_IMAGES) % 200
    return data.Dataset(
        train_inputs=images,
        train_labels=labels,
        test_inputs=images,
        test_labels=labels,
        num_classes=200,
        scale=IMAGENET_SCALE,
    )
