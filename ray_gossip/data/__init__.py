"""Data sets, their shards, and batches that are built on the device.

It runs in the training process.

There is no DataLoader: a peer keeps its shard on its device as one tensor, and a batch is a few operations on it.
Images that must be decoded or resized stay on the host, where the workers of `images/` prepare the next batches.

    dataset.py        `Dataset`: labelled samples in tensors
    NAME.py           each source of `config/data_sources.py`
    archives.py       downloads and unpacks a data set once per node
    node_cache.py     decodes a data set once per node
    shards.py         splits the training samples among peers
    augment.py        crops, flips, masks and normalises whole batches
    resized_crops.py  takes random resized crops of whole batches
    images.py         the images that stay on the host
    host_augment.py   reads batches of those ahead
    mixup.py          mixup and CutMix
    description.py    what a saved model must know of its data
    batches.py        endless batches from one shard

Nothing here touches a GPU before `Batches` is built.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from importlib import import_module
from types import ModuleType

import torch

from ray_gossip.config.data import DataConfig
from ray_gossip.config.factory import Factory, call_factory, import_callable, signature_or_none
from ray_gossip.data.archives import download_archive
from ray_gossip.data.augment import Normaliser, augmentation
from ray_gossip.data.batches import Batch, Batches, batches_of
from ray_gossip.data.dataset import IGNORED, Dataset, OnProgress, Scale, count_not_finite, describe_not_finite
from ray_gossip.data.images import TensorImages, describe_cropping
from ray_gossip.data.shards import class_counts, deal
from ray_gossip.errors import ConfigError, DataError
from ray_gossip.images.transforms import Augmentation
from ray_gossip.text import format_count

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
    "download_if_missing",
    "load",
]

_MAX_DEVICE_BYTES = 2 * 10**9  # of images that get their resized crops on the device; Tiny ImageNet has 1.2 GB


def load(config: DataConfig, *, factory: Factory | None = None, on_progress: OnProgress | None = None) -> Dataset:
    """Loads the data set that `data.name` or `data.factory` names.

    The splits do not depend on the seed, so that runs are comparable. Waits at most `data.prepare_s` for another
    process of this node that is decoding the same data, and for as long as a download advances.

    Args:
        factory: takes precedence over the function that `data.factory` names.
        on_progress: called with the number of decoded images and their total, if images have to be decoded.

    Raises:
        DataError: data is missing or damaged. The message says what to fetch and where to put it.
        ConfigError: the factory cannot be imported, or does not return a Dataset.
    """
    if config.factory is not None:
        dataset = _load_from_factory(config, config.factory, factory)
    else:
        download_if_missing(config)
        dataset = import_source(config).load(config, on_progress=on_progress)
    dataset = _with_configured_scale(dataset, config)
    dataset = _keep_images_on_host_if_needed(dataset, config) if dataset.images is None else dataset
    return dataset if config.holdout is None else _hold_out(dataset, config)


def download_if_missing(config: DataConfig, *, show: Callable[[str], None] = lambda _: None) -> None:
    """Downloads the data set if `data.download` allows that. `load` does it too, but shows no lines of progress."""
    if config.download and config.is_downloadable:
        download_archive(config, has_data=lambda: import_source(config).has_data(config), show=show)


def import_source(config: DataConfig) -> ModuleType:
    """Returns the module of a built-in source. It is imported only now, because torchvision takes seconds."""
    return import_module(f"ray_gossip.data.{config.name}")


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


def _hold_out(dataset: Dataset, config: DataConfig) -> Dataset:
    """Marks the validation samples. It copies no inputs, because they may be mapped from a huge file."""
    num_held_out = config.count_held_out(dataset.num_train)
    order = torch.randperm(dataset.num_train, generator=torch.Generator().manual_seed(0), device="cpu")

    # Each class keeps one sample to train on. Evenly spaced places among the others then hit all classes alike.
    has_classes = dataset.num_classes is not None and not dataset.label_shape
    classes, by_class = (dataset.train_labels[order] if has_classes else torch.zeros_like(order)).sort(stable=True)
    candidates = order[by_class][1:][classes[1:] == classes[:-1]]
    if num_held_out > len(candidates):
        lacking = "a class" if has_classes else "the run"
        raise ConfigError(f"data.holdout={config.holdout:g} leaves {lacking} no sample to train on: lower it")
    num_classes = len(order) - len(candidates)
    if num_held_out < num_classes <= len(candidates):
        raise ConfigError(f"data.holdout={config.holdout:g} takes fewer samples than there are classes: raise it")

    places = (2 * torch.arange(num_held_out, device="cpu") + 1) * len(candidates) // (2 * num_held_out)
    notice = f"data.holdout takes {num_held_out:,} of the {dataset.num_train:,} training samples for validation"
    return replace(dataset, held_out=candidates[places], notices=(*dataset.notices, notice))


def _with_configured_scale(dataset: Dataset, config: DataConfig) -> Dataset:
    if config.mean is None or config.std is None:
        return dataset
    if dataset.scale is None and not (dataset.has_images and dataset.train_inputs.dtype == torch.uint8):
        raise ConfigError(
            f"data.mean and data.std are for images in uint8, but samples are {list(dataset.in_shape)} "
            f"{dataset.train_inputs.dtype}: leave them out"
        )
    num_channels = dataset.in_shape[0]

    def for_each_channel(key: str, values: tuple[float, ...]) -> tuple[float, ...]:
        if len(values) not in (1, num_channels):
            channels = format_count(num_channels, "channel")
            raise ConfigError(f"data.{key}={list(values)}: the images have {channels}; give one value for each")
        return values * (num_channels // len(values))

    scale = Scale(mean=for_each_channel("mean", config.mean), std=for_each_channel("std", config.std))
    return replace(dataset, scale=scale)


def _keep_images_on_host_if_needed(dataset: Dataset, config: DataConfig) -> Dataset:
    """Returns the data set with `images` if a setting treats each image by itself."""
    size = dataset.in_shape[1:] if config.image_size is None else (config.image_size, config.image_size)
    moves_pixels = {
        "image_size": size != dataset.in_shape[1:],
        "eval_crop": config.eval_crop < 1,
        "augment": config.augment == "resized_crop",
        "auto_augment": config.auto_augment != "none",
    }
    keys = [key for key, is_set in moves_pixels.items() if is_set]
    if not keys:
        return dataset

    key = keys[0]
    train, test = dataset.train_inputs, dataset.test_inputs
    if dataset.scale is None or train.dtype != torch.uint8 or dataset.in_shape[0] not in (1, 3):
        raise ConfigError(
            f"data.{key}={getattr(config, key)} is for grey or RGB images in uint8 with a scale, but samples are "
            f"{list(dataset.in_shape)} {train.dtype}: leave it out"
        )
    if len(dataset.label_shape) > 1:
        raise ConfigError(f"data.{key} moves pixels, but not their labels {list(dataset.label_shape)}: leave it out")
    if keys == ["augment"] and train.nbytes <= _MAX_DEVICE_BYTES:
        return dataset

    images = TensorImages(train, test, (dataset.in_shape[0], *size), config, digest=dataset.digest())
    numbers = torch.arange(len(train) + len(test), device="cpu")
    notices = describe_cropping([dataset.in_shape[1:]], config) if config.image_size else []
    return replace(
        dataset,
        train_inputs=numbers[: len(train)],
        test_inputs=numbers[len(train) :],
        images=images,
        notices=(*dataset.notices, *notices),
    )
