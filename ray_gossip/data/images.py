"""Images that stay on the host, where workers prepare them one by one: files, or the rows of tensors."""

from __future__ import annotations

import bisect
import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from statistics import median

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.config.data import FOLDER_IMAGE_SIZE, DataConfig
from ray_gossip.events.notifier import Notifier
from ray_gossip.images.disk_cache import cache_folder, used_bytes
from ray_gossip.images.pool import Request, WorkerPool
from ray_gossip.images.transforms import Augmentation, Framing
from ray_gossip.images.worker import Caches, Planes, Report, Source
from ray_gossip.system.usage import count_cores
from ray_gossip.text import format_count

_MIN_WORKERS = 8  # by default; a peer may use idle cores that it has not reserved
_MAX_WORKERS = 64  # by default
_IMAGES_PER_WORKER = 16  # in a batch of `read_all`
_IMAGE_S = 30.0  # for `read_all` to fetch and decode a huge image from a cold file server
_FIRST_PROGRESS_S = 30.0  # each later line about the cache waits twice as long
_MUCH_CROPPED = 0.4  # of an image: 3:2 loses 0.33, and 16:9 loses 0.44
_MANY_IMAGES = 0.25


class Images(ABC):
    """The numbered images of a data set, for one thread at a time.

    Args:
        shape: the (channels, height, width) in which the model gets them.
        digest: is equal in peers that have the same images.

    Attributes:
        notifier: keeps notices until the caller takes them, as for each image that was skipped.
    """

    _caches = Caches()

    def __init__(self, num_images: int, shape: tuple[int, ...], config: DataConfig, *, digest: str) -> None:
        self.shape = shape
        self.digest = digest
        self.notifier = Notifier()
        self._num_images = num_images
        self._config = config

    @cached_property
    def num_workers(self) -> int:
        # torch has a thread for each core that is reserved for this process.
        num_wanted = max(_MIN_WORKERS, torch.get_num_threads())
        return self._config.workers or min(num_wanted, _MAX_WORKERS, count_cores())

    def submit(self, numbers: Sequence[int], seeds: Sequence[int], augmentation: Augmentation) -> Request:
        """Starts to prepare a batch for `collect`."""
        return self._pool.submit(numbers, seeds, augmentation, self._source)

    def collect(self, request: Request) -> tuple[Tensor, list[int]]:
        """Waits for a batch, [batch_size, height, width, channels] uint8. Returns it, and its unreadable rows."""
        channels, height, width = self.shape
        shape = len(request.numbers), height, width, channels
        pixels = torch.empty(shape, dtype=torch.uint8, device="cpu")
        self._pool.collect(request, pixels.numpy())
        return pixels, [row for report in request.reports for row in report.unreadable]

    def read_for_evaluation(self, numbers: Tensor) -> tuple[Tensor, list[int]]:
        """Returns the readable images, [num_images, *shape] uint8, and their positions among `numbers`."""
        request = self.submit(numbers.tolist(), [0] * len(numbers), Augmentation())
        pixels, unreadable = self.collect(request)

        readable = [row for row in range(len(numbers)) if row not in unreadable]
        if unreadable:
            pixels = pixels[readable]
        return pixels.permute(0, 3, 1, 2), readable

    @cached_property
    def _pool(self) -> WorkerPool:
        framing = Framing(self.shape, self._config.fit, self._config.eval_crop)
        return WorkerPool(framing, self._caches, num_images=self._num_images, num_workers=self.num_workers)

    @abstractmethod
    def _source(self, number: int) -> Source:
        """Returns what a worker needs to read an image."""


class TensorImages(Images):
    """The images of a training split and then those of a test split, [num_images, channels, height, width] uint8."""

    def __init__(self, train: Tensor, test: Tensor, shape: tuple[int, ...], config: DataConfig, *, digest: str) -> None:
        super().__init__(len(train) + len(test), shape, config, digest=digest)
        self._train = train.numpy()
        self._test = test.numpy()

    def _source(self, number: int) -> Source:
        num_train = len(self._train)
        planes = self._train[number] if number < num_train else self._test[number - num_train]
        _, height, width = planes.shape
        return Planes((width, height), [plane.tobytes() for plane in planes])


