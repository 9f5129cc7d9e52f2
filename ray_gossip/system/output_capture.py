"""Captures the output of a process and its children in files on their node, and reads those files.

A pipe would need a reader in the process. That reader would lose the last lines in a crash, and native code that fills
the pipe while it holds the GIL would wait forever. A write to a file waits for nobody, and outlasts the process.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from ray_gossip.system.linux import free_start_of_file, unbuffer_native_stdout
from ray_gossip.system.log import FILE_VARIABLE

STREAMS = ("stdout", "stderr", "log")  # the last is this package's own log
MAX_READ_BYTES = 1_000_000
KEPT_BYTES = 4 * MAX_READ_BYTES  # of each stream; more than a read takes, because the file grows meanwhile
_TRIM_EVERY_S = 0.5


class Request(NamedTuple):
    """Asks for a stream from the byte `start` on. If that is more than `max_bytes`, it asks for the last ones."""

    start: int
    max_bytes: int


class Chunk(NamedTuple):
    """The end of a stream."""

    stream: str
    start: int
    content: bytes
    wall_time: float  # of the latest write


def capture_output(prefix: str) -> None:
    """Sends each stream of this process and its later children to the file `prefix.stream`. Raises OSError."""
    files = {name: os.open(f"{prefix}.{name}", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600) for name in STREAMS}
    os.dup2(files["stdout"], 1)
    os.dup2(files["stderr"], 2)
    os.environ[FILE_VARIABLE] = f"{prefix}.log"
    unbuffer_native_stdout()
    threading.Thread(target=_trim_regularly, args=[files.values()], name="trim output", daemon=True).start()


def read_captured_output(prefix: str, requests: Mapping[str, Request]) -> list[Chunk]:
    """Returns a chunk of each stream that has new content, in the order of their latest writes."""
    chunks = []
    for stream, (start, max_bytes) in requests.items():
        path = Path(f"{prefix}.{stream}")
        try:
            status = path.stat()
        except FileNotFoundError:  # the process has ended before it could capture anything
            continue
        if status.st_size == start:
            continue
        if status.st_size < start:  # it was emptied, as `echo > /dev/stderr` does
            start = 0
        start = max(start, status.st_size - max_bytes)
        with path.open("rb") as file:
            chunks.append(Chunk(stream, start, os.pread(file.fileno(), status.st_size - start, start), status.st_mtime))
    return sorted(chunks, key=lambda chunk: chunk.wall_time)


def _trim_regularly(files: Iterable[int]) -> None:
    """Frees the disk space of all but the end of each file. The positions of the remaining bytes stay the same."""
    num_freed = dict.fromkeys(files, 0)
    while True:
        time.sleep(_TRIM_EVERY_S)
        for file in num_freed:
            num_old = max(0, os.fstat(file).st_size - KEPT_BYTES)
            if num_old and num_old != num_freed[file]:
                num_freed[file] = num_old
                try:
                    free_start_of_file(file, num_old)
                except OSError:  # this file system has no holes
                    os.ftruncate(file, 0)
                    os.write(file, b"[ray_gossip has emptied this stream's file: up to a second may be missing]\n")
