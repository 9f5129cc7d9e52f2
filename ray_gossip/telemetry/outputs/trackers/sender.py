"""The sender process of one tracker: it answers each line of its input, a `Request`, with a `Reply`.

It sends only when it is asked. So the sender of a suspended driver does not compete with that of the next driver.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from ray_gossip.config.tracking import TrackingConfig
from ray_gossip.errors import first_line
from ray_gossip.telemetry.outputs.event_file import ScalarEvent, read_scalar_events
from ray_gossip.telemetry.outputs.trackers.tracker import Entry, Status, Tracker, tracker_class

_BATCH_POINTS = 950  # with the last event's, they fit into one request to MLflow
_HANG_S = 300  # a sender that takes longer for a request, or to exit, ends itself


class Position(BaseModel):
    """How much of a run a tracker has. The run's folder stores it."""

    key: str  # of the entry
    entry_id: str | None = None
    sent_bytes: dict[str, int] = {}  # by the relative path of an event file
    # For a tracker that buffers: some earlier values of `sent_bytes`, by its `num_events` at that time.
    marks: dict[int, dict[str, int]] = {}
    is_finished: bool = False


class Request(BaseModel):
    """Asks to send the next batch of points. If none is left and there is a status, asks to finish the entry."""

    entry: Entry
    settings: TrackingConfig
    position: Position
    status: Status | None = None
    summary: dict[str, Any] = {}


class Reply(BaseModel):
    position: Position
    location: str = ""
    has_more: bool = False
    error: str = ""
    is_passing: bool = False  # the error


def serve(name: str) -> None:
    """Answers requests until the driver closes the input, or dies."""
    replies = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)  # what the tracker's library prints is no reply

    tracker: Tracker | None = None
    for line in sys.stdin.buffer:
        request = Request.model_validate_json(line)
        signal.alarm(_HANG_S)
        try:
            if tracker is None:
                tracker = tracker_class(name)(request.entry, request.settings)
                position = _confirmed_position(tracker, request.position)
                reply = Reply(position=position, location=tracker.location, has_more=True)
            else:
                reply = _send_batch(tracker, request)
        except Exception as error:  # the driver reports it, and asks again
            is_passing = not isinstance(error, ImportError) and tracker_class(name).is_passing(error)
            reply = Reply(position=request.position, error=first_line(_root_cause(error)), is_passing=is_passing)
        signal.alarm(0)
        print(reply.model_dump_json(), file=replies, flush=True)
    signal.alarm(_HANG_S)


def _confirmed_position(tracker: Tracker, saved: Position) -> Position:
    """Returns where a new sender continues. What the buffer of an earlier one has not delivered is sent again."""
    if saved.entry_id != tracker.entry_id:
        return Position(key=saved.key, entry_id=tracker.entry_id)
    if tracker.num_events is None:
        return saved

    marks = {count: sent_bytes for count, sent_bytes in saved.marks.items() if count <= tracker.num_events}
    return saved.model_copy(update={"marks": marks, "sent_bytes": marks[max(marks)] if marks else {}})


def _thin_marks(marks: dict[int, dict[str, int]]) -> dict[int, dict[str, int]]:
    """Keeps the oldest mark for each power of two of their ages, so that a short outage repeats few points."""
    latest = max(marks)
    oldest = {(latest - count).bit_length(): count for count in sorted(marks, reverse=True)}
    return {count: marks[count] for count in oldest.values()}


def _send_batch(tracker: Tracker, request: Request) -> Reply:
    position = request.position.model_copy(deep=True)
    events, has_more = _read_batch(request.entry.run_dir, position.sent_bytes)

    if events:
        tracker.add_points(events)
        if tracker.num_events is not None:
            position.marks = _thin_marks(position.marks | {tracker.num_events: position.sent_bytes})
    elif request.status is not None:
        tracker.finish(request.status, request.summary)
        position.is_finished = True
    return Reply(position=position, location=tracker.location, has_more=has_more)


def _read_batch(run_dir: Path, sent_bytes: dict[str, int]) -> tuple[list[ScalarEvent], bool]:
    """Returns the next events and whether the batch is full, and advances `sent_bytes`. The swarm's come first."""
    events: list[ScalarEvent] = []
    num_points = 0
    for path in [*sorted(run_dir.glob("swarm/*.tfevents.*")), *sorted(run_dir.glob("peer-*/*.tfevents.*"))]:
        name = str(path.relative_to(run_dir))
        suffix = "" if path.parent.name == "swarm" else f"/{path.parent.name}"  # so that peers stand side by side
        for event, end in read_scalar_events(path, start=sent_bytes.get(name, 0)):
            events.append(event._replace(values={tag + suffix: value for tag, value in event.values.items()}))
            sent_bytes[name] = end
            num_points += len(event.values)
            if num_points >= _BATCH_POINTS:
                return events, True
    return events, False


def _root_cause(error: BaseException) -> BaseException:
    """Returns the network error behind an exception, such as "Connection refused", or else the exception."""
    cause = error
    while cause.__context__ is not None:
        cause = cause.__context__
    return cause if isinstance(cause, OSError) and cause.filename is None else error


if __name__ == "__main__":
    serve(sys.argv[1])
