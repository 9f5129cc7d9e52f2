"""A folder of images for each class (`data.name=folder`). Loading lists the files, and training decodes them."""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.config.data import DataConfig
from ray_gossip.data.dataset import IMAGENET_SCALE, Dataset, OnProgress
from ray_gossip.data.images import FileImages, FileList, describe_cropping
from ray_gossip.data.node_cache import data_root
from ray_gossip.errors import DataError
from ray_gossip.images.decoding import read_size
from ray_gossip.images.layout import find_class_folders, list_some
from ray_gossip.images.names import find_masks
from ray_gossip.system.image_folders import Folder, normalize_name, report_unreadable_folder
from ray_gossip.text import format_count

MAX_IMAGES = 20_000_000  # ImageNet-21k has 14 million
_NUM_MEASURED = 32  # files whose headers tell whether the images are long
_DIGEST_FILES = 256  # peers compare the first bytes of this many files, and the names and sizes of all
_DIGEST_BYTES = 2**16

_Numbers = NDArray[np.int64]


def load(config: DataConfig, *, on_progress: OnProgress | None = None) -> Dataset:
    root = data_root(config)
    folders = find_class_folders(config)
    listing = _Listing(skips_masks=config.skip_masks)
    with report_unreadable_folder():
        train = [listing.add_class(name, each) for name, each in folders.train.items()]
        test = [listing.add_class(name, folders.test.get(name, [])) for name in folders.train]
    notices = [*folders.notices, *listing.describe_skipped_files()]

    if not folders.test:
        train, test = _hold_out(train, listing.files, config.val_share)
        if not (num_test := sum(map(len, test))):
            raise DataError(f"data.root={root} has one image in each class, so none is left to test on: add more")
        reason = "data.val_split is not set" if config.train_split else f"data.root={root} has no val/ with classes"
        notices.append(
            f"{reason}, so the run holds out {num_test:,} of {len(listing.files):,} "
            f"images as the test split (data.val_share={config.val_share:g}), the same in every run"
        )

    counts = [f"{name} ({len(each):,})" for name, each in zip(folders.train, train, strict=True)]
    notices.append(f"{len(counts):,} classes, with their training images: {list_some(counts)}")
    if untested := [name for name, each in zip(folders.train, test, strict=True) if not len(each)]:
        notices.append(f"the accuracy leaves out the classes that have no test image: {list_some(untested)}")
    notices += describe_cropping(listing.sample_sizes(), config)

    return Dataset(
        train_inputs=torch.from_numpy(np.concatenate(train)),
        train_labels=_labels_of(train),
        test_inputs=torch.from_numpy(np.concatenate(test)),
        test_labels=_labels_of(test),
        num_classes=len(train),
        class_names=tuple(folders.train),
        scale=IMAGENET_SCALE,
        images=FileImages(listing.files, config, digest=listing.digest()),
        notices=tuple(notices),
    )


class _Listing:
    """Numbers the images of one class after the other, in the same order on every node."""

    def __init__(self, *, skips_masks: bool) -> None:
        self.files = FileList()
        self._skips_masks = skips_masks
        self._num_masks = 0
        self._first_mask = ""
        self._digest = hashlib.blake2b(digest_size=8)
        self._num_others = 0
        self._first_other = ""

    def add_class(self, name: str, folders: Sequence[Folder]) -> _Numbers:
        start = len(self.files)
        for folder in folders:
            names = self._list_images(folder)
            self.files.add(folder.path, names)
            prefix = f"{folder.path}{os.sep}"
            # A million Path objects would take seconds.
            entries = (f"{name}/{normalize_name(each)}/{os.stat(prefix + each).st_size}/" for each in names)  # noqa: PTH116
            self._digest.update(os.fsencode("".join(entries)))
        return np.arange(start, len(self.files))

    def sample_sizes(self) -> list[tuple[int, int]]:
        numbers = range(0, len(self.files), max(1, len(self.files) // _NUM_MEASURED))
        return [size for number in numbers if (size := read_size(self.files[number]))]

    def digest(self) -> str:
        digest = self._digest.copy()
        for number in range(0, len(self.files), max(1, len(self.files) // _DIGEST_FILES)):
            with contextlib.suppress(OSError), self.files[number].open("rb") as file:  # training names such a file
                digest.update(file.read(_DIGEST_BYTES))
        return digest.hexdigest()

    def describe_skipped_files(self) -> list[str]:
        notices = []
        if self._num_others:
            files = format_count(self._num_others, "file")
            notices.append(f"skipping {files} of no known image format, such as {self._first_other}")
        if self._num_masks:
            masks = format_count(self._num_masks, "mask")
            notices.append(f"skipping {masks}, such as {self._first_mask}; data.skip_masks=false trains on them")
        return notices

    def _list_images(self, folder: Folder) -> list[str]:
        num_allowed = MAX_IMAGES - len(self.files)
        names = folder.list_images(self._count_other_file, limit=num_allowed + 1)
        if len(names) > num_allowed:
            raise DataError(f"data.root has more than {MAX_IMAGES:,} images, which is the limit: train on a part")
        if not self._skips_masks or not (masks := find_masks(names)):
            return names

        self._num_masks += len(masks)
        self._first_mask = self._first_mask or str(folder.path / min(masks))
        return [name for name in names if name not in masks]

    def _count_other_file(self, path: str) -> None:
        self._num_others += 1
        self._first_other = self._first_other or path


def _hold_out(classes: Sequence[_Numbers], files: FileList, share: float) -> tuple[list[_Numbers], list[_Numbers]]:
    """Splits each class into training and test images, with at least one in each if possible.

    A file's name seeds its draw, so that it stays in its split when others are added.
    """
    train, test = [], []
    for numbers in classes:
        names = (os.fsencode(normalize_name(files.locate(each)[1])) for each in numbers.tolist())
        draws = np.frombuffer(b"".join(hashlib.blake2b(each, digest_size=4).digest() for each in names), "<u4")
        is_test = draws < share * 2**32
        is_test[draws.argmin()] = True
        is_test[draws.argmax()] = False
        train.append(numbers[~is_test])
        test.append(numbers[is_test])
    return train, test


def _labels_of(classes: Sequence[_Numbers]) -> Tensor:
    return torch.from_numpy(np.repeat(np.arange(len(classes)), [len(each) for each in classes]))
