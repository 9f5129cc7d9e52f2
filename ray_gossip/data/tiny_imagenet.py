"""Tiny ImageNet in its published format (http://cs231n.stanford.edu/tiny-imagenet-200.zip): a tree of JPEGs.

    wnids.txt                                    the WordNet ids of the 200 classes
    train/<wnid>/images/*.JPEG                   500 images per class
    train/<wnid>/<wnid>_boxes.txt                their names
    val/images/*.JPEG, val/val_annotations.txt   50 images per class, and their labels
    test/images/*.JPEG                           unlabelled, and not used

The validation images may also be sorted into one folder per class, as is common for torchvision's ImageFolder. Classes
are numbered in the alphabetical order of their ids, as ImageFolder does. The few grey images are converted to RGB.
Decoded images are cached on disk, once per node.
"""

from __future__ import annotations

import os
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np
import torch
from PIL import Image

from ray_gossip.config.data import DataConfig
from ray_gossip.data.dataset import IMAGENET_SCALE, Dataset, OnProgress
from ray_gossip.data.description import DataDescription
from ray_gossip.data.node_cache import DecodeJob, Images, data_root, has_intact_cache, load_or_build_cache
from ray_gossip.errors import DataError
from ray_gossip.system.usage import count_cores
from ray_gossip.text import format_count

URL = "http://cs231n.stanford.edu/tiny-imagenet-200.zip"
NAME = "tiny-imagenet-200"
NUM_CLASSES = 200
NUM_VAL_PER_CLASS = 50
SHAPE = (3, 64, 64)

_REPORT_EVERY = 500  # images
_CLASS_FOLDERS = ("val/{wnid}/images", "val/{wnid}", "val/images/{wnid}")  # layouts that common scripts produce

Labelled = list[tuple[Path, int]]  # JPEG, class


def load(config: DataConfig, *, on_progress: OnProgress | None = None) -> Dataset:
    """Loads the training images, and the validation images as the test split.

    An intact cache is used without looking at the JPEGs, which may have been deleted.
    """
    images, numbers = load_or_build_cache(NAME, config, partial(_find_images, config, on_progress))
    labels = torch.tensor(numbers)
    num_test = NUM_CLASSES * NUM_VAL_PER_CLASS
    return Dataset(
        train_inputs=torch.from_numpy(images[:-num_test]),
        train_labels=labels[:-num_test],
        test_inputs=torch.from_numpy(images[-num_test:]),
        test_labels=labels[-num_test:],
        num_classes=NUM_CLASSES,
        class_names=describe(config).class_names,
        scale=IMAGENET_SCALE,  # the statistics of this subset differ by 0.01
    )


def has_data(config: DataConfig) -> bool:
    """Returns whether the cache is intact, or all JPEGs are there to build it."""
    if has_intact_cache(NAME, config):
        return True
    try:
        _DatasetFolder(data_root(config)).labelled_files()
    except DataError:
        return False
    return True


def describe(config: DataConfig) -> DataDescription:
    """Describes the data without reading images. Class names are WordNet ids, or numbers if the folder is gone."""
    file = data_root(config) / NAME / "wnids.txt"
    wnids = sorted(file.read_text(errors="replace").split()) if os.access(file, os.R_OK) else []
    names = tuple(wnids if len(wnids) == NUM_CLASSES else map(str, range(NUM_CLASSES)))
    return DataDescription(in_shape=SHAPE, num_outputs=NUM_CLASSES, class_names=names, scale=IMAGENET_SCALE)


def _find_images(config: DataConfig, on_progress: OnProgress | None) -> DecodeJob:
    """Lists the JPEGs and their labels: training images, then validation images. Raises DataError."""
    files = _DatasetFolder(data_root(config)).labelled_files()
    return DecodeJob(
        shape=(len(files), *SHAPE),
        labels=[label for _, label in files],
        decode=partial(_decode, [path for path, _ in files], on_progress=on_progress),
    )


