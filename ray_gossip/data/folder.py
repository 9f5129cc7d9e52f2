"""A folder of images for each class (`data.name=folder`). Loading lists the files, and training decodes them."""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Sequence
from itertools import islice
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.config import DataConfig
from ray_gossip.config.data import FOLDER_IMAGE_SIZE
from ray_gossip.data.dataset import IMAGENET_SCALE, Dataset, OnProgress
from ray_gossip.data.images import FileImages, FileList
from ray_gossip.data.node_cache import data_root
from ray_gossip.errors import DataError
from ray_gossip.system.image_folders import find_class_folders, normalize_name, report_unreadable_folder, walk_images
from ray_gossip.text import format_count

MAX_IMAGES = 20_000_000  # ImageNet-21k has 14 million
_MAX_LISTED = 10
_DIGEST_FILES = 256  # peers compare the first bytes of this many files, and the names and sizes of all
_DIGEST_BYTES = 2**16

_Numbers = NDArray[np.int64]


def load(config: DataConfig, *, on_progress: OnProgress | None = None) -> Dataset:
    root = data_root(config)
    folders, listing = find_class_folders(root), _Listing()
    with report_unreadable_folder():
        train = [listing.add_class(name, folder) for name, folder in folders.train.items()]
        test = [listing.add_class(name, folders.test.get(name)) for name in folders.train]
    notices = [*folders.notices, *listing.describe_other_files()]
    if not folders.test:
        train, test = _hold_out(train, listing.files, config.val_share)
        if not (num_test := sum(map(len, test))):
            raise DataError(f"data.root={root} has one image in each class, so none is left to test on: add more")
        notices.append(
            f"data.root={root} has no val/ with classes, so the run holds out {num_test:,} of {len(listing.files):,} "
            f"images as the test split (data.val_share={config.val_share:g}), the same in every run"
        )
    counts = [f"{name} ({len(each):,})" for name, each in zip(folders.train, train, strict=True)]
    notices.append(f"{len(counts):,} classes, with their training images: {_list_some(counts)}")
    if untested := [name for name, each in zip(folders.train, test, strict=True) if not len(each)]:
        notices.append(f"the accuracy leaves out the classes that have no test image: {_list_some(untested)}")
    images = FileImages(
        listing.files,
        config.image_size or FOLDER_IMAGE_SIZE,
        cache_bytes=1e6 * config.cache_mb,
        eval_crop=config.eval_crop,
        digest=listing.digest(),
    )
    return Dataset(
        train_inputs=torch.from_numpy(np.concatenate(train)),
        train_labels=_labels_of(train),
        test_inputs=torch.from_numpy(np.concatenate(test)),
        test_labels=_labels_of(test),
        num_classes=len(train),
        class_names=tuple(folders.train),
        scale=IMAGENET_SCALE,
        images=images,
        notices=tuple(notices),
    )


class _Listing:
    """Numbers the images of one class after the other, in the same order on every node."""

    def __init__(self) -> None:
        self.files = FileList()
        self._digest = hashlib.blake2b(digest_size=8)
        self._num_others = 0
        self._first_other = ""

    def add_class(self, name: str, folder: Path | None) -> _Numbers:
        if folder is None:
            return np.empty(0, np.int64)
        prefix = f"{folder}{os.sep}"
        entries = islice(walk_images(folder, self._count_other_file), MAX_IMAGES + 1 - len(self.files))
        names = sorted((each.path.removeprefix(prefix) for each in entries), key=normalize_name)
        numbers = self.files.add(folder, names)
        if len(self.files) > MAX_IMAGES:
            raise DataError(f"data.root has more than {MAX_IMAGES:,} images, which is the limit: train on a part")
        for each in names:
            size = os.stat(prefix + each).st_size  # noqa: PTH116 - a million Path objects take seconds
            self._digest.update(os.fsencode(f"{name}/{normalize_name(each)}/{size}/"))
        return np.arange(numbers.start, numbers.stop)

    def digest(self) -> str:
        digest = self._digest.copy()
        for number in range(0, len(self.files), max(1, len(self.files) // _DIGEST_FILES)):
            with contextlib.suppress(OSError), self.files[number].open("rb") as file:  # training names such a file
                digest.update(file.read(_DIGEST_BYTES))
        return digest.hexdigest()

    def describe_other_files(self) -> list[str]:
        text = (
            f"skipping {format_count(self._num_others, 'file')} of no known image format, such as {self._first_other}"
        )
        return [text] if self._num_others else []

    def _count_other_file(self, path: str) -> None:
        self._num_others += 1
        self._first_other = self._first_other or path


def _hold_out(classes: Sequence[_Numbers], files: FileList, share: float) -> tuple[list[_Numbers], list[_Numbers]]:
    """Splits each class into training and test images, with at least one in each if possible.

    A file's name seeds its draw, so that it stays in its split when others are added.
    """
    train, test = [], []
    for numbers in classes:
        names = (os.fsencode(normalize_name(files.locate(each)[1])) for each in numbers)
        draws = np.frombuffer(b"".join(hashlib.blake2b(each, digest_size=4).digest() for each in names), "<u4")
        is_test = draws < share * 2**32
        is_test[draws.argmin()] = True
        is_test[draws.argmax()] = False
        train.append(numbers[~is_test])
        test.append(numbers[is_test])
    return train, test


def _list_some(names: Sequence[str]) -> str:
    more = f", and {len(names) - _MAX_LISTED:,} more" if len(names) > _MAX_LISTED else ""
    return ", ".join(names[:_MAX_LISTED]) + more


def _labels_of(classes: Sequence[_Numbers]) -> Tensor:
    return torch.from_numpy(np.repeat(np.arange(len(classes)), [len(each) for each in classes]))
