"""Splits the training samples into one shard per peer.

The shards are a pure function of the labels, the number of shards, the config and the seed, so every peer computes them
itself. When the number of peers changes, the data is resharded, so that every sample is still seen.
"""

from __future__ import annotations

import math
from itertools import cycle, islice

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.config.data import DataConfig
from ray_gossip.errors import ConfigError

_MAX_SHARDS_IN_BLOCK = 10  # among more, nearly every draw would have a shard that is too small
_MAX_DRAWS = 200  # of a block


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
        return _fill_small_shards([*torch.split(order, _proportions_to_counts(sizes / sizes.sum(), num_samples))])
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
    """Draws proportions for each class (Hsu et al., Measuring the Effects of Non-Identical Data Distribution, 2019).

    Each shard has at least half the mean size, by the rule of Vogels et al. (epfml/relaysgd).

    Each block of shards splits its own part of the samples, and draws again until none is too small. With a tiny alpha
    and few classes that would never end, so after `_MAX_DRAWS` the largest shards fill up the small ones.
    """
    random = np.random.default_rng(seed)
    min_size = math.ceil(len(order) / num_shards / 2)
    equal_shards = order.tensor_split(num_shards)

    shards = []
    for block in np.array_split(np.arange(num_shards), math.ceil(num_shards / _MAX_SHARDS_IN_BLOCK)):
        classes = _split_by_class(torch.cat([equal_shards[index] for index in block]), labels)
        class_sizes = [len(each) for each in classes]
        for _ in range(_MAX_DRAWS):
            counts = _draw_capped_counts(class_sizes, len(block), alpha=alpha, random=random)
            if counts.sum(axis=0).min() >= min_size:
                break
        shards += _fill_small_shards(_deal_classes(classes, counts.tolist()), min_size=min_size)
    return shards


def _draw_capped_counts(
    class_sizes: list[int], num_shards: int, *, alpha: float, random: np.random.Generator
) -> NDArray[np.int64]:
    """Returns counts [num_classes, num_shards]. A shard that has reached the mean size gets no further class."""
    counts = np.zeros((len(class_sizes), num_shards), np.int64)
    room = np.full(num_shards, sum(class_sizes) / num_shards)
    for of_class, size in zip(counts, class_sizes, strict=True):
        has_room = room > 0
        of_class[has_room] = _proportions_to_counts(random.dirichlet(np.full(has_room.sum(), alpha)), size)
        room -= of_class
    return counts


def _split_by_class(samples: Tensor, labels: Tensor) -> list[Tensor]:
    of_samples = labels[samples]
    return [samples[of_samples == int(label)] for label in np.unique(of_samples.numpy())]


def _deal_classes(classes: list[Tensor], counts: list[list[int]]) -> list[Tensor]:
    """Returns the shards, given how many samples of each class each gets: [num_classes][num_shards]."""
    pieces = [torch.split(samples, sizes) for samples, sizes in zip(classes, counts, strict=True)]
    return [torch.cat(of_shard) for of_shard in zip(*pieces, strict=True)]


def _proportions_to_counts(proportions: np.ndarray[tuple[int], np.dtype[np.float64]], total: int) -> list[int]:
    """Returns integers that add up to `total`, each within one of its proportion of it."""
    ends = np.rint(np.cumsum(proportions) * total).astype(int)
    ends[-1] = total  # the proportions may not add up to exactly 1
    return [int(size) for size in np.diff(ends, prepend=0)]


def _fill_small_shards(shards: list[Tensor], *, min_size: int = 1) -> list[Tensor]:
    """Moves samples from the largest shards into those below `min_size`, which must not exceed the mean size."""
    for index in range(len(shards)):
        while len(shards[index]) < min_size:
            largest = max(range(len(shards)), key=lambda other: len(shards[other]))
            num_moved = min(min_size - len(shards[index]), len(shards[largest]) - min_size)
            shards[index] = torch.cat([shards[index], shards[largest][:num_moved]])
            shards[largest] = shards[largest][num_moved:]
    return shards
