"""A cache on disk that the workers of a node share. No process ever waits for another.

Each data set has a folder, and each entry a file. An entry begins with a checksum of its content and of its source's
size and times. So a changed source, a killed writer and a full disk all look alike: the entry is missing.

If the cache is full, the folders that no process uses are removed, the oldest first. A data set never evicts its own
entries: each epoch reads each image once, so none is more worth keeping than another.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import math
import os
import shutil
import weakref
import zlib
from pathlib import Path

# A folder's ledger grows by one byte for each block of its entries, because appending needs no lock. Each process that
# uses the folder holds a shared lock on it.
_LEDGER = "ledger"
_BLOCK_BYTES = 4096
_CHECKSUM_BYTES = 4
_FREE_SHARE, _ENOUGH_FREE_BYTES = 0.1, 20e9  # the smaller of these stays free on the disk, for checkpoints and logs


def cache_folder(parent: Path | None) -> Path:
    """Returns this user's cache in `parent`. The default avoids /tmp, which is often memory, and a shared home."""
    parent = parent or Path(os.environ.get("TMPDIR") or "/var/tmp")
    return parent.expanduser().absolute() / f"ray_gossip-images-{os.getuid()}"


def used_bytes(folder: Path) -> int:
    return _BLOCK_BYTES * sum(status.st_size for status in _find_ledgers(folder).values())


class DiskCache:
    """The entries of one data set. It creates nothing before the first write.

    Args:
        name: identifies the data set, and all else that its entries depend on.
        max_bytes: for all data sets together. Processes that write at once may each exceed it by one entry.
    """

    def __init__(self, folder: Path, name: str, *, max_bytes: float) -> None:
        self._root = folder
        self._folder = folder / _hash(name)
        self._max_bytes = max_bytes
        self._ledger: int | None = None

    def read(self, key: str, source: os.stat_result) -> bytes | None:
        """Returns what was written for this version of the source, if it is intact."""
        if not os.access(self._folder, os.F_OK):
            return None
        try:
            self._open_ledger()
            entry = (self._folder / _hash(key)).read_bytes()
        except OSError:
            return None
        content = entry[_CHECKSUM_BYTES:]
        return content if entry[:_CHECKSUM_BYTES] == _checksum(content, source) else None

    def write(self, key: str, source: os.stat_result, content: bytes) -> None:
        """Stores an entry. Raises OSError, also if there is no room."""
        ledger = self._open_ledger()
        path = self._folder / _hash(key)
        entry = _checksum(content, source) + content

        num_new_blocks = math.ceil(len(entry) / _BLOCK_BYTES)
        with contextlib.suppress(FileNotFoundError):
            num_new_blocks = max(0, num_new_blocks - math.ceil(path.stat().st_size / _BLOCK_BYTES))
        while obstacle := self._find_obstacle(num_new_blocks * _BLOCK_BYTES):
            if not self._remove_oldest_unused():
                raise OSError(errno.ENOSPC, obstacle)

        path.write_bytes(entry)
        os.write(ledger, bytes(num_new_blocks))

    def _open_ledger(self) -> int:
        if self._ledger is not None and os.fstat(self._ledger).st_nlink:  # a user may delete the cache at any time
            return self._ledger
        self._root.mkdir(mode=0o700, parents=True, exist_ok=True)
        if self._root.lstat().st_uid != os.getuid():
            raise OSError(errno.EACCES, "it belongs to another user")
        self._folder.mkdir(exist_ok=True)

        self._ledger = os.open(self._folder / _LEDGER, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600)
        weakref.finalize(self, os.close, self._ledger)
        os.utime(self._ledger)
        with contextlib.suppress(OSError):  # the folder is being removed, or the file system has no locks
            fcntl.flock(self._ledger, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return self._ledger

    def _find_obstacle(self, num_bytes: int) -> str | None:
        if used_bytes(self._root) + num_bytes > self._max_bytes:
            return f"it has reached its limit of {self._max_bytes / 1e9:g} GB"
        disk = shutil.disk_usage(self._root)
        if disk.free - num_bytes < min(_FREE_SHARE * disk.total, _ENOUGH_FREE_BYTES):
            return "its disk is nearly full"
        return None

    def _remove_oldest_unused(self) -> bool:
        ledgers = _find_ledgers(self._root)
        for path in sorted(ledgers, key=lambda each: ledgers[each].st_mtime_ns):
            with contextlib.suppress(OSError), path.open("r+b") as ledger:  # it is in use, or already gone
                fcntl.flock(ledger, fcntl.LOCK_EX | fcntl.LOCK_NB)
                # The ledger goes last, so that another process finishes this if this one is killed.
                for entry in sorted(path.parent.iterdir(), key=lambda each: each.name == _LEDGER):
                    entry.unlink()
                path.parent.rmdir()
                return True
        return False


def _find_ledgers(folder: Path) -> dict[Path, os.stat_result]:
    ledgers = {}
    for path in folder.glob(f"*/{_LEDGER}"):
        with contextlib.suppress(FileNotFoundError):
            ledgers[path] = path.stat()
    return ledgers


def _hash(text: str) -> str:
    return hashlib.blake2b(os.fsencode(text), digest_size=16).hexdigest()


def _checksum(content: bytes, source: os.stat_result) -> bytes:
    version = f"{source.st_size} {source.st_mtime_ns} {source.st_ctime_ns}"
    return zlib.crc32(content, zlib.crc32(version.encode())).to_bytes(_CHECKSUM_BYTES, "little")
