"""CIFAR-10 in its published format (https://www.cs.toronto.edu/~kriz/cifar.html), read by torchvision."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import torch
from torchvision.datasets import CIFAR10
from torchvision.datasets.utils import check_integrity

from ray_gossip.config.data import DataConfig
from ray_gossip.data.dataset import Dataset, OnProgress, Scale
from ray_gossip.data.description import DataDescription
from ray_gossip.data.node_cache import data_root
from ray_gossip.errors import DataError

# over the 50,000 training images
_SCALE = Scale(mean=(0.4914, 0.4822, 0.4465), std=(0.2470, 0.2435, 0.2616))
_CLASS_NAMES = ("airplane", "automobile", "bird", "cat", "deer", "dog", "frog", "horse", "ship", "truck")


def load(config: DataConfig, *, on_progress: OnProgress | None = None) -> Dataset:
    """Loads the five training batches and the test batch, and verifies their checksums."""
    root = data_root(config)
    try:
        train, test = CIFAR10(str(root), train=True), CIFAR10(str(root), train=False)
    except Exception as error:  # RuntimeError for a missing or damaged file; unpickling can raise anything
        problem = _describe_bad_file(root) or f"cannot read {root / CIFAR10.base_folder}: {error}"
        fix = f"fetch {CIFAR10.url} and unpack it in data.root={root}, or set data.download=true"
        raise DataError(f"data.name=cifar10: {problem}; {fix}") from error
    return Dataset(
        train_inputs=_to_channels_first(train.data),
        train_labels=torch.tensor(train.targets),
        test_inputs=_to_channels_first(test.data),
        test_labels=torch.tensor(test.targets),
        num_classes=len(train.classes),
        class_names=tuple(train.classes),
        scale=_SCALE,
    )


def has_data(config: DataConfig) -> bool:
    """Returns whether all files are there and have their checksums."""
    return _describe_bad_file(data_root(config)) is None


def describe(config: DataConfig) -> DataDescription:
    """Returns the shape, scale and classes of CIFAR-10, without reading any file."""
    return DataDescription(in_shape=(3, 32, 32), num_outputs=len(_CLASS_NAMES), class_names=_CLASS_NAMES, scale=_SCALE)


def _to_channels_first(images: np.ndarray[tuple[int, ...], np.dtype[np.uint8]]) -> torch.Tensor:
    """[num_images, height, width, channels] -> [num_images, channels, height, width]: the layout of the files."""
    return torch.from_numpy(np.ascontiguousarray(images.transpose(0, 3, 1, 2)))


def _describe_bad_file(root: Path) -> str | None:
    """Names the first file that is missing or damaged, if there is one."""
    folder = root / CIFAR10.base_folder
    if not folder.is_dir():
        return f"there is no {folder}"
    meta = (CIFAR10.meta["filename"], CIFAR10.meta["md5"])
    for name, md5 in (*CIFAR10.train_list, *CIFAR10.test_list, meta):
        if not (folder / name).is_file():
            return f"{folder / name} is missing"
        if not os.access(folder / name, os.R_OK):
            return f"{folder / name} is not readable"
        if not check_integrity(str(folder / name), md5):
            return f"{folder / name} is damaged, its checksum is wrong"
    return None
