"""Splits the training samples into one shard per peer.

The shards are a pure function of the labels, the number of shards, the config and the seed, so every peer computes them
itself. When the number of peers changes, the data is resharded, so that every sample is still seen.
"""

from __future__ import annotations

from itertools import cycle, islice

import numpy as np
import torch
from torch import Tensor

from ray_gossip.config import DataConfig
from ray_gossip.errors import ConfigError


def deal(labels: Tensor, num_shards: int, *, config: DataConfig | None = None, seed: int) -> list[Tensor]:
    """Splits samples into shards as `data.shards` says.

    Args:
        labels: [num_samples, ...]. Sharding by class needs one class per sample, [num_samples] int64.

    Returns:
        Disjoint, non-empty int64 index tensors that together cover 0..num_samples-1.

    Raises:
        ConfigError: there are fewer samples than shards, or sharding by class does not suit the labels.
    """
    config, num_samples = config or DataConfig(), len(labels)
    if num_shards > num_samples:
        raise ConfigError(
            f"swarm.num_peers={num_shards} is above the {num_samples} training samples, "
            "so that some peers would get none; lower it"
        )
    if config.shards in ("dirichlet", "label_sorted") and (labels.dim() > 1 or labels.is_floating_point()):
        is_number = labels.is_floating_point()
        has = "the labels are numbers" if is_number else f"every sample has labels {list(labels.shape[1:])}"
        raise ConfigError(f"data.shards={config.shards} splits by class, but {has}: set data.shards=iid or by_size")
    order = torch.randperm(num_samples, generator=torch.Generator().manual_seed(seed), device="cpu")
    if config.shards == "dirichlet":
        return _dirichlet_shards(order, labels, num_shards, alpha=config.dirichlet_alpha, seed=seed)
    if config.shards == "by_size":
        sizes = np.fromiter(islice(cycle(config.shard_sizes), num_shards), dtype=np.float64)
        return _fill_empty_shards([*torch.split(order, _proportions_to_counts(sizes / sizes.sum(), num_samples))])
    if config.shards == "label_sorted":
        order = order[torch.from_numpy(np.argsort(labels.numpy()[order.numpy()], kind="stable"))]
        shards = order.tensor_split(num_shards)
        # Without shuffling, neighbours on a ring would have neighbouring classes for every seed.
        permutation = torch.randperm(num_shards, generator=torch.Generator().manual_seed(seed), device="cpu")
        return [shards[place] for place in permutation]
    return list(order.tensor_split(num_shards))


def class_counts(labels: Tensor, *, num_classes: int | None) -> tuple[int, ...]:
    """Counts the samples of each class in `labels`. Returns () for regression or several labels per sample."""
    if labels.dim() > 1 or num_classes is None:
        return ()
    return tuple(np.bincount(labels.numpy(), minlength=num_classes).tolist())


def _dirichlet_shards(order: Tensor, labels: Tensor, num_shards: int, *, alpha: float, seed: int) -> list[Tensor]:
    """Draws proportions for each class (Hsu et al., Measuring the Effects of Non-Identical Data Distribution, 2019)."""
    random = np.random.default_rng(seed)
    pieces: list[list[Tensor]] = [[] for _ in range(num_shards)]
    for label in np.unique(labels.numpy()):
        of_class = order[labels[order] == int(label)]
        proportions = random.dirichlet(np.full(num_shards, alpha))
        for piece, part in zip(
            pieces, torch.split(of_class, _proportions_to_counts(proportions, len(of_class))), strict=True
        ):
            piece.append(part)
    return _fill_empty_shards([torch.cat(piece) for piece in pieces])


def _proportions_to_counts(proportions: np.ndarray[tuple[int], np.dtype[np.float64]], total: int) -> list[int]:
    """Returns integers that add up to `total`, each within one of its proportion of it."""
    ends = np.rint(np.cumsum(proportions) * total).astype(int)
    ends[-1] = total  # the proportions may not add up to exactly 1
    return [int(size) for size in np.diff(ends, prepend=0)]


def _fill_empty_shards(shards: list[Tensor]) -> list[Tensor]:
    """Moves one sample from the largest shard into each empty one, so that every peer can train."""
    for index, shard in enumerate(shards):
        if not len(shard):
            largest = max(range(len(shards)), key=lambda other: len(shards[other]))
            shards[index], shards[largest] = shards[largest][:1], shards[largest][1:]
    return shards
