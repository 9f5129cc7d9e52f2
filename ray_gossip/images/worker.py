"""A process that decodes and augments images for a training process, and writes their pixels into shared memory.

An image depends only on its file and its seed: not on the worker, and not on what the caches hold.
"""

from __future__ import annotations

import contextlib
import io
import math
import mmap
import os
import signal
import threading
import warnings
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue
from typing import NamedTuple

from PIL import Image

from ray_gossip.errors import DataError, first_line
from ray_gossip.images.decoding import OVERSAMPLING, decode
from ray_gossip.images.disk_cache import DiskCache
from ray_gossip.images.transforms import Augmentation, Framing, augment, scale_size
from ray_gossip.system.linux import keep_freed_memory

_CACHE_VERSION = 1  # raise it if the same file would get other pixels
# An image is large from this many pixels, and this many times the model's size. Below, a copy would save little time.
_LARGE_PIXELS, _LARGE_FACTOR = 500_000, 3
_JPEG_QUALITY = 95
_MEMORY_ENTRY_BYTES = 400  # beside the pixels


class Planes(NamedTuple):
    """An image as a tensor holds it."""

    size: tuple[int, int]
    channels: list[bytes]

    def to_image(self) -> Image.Image:
        bands = [Image.frombytes("L", self.size, each) for each in self.channels]
        return Image.merge("RGB" if len(bands) == 3 else "L", bands)


Source = str | Planes  # a file's path, or the image itself


class Caches(NamedTuple):
    memory_bytes: float = 0
    disk_bytes: float = 0
    folder: Path = Path()
    name: str = ""  # of the data set


class Task(NamedTuple):
    """A worker's part of a batch."""

    offset: int  # of the batch in the shared memory
    augmentation: Augmentation
    images: list[tuple[int, Source, int]]  # each a row of the batch, a source and a seed


@dataclass
class Report:
    """What has happened to the images of a task."""

    unreadable: dict[int, str] = field(default_factory=dict)  # the reasons, by row
    in_memory: list[int] = field(default_factory=list)  # the rows that this worker has begun to keep
    stretched: str | None = None  # one such file
    num_shrunk: int = 0  # into the disk cache
    cache_failure: str | None = None


class _MemoryCache:
    """Keeps RGB images until it is full. They share one mapping, because on the heap they took twice their size."""

    def __init__(self, max_bytes: float) -> None:
        self._free_bytes = max_bytes
        self._pixels = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE)
        self._places: dict[str, tuple[int, int, int]] = {}  # each an offset, a width and a height

    def read(self, key: str) -> Image.Image | None:
        if key not in self._places:
            return None
        offset, width, height = self._places[key]
        return Image.frombytes("RGB", (width, height), self._pixels[offset : offset + 3 * width * height])

    def write(self, key: str, image: Image.Image) -> bool:
        """Returns whether there was room."""
        num_bytes = 3 * image.width * image.height + _MEMORY_ENTRY_BYTES
        if num_bytes > self._free_bytes:
            return False
        self._free_bytes -= num_bytes

        offset = self._pixels.tell()
        if offset + num_bytes > len(self._pixels):
            self._pixels.resize(2 * (offset + num_bytes))  # unused pages take no memory
        self._pixels.write(image.tobytes())
        self._places[key] = offset, image.width, image.height
        return True


