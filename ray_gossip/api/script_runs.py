"""Remembers the runs that a script has begun, for `python -m ray_gossip.run`, which restarts a killed script."""

from __future__ import annotations

import contextlib
import json
import tempfile
from collections.abc import Iterator
from typing import IO, ClassVar


class ScriptRuns:
    """Folders and URIs, in a file without a name. Each attempt of the script is forked, and so inherits that."""

    current: ClassVar[ScriptRuns | None] = None  # None if nothing restarts this script

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.of_earlier_attempts: list[str] = []

    @classmethod
    @contextlib.contextmanager
    def open(cls) -> Iterator[ScriptRuns]:
        with tempfile.TemporaryFile("a+b", buffering=0) as file:
            yield cls(file)

    def begin_attempt(self) -> None:
        ScriptRuns.current = self
        self.of_earlier_attempts = self.read()

    def add(self, place: str) -> None:
        self._file.write(f"{json.dumps(place)}\n".encode())

    def read(self) -> list[str]:
        self._file.seek(0)
        return [json.loads(line) for line in self._file.read().splitlines()]
