"""The order of the samples in each epoch. Every peer computes any part of it from the seed."""

from __future__ import annotations

from functools import lru_cache

import numpy as np
import torch
from numpy.typing import NDArray

from ray_gossip.checkpoints.position import EpochLayout

_MAX_TABLE_SAMPLES = 2**20  # up to this, the whole order is drawn at once: 8 MB
_NUM_ROUNDS = 6


def sample_indices(layout: EpochLayout, start: int, stop: int) -> list[int]:
    """Returns the indices into the data set of the samples between two places on the line, within one epoch.

    An epoch that is longer than the data set ends with its own first samples, as in `DistributedSampler`.
    """
    epoch, first = divmod(start, layout.epoch_size)
    places = np.arange(first, first + stop - start) % layout.num_samples
    if not layout.shuffle:
        indices = places
    elif layout.num_samples <= _MAX_TABLE_SAMPLES or not layout.block_size:  # a stored run keeps its order
        indices = _order_table(layout.num_samples, layout.seed, epoch)[places]
    else:
        indices = _permute(places, layout.num_samples, layout.seed, epoch)
    return list(indices.tolist())


@lru_cache(maxsize=2)  # the current epoch, and an earlier one that a lost peer left unfinished
def _order_table(num_samples: int, seed: int, epoch: int) -> NDArray[np.int64]:
    generator = torch.Generator("cpu").manual_seed(int(np.random.SeedSequence([seed, epoch]).generate_state(1)[0]))
    return torch.randperm(num_samples, generator=generator, device="cpu").numpy()  # whatever the default device is


def _permute(places: NDArray[np.int64], num_samples: int, seed: int, epoch: int) -> NDArray[np.int64]:
    """Applies a random permutation without storing it.

    A Feistel network permutes the numbers below a power of four, and is applied again to each result that is too large
    (Black and Rogaway, Ciphers with arbitrary finite domains, 2002).
    """
    keys = np.random.SeedSequence([seed, epoch]).generate_state(_NUM_ROUNDS, np.uint64)
    half = np.uint64(((num_samples - 1).bit_length() + 1) // 2)
    mask = np.uint64(2 ** int(half) - 1)
    values = places.astype(np.uint64)
    pending = np.arange(len(values))
    while len(pending):
        left, right = values[pending] >> half, values[pending] & mask
        for key in keys:
            mixed = (right + key) * np.uint64(0x9E3779B97F4A7C15)
            mixed = (mixed ^ mixed >> np.uint64(32)) * np.uint64(0xD6E8FEB86659FD93)
            left, right = right, left ^ mixed >> (np.uint64(64) - half)
        values[pending] = left << half | right
        pending = pending[values[pending] >= num_samples]
    return values.astype(np.int64)