class _Reader:
    """Reads files as far as that is the same in every epoch, and caches the results."""

    def __init__(self, framing: Framing, caches: Caches) -> None:
        self._framing = framing
        self._memory = _MemoryCache(caches.memory_bytes)
        name = f"{caches.name} {framing} {_CACHE_VERSION}"
        self._disk = DiskCache(caches.folder, name, max_bytes=caches.disk_bytes) if caches.disk_bytes else None

    def read(self, source: Source, row: int, report: Report, *, for_crops: bool) -> Image.Image:
        """Returns an image that is ready for `augment`. Raises DataError."""
        if not isinstance(source, str):
            return self._prepare(source.to_image(), for_crops)
        try:
            status = os.stat(source)  # noqa: PTH116 - a Path costs a tenth of a small image
        except OSError as error:
            raise DataError(f"{source}: {first_line(error)}") from None

        key = f"{for_crops} {source}"
        version = f"{status.st_ctime_ns} {key}"
        if (kept := self._memory.read(version)) is not None:
            return kept

        image = self._read_file(source, key, status, report, for_crops)
        if self._memory.write(version, image):
            report.in_memory.append(row)
        return image

    def _read_file(self, path: str, key: str, status: os.stat_result, report: Report, for_crops: bool) -> Image.Image:
        if self._disk is not None and (entry := self._disk.read(key, status)) is not None:
            return _open_entry(entry, path, report)

        decoded = decode(path, self._framing.shape)
        if decoded.is_stretched:
            report.stretched = path
        image = self._prepare(decoded.image, for_crops)
        size, side = decoded.original_size, max(self._framing.size)
        if self._disk is None or math.prod(size) < _LARGE_PIXELS or min(size) < _LARGE_FACTOR * side:
            return image

        # Evaluation must see the pixels that `predict` sees, and a lossless file stays lossless.
        entry = bytes([decoded.is_stretched]) + _shrink(
            image, OVERSAMPLING * side, as_jpeg=for_crops and decoded.is_jpeg
        )
        try:
            self._disk.write(key, status, entry)
            report.num_shrunk += 1
        except OSError as error:
            report.cache_failure = error.strerror
        return _open_entry(entry, path, report)  # also if it was not stored, so that a full disk changes no pixel

    def _prepare(self, image: Image.Image, for_crops: bool) -> Image.Image:
        return self._framing.prepare_for_crops(image) if for_crops else self._framing.frame(image)


def _shrink(image: Image.Image, max_side: int, *, as_jpeg: bool) -> bytes:
    if min(image.size) > max_side:
        image = image.resize(scale_size(image.size, max_side / min(image.size)), Image.Resampling.BICUBIC)
    image.info.clear()
    file = io.BytesIO()
    image.save(file, "JPEG" if as_jpeg else "PPM", quality=_JPEG_QUALITY)
    return file.getvalue()


def _open_entry(entry: bytes, path: str, report: Report) -> Image.Image:
    is_stretched, content = entry[0], entry[1:]
    if is_stretched:
        report.stretched = path
    return Image.open(io.BytesIO(content), formats=["JPEG", "PPM"])


def serve(socket: int, memory: int) -> None:
    """Answers each task with a report, until the training process ends."""
    _set_up_process()
    connection = Connection(socket)
    framing, caches = connection.recv()
    reader = _Reader(framing, caches)
    tasks = SimpleQueue[Task]()
    threading.Thread(target=_receive_tasks, args=(connection, tasks), daemon=True).start()

    while True:
        task, report = tasks.get(), Report()
        for row, source, seed in task.images:
            try:
                image = reader.read(source, row, report, for_crops=task.augmentation.min_crop_area is not None)
            except DataError as error:
                report.unreadable[row] = str(error)
                continue
            pixels = augment(image, task.augmentation, framing.size, seed).tobytes()
            os.pwrite(memory, pixels, task.offset + row * len(pixels))
        with contextlib.suppress(ConnectionError):  # the other thread ends this process
            connection.send(report)


def _set_up_process() -> None:
    for number in (signal.SIGINT, signal.SIGTERM):  # after these, the training process finishes its step
        signal.signal(number, signal.SIG_IGN)
    with contextlib.suppress(OSError):  # a sandbox may refuse these
        Path("/proc/self/comm").write_text("rg images")
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # a new task must not preempt the training thread
    warnings.filterwarnings("ignore", module="PIL")  # about metadata
    keep_freed_memory()


def _receive_tasks(connection: Connection, tasks: SimpleQueue[Task]) -> None:
    """Always reads, so that the training process never waits to send, and its end is seen even if a disk hangs."""
    try:
        while True:
            tasks.put(connection.recv())
    finally:
        os._exit(0)
