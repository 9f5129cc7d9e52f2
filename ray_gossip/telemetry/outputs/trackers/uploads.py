"""Keeps the trackers up to date with a run's folder. Only the end of a run ever waits for one."""

from __future__ import annotations

import contextlib
import hashlib
import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from ray_gossip.config.loading import dotted_items, dump, read_yaml
from ray_gossip.config.schema import Config
from ray_gossip.errors import first_line, mask_secrets_for_printing, to_masked_printable_line
from ray_gossip.system import storage
from ray_gossip.system.mirror import location
from ray_gossip.system.outages import announce_wait
from ray_gossip.system.ray_job import submit_command
from ray_gossip.system.storage import basename, is_ray_job, write_atomically
from ray_gossip.telemetry.outputs.trackers.position import Position
from ray_gossip.telemetry.outputs.trackers.tracker import Entry, Status, Tracker, tracker_class
from ray_gossip.telemetry.state.summary import Summary
from ray_gossip.text import shell_command

_LOG = logging.getLogger(__name__)

_POSITION_FILE = "tracker-{}.json"
_INTERVAL_S = 2.0  # between two batches, while the tracker keeps up
_RECONNECT_S = 10.0  # after an error, while the run lasts
_SLOW_S = 30.0  # a tracker that has not answered for this long is reported
# A client repeats for minutes what may pass. So a quicker error is a refusal, such as that of a wrong password.
_REFUSAL_S = 20.0
_MAX_REFUSALS = 3  # after the run's end; MLflow's client does not repeat the request that creates an entry
_QUIET_WAIT_S = 20.0  # a longer wait at the end is announced


class Upload:
    """Keeps one tracker up to date with a run's folder, by a thread that never keeps the process alive.

    Args:
        identity: a text that no other run has. It matters only if the folder has no entry in this tracker yet.
    """

    def __init__(self, tracker: str, config: Config, run_dir: Path, *, identity: str) -> None:
        self._tracker = tracker
        self._position_file = run_dir / _POSITION_FILE.format(tracker)
        try:
            self.position = Position.model_validate_json(self._position_file.read_bytes())
        except (FileNotFoundError, ValueError):
            self.position = Position(key=hashlib.sha256(identity.encode()).hexdigest()[:16])

        self._settings = config.tracking
        self._entry = _describe_entry(config, run_dir, key=self.position.key)
        self._status: Status | None = None
        self._summary: dict[str, Any] = {}

        self._thread = threading.Thread(target=self._send_until_finished, name=f"tracker-{tracker}", daemon=True)
        self._has_run_ended = threading.Event()
        self._is_closed = False
        self._closing = threading.Lock()

        self._location = ""
        self._error = ""  # of the latest attempt
        self._answered_at = time.monotonic()
        self._has_shown_location = False
        self._has_warned = False

    def start(self) -> None:
        self._answered_at = time.monotonic()
        self._save_position(self.position.model_copy(update={"is_finished": False}))
        self._thread.start()

    def take_notices(self) -> Iterator[str]:
        """Yields what the user does not know yet: where the entry is, the first problem, and a missing end."""
        if self._location and not self._has_shown_location:
            self._has_shown_location = True
            yield f"{self._tracker}: {self._location}"

        problem = f"{self._tracker} has failed ({self._error})" if self._error else f"{self._tracker} is slow or down"
        is_behind = bool(self._error) or time.monotonic() - self._answered_at > _SLOW_S
        if self._is_closed and not self.position.is_finished:
            yield f"{problem}; {self._describe_rescue()}"
        elif is_behind and not self._has_warned:
            self._has_warned = True
            yield f"{problem}; training is not affected, and the run keeps trying"

    def _describe_rescue(self) -> str:
        place = mask_secrets_for_printing(location(self._entry.run_dir))
        if self._status != "finished":
            return f"the points that it lacks are in {place}, and a resume of the run sends them"

        arguments = ["--resume", "--run-dir", place, f"tracking.to={self._tracker}"]
        # A finished run can be sent with other settings than those that it has stored.
        for key, value in self._settings.model_dump(exclude={"to", "wait_s"}, exclude_none=True).items():
            arguments.append(f"tracking.{key}={mask_secrets_for_printing(value)}")
        command = submit_command(*arguments) if is_ray_job() else shell_command(["ray-gossip", "train", *arguments])
        return f"the points that it lacks are in {place}; to deliver them, run: {command}"

    def request_finish(self, status: Status, summary: Summary) -> None:
        shown = {key: value for key, value in summary.items() if key not in ("format", "averaged")}  # no results
        self._summary = {key: _printable(value) for key, value in dotted_items(shown) if value is not None}
        self._status = status
        self._has_run_ended.set()

    def wait(self, timeout_s: float) -> None:
        self._thread.join(min(timeout_s, _QUIET_WAIT_S))
        if self._thread.is_alive() and timeout_s > _QUIET_WAIT_S:
            announce_wait(f"waiting for {self._tracker} to take the last points (tracking.wait_s)")
            self._thread.join(timeout_s - _QUIET_WAIT_S)

    def wait_while_answering(self) -> None:
        """Waits until the entry has finished, or the tracker has been silent for `tracking.wait_s`."""
        max_silence_s = max(self._settings.wait_s, _SLOW_S)  # a short `wait_s` must not make every resume fail
        self.wait(max_silence_s)
        while self._thread.is_alive() and time.monotonic() - self._answered_at < max_silence_s:
            self._thread.join(_INTERVAL_S)

    def close(self) -> None:
        """Gives up, unless the entry has finished. A request may still last, but the folder no longer changes."""
        with self._closing:
            self._is_closed = True
        self._has_run_ended.set()

    def _send_until_finished(self) -> None:
        num_refusals = 0
        while not self._is_closed and num_refusals < _MAX_REFUSALS:
            began_at = time.monotonic()
            try:
                with contextlib.closing(tracker_class(self._tracker)(self._entry, self._settings)) as tracker:
                    self._send_to(tracker)
                return
            except Exception as error:  # no error of a tracker may end the run; `take_notices` reports it
                cause = _root_cause(error)
                self._error = first_line(cause)
                _LOG.info("%s has failed: %s", self._tracker, to_masked_printable_line(self._error))

            if not self._has_run_ended.is_set():
                self._has_run_ended.wait(_RECONNECT_S)
            elif isinstance(cause, ConnectionError):  # the server may only be restarting
                time.sleep(_INTERVAL_S)
            elif time.monotonic() - began_at < _REFUSAL_S:
                num_refusals += 1
                time.sleep(_INTERVAL_S)

    def _send_to(self, tracker: Tracker) -> None:
        """Sends the points as they are written, and finishes the entry after the run's last one."""
        self._location = tracker.location
        position = self.position.confirmed_by(tracker)
        while not self._is_closed:
            self._answered_at = time.monotonic()
            status = self._status  # before the files are read, because they are complete once it is set
            events, has_more = position.read_batch(self._entry.run_dir)

            if events:
                tracker.add_points(events)
                if tracker.num_events is not None:
                    position.add_mark(tracker.num_events)
                if not tracker.is_stored_only_at_end:
                    self._save_position(position)
            self._error = ""

            if has_more:
                continue
            if status is not None:
                tracker.finish(status, self._summary)
                self._save_position(position.model_copy(update={"is_finished": True}))
                return
            self._has_run_ended.wait(_INTERVAL_S)

    def _save_position(self, position: Position) -> None:
        with self._closing:
            if self._is_closed:  # the folder may belong to the next run by now
                return
            self.position = position.model_copy(deep=True)
            try:
                write_atomically(self._position_file, position.model_dump_json().encode())
            except OSError as error:  # `RunLog` reports a full disk; a later driver then sends some points again
                _LOG.info("cannot save %s: %s", self._position_file, error)


