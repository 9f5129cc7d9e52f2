"""Decodes a data set once per node, and maps it into every peer's memory."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import time
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from filelock import BaseFileLock, FileLock, Timeout

from ray_gossip.config.data import DataConfig
from ray_gossip.errors import DataError
from ray_gossip.system.storage import write_atomically

Images = np.ndarray[Any, np.dtype[np.uint8]]
_CHUNK_BYTES = 2**26  # checksummed at a time
_LOCK_POLL_S = 1.0


class DecodeJob(NamedTuple):
    """Describes the content of a cache and how to produce it."""

    shape: tuple[int, ...]  # num_images, channels, height, width
    labels: list[int]  # [num_images]
    decode: Callable[[Images], None]  # fills the array that it is given


def data_root(config: DataConfig) -> Path:
    """Returns `data.root` with ~ expanded on this node."""
    if config.root is None:
        raise DataError(f"data.name={config.name} is read from disk: set data.root to the folder that holds it")
    return config.root.expanduser()


def load_or_build_cache(name: str, config: DataConfig, find: Callable[[], DecodeJob]) -> tuple[Images, list[int]]:
    """Returns the cached images and labels. Builds the cache first if it is missing or damaged.

    The images are memory-mapped copy-on-write, so the peers of a node share one copy and cannot change the file.

    Args:
        find: called if the cache has to be built. If it or its `decode` raises, no cache is left behind.

    Raises:
        DataError: `find` raised it, the folder is not writable, or another process holds the lock for too long.
    """
    array, manifest = _cache_files(name, config)
    found = _read_cache(array, manifest)
    if found is None:
        job = find()  # before any write, so that a misspelt folder is not created
        with node_lock(array.parent, name, config):
            found = _read_cache(array, manifest)  # another process may have built it meanwhile
            if found is None:
                _write_cache(array, manifest, job)
                found = _read_cache(array, manifest)
    if found is None:
        raise DataError(f"{array} was damaged while it was written: check the disk of {socket.gethostname()}")
    return found


def has_intact_cache(name: str, config: DataConfig) -> bool:
    return _read_cache(*_cache_files(name, config)) is not None


def _cache_files(name: str, config: DataConfig) -> tuple[Path, Path]:
    """Returns the paths of the cache's array and of its manifest."""
    folder = data_root(config) if config.cache is None else config.cache.expanduser()
    return folder / f"{name}.npy", folder / f"{name}.json"


@contextlib.contextmanager
def node_lock(
    folder: Path, name: str, config: DataConfig, *, measure_progress: Callable[[], int] = lambda: 0
) -> Iterator[None]:
    """Holds the lock `name` against the other processes of this node. It is released even if the process is killed.

    Args:
        measure_progress: returns how far the holder is. `data.prepare_s` begins again whenever that changes.

    Raises:
        DataError: another process held it for `data.prepare_s`, or the folder is not writable.
    """
    lock = FileLock(folder / f".{name}.lock")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        _acquire_unless_stalled(lock, measure_progress, stall_s=config.prepare_s)
    except Timeout:
        raise DataError(
            f"another process has been preparing {folder / name} for data.prepare_s={config.prepare_s:g} s: run "
            "`ray-gossip data prepare` ahead of time, or raise data.prepare_s"
        ) from None
    except OSError as error:
        raise DataError(
            f"cannot write to {folder} on {socket.gethostname()} ({error.strerror}): set data.cache or data.root to a "
            "folder that is writable on every node"
        ) from error
    try:
        yield
    finally:
        lock.release()


def _acquire_unless_stalled(lock: BaseFileLock, measure_progress: Callable[[], int], *, stall_s: float) -> None:
    progress = 0
    deadline = time.monotonic() + stall_s
    while True:
        try:
            lock.acquire(timeout=min(stall_s, _LOCK_POLL_S))
            return
        except Timeout:
            if (latest := measure_progress()) != progress:
                progress = latest
                deadline = time.monotonic() + stall_s
            elif time.monotonic() >= deadline:
                raise


def _read_cache(array: Path, manifest: Path) -> tuple[Images, list[int]] | None:
    """Returns None if the cache is missing or damaged."""
    try:
        stored = json.loads(manifest.read_bytes())
        images: Images = np.load(array, mmap_mode="c")
        labels = stored["labels"]
        is_intact = images.dtype == np.uint8 and len(images) == len(labels) and _crc32(images) == stored["crc32"]
        return (images, labels) if is_intact else None
    except (OSError, ValueError, EOFError, KeyError, TypeError):
        return None


def _write_cache(array: Path, manifest: Path, job: DecodeJob) -> None:
    unfinished = array.with_suffix(".unfinished")  # overwrites what a killed process left
    try:
        manifest.unlink(missing_ok=True)
        images: Any = np.lib.format.open_memmap(  # type: ignore[no-untyped-call]
            unfinished, mode="w+", dtype=np.uint8, shape=job.shape
        )
        _preallocate(unfinished)
        job.decode(images)
        images.flush()
        written = {"crc32": _crc32(images), "labels": job.labels}
        unfinished.replace(array)
        write_atomically(manifest, json.dumps(written).encode())
    except OSError as error:
        reason = error.strerror or str(error)
        raise DataError(
            f"cannot write {array} on {socket.gethostname()}: {reason}; set data.cache to a folder with room"
        ) from error
    finally:
        unfinished.unlink(missing_ok=True)


def _preallocate(file: Path) -> None:
    """Allocates the file's disk space now, because a write to a mapped page on a full disk kills the process."""
    with file.open("r+b") as opened:
        os.posix_fallocate(opened.fileno(), 0, file.stat().st_size)


def _crc32(images: Images) -> int:
    flat = images.reshape(-1)
    checksum = 0
    for start in range(0, flat.size, _CHUNK_BYTES):
        checksum = zlib.crc32(flat[start : start + _CHUNK_BYTES].data, checksum)
    return checksum
