"""The files in a run's folder `logs`. Each peer has a log, and so has the driver.

A log consists of parts that only grow: `peer-00.log`, `peer-00.1.log`, `peer-00.2.log`, ... The first and the last two
are kept. No part is renamed, so a reader only needs its position in each, and an upload only sends the last.
"""

from __future__ import annotations

import contextlib
import logging
import re
import time
from collections.abc import Iterable
from pathlib import Path

from ray_gossip.system.log import format_time
from ray_gossip.system.storage import AppendOnlyFile

LOG_FOLDER = "logs"
DRIVER = "driver"
POSITIONS_FILE = f"{LOG_FOLDER}/positions.json"  # how far the driver has read the output of each process
LOG_PATTERNS = (f"{LOG_FOLDER}/peer-[0-9]*.log", f"{LOG_FOLDER}/{DRIVER}*.log", POSITIONS_FILE)
PART_BYTES = 5_000_000
PART_NAME = re.compile(rf"(?P<log>{DRIVER}|peer-\d+)(\.(?P<number>\d+))?\.log")


def peer_log_name(peer_index: int) -> str:
    return f"peer-{peer_index:02d}"


def find_logs(run_dir: Path, pattern: str = "*") -> dict[str, dict[int, Path]]:
    """Returns the parts of each log by their numbers."""
    logs: dict[str, dict[int, Path]] = {}
    for path in (run_dir / LOG_FOLDER).glob(f"{pattern}.*"):
        if match := PART_NAME.fullmatch(path.name):
            logs.setdefault(match["log"], {})[int(match["number"] or 0)] = path
    return logs


class LogWriter:
    """Appends to one log. It keeps no file open, because a driver may have thousands of peers."""

    def __init__(self, run_dir: Path, name: str) -> None:
        self._folder = run_dir / LOG_FOLDER
        self._name = name
        self._number = max(find_logs(run_dir, name).get(name, [0]))
        self._note = ""  # about what the log lacks; it precedes the next lines
        self._num_unwritten = 0

    def append(self, lines: Iterable[str]) -> None:
        """Appends lines that begin with their time. A full disk does not end the run: the log then counts its gap."""
        text = "".join(f"{line}\n" for line in lines)
        note = f"{format_time(time.time())} WARNING [{self._note}]\n" if self._note else ""
        try:
            self._folder.mkdir(exist_ok=True)
            with contextlib.closing(AppendOnlyFile(self._path(self._number))) as file:
                file.write((note + text).encode(errors="backslashreplace"))
            self._note = ""
            self._num_unwritten = 0
            if file.num_bytes >= PART_BYTES:
                self._begin_next_part()
        except OSError as error:
            self._num_unwritten += text.count("\n")
            self._note = f"{self._num_unwritten:,} lines could not be written: {error.strerror}"

    def _begin_next_part(self) -> None:
        self._number += 1
        num_removed = self._number - 2
        if num_removed > 0:
            self._path(num_removed).unlink(missing_ok=True)
            self._note = f"about {num_removed * PART_BYTES:,} bytes after the first part of this log were removed"

    def _path(self, number: int) -> Path:
        return self._folder / (f"{self._name}.{number}.log" if number else f"{self._name}.log")


class DriverLogHandler(logging.Handler):
    """Writes the driver's own log to a run's folder."""

    def __init__(self, run_dir: Path) -> None:
        super().__init__()
        self._writer = LogWriter(run_dir, DRIVER)

    def emit(self, record: logging.LogRecord) -> None:
        self._writer.append([self.format(record)])
