"""Rebuilds the state of a run from its folder. Needs no Ray, no torch and no running driver."""

from __future__ import annotations

import copy
import dataclasses
import functools
import json
import math
import os
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from ray_gossip.config.loading import load
from ray_gossip.config.schema import Config
from ray_gossip.errors import ConfigError
from ray_gossip.events.records import KINDS, Notice, PeerStarted, Record, validate_dataclass
from ray_gossip.migrations import FormatError
from ray_gossip.migrations.runs import upgrade_event, upgrade_summary
from ray_gossip.telemetry.lease_file import read_lease_file
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.state.saved_state import STATE_FILE, load_state
from ray_gossip.telemetry.state.swarm_state import RunWarning, SwarmRound, SwarmState

_BLOCK_BYTES = 2**20
HEARTBEAT_S = 5.0  # a driver touches its log this often
_NO_DRIVER_S = 2 * HEARTBEAT_S + 2.0  # one heartbeat may be missing, and the next one late
_OUTBOX_ID = re.compile(rb'"sequence": \["(\w+)"')


@dataclass(frozen=True, kw_only=True)
class ReplayedRun:
    """The state of a run, as read from its folder."""

    run_dir: Path
    config: Config
    state: SwarmState
    summary: dict[str, Any] | None  # once it has ended
    silent_s: float  # since its driver last wrote
    num_unreadable_lines: int = 0  # lines of events.jsonl that are damaged or come from another version

    @property
    def grace_left_s(self) -> float:
        """For how much longer the peers train if the driver is gone. 0 if they end with it."""
        has_lease = self.summary is None and read_lease_file(self.run_dir) is not None
        return max(0.0, self.config.swarm.driver_grace_s - self.silent_s) if has_lease else 0.0

    @property
    def is_abandoned(self) -> bool:
        """Whether the run has not ended, and its driver has been silent for too long."""
        has_lease = read_lease_file(self.run_dir) is not None  # then there is only limited time to take over
        limit_s = _NO_DRIVER_S if has_lease else self.config.swarm.silent_s + self.config.train.report_s
        return self.summary is None and self.silent_s > limit_s


class Replayer:
    """Reads the folder of a running or finished run. It parses only the events after the latest saved state.

    Raises:
        ConfigError: there is no run, or its config or summary cannot be read.
    """

    def __init__(self, run_dir: Path) -> None:
        self._run_dir = run_dir
        self._events = run_dir / "events.jsonl"
        if not self._events.is_file():
            raise ConfigError(f"{run_dir} holds no run: there is no events.jsonl in it")
        self._reset()

    def _reset(self) -> None:
        self._config = config = read_run_config(self._run_dir)
        self._loaded_version = self._files_version()
        first = next((each.peer_index for each in read_records(self._run_dir) if isinstance(each, PeerStarted)), None)
        self._has_peer = first is not None
        alone = [first or 0] if config.swarm.num_peers == 1 else None  # a peer that has joined a swarm has any index
        self._observer = Observer(config, peers=alone)
        self._num_unreadable_lines = 0
        self._position = load_state(self._run_dir, self._observer.state)
        # The detectors lack the earlier rounds, so only the driver knows the warnings.
        self._saved_warnings = copy.deepcopy(self._observer.state.warnings) if self._position else None

    def _files_version(self) -> tuple[int, int]:
        """Returns a value that changes when the run restarts or saves its state."""
        saved = self._run_dir / STATE_FILE
        return self._events.stat().st_ino, saved.stat().st_mtime_ns if saved.exists() else 0

    def read(self) -> ReplayedRun:
        """Returns the current state. It shares its mutable state and lists with earlier results."""
        if not self._has_peer or self._files_version() != self._loaded_version:
            self._reset()
        with self._events.open("rb") as file:
            file.seek(self._position)
            for record in _parse_complete_lines(file):
                if record is None:
                    self._num_unreadable_lines += 1
                else:
                    self._observer.observe(record)
            self._position = file.tell()
        state = self._observer.state
        if self._saved_warnings is not None:
            state.warnings = copy.deepcopy(self._saved_warnings)
        ended = read_summary(self._run_dir / "summary.json")
        if ended is not None:
            state.warnings = {each["kind"]: RunWarning(**each) for each in ended["troubles"]}
            for peer in state.peers.values():
                peer.run_has_ended = True
        return ReplayedRun(
            run_dir=self._run_dir,
            config=self._config,
            state=state,
            summary=ended,
            silent_s=max(0.0, time.time() - self._events.stat().st_mtime),
            num_unreadable_lines=self._num_unreadable_lines,
        )


