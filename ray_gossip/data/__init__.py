"""Data sets, their shards, and batches that are built on the device.

It runs in the training process.

There is no DataLoader: a peer keeps its shard on its device as one tensor, and a batch is a few operations on it.
Images that must be decoded or resized stay on the host, where threads prepare the next batches.

    dataset.py        `Dataset`: labelled samples in tensors
    digits.py  cifar10.py  tiny_imagenet.py  folder.py  text.py     the built-in data sets
    node_cache.py     downloads and decodes a data set once per node
    shards.py         splits the training samples among peers
    augment.py        crops, flips, masks and normalises whole batches
    images.py         decodes and resizes single images on the host
    host_augment.py   augments those
    mixup.py          mixup and CutMix
    description.py    what a saved model must know of its data
    batches.py        endless batches from one shard

Nothing here touches a GPU before `Batches` is built.
"""

from __future__ import annotations

from dataclasses import replace
from importlib import import_module

import torch

from ray_gossip.config import DataConfig
from ray_gossip.config.factory import Factory, call_factory, import_callable, signature_or_none
from ray_gossip.data.augment import Augmentation, Normaliser, augmentation
from ray_gossip.data.batches import Batch, Batches, batches_of
from ray_gossip.data.dataset import IGNORED, Dataset, OnProgress, Scale, count_not_finite, describe_not_finite
from ray_gossip.data.images import TensorImages
from ray_gossip.data.shards import class_counts, deal
from ray_gossip.errors import ConfigError, DataError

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
        dataset = _load_from_factory(config, config.factory, factory)
    else:  # imported only now, because importing torchvision takes longer than everything else
        dataset = import_module(f"ray_gossip.data.{config.name}").load(config, on_progress=on_progress)
    return _keep_images_on_host_if_needed(dataset, config) if dataset.images is None else dataset


def _load_from_factory(config: DataConfig, name: str, factory: Factory | None) -> Dataset:
    factory = factory or import_callable("data.factory", name)
    args = config.factory_args(signature_or_none(factory))
    try:
        dataset: Dataset = call_factory("data.factory", name, factory, returns=Dataset, args=args)
    except DataError as error:
        raise DataError(f"data.factory={name}: {error}") from error
    notices = []
    if config.root is not None and "root" not in args:
        notices.append(f"data.root={config.root} is skipped: data.factory={name} has no parameter root")
    if config.augment == "auto" and dataset.has_images:
        notices.append("the images of data.factory get no random crops or flips: set data.augment to standard or none")
    return replace(dataset, notices=(*dataset.notices, *notices)) if notices else dataset


def _keep_images_on_host_if_needed(dataset: Dataset, config: DataConfig) -> Dataset:
    """Returns the data set with `images` if a setting treats each image by itself."""
    size = dataset.in_shape[1:] if config.image_size is None else (config.image_size, config.image_size)
    needs_host = {
        "image_size": size != dataset.in_shape[1:],
        "eval_crop": config.eval_crop < 1,
        "augment": config.augment == "resized_crop",
        "auto_augment": config.auto_augment != "none",
    }
    if (key := next(filter(needs_host.get, needs_host), None)) is None:
        return dataset
    train, test = dataset.train_inputs, dataset.test_inputs
    if dataset.scale is None or train.dtype != torch.uint8 or dataset.in_shape[0] not in (1, 3):
        raise ConfigError(
            f"data.{key}={getattr(config, key)} is for grey or RGB images in uint8 with a scale, but samples are "
            f"{list(dataset.in_shape)} {train.dtype}: leave it out"
        )
    if len(dataset.label_shape) > 1:
        raise ConfigError(f"data.{key} moves pixels, but not their labels {list(dataset.label_shape)}: leave it out")
    shape = (dataset.in_shape[0], *size)
    images = TensorImages(train, test, shape, eval_crop=config.eval_crop, digest=dataset.digest())
    numbers = torch.arange(len(train) + len(test), device="cpu")
    return replace(dataset, train_inputs=numbers[: len(train)], test_inputs=numbers[len(train) :], images=images)
