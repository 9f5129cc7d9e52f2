"""Writes and reads TensorBoard's event files. TensorBoard is imported on first use, because that is slow."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import socket
import struct
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from ray_gossip.system.storage import AppendOnlyFile

_NUMBERS = itertools.count()  # numbers the event files, because TensorBoard reads them in the order of their names
_FILE_VERSION = "brain.Event:2"
# TensorBoard lists each folder that has a file with "tfevents" in its name. It ignores the same file as "hidden".
SHOWN_PREFIX, HIDDEN_PREFIX = "events.out.tfevents.", "events.out.hidden."


def shown_name(path: Path) -> str:
    """Returns the name under which TensorBoard reads an event file, which may be hidden."""
    return path.name.replace(HIDDEN_PREFIX, SHOWN_PREFIX)


def scalar_values(by_tag: Mapping[str, float]) -> list[Any]:
    """Returns each number as a `Summary.Value`."""
    from tensorboard.compat.proto.summary_pb2 import Summary

    return [Summary.Value(tag=tag, simple_value=value) for tag, value in by_tag.items()]


def image_value(tag: str, png: bytes) -> Any:
    """Returns a PNG as a `Summary.Value`."""
    from tensorboard.compat.proto.summary_pb2 import Summary

    width, height = struct.unpack(">II", png[16:24])  # from the PNG header
    return Summary.Value(
        tag=tag, image=Summary.Image(height=height, width=width, colorspace=4, encoded_image_string=png)
    )


class ScalarEvent(NamedTuple):
    """One point of each of several curves, as an event file stores it."""

    values: Mapping[str, float]  # by tag
    step: int
    wall_time: float


def read_scalar_events(path: Path, *, start: int = 0) -> Iterator[tuple[ScalarEvent, int]]:
    """Yields the complete events from this byte on, each with the position of its end."""
    for event, end in _read_events(path, start=start):
        values = {each.tag: each.simple_value for each in event.summary.value if each.HasField("simple_value")}
        if values:
            yield ScalarEvent(values, event.step, event.wall_time), end


def read_last_valid_step(path: Path) -> float:
    """Returns the `last_valid_step` with which an `EventFile` was opened, or infinity. It is in the second event."""
    header = itertools.islice(_read_events(path), 2)
    return min((event.step - 1 for event, _ in header if event.HasField("session_log")), default=math.inf)


def _read_events(path: Path, *, start: int = 0) -> Iterator[tuple[Any, int]]:
    """Stops at an incomplete or damaged `Event`. TensorBoard's own reader would take minutes for its checksums."""
    from google.protobuf.message import DecodeError  # type: ignore[import-untyped]
    from tensorboard.compat.proto.event_pb2 import Event

    with path.open("rb") as file, contextlib.suppress(DecodeError):
        file_bytes = file.seek(0, os.SEEK_END)
        file.seek(start)
        while len(header := file.read(12)) == 12:  # an event's length in 8 bytes; each part has a checksum of 4
            num_bytes = int.from_bytes(header[:8], "little")
            if file.tell() + num_bytes + 4 > file_bytes:
                return
            yield Event.FromString(file.read(num_bytes + 4)[:-4]), file.tell()


def latest_point_times(folder: Path) -> dict[str, float]:
    """Returns the time of the latest point of each tag."""
    times: dict[str, float] = {}
    for path in sorted(folder.glob(f"{SHOWN_PREFIX}*")):
        for event, _ in read_scalar_events(path):
            times |= dict.fromkeys(event.values, event.wall_time)
    return times


class EventFile:
    """A TensorBoard event file. TensorBoard's own writer uses a thread that dies for good when the disk is full.

    Args:
        folder: created if missing; TensorBoard shows it as a run. Raises OSError if that fails.
        last_valid_step: makes TensorBoard discard the points after this step in the folder's earlier files.
        is_hidden: gives the file a name that TensorBoard ignores.
    """

    def __init__(self, folder: Path, *, last_valid_step: int | None = None, is_hidden: bool = False) -> None:
        from tensorboard.compat.proto.event_pb2 import Event, SessionLog
        from tensorboard.summary.writer.record_writer import RecordWriter

        folder.mkdir(parents=True, exist_ok=True)
        now = time.time()
        prefix = HIDDEN_PREFIX if is_hidden else SHOWN_PREFIX
        name = f"{prefix}{now:010.0f}.{socket.gethostname()}.{os.getpid()}.{next(_NUMBERS):06}"
        self._journal = AppendOnlyFile(folder / name)
        self._records = RecordWriter(self._journal)
        self._unwritten_header = [Event(wall_time=now, file_version=_FILE_VERSION)]
        if last_valid_step is not None:
            session = SessionLog(status=SessionLog.START)
            self._unwritten_header.append(Event(wall_time=now, step=last_valid_step + 1, session_log=session))

    def add(self, *values: Any, step: int, wall_time: float) -> None:
        """Appends an event with each `Summary.Value`. If it raises OSError, none of them was written."""
        from tensorboard.compat.proto.event_pb2 import Event
        from tensorboard.compat.proto.summary_pb2 import Summary

        for header in self._unwritten_header:
            self._records.write(header.SerializeToString())
        self._unwritten_header.clear()
        event = Event(wall_time=wall_time, step=step, summary=Summary(value=values))
        self._records.write(event.SerializeToString())

    def close(self) -> None:
        self._journal.close()


def append_event(path: Path, *values: Any, step: int, wall_time: float) -> None:
    """Appends an event with each `Summary.Value` to a file that may be new, and keeps nothing open. Raises OSError."""
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.compat.proto.summary_pb2 import Summary
    from tensorboard.summary.writer.record_writer import RecordWriter

    path.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.closing(AppendOnlyFile(path)) as file:
        if not file.num_bytes:
            RecordWriter(file).write(Event(wall_time=wall_time, file_version=_FILE_VERSION).SerializeToString())
        event = Event(wall_time=wall_time, step=step, summary=Summary(value=values))
        RecordWriter(file).write(event.SerializeToString())
