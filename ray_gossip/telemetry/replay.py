"""Rebuilds the state of a run from its folder. Needs no Ray, no torch and no running driver."""

from __future__ import annotations

import dataclasses
import json
import math
import os
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from ray_gossip.config import Config, load
from ray_gossip.errors import ConfigError
from ray_gossip.events import causes
from ray_gossip.events.records import KINDS, Notice, PeerStarted, Record, RoundReport, RunResumed, validate_dataclass
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.state import RunWarning, SwarmRound, SwarmState


@dataclass(frozen=True, kw_only=True)
class ReplayedRun:
    """The state of a run, as read from its folder."""

    run_dir: Path
    config: Config
    state: SwarmState
    rounds: list[RoundReport]  # all of them, without sketches, in the order of arrival
    resumptions: list[RunResumed]  # round numbers may repeat after each of these
    summary: dict[str, Any] | None  # once it has ended
    silent_s: float  # since its driver last wrote
    num_unreadable_lines: int = 0  # lines of events.jsonl that are damaged or come from another version

    @property
    def is_abandoned(self) -> bool:
        """Whether the run has not ended, and its driver has been silent for longer than a peer may be."""
        return self.summary is None and self.silent_s > self.config.swarm.silent_s + self.config.train.report_s


class Replayer:
    """Reads the folder of a running or finished run. Each `read` parses only the new events.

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
        self._inode = self._events.stat().st_ino
        self._position = 0
        first = next(
            (each.peer_index for each in _read_events_file(self._events) if isinstance(each, PeerStarted)), None
        )
        self._has_peer = first is not None
        alone = [first or 0] if config.swarm.num_peers == 1 else None  # a peer that has joined a swarm has any index
        self._observer = Observer(config, peers=alone)
        self._num_unreadable_lines = 0
        self._rounds = list[RoundReport]()
        self._resumptions = list[RunResumed]()

    def read(self) -> ReplayedRun:
        """Returns the current state. It shares its mutable state and lists with earlier results."""
        # a new inode means that the run has restarted
        if not self._has_peer or self._events.stat().st_ino != self._inode:
            self._reset()
        with self._events.open("rb") as file:
            file.seek(self._position)
            for record in _parse_complete_lines(file):
                self._apply_record(record)
            self._position = file.tell()
        state = self._observer.state
        ended = _read_summary(self._run_dir / "summary.json")
        if ended is not None:
            state.warnings = {each["kind"]: RunWarning(**each) for each in ended["troubles"]}
            for peer in state.peers.values():
                peer.run_has_ended = True
        return ReplayedRun(
            run_dir=self._run_dir,
            config=self._config,
            state=state,
            rounds=self._rounds,
            resumptions=self._resumptions,
            summary=ended,
            silent_s=max(0.0, time.time() - self._events.stat().st_mtime),
            num_unreadable_lines=self._num_unreadable_lines,
        )

    def _apply_record(self, record: Record | None) -> None:
        if record is None:
            self._num_unreadable_lines += 1
            return
        self._observer.observe(record)
        if isinstance(record, RoundReport):
            self._rounds.append(record)
        elif isinstance(record, RunResumed):
            self._resumptions.append(record)


def replay_run(run_dir: Path) -> ReplayedRun:
    """Reads a run's folder once. Raises ConfigError like `Replayer`."""
    return Replayer(run_dir).read()


@dataclass(frozen=True)
class LazyRecords:
    """The records of a run, read from disk on each iteration, because a run of days would need gigabytes."""

    run_dir: Path

    def __iter__(self) -> Iterator[Record]:
        return (record for record in _read_events_file(self.run_dir / "events.jsonl") if record is not None)

    def __bool__(self) -> bool:
        return any(True for _ in self)


def read_records(run_dir: Path) -> list[Record]:
    """Returns all records that a run has written so far, without sketches."""
    return list(LazyRecords(run_dir))


def read_run_config(run_dir: Path) -> Config:
    """Returns the config of a run. Raises ConfigError if it cannot be read."""
    file = run_dir / "config.yaml"
    if not file.is_file():
        raise ConfigError(f"{file.parent} holds no readable run: there is no config.yaml in it")
    try:
        return load(file)
    except ConfigError as error:
        raise ConfigError(f"{file} cannot be read by this version: {error}") from None


def _read_summary(file: Path) -> dict[str, Any] | None:
    if not file.is_file():
        return None
    try:
        summary: dict[str, Any] = json.loads(file.read_bytes())
        for warning in summary["troubles"]:
            validate_dataclass(RunWarning, warning)
        summary["model"], summary["consensus_distance"]  # raises KeyError if one is missing
    except (ValueError, TypeError, KeyError):
        raise ConfigError(f"{file} is damaged: remove it to read the run as unfinished") from None
    return summary


def _read_events_file(events: Path) -> Iterator[Record | None]:
    with events.open("rb") as file:
        yield from _parse_complete_lines(file)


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
        values = _upgrade_legacy_event(json.loads(line))
        kind = _KINDS[values["event"]]
        known = {field.name: field for field in dataclasses.fields(kind)}
        taken = {name: _null_to_nan(value, known[name]) for name, value in values.items() if name in known}
        return validate_dataclass(kind, {**({"sketch": ()} if "sketch" in known else {}), **taken})
    except (ValueError, TypeError, KeyError, AttributeError):
        return None


def _upgrade_legacy_event(values: dict[str, Any]) -> dict[str, Any]:
    """Adds the codes to an event of a version that stored only sentences."""
    if values["event"] == "RoundReport" and "causes" not in values:
        values["causes"] = causes.parse_causes(values["cause"])
    elif values["event"] == "PeerFinished" and "final_causes" not in values:
        values["final_causes"] = causes.parse_causes(values["final_cause"])
    elif values["event"] == "Saved" and "has_diverged" not in values:
        values["has_diverged"] = "not finite" in values.get("cause", "")
    elif values["event"] == "Notice" and "code" not in values:
        for code, pattern in _OLD_NOTICES.items():
            if found := re.match(pattern, values["text"], re.DOTALL):
                return {**values, "code": code, **found.groupdict()}
    return values


def _null_to_nan(value: Any, field: dataclasses.Field[Any]) -> Any:
    # an unknown value would be absent, so null is nan
    if value is None and (field.type == "float" or field.default is None):
        return math.nan
    if field.name == "metrics":
        return {name: math.nan if each is None else each for name, each in value.items()}
    return value


_OLD_NOTICES = {  # the sentences that earlier versions stored: do not change them
    "warning": "trouble: ",
    "began_apart": "this peer began with another model than",
    "restored": "the training has diverged",
    "restarted": r".*another one took its place after (?P<took_s>[\d.]+) s",
}
_KINDS = {**KINDS, SwarmRound.__name__: SwarmRound}
