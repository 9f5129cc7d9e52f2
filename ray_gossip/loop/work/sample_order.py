"""The order of the samples in each epoch. Every peer computes any part of it from the seed."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from ray_gossip.checkpoints.position import EpochLayout
from ray_gossip.errors import UserError, first_line

_MAX_TABLE_SAMPLES = 2**20  # up to this, the whole order is drawn at once: 8 MB
_NUM_ROUNDS = 6


def cumulate_weights(weights: Any, num_samples: int) -> NDArray[np.float64]:
    """Returns the distribution function of a weighted draw. Raises UserError unless each sample has a weight."""
    fix = f"give {num_samples:,} finite numbers, one for each sample, none negative and not all 0"
    try:
        values = torch.as_tensor(weights, dtype=torch.float64, device="cpu").detach()
    except (ValueError, TypeError, RuntimeError) as error:
        raise UserError(f"peer.loader(weights=...): {first_line(error)}; {fix}") from error
    if values.shape != (num_samples,) or values.min() < 0 or not 0 < values.sum() < torch.inf:
        raise UserError(f"peer.loader(weights=...): {fix}")
    sums = values.cumsum(0)
    return (sums / sums[-1]).numpy()


def sample_indices(
    layout: EpochLayout, start: int, stop: int, cumulative_weights: NDArray[np.float64] | None = None
) -> list[int]:
    """Returns the indices into the data set of the samples between two places on the line, within one epoch.

    An epoch that is longer than the data set ends with its own first samples, as in `DistributedSampler`. With weights,
    each place is an independent draw, as in `WeightedRandomSampler`.
    """
    epoch, first = divmod(start, layout.epoch_size)
    places = np.arange(first, first + stop - start) % layout.num_samples
    if cumulative_weights is not None:
        generator = np.random.Generator(np.random.PCG64(_epoch_seeds(layout, epoch)).advance(first))
        indices = np.searchsorted(cumulative_weights, generator.random(len(places)), side="right")
    elif not layout.shuffle:
        indices = places
    elif layout.num_samples <= _MAX_TABLE_SAMPLES or not layout.block_size:  # a stored run keeps its order
        indices = _order_tables(layout)(epoch)[places]
    else:
        indices = _permute(places, layout.num_samples, _epoch_seeds(layout, epoch))
    return list(indices.tolist())


def _epoch_seeds(layout: EpochLayout, epoch: int) -> np.random.SeedSequence:
    """Returns the seeds of an epoch. Order 0 adds nothing to them, so older checkpoints keep their order of samples."""
    return np.random.SeedSequence([layout.seed, epoch], spawn_key=[layout.order] if layout.order else [])


@lru_cache(maxsize=8)  # loaders that a loop reads side by side
def _order_tables(layout: EpochLayout) -> Callable[[int], NDArray[np.int64]]:
    @lru_cache(maxsize=2)  # the current epoch, and an earlier one that a lost peer left unfinished
    def order_table(epoch: int) -> NDArray[np.int64]:
        generator = torch.Generator("cpu").manual_seed(int(_epoch_seeds(layout, epoch).generate_state(1)[0]))
        return torch.randperm(layout.num_samples, generator=generator, device="cpu").numpy()  # for any default device

    return order_table


def _permute(places: NDArray[np.int64], num_samples: int, seeds: np.random.SeedSequence) -> NDArray[np.int64]:
    """Applies a random permutation without storing it.

    A Feistel network permutes the numbers below a power of four, and is applied again to each result that is too large
    (Black and Rogaway, Ciphers with arbitrary finite domains, 2002).
    """
    keys = seeds.generate_state(_NUM_ROUNDS, np.uint64)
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
