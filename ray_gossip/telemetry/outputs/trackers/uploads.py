"""The driver's side of the trackers. Only `finish_uploads` ever waits for one."""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from ray_gossip.config import Config, dump, read_yaml
from ray_gossip.config.loading import dotted_items
from ray_gossip.errors import first_line, to_masked_printable_line
from ray_gossip.system.mirror import location
from ray_gossip.system.storage import basename, write_atomically
from ray_gossip.telemetry.outputs.trackers import sender
from ray_gossip.telemetry.outputs.trackers.sender import Position, Reply, Request
from ray_gossip.telemetry.outputs.trackers.tracker import Entry, Status
from ray_gossip.telemetry.state.summary import Summary

_LOG = logging.getLogger(__name__)

_INTERVAL_S = 2.0  # between two requests, while the tracker keeps up
_RETRY_S = 10.0
_SLOW_S = 60.0  # a tracker that has not been up to date for this long is reported
SHORT_WAIT_S = 3.0  # at the end: after an interrupt, and for a tracker whose last request has failed


class Upload:
    """Keeps one tracker up to date with a run's folder, by a thread that talks to a sender process.

    Args:
        identity: a text that no other run has. It matters only if the folder has no entry in this tracker yet.
    """

    def __init__(self, tracker: str, config: Config, run_dir: Path, *, identity: str) -> None:
        self._tracker = tracker
        self._position_file = run_dir / f"tracker-{tracker}.json"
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

        self._location = ""
        self._error = ""  # of the latest request
        self._up_to_date_at = time.monotonic()
        self._has_shown_location = False
        self._warned_at: float | None = None

    def start(self) -> None:
        self._save_position(self.position.model_copy(update={"is_finished": False}))
        self._thread.start()

    def take_notices(self) -> Iterator[str]:
        """Yields what the user does not know yet: where the entry is, and the first problem."""
        if self._location and not self._has_shown_location:
            self._has_shown_location = True
            yield f"{self._tracker}: {self._location}"

        if self._is_abandoned:  # an earlier warning covers this, unless the tracker has recovered since
            should_warn = self._warned_at is None or self._warned_at < self._up_to_date_at
        else:
            is_behind = bool(self._error) or time.monotonic() - self._up_to_date_at > _SLOW_S
            should_warn = is_behind and self._warned_at is None
        if should_warn:
            self._warned_at = time.monotonic()
            problem = f"has failed ({self._error})" if self._error else "is slow"
            yield (
                f"{self._tracker} {problem}; training is not affected, and if points are missing there at the end, "
                "resume the run to send them"
            )

    def request_finish(self, status: Status, summary: Summary) -> None:
        shown = {key: value for key, value in summary.items() if key != "averaged"}  # it lists every tensor
        self._summary = {key: _printable(value) for key, value in dotted_items(shown) if value is not None}
        self._status = status
        self._has_run_ended.set()

    def wait(self, timeout_s: float) -> None:
        self._thread.join(min(timeout_s, SHORT_WAIT_S))
        if not self._error:
            self._thread.join(timeout_s - SHORT_WAIT_S)

    def close(self) -> None:
        """Ends the sender, even if it has not finished."""
        self._is_abandoned = not self.position.is_finished
        self._has_run_ended.set()
        while self._thread.is_alive():
            if (process := self._process) is not None:
                process.kill()
            self._thread.join(0.1)

    def _send_until_finished(self) -> None:
        # `ray job stop` signals every process of a job. The sender inherits this mask, and so can finish the entry.
        signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
        while not (self.position.is_finished or self._is_abandoned):
            is_last_attempt = self._has_run_ended.is_set()
            reply = self._ask_sender()
            if self._is_abandoned:
                break

            self._error = reply.error
            if reply.error:
                _LOG.info("%s has failed: %s", self._tracker, to_masked_printable_line(reply.error))
                if is_last_attempt:
                    break
                self._has_run_ended.wait(_RETRY_S)
                continue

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


def upload_finished_run(config: Config, run_dir: Path, summary: Summary) -> Iterator[str]:
    """Sends the trackers what they lack of a finished run, however long that takes. Yields lines for the user."""
    for upload in prepare_uploads(config, run_dir, identity=f"{summary['run_id']} {summary['wall_s']}"):
        upload.start()
        finish_uploads([upload], "finished", summary, within_s=threading.TIMEOUT_MAX / 2)
        yield from map(to_masked_printable_line, upload.take_notices())


def _describe_entry(config: Config, run_dir: Path, *, key: str) -> Entry:
    name = basename(location(run_dir.absolute()))
    if config.tracking.group is not None:
        name = f"{config.tracking.group}/{name}"
    values = dict(dotted_items(read_yaml(dump(config))))  # as in config.yaml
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
