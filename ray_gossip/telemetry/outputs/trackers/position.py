"""How much of a run's event files a tracker has."""

from __future__ import annotations

from pathlib import Path

from pydantic import BaseModel

from ray_gossip.telemetry.outputs.curve_table import curve_files
from ray_gossip.telemetry.outputs.curves import is_repeated_curve
from ray_gossip.telemetry.outputs.event_file import ScalarEvent, read_scalar_events, shown_name
from ray_gossip.telemetry.outputs.trackers.tracker import Tracker

_BATCH_POINTS = 950  # with the last event's, they fit into one request to MLflow


class Position(BaseModel):
    """The run's folder stores it, so that a resume sends only what is missing."""

    key: str  # of the entry
    entry_id: str | None = None
    sent_bytes: dict[str, int] = {}  # by the relative path of an event file
    # For a tracker that queues: some earlier values of `sent_bytes`, by its `num_events` at that time.
    marks: dict[int, dict[str, int]] = {}
    is_finished: bool = False

    def confirmed_by(self, tracker: Tracker) -> Position:
        """Returns where a new connection continues. What an earlier one's queue has not delivered is sent again."""
        if self.entry_id != tracker.entry_id:
            return Position(key=self.key, entry_id=tracker.entry_id)

        position = self.model_copy(deep=True)
        if tracker.num_events is not None:
            position.marks = {count: sent for count, sent in self.marks.items() if count <= tracker.num_events}
            position.sent_bytes = dict(position.marks[max(position.marks)]) if position.marks else {}
        return position

    def add_mark(self, num_events: int) -> None:
        """Keeps the oldest mark for each power of two of their ages, so that a short outage repeats few points."""
        self.marks[num_events] = dict(self.sent_bytes)
        oldest = {(num_events - count).bit_length(): count for count in sorted(self.marks, reverse=True)}
        self.marks = {count: self.marks[count] for count in oldest.values()}

    def read_batch(self, run_dir: Path) -> tuple[list[ScalarEvent], bool]:
        """Returns the next events and whether the batch is full, and advances `sent_bytes`. The swarm's come first."""
        events: list[ScalarEvent] = []
        num_points = 0
        for path in curve_files(run_dir):
            name = f"{path.parent.name}/{shown_name(path)}"
            suffix = "" if path.parent.name == "swarm" else f"/{path.parent.name}"  # so that peers stand side by side
            for event, end in read_scalar_events(path, start=self.sent_bytes.get(name, 0)):
                values = {tag + suffix: value for tag, value in event.values.items() if not is_repeated_curve(tag)}
                if values:
                    events.append(event._replace(values=values))
                self.sent_bytes[name] = end
                num_points += len(values)
                if num_points >= _BATCH_POINTS:
                    return events, True
        return events, False