def prepare_uploads(config: Config, run_dir: Path, *, identity: str) -> list[Upload]:
    """Returns an upload for each tracker of the config. None has started."""
    return [Upload(tracker, config, run_dir, identity=identity) for tracker in dict.fromkeys(config.tracking.to)]


def finish_uploads(uploads: Sequence[Upload], status: Status, summary: Summary, *, within_s: float) -> None:
    """Sends the remaining points and the summary, as far as the time allows."""
    deadline = time.monotonic() + within_s
    with contextlib.ExitStack() as stack:
        for upload in uploads:
            stack.callback(upload.close)
            upload.request_finish(status, summary)
        for upload in uploads:
            upload.wait(deadline - time.monotonic())


def has_unsent_points(place: str, trackers: Sequence[str]) -> bool:
    """Returns whether a run has begun an entry in one of these trackers, and has not finished it. Raises OSError."""
    names = [name for name in map(_POSITION_FILE.format, trackers) if storage.exists(place, name)]
    return not all(Position.model_validate_json(storage.read(place, name)).is_finished for name in names)


def upload_ended_run(
    config: Config, run_dir: Path, summary: Summary, *, status: Status = "finished", show: Callable[[str], None]
) -> bool:
    """Sends the trackers what they lack of a run that has ended, while they take it. Returns whether they have all."""
    uploads = prepare_uploads(config, run_dir, identity=f"{summary.get('run_id')} {summary.get('wall_s')}")
    for upload in uploads:
        with contextlib.closing(upload):
            upload.request_finish(status, summary)
            upload.start()
            upload.wait_while_answering()
        for line in upload.take_notices():
            show(to_masked_printable_line(line))
    return all(upload.position.is_finished for upload in uploads)


def _describe_entry(config: Config, run_dir: Path, *, key: str) -> Entry:
    name = basename(location(run_dir.absolute()))
    if config.tracking.group is not None:
        name = f"{config.tracking.group}/{name}"
    values = dict(dotted_items(read_yaml(dump(config))))  # as in config.yaml
    del values["format"]
    return Entry(key=key, name=to_masked_printable_line(name), config=values, run_dir=run_dir.absolute())


def _printable(value: Any) -> Any:
    return to_masked_printable_line(value) if isinstance(value, str) else value


def _root_cause(error: BaseException) -> BaseException:
    """Returns the network error behind an exception, such as "Connection refused", or else the exception."""
    cause = error
    while cause.__context__ is not None:
        cause = cause.__context__
    return cause if isinstance(cause, OSError) and cause.filename is None else error