def replay_run(run_dir: Path) -> ReplayedRun:
    """Reads a run's folder once. Raises ConfigError like `Replayer`."""
    return Replayer(run_dir).read()


def restore_observer(observer: Observer, run_dir: Path) -> None:
    """Brings a new observer to the end of a run's log."""
    for record in read_records(run_dir, position=load_state(run_dir, observer.state)):
        observer.observe(record)


def read_records(run_dir: Path, *, position: int = 0) -> Iterator[Record]:
    """Yields the records that a run has written so far, without sketches, from this byte on."""
    with (run_dir / "events.jsonl").open("rb") as file:
        file.seek(position)
        yield from filter(None, _parse_complete_lines(file))


def read_records_backwards(run_dir: Path, *, is_wanted: Callable[[bytes], bool]) -> Iterator[Record]:
    """Yields the records of a run, the latest first. Parses only the lines that are wanted."""
    with (run_dir / "events.jsonl").open("rb") as file:
        rest = b""  # the end of a line that begins in an earlier block
        for start in reversed(range(0, file.seek(0, os.SEEK_END), _BLOCK_BYTES)):
            file.seek(start)
            lines = (file.read(_BLOCK_BYTES) + rest).split(b"\n")
            rest = lines.pop(0) if start else b""
            yield from filter(None, map(_parse_record, filter(is_wanted, reversed(lines))))


def count_logged_records(run_dir: Path, outbox_ids: Iterable[str]) -> Counter[str]:
    """Returns, for each of these outboxes, the number of the first record that the log lacks."""
    counts, missing = Counter[str](), {each.encode() for each in outbox_ids}
    for record in read_records_backwards(run_dir, is_wanted=lambda line: bool(missing & {*_OUTBOX_ID.findall(line)})):
        if record.sequence is not None:
            outbox_id, number = record.sequence
            counts[outbox_id] = number + 1
            missing.discard(outbox_id.encode())
        if not missing:
            break
    return counts


def read_run_config(run_dir: Path) -> Config:
    """Returns the config of a run. Raises ConfigError if it cannot be read."""
    file = run_dir / "config.yaml"
    if not file.is_file():
        raise ConfigError(f"{file.parent} holds no readable run: there is no config.yaml in it")
    try:
        return load(file)
    except FormatError:
        raise
    except ConfigError as error:
        raise ConfigError(f"{file} cannot be read by this version: {error}") from None


def read_summary(file: Path) -> dict[str, Any] | None:
    if not file.is_file():
        return None
    try:
        summary = upgrade_summary(json.loads(file.read_bytes()), called=str(file))
        for warning in summary["troubles"]:
            validate_dataclass(RunWarning, warning)
        summary["model"], summary["consensus_distance"]  # raises KeyError if one is missing
    except (ValueError, TypeError, KeyError):
        raise ConfigError(f"{file} is damaged: remove it to read the run as unfinished") from None
    return summary


def _parse_complete_lines(file: IO[bytes]) -> Iterator[Record | None]:
    """Yields the record of each line, or None if it is unreadable. Stops before a line that is still being written.

    Skips warnings, because the observer derives them again.
    """
    for line in file:
        if not line.endswith(b"\n"):
            file.seek(-len(line), os.SEEK_CUR)
            return
        record = _parse_record(line)
        if not (isinstance(record, Notice) and record.code == "warning"):
            yield record


def _parse_record(line: bytes) -> Record | None:
    """Parses a line, or returns None. Reads null as nan, and ignores fields that another version added."""
    try:
        values = upgrade_event(json.loads(line))
        kind = _KINDS[values["event"]]
        known = _fields_by_name(kind)
        taken = {name: _null_to_nan(value, known[name]) for name, value in values.items() if name in known}
        return validate_dataclass(kind, {**({"sketch": ()} if "sketch" in known else {}), **taken})
    except (ValueError, TypeError, KeyError, AttributeError):
        return None


@functools.cache
def _fields_by_name(kind: Any) -> dict[str, dataclasses.Field[Any]]:
    return {field.name: field for field in dataclasses.fields(kind)}


def _null_to_nan(value: Any, field: dataclasses.Field[Any]) -> Any:
    # an unknown value would be absent, so null is nan
    if value is None and (field.type == "float" or field.default is None):
        return math.nan
    if field.name == "metrics":
        return {name: math.nan if each is None else each for name, each in value.items()}
    return value


_KINDS = {**KINDS, SwarmRound.__name__: SwarmRound}
