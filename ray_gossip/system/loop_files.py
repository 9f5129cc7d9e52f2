"""Copies the files that a loop writes to `peer.log_dir` from its node to the run's folder, chunk by chunk.

The node keeps no state: each request says what the copy has. A new driver copies all files again, in place.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from ray_gossip.system.storage import FileVersion, list_local_files

LOG_DIR_VARIABLE = "RAY_GOSSIP_LOOP_LOG_DIR"  # tells all ranks of a peer their folder
MAX_READ_BYTES = 4_000_000  # of all files together


class FileChunk(NamedTuple):
    name: str  # the path within the folder
    start: int
    content: bytes
    version: FileVersion  # of the whole file


def loop_folder(run_dir: Path, peer_index: int) -> Path:
    """Returns where a run keeps these files. It is not the peer's folder, as TensorBoard follows one file in each."""
    return run_dir / f"peer-{peer_index:02d}" / "loop"


def read_changed_files(folder: Path, copied: Mapping[str, FileVersion]) -> list[FileChunk]:
    """Returns up to MAX_READ_BYTES of what a `FolderCopy` lacks, the oldest changes first."""
    changed = {name: version for name, version in list_local_files(folder).items() if copied.get(name) != version}
    chunks, num_left = [], MAX_READ_BYTES
    for name in sorted(changed, key=lambda name: changed[name].mtime_ns):
        version = changed[name]
        start = _count_valid_bytes(name, copied[name], version) if name in copied else 0
        with contextlib.suppress(FileNotFoundError), (folder / name).open("rb") as file:  # the loop may remove it
            content = os.pread(file.fileno(), min(num_left, version.num_bytes - start), start)
            chunks.append(FileChunk(name, start, content, version))
            num_left -= len(content)
        if not num_left:
            break
    return chunks


def _count_valid_bytes(name: str, copied: FileVersion, current: FileVersion) -> int:
    """TensorBoard's files only grow. Any other file may have been rewritten."""
    has_same_start = "tfevents" in name or copied.mtime_ns == current.mtime_ns
    return copied.num_bytes if has_same_start and copied.num_bytes <= current.num_bytes else 0


class FolderCopy:
    """The copy of one process's files.

    Attributes:
        copied: by name, the bytes that the copy has, and the time of the original from which they are.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.copied: dict[str, FileVersion] = {}

    def write(self, chunks: Iterable[FileChunk]) -> bool:
        """Writes the result of `read_changed_files`, and returns whether there may be more. Raises OSError."""
        num_written = 0
        for name, start, content, version in chunks:
            path = self._folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
            with path.open("r+b") as file:
                file.seek(start)
                num_written += file.write(content)
                if file.tell() == version.num_bytes:
                    file.truncate()
            self.copied[name] = FileVersion(start + len(content), version.mtime_ns)
        return num_written == MAX_READ_BYTES