class _DatasetFolder:
    """The published folder. Raises DataError for anything that is missing or differs from the published format."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._folder = root / NAME

    def labelled_files(self) -> Labelled:
        if not self._folder.is_dir():
            raise self._error_with_download_hint(f"there is no {self._folder}")
        wnids = sorted(self._read_lines("wnids.txt"))
        if len(set(wnids)) != NUM_CLASSES:
            raise self._error_with_download_hint(
                f"{self._folder / 'wnids.txt'} names {len(set(wnids))} classes instead of {NUM_CLASSES}"
            )
        classes = {wnid: number for number, wnid in enumerate(wnids)}
        return [*self._train_files(classes), *self._val_files(classes)]

    def _train_files(self, classes: dict[str, int]) -> Labelled:
        files: Labelled = []
        for wnid, number in classes.items():
            present = self._list_folder(f"train/{wnid}/images")
            listed = {line.split("\t")[0] for line in self._read_lines(f"train/{wnid}/{wnid}_boxes.txt")}
            self._check_images_present(listed, present, f"train/{wnid}/images")
            files += [(self._folder / "train" / wnid / "images" / name, number) for name in sorted(listed)]
        return files

    def _val_files(self, classes: dict[str, int]) -> Labelled:
        """Returns the images sorted by name, so that peers with different folder layouts number them alike."""
        first = next(iter(classes))
        for pattern in _CLASS_FOLDERS:
            if (self._folder / pattern.format(wnid=first)).is_dir():
                return self._val_files_from_class_folders(classes, pattern)
        return self._val_files_from_annotations(classes)

    def _val_files_from_class_folders(self, classes: dict[str, int], pattern: str) -> Labelled:
        files: Labelled = []
        for wnid, number in classes.items():
            folder = pattern.format(wnid=wnid)
            names = [name for name in self._list_folder(folder) if name.endswith(".JPEG")]
            if len(names) != NUM_VAL_PER_CLASS:
                raise self._error_with_download_hint(
                    f"{self._folder / folder} has {len(names)} images instead of {NUM_VAL_PER_CLASS}"
                )
            files += [(self._folder / folder / name, number) for name in names]
        return sorted(files, key=lambda file: file[0].name)

    def _val_files_from_annotations(self, classes: dict[str, int]) -> Labelled:
        annotations = self._folder / "val" / "val_annotations.txt"
        fields = [line.split("\t") for line in self._read_lines("val/val_annotations.txt")]
        if any(len(field) < 2 or field[1] not in classes for field in fields):
            raise self._error_with_download_hint(
                f"{annotations} has lines that are not 'image, class of wnids.txt, ...'"
            )
        counts = Counter(field[1] for field in fields)
        for wnid in classes:
            if counts[wnid] != NUM_VAL_PER_CLASS:
                raise self._error_with_download_hint(
                    f"{annotations} has {counts[wnid]} images of {wnid} instead of {NUM_VAL_PER_CLASS}"
                )
        self._check_images_present({field[0] for field in fields}, self._list_folder("val/images"), "val/images")
        return [(self._folder / "val" / "images" / name, classes[wnid]) for name, wnid, *_ in sorted(fields)]

    def _read_lines(self, name: str) -> list[str]:
        try:
            lines = (self._folder / name).read_text().splitlines()
        except (OSError, UnicodeDecodeError):
            raise self._error_with_download_hint(f"{self._folder / name} is missing or not readable") from None
        return [line for line in lines if line.strip()]

    def _list_folder(self, name: str) -> set[str]:
        try:
            return set(os.listdir(self._folder / name))  # noqa: PTH208  (100,000 Path objects cost a second)
        except OSError:
            raise self._error_with_download_hint(f"{self._folder / name} is missing or not readable") from None

    def _check_images_present(self, listed: set[str], present: set[str], name: str) -> None:
        missing = listed - present
        if missing or not listed:
            example = min(missing, default="any at all")
            raise self._error_with_download_hint(
                f"{self._folder / name} lacks {format_count(len(missing), 'listed image')}, such as {example}"
            )

    def _error_with_download_hint(self, problem: str) -> DataError:
        return DataError(
            f"data.name=tiny_imagenet: {problem}; fetch {URL} and unpack it in data.root={self._root}, or set "
            "data.download=true"
        )


def _decode(files: list[Path], images: Images, *, on_progress: OnProgress | None) -> None:
    """Decodes the files into `images` on all cores.

    Uses threads, because PIL releases the GIL while it decodes and forking a Ray worker is unsafe.
    """

    def decode(index: int) -> None:
        images[index] = _read_pixels(files[index]).transpose(2, 0, 1)

    with ThreadPoolExecutor(count_cores(), thread_name_prefix="decode") as pool:
        try:
            for done, _ in enumerate(pool.map(decode, range(len(files))), start=1):
                if on_progress and (done % _REPORT_EVERY == 0 or done == len(files)):
                    on_progress(done, len(files))
        except BaseException:
            pool.shutdown(cancel_futures=True)
            raise


def _read_pixels(path: Path) -> Images:
    """Returns the image as [height, width, 3] uint8."""
    try:
        with Image.open(path) as image:
            pixels: Images = np.asarray(image.convert("RGB"))
    except (OSError, SyntaxError, ValueError) as error:  # PIL raises these for invalid or truncated files
        raise DataError(f"data.name=tiny_imagenet: {path} is damaged ({error}); fetch {URL} again") from None
    if pixels.shape != (*SHAPE[1:], 3):
        raise DataError(f"data.name=tiny_imagenet: {path} is {pixels.shape[1]}x{pixels.shape[0]} instead of 64x64")
    return pixels
