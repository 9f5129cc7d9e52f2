"""Fetches a large file over HTTP, however slowly it comes, and describes how far that is."""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Callable, Sequence
from http import HTTPStatus
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from ray_gossip.errors import first_line
from ray_gossip.text import format_bytes

_SILENT_S = 15.0  # after which a connection is dropped
_STALL_S = 60.0  # without a new byte, after which a server that has sent some is given up
_RETRY_S = 1.0
_CHUNK_BYTES = 2**20

_MIN_LINE_S, _MAX_LINE_S = 5.0, 60.0  # between two lines about a download that advances
_LINE_SHARE = 0.1  # of the file: this much progress is worth a line before `_MAX_LINE_S`


def partial_path(file: Path) -> Path:
    """Returns the file that holds the first bytes of `file` until all have arrived."""
    return file.with_name(f"{file.name}.part")


def count_arrived_bytes(file: Path) -> int:
    """Returns how far the download of `file` is: 0 before it has begun, and after it has ended."""
    try:
        return partial_path(file).stat().st_size
    except OSError:
        return 0


def fetch_file(urls: Sequence[str], file: Path, *, md5: str, on_progress: Callable[[], None]) -> None:
    """Fetches `file` from the first of these URLs that delivers it, unless it is there and has this checksum.

    It has no deadline while bytes arrive. It continues at the byte where an earlier connection, URL or process was cut.

    Raises:
        OSError: the message says why each URL has failed.
    """
    if file.exists():
        if _md5(file) == md5:
            return
        file.replace(partial_path(file))  # torchvision leaves a download that was cut under its final name

    failures = []
    for url in urls:
        try:
            _fetch_and_verify(url, file, md5, on_progress)
            return
        except (OSError, HTTPException) as error:
            failures.append(f"{url} ({first_line(error)})")
    raise OSError(" or ".join(failures))


def _fetch_and_verify(url: str, file: Path, md5: str, on_progress: Callable[[], None]) -> None:
    partial = partial_path(file)
    num_attempts = 2 if count_arrived_bytes(file) else 1  # the earlier bytes may be the wrong ones
    for _ in range(num_attempts):
        _fetch_while_advancing(url, file, on_progress)
        if _md5(partial) == md5:
            partial.replace(file)
            return
        partial.unlink()
    raise OSError("its checksum is wrong")


def _fetch_while_advancing(url: str, file: Path, on_progress: Callable[[], None]) -> None:
    """Reconnects after each cut. A server that has yet to send a new byte gets only one attempt."""
    furthest = count_arrived_bytes(file)
    advanced_at = -math.inf

    def note_progress() -> None:
        nonlocal furthest, advanced_at
        if (num_bytes := count_arrived_bytes(file)) > furthest:
            furthest = num_bytes
            advanced_at = time.monotonic()
        on_progress()

    while True:
        try:
            _fetch_rest(url, file, note_progress)
            return
        except (OSError, HTTPException):
            if time.monotonic() - advanced_at > _STALL_S:
                raise
        time.sleep(_RETRY_S)


def _fetch_rest(url: str, file: Path, on_chunk: Callable[[], None]) -> None:
    """Appends the missing bytes to the partial file, over one connection."""
    start = count_arrived_bytes(file)
    request = Request(url, headers={"Range": f"bytes={start}-"} if start else {})
    try:
        response = urlopen(request, timeout=_SILENT_S)
    except HTTPError as error:
        error.close()
        if start and error.code == HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE:  # no byte is missing
            return
        raise

    mode = "ab" if response.status == HTTPStatus.PARTIAL_CONTENT else "wb"  # a server may ignore the range
    with response, partial_path(file).open(mode) as partial:
        while chunk := response.read1(_CHUNK_BYTES):
            partial.write(chunk)
            partial.flush()  # other processes read the progress from the file's size
            on_chunk()
        if response.length:
            raise ConnectionError("the server has closed the connection")


def _md5(file: Path) -> str:
    digest = hashlib.md5(usedforsecurity=False)
    with file.open("rb") as opened:
        while chunk := opened.read(_CHUNK_BYTES):
            digest.update(chunk)
    return digest.hexdigest()


class DownloadProgress:
    """Turns the growing size of a download into a line now and then."""

    def __init__(self, name: str, total_bytes: int, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._name = name
        self._total_bytes = total_bytes
        self._clock = clock
        self._shown_bytes = 0
        self._shown_at = -math.inf

    def describe_if_due(self, num_bytes: int) -> str | None:
        """Returns a line such as "downloading cifar10: 12 MB of 170 MB, about 25 min left", or None."""
        new_bytes = num_bytes - self._shown_bytes
        elapsed_s = self._clock() - self._shown_at
        due_s = _MIN_LINE_S if new_bytes >= _LINE_SHARE * self._total_bytes else _MAX_LINE_S
        if not num_bytes or elapsed_s < due_s:
            return None

        line = f"downloading {self._name}: {format_bytes(num_bytes)} of {format_bytes(self._total_bytes)}"
        if self._shown_bytes and new_bytes > 0 and num_bytes < self._total_bytes:
            left_s = (self._total_bytes - num_bytes) * elapsed_s / new_bytes
            line += f", about {math.ceil(left_s / 60)} min left"
        self._shown_bytes = num_bytes
        self._shown_at = self._clock()
        return line
