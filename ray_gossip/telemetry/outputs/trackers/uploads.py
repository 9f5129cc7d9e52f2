"""The driver's side of the trackers. Only `finish_uploads` ever waits for one. See also `system/outages.py`."""

from __future__ import annotations

import contextlib
import hashlib
import logging
import math
import os
import signal
import subprocess
import sys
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
from ray_gossip.system.outages import announce_wait, backoff_s
from ray_gossip.system.ray_job import submit_command
from ray_gossip.system.storage import basename, is_ray_job, write_atomically
from ray_gossip.telemetry.outputs.trackers import sender
from ray_gossip.telemetry.outputs.trackers.sender import Position, Reply, Request
from ray_gossip.telemetry.outputs.trackers.tracker import Entry, Status
from ray_gossip.telemetry.state.summary import Summary
from ray_gossip.text import shell_command

_LOG = logging.getLogger(__name__)

_POSITION_FILE = "tracker-{}.json"
_INTERVAL_S = 2.0  # between two requests, while the tracker keeps up
_SLOW_S = 60.0  # a tracker that has not been up to date for this long is reported
_QUIET_WAIT_S = 20.0  # a longer wait at the end is announced


class Upload:
    """Keeps one tracker up to date with a run's folder, by a thread that talks to a sender process.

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

        self._process: subprocess.Popen[bytes] | None = None
        self._thread = threading.Thread(target=self._send_until_finished, name=f"tracker-{tracker}", daemon=True)
        self._has_run_ended = threading.Event()
        self._is_abandoned = False
        self._wake_up = threading.Event()

        self._location = ""
        self._error = ""  # of the latest request
        self._up_to_date_at = time.monotonic()
        self._has_shown_location = False
        self._has_warned = False

    def start(self) -> None:
        self._save_position(self.position.model_copy(update={"is_finished": False}))
        self._thread.start()

    def take_notices(self) -> Iterator[str]:
        """Yields what the user does not know yet: where the entry is, the first problem, and a missing end."""
        if self._location and not self._has_shown_location:
            self._has_shown_location = True
            yield f"{self._tracker}: {self._location}"

        problem = f"{self._tracker} has failed ({self._error})" if self._error else f"{self._tracker} is slow"
        is_behind = bool(self._error) or time.monotonic() - self._up_to_date_at > _SLOW_S
        if self._is_abandoned:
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
        self._wake_up.set()

    def wait(self, timeout_s: float) -> None:
        self._thread.join(min(timeout_s, _QUIET_WAIT_S))
        if self._thread.is_alive() and timeout_s > _QUIET_WAIT_S:
            announce_wait(f"waiting for {self._tracker} to take the last points (tracking.wait_s)")
            self._thread.join(timeout_s - _QUIET_WAIT_S)

    def close(self) -> None:
        """Ends the sender, even if it has not finished."""
        self._is_abandoned = not self.position.is_finished
        self._has_run_ended.set()
        while self._thread.is_alive():
            self._wake_up.set()
            if (process := self._process) is not None:
                process.kill()
            self._thread.join(0.1)

    def _send_until_finished(self) -> None:
        # `ray job stop` signals every process of a job. The sender inherits this mask, and so can finish the entry.
        signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
        down_since = math.inf
        while not (self.position.is_finished or self._is_abandoned):
            self._wake_up.clear()
            has_run_ended = self._has_run_ended.is_set()
            reply = self._ask_sender()
            if self._is_abandoned:
                break

            self._error = reply.error
            if reply.error:
                _LOG.info("%s has failed: %s", self._tracker, to_masked_printable_line(reply.error))
                down_since = min(down_since, time.monotonic())
                down_s = time.monotonic() - down_since
                if has_run_ended and (not reply.is_passing or down_s >= self._settings.wait_s):
                    break
                self._wake_up.wait(backoff_s(down_s))
                continue

            down_since = math.inf
            self._location = reply.location
            if reply.position != self.position:
                self._save_position(reply.position)
            if not reply.has_more:
                self._up_to_date_at = time.monotonic()
                self._has_run_ended.wait(_INTERVAL_S)
        self._end_sender()

    def _ask_sender(self) -> Reply:
        request = Request(
            entry=self._entry,
            settings=self._settings,
            position=self.position,
            status=self._status,
            summary=self._summary,
        )
        try:
            process = self._process = self._process or _start_sender(self._tracker)
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write(f"{request.model_dump_json()}\n".encode())
            process.stdin.flush()
            if line := process.stdout.readline():
                return Reply.model_validate_json(line)
            problem = f"its sender process has exited with {process.wait()}"
        except (OSError, ValueError) as error:
            problem = first_line(error)
        self._end_sender()
        return Reply(position=self.position, error=problem)

    def _end_sender(self) -> None:
        if self._process is not None:
            with contextlib.suppress(BrokenPipeError), self._process:  # closes the pipes, and waits
                self._process.kill()
            self._process = None

    def _save_position(self, position: Position) -> None:
        self.position = position
        try:
            write_atomically(self._position_file, position.model_dump_json().encode())
        except OSError as error:  # `RunLog` reports a full disk; a later driver then sends some points again
            _LOG.info("cannot save %s: %s", self._position_file, error)


def prepare_uploads(config: Config, run_dir: Path, *, identity: str) -> list[Upload]:
    """Returns an upload for each tracker of the config. None has started."""
    return [Upload(tracker, config, run_dir, identity=identity) for tracker in dict.fromkeys(config.tracking.to)]


def finish_uploads(uploads: Sequence[Upload], status: Status, summary: Summary, *, within_s: float) -> None:
    """Sends the remaining points and the summary, as far as the time allows, and ends the senders."""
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
        upload.start()
        finish_uploads([upload], status, summary, within_s=threading.TIMEOUT_MAX / 2)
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


def _start_sender(tracker: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-m", sender.__name__, tracker],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,  # the libraries print their URIs with the passwords
        start_new_session=True,  # Ctrl-C must not reach the processes that a library starts
    )