class FileList:
    """A compact list of paths. Each takes its name plus eight bytes, a fraction of a Python string."""

    def __init__(self) -> None:
        self._starts = [0]  # the first number of each folder, and the total
        self._folders: list[tuple[Path, str, NDArray[np.int64]]] = []  # its joined names, and their offsets

    def add(self, folder: Path, names: Sequence[str]) -> range:
        """Appends files of a folder, and returns their numbers."""
        start = len(self)
        offsets = np.cumsum([0, *map(len, names)])
        self._folders.append((folder, "".join(names), offsets))
        self._starts.append(start + len(names))
        return range(start, len(self))

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, number: int) -> Path:
        return Path(*self.locate(number))

    def locate(self, number: int) -> tuple[Path, str]:
        """Returns the folder and the name that were given to `add`."""
        index = bisect.bisect_right(self._starts, number) - 1
        folder, names, offsets = self._folders[index]
        position = number - self._starts[index]
        return folder, names[offsets.item(position) : offsets.item(position + 1)]


class FileImages(Images):
    """Files, which are decoded when they are needed. One that is unreadable is tried again in the next epoch.

    Attributes:
        num_shrunk: the images that this process has added to the node's cache.
    """

    def __init__(self, files: FileList, config: DataConfig, *, digest: str) -> None:
        size = config.image_size or FOLDER_IMAGE_SIZE
        super().__init__(len(files), (3, size, size), config, digest=digest)
        self.files = files
        self.num_shrunk = 0
        self._caches = Caches(
            memory_bytes=1e6 * config.cache_mb,
            disk_bytes=1e9 * config.disk_cache_gb,
            folder=cache_folder(config.cache),
            name=str(config.root),
        )
        self._progress_at = 0.0
        self._progress_interval_s = _FIRST_PROGRESS_S

    def collect(self, request: Request) -> tuple[Tensor, list[int]]:
        batch = super().collect(request)
        for report in request.reports:
            self._add_notices(report)
            if report.num_shrunk:
                self._report_progress()
        return batch

    def read_all(self, numbers: Tensor, augmentation: Augmentation, on_progress: Callable[[int, int], None]) -> int:
        """Reads each of these images, which fills the node's cache. Returns how many are readable."""
        num_done = 0
        num_unreadable = 0
        for part in torch.split(numbers, _IMAGES_PER_WORKER * self.num_workers):
            request = self.submit(part.tolist(), [0] * len(part), augmentation)
            self._pool.wait(request, within_s=_IMAGES_PER_WORKER * _IMAGE_S)
            for report in request.reports:
                self._add_notices(report)
                num_unreadable += len(report.unreadable)
            num_done += len(part)
            on_progress(num_done, len(numbers))
        return num_done - num_unreadable

    def describe_cache(self) -> str:
        folder = self._caches.folder
        return (
            f"{format_count(self.num_shrunk, 'large image')} shrunk into {folder}, which holds "
            f"{used_bytes(folder) / 1e9:.2f} GB of data.disk_cache_gb={self._config.disk_cache_gb:g}"
        )

    def _source(self, number: int) -> str:
        folder, name = self.files.locate(number)
        return f"{folder}{os.sep}{name}"

    def _add_notices(self, report: Report) -> None:
        self.num_shrunk += report.num_shrunk
        for reason in report.unreadable.values():
            self.notifier.say_once("unreadable_image", f"skipping {reason}", about=reason)
        if report.stretched:
            self.notifier.say_once(
                "stretched_image",
                f"each grey or dark image of 16 or 32 bits, such as {report.stretched}, is stretched from its darkest "
                "to its brightest value: convert them to eight bits if their absolute brightness matters",
            )
        if report.cache_failure:
            self.notifier.say_once(
                "image_cache_full",
                f"{self._caches.folder} takes no more shrunk images ({report.cache_failure}), so the others are "
                "slow in every epoch: change data.disk_cache_gb or data.cache",
            )

    def _report_progress(self) -> None:
        if time.monotonic() >= self._progress_at:
            self.notifier.say("image_cache", f"the first epoch is slower: so far {self.describe_cache()}")
            self._progress_at = time.monotonic() + self._progress_interval_s
            self._progress_interval_s *= 2


def describe_cropping(sizes: Sequence[tuple[int, ...]], config: DataConfig) -> list[str]:
    """Returns a notice if many images of these sizes lose much when they are cropped to a square."""
    losses = [1 - min(size) / max(size) for size in sizes]
    large = [each for each in losses if each > _MUCH_CROPPED]
    if config.fit != "crop" or len(large) <= _MANY_IMAGES * len(losses):
        return []
    return [
        f"about {len(large) / len(losses):.0%} of the images are so long that the crop to a square cuts off "
        f"{median(large):.0%}: if their ends matter, set data.fit=pad or data.fit=stretch"
    ]
