"""Data sets, their shards, and batches that are built on the device.

It runs in the training process.

There is no DataLoader: a peer keeps its shard on its device as one tensor, and a batch is a few operations on it.

    dataset.py        `Dataset`: labelled samples in tensors
    digits.py  cifar10.py  tiny_imagenet.py  text.py     the built-in data sets
    node_cache.py     downloads and decodes a data set once per node
    shards.py         splits the training samples among peers
    augment.py        crops, flips, masks and normalises whole batches
    batches.py        endless batches from one shard

Nothing here touches a GPU before `Batches` is built.
"""

from __future__ import annotations

from importlib import import_module

from ray_gossip.config import DataConfig
from ray_gossip.config.factory import Factory, call_factory
from ray_gossip.data.augment import Augmentation, Normaliser, augmentation
from ray_gossip.data.batches import Batch, Batches, batches_of
from ray_gossip.data.dataset import IGNORED, Dataset, OnProgress, Scale, count_not_finite, describe_not_finite
from ray_gossip.data.shards import class_counts, deal
from ray_gossip.errors import DataError

__all__ = [
    "IGNORED",
    "Augmentation",
    "Batch",
    "Batches",
    "Dataset",
    "Normaliser",
    "OnProgress",
    "Scale",
    "augmentation",
    "batches_of",
    "class_counts",
    "count_not_finite",
    "deal",
    "describe_not_finite",
    "load",
]


def load(config: DataConfig, *, factory: Factory | None = None, on_progress: OnProgress | None = None) -> Dataset:
    """Loads the data set that `data.name` or `data.factory` names.

    The test split does not depend on the seed, so that runs are comparable. Waits at most `data.prepare_s` for another
    process of this node that is preparing the same data.

    Args:
        factory: takes precedence over the function that `data.factory` names.
        on_progress: called with the number of decoded images and their total, if images have to be decoded.

    Raises:
        DataError: data is missing or damaged. The message says what to fetch and where to put it.
        ConfigError: the factory cannot be imported, or does not return a Dataset.
    """
    if config.factory is not None:
        return _load_from_factory(config, config.factory, factory)
    # Imported only now, because importing torchvision takes longer than everything else.
    loader = import_module(f"ray_gossip.data.{config.name}")
    dataset: Dataset = loader.load(config, on_progress=on_progress)
    return dataset


def _load_from_factory(config: DataConfig, name: str, factory: Factory | None) -> Dataset:
    try:
        dataset: Dataset = call_factory("data.factory", name, factory, returns=Dataset, args=config.factory_args)
    except DataError as error:
        raise DataError(f"data.factory={name}: {error}") from error
    return dataset
