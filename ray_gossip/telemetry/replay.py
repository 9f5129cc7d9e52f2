"""A run as its files tell it: the picture that the driver has, or had. Needs neither Ray nor torch, and no driver."""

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

from ray_gossip import causes
from ray_gossip.config import Config, load
from ray_gossip.errors import ConfigError
from ray_gossip.records import KINDS, Notice, PeerStarted, Record, RoundReport, RunResumed, checked
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.state import SwarmRound, SwarmState, Trouble


@dataclass(frozen=True, kw_only=True)
class Replay:
    """What is known of a run from its folder."""

    run_dir: Path
    config: Config
    state: SwarmState
    rounds: list[RoundReport]  # all of them, without sketches, in the order of arrival
    resumptions: list[RunResumed]  # after which rounds may have numbers that there were before
    summary: dict[str, Any] | None  # once it has ended
    silent_s: float  # since its driver last wrote
    num_unread: int = 0  # lines of its events that say nothing here: damaged, or of another version

    @property
    def is_abandoned(self) -> bool:
        """It has not ended, and its driver has not written for longer than any peer may be silent."""
        return self.summary is None and self.silent_s > self.config.swarm.silent_s + self.config.train.report_s


class Replayer:
    """Reads a run's folder, whether the run goes on or has ended; each time only the events that are new.

    Raises:
        ConfigError: there is no run, or its config or summary cannot be read.
    """

    def __init__(self, run_dir: Path) -> None:
        self._run_dir, self._events = run_dir, run_dir / "events.jsonl"
        if not self._events.is_file():
            raise ConfigError(f"{run_dir} holds no run: there is no events.jsonl in it")
        self._begin()

    def _begin(self) -> None:
        self._config = config = config_of(self._run_dir)
        self._file, self._position = self._events.stat().st_ino, 0
        first = next((each.peer_index for each in _records(self._events) if isinstance(each, PeerStarted)), None)
        self._has_peer = first is not None
        alone = [first or 0] if config.swarm.num_peers == 1 else None  # a peer that has joined a swarm has any index
        self._observer, self._num_unread = Observer(config, peers=alone), 0
        self._rounds, self._resumptions = list[RoundReport](), list[RunResumed]()

    def read(self) -> Replay:
        """The run as it is now. The state and the lists of an earlier answer change with it."""
        if not self._has_peer or self._events.stat().st_ino != self._file:  # the latter: the run has begun again
            self._begin()
        with self._events.open("rb") as file:
            file.seek(self._position)
            for record in _records_in(file):
                self._see(record)
            self._position = file.tell()
        state, ended = self._observer.state, _summary(self._run_dir / "summary.json")
        if ended is not None:
            state.troubles = {each["kind"]: Trouble(**each) for each in ended["troubles"]}
            for peer in state.peers.values():
                peer.run_has_ended = True
        return Replay(
            run_dir=self._run_dir,
            config=self._config,
            state=state,
            rounds=self._rounds,
            resumptions=self._resumptions,
            summary=ended,
            silent_s=max(0.0, time.time() - self._events.stat().st_mtime),
            num_unread=self._num_unread,
        )

    def _see(self, record: Record | None) -> None:
        if record is None:
            self._num_unread += 1
            return
        self._observer.see(record)
        if isinstance(record, RoundReport):
            self._rounds.append(record)
        elif isinstance(record, RunResumed):
            self._resumptions.append(record)


def replay(run_dir: Path) -> Replay:
    """Read a run's folder once. Raises as `Replayer`."""
    return Replayer(run_dir).read()


@dataclass(frozen=True)
class Recorded:
    """The same as `recorded`, read anew each time: of a run of days, it would take gigabytes."""

    run_dir: Path

    def __iter__(self) -> Iterator[Record]:
        return (record for record in _records(self.run_dir / "events.jsonl") if record is not None)

    def __bool__(self) -> bool:
        return any(True for _ in self)


def recorded(run_dir: Path) -> list[Record]:
    """What the peers and the driver of a run have told so far, without sketches."""
    return [record for record in _records(run_dir / "events.jsonl") if record is not None]


def config_of(run_dir: Path) -> Config:
    """Raises ConfigError: it cannot be read."""
    file = run_dir / "config.yaml"
    if not file.is_file():
        raise ConfigError(f"{file.parent} holds no run that can be read: there is no config.yaml in it")
    try:
        return load(file)
    except ConfigError as error:
        raise ConfigError(f"{file} cannot be read by this version: {error}") from None


def _summary(file: Path) -> dict[str, Any] | None:
    if not file.is_file():
        return None
    try:
        found: dict[str, Any] = json.loads(file.read_bytes())
        [checked(Trouble, each) for each in found["troubles"]]
        found["model"], found["consensus_distance"]
    except (ValueError, TypeError, KeyError):
        raise ConfigError(f"{file} is damaged: remove it, and the run counts as one that has not ended") from None
    return found


def _records(events: Path) -> Iterator[Record | None]:
    with events.open("rb") as file:
        yield from _records_in(file)


def _records_in(file: IO[bytes]) -> Iterator[Record | None]:
    """All but what follows from the others; None: a line that says nothing here. Stops before a line that is being
    written."""
    for line in file:
        if not line.endswith(b"\n"):
            file.seek(-len(line), os.SEEK_CUR)
            return
        record = _record(line)
        if not (isinstance(record, Notice) and record.code == "warning"):
            yield record


def _record(line: bytes) -> Record | None:
    """As the driver wrote it: numbers that are not finite are null there. What another version adds is left out."""
    try:
        values = _with_codes(json.loads(line))
        kind = _KINDS[values["event"]]
        known = {field.name: field for field in dataclasses.fields(kind)}
        taken = {name: _value(value, known[name]) for name, value in values.items() if name in known}
        return checked(kind, {**({"sketch": ()} if "sketch" in known else {}), **taken})
    except (ValueError, TypeError, KeyError, AttributeError):
        return None


def _with_codes(values: dict[str, Any]) -> dict[str, Any]:
    """Adds the codes to an event of a version that stored only sentences."""
    if values["event"] == "RoundReport" and "causes" not in values:
        values["causes"] = causes.from_text(values["cause"])
    elif values["event"] == "PeerFinished" and "final_causes" not in values:
        values["final_causes"] = causes.from_text(values["final_cause"])
    elif values["event"] == "Saved" and "has_diverged" not in values:
        values["has_diverged"] = "not finite" in values.get("cause", "")
    elif values["event"] == "Notice" and "code" not in values:
        for code, pattern in _NOTICES.items():
            if found := re.match(pattern, values["text"], re.DOTALL):
                return {**values, "code": code, **found.groupdict()}
    return values


def _value(value: Any, field: dataclasses.Field[Any]) -> Any:
    if value is None and (field.type == "float" or field.default is None):  # not known would have been left out
        return math.nan
    if field.name == "metrics":
        return {name: math.nan if each is None else each for name, each in value.items()}
    return value


_NOTICES = {
    "warning": "trouble: ",
    "began_apart": "this peer began with another model than",
    "restored": "the training has diverged",
    "restarted": r".*another one took its place after (?P<took_s>[\d.]+) s",
}
_KINDS = {**KINDS, SwarmRound.__name__: SwarmRound}
