"""Keeps a peer's records until a driver has logged them, so that a new driver continues where the last one ended."""

from __future__ import annotations

import pickle
import secrets
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import takewhile

from ray_gossip.events.records import Record

_MAX_BYTES = 64 * 2**20  # about six minutes of a peer that reports 25 rounds a second, which is the most


@dataclass(frozen=True)
class Reports:
    """Some records of an outbox."""

    outbox_id: str
    entries: list[tuple[int, bytes]]  # the number of each record, and its pickle
    num_dropped: int = 0  # records that the reader has asked for, but the outbox had no room for
    is_last: bool = False

    def numbered_records(self, start: int = 0) -> Iterator[tuple[int, Record]]:
        """Yields the records from this number on, with their `sequence` set."""
        for number, pickled in self.entries:
            if number >= start:
                record = pickle.loads(pickled)  # noqa: S301 - from the driver's own actor
                yield number, replace(record, sequence=(self.outbox_id, number))


class Outbox:
    """Numbers the records of one process from 0. Thread-safe.

    A full outbox drops its oldest records. It always keeps the peer's latest record of each kind, because these tell a
    driver what state the peer is in.
    """

    def __init__(self, peer_index: int, *, max_bytes: int = _MAX_BYTES) -> None:
        self._id = secrets.token_hex(4)
        self._peer_index = peer_index
        self._free_bytes = max_bytes
        self._entries = deque[tuple[int, bytes]]()
        self._latest: dict[type, tuple[int, bytes]] = {}
        self._num_records = 0
        self._is_closed = False
        self._changed = threading.Condition()

    def put(self, records: Iterable[Record]) -> None:
        with self._changed:
            for record in records:
                entry = (self._num_records, pickle.dumps(record))
                self._entries.append(entry)
                self._num_records += 1
                self._free_bytes -= len(entry[1])
                if record.peer_index == self._peer_index:  # a peer also forwards the records of external peers
                    self._latest[type(record)] = entry
                self._drop_oldest(before=0)
            self._changed.notify_all()

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    def read(self, start: int, *, num_confirmed: int, timeout_s: float) -> Reports:
        """Returns the records from the number `start` on. Waits for one until the timeout.

        Args:
            num_confirmed: this many records are safely logged, so no driver will ask for them again.
        """
        with self._changed:
            self._drop_oldest(before=num_confirmed)
            self._changed.wait_for(lambda: self._num_records > start or self._is_closed, timeout_s)
            newest_first = takewhile(lambda entry: entry[0] >= start, reversed(self._entries))
            entries = sorted({*newest_first, *(entry for entry in self._latest.values() if entry[0] >= start)})
            return Reports(self._id, entries, self._num_records - start - len(entries), self._is_closed)

    def latest_of_each_kind(self) -> Reports:
        with self._changed:
            return Reports(self._id, sorted(self._latest.values()))

    def _drop_oldest(self, *, before: int) -> None:
        while self._entries and (self._entries[0][0] < before or self._free_bytes < 0):
            self._free_bytes += len(self._entries.popleft()[1])
