"""Finds what `--resume` continues from: the earlier records of a run, and its latest intact checkpoint."""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ray_gossip.checkpoints.manifest import (
    Manifest,
    assign_files,
    checkpoint_steps,
    latest_committed_step,
    latest_intact,
)
from ray_gossip.config import Config
from ray_gossip.errors import ConfigError
from ray_gossip.records import Notice, Record, RunResumed
from ray_gossip.storage import inside, is_uri
from ray_gossip.telemetry import Recorded, Summary, config_of, set_earlier_attempt_aside

CHECKPOINTS = "checkpoints"  # subfolder of the run, unless checkpoint.place is set


def checkpoint_place(config: Config, run_dir: Path) -> str | None:
    """Returns the folder or URI of a run's checkpoints, or None if it saves none."""
    if not config.checkpoint.is_on or config.engine == "hivemind":
        return None
    if config.checkpoint.place is None:
        return str(run_dir.absolute() / CHECKPOINTS)
    place = inside(config.checkpoint.place, run_dir.absolute().name)
    return place if is_uri(place) else str(Path(place).absolute())


def check_no_checkpoints(place: str) -> None:
    """Raises ConfigError if `place` holds another run's checkpoints, which this run would overwrite."""
    if checkpoint_steps(place):
        raise ConfigError(
            f"{place} already holds checkpoints: continue with --resume, or name another --run-dir or checkpoint.place"
        )


@dataclass(frozen=True, kw_only=True)
class Resumption:
    """The starting point of a run. Without a manifest, it starts from scratch."""

    manifest: Manifest | None = None
    place: str | None = None
    records: Recorded | tuple[Record, ...] = ()  # of the run so far
    notices: list[str] = field(default_factory=list)

    def peers(self, num_peers: int) -> list[dict[str, Any]]:
        """Returns the fields of `checkpoints.writer.ResumeSource` for each peer."""
        if self.manifest is None:
            return []
        common = {"place": self.place, "mark": self.manifest.mark}
        return [
            {
                **common,
                "name": assignment.file.name,
                "num_bytes": assignment.file.num_bytes,
                "samples": assignment.samples,
                "is_same_shard": assignment.is_same_shard,
                "sampler_files": assignment.sampler_files,
            }
            for assignment in assign_files(self.manifest, num_peers=num_peers)
        ]

    def begins(self, num_peers: int) -> Iterator[Record]:
        """Yields the records that a resumed run logs first."""
        if self.manifest is not None and self.records:
            at = self.manifest.local_step
            yield RunResumed(peer_index=-1, wall_time=time.time(), local_step=at, num_peers=num_peers)

    def steps(self) -> dict[str, int]:
        """Returns, for each TensorBoard folder, the last local step whose points are kept."""
        if self.manifest is None:
            return {}
        files = self.manifest.peers
        mean = round(sum(file.local_step for file in files) / len(files))
        return {"swarm": mean, **{f"peer-{file.peer_index:02d}": file.local_step for file in files}}

    def notice_records(self) -> Iterator[Notice]:
        """Yields the notices as records."""
        for text in self.notices:
            yield Notice.now(text)


def ended(config: Config, run_dir: Path) -> Summary | None:
    """Returns the summary of a finished run, or None if it has not finished or `config` extends it.

    Raises:
        ConfigError: the run has finished, and cannot continue with this config.
    """
    try:
        summary: Summary = json.loads((run_dir / "summary.json").read_bytes())
        if not (summary["model"] and (run_dir / "model.pt").exists()):
            return None
    except (OSError, ValueError, KeyError, TypeError):
        return None
    previous = config_of(run_dir)
    if previous.train != config.train or previous.model != config.model or previous.data != config.data:
        steps = previous.train.local_steps
        if config.train.loop is None and config.train.local_steps <= steps:
            raise ConfigError(
                f"--resume: the run in {run_dir} has finished, and had other train, model or data settings: to extend "
                f"it, set train.local_steps above {steps}; for a new run, name a new --run-dir"
            )
        place = checkpoint_place(config, run_dir)
        if place is None or latest_committed_step(place) is None:
            how = "load it in train.loop" if config.train.loop is not None else f"set model.weights={run_dir}/model.pt"
            raise ConfigError(
                f"--resume: the run in {run_dir} has finished without a checkpoint to resume from: to start a new run "
                f"from its model, name a new --run-dir and {how}"
            )
        return None
    summary |= {"run_dir": str(run_dir), "model": str(run_dir / "model.pt")}  # the folder may have been moved
    return summary


def can_go_on(place: str | None, run_dir: Path) -> bool:
    """Returns whether this run has left events or checkpoints."""
    return (run_dir / "events.jsonl").exists() or (place is not None and bool(checkpoint_steps(place)))


def resumption(config: Config, run_dir: Path) -> Resumption:
    """Finds the starting point of the run in `run_dir`. A run that never saved starts from scratch.

    Raises:
        ConfigError: checkpoints are off or were saved elsewhere, none is usable, or the run is past its last step.
    """
    has_events = (run_dir / "events.jsonl").exists()  # if not, its disk is gone and checkpoint.place is elsewhere
    if has_events:
        _end_last_line(run_dir / "events.jsonl")
    notices: list[str] = []
    place = checkpoint_place(config, run_dir)
    if place is None:
        raise ConfigError(
            "--resume needs checkpoints, but this run saves none: set checkpoint.every_s or .every_steps; "
            "engine=hivemind does not support them"
        )
    previous = _previous_config(run_dir) if has_events else None
    earlier = None if previous is None else checkpoint_place(previous, run_dir)
    if earlier not in (None, place) and checkpoint_steps(earlier):
        raise ConfigError(
            f"--resume: the checkpoints of this run are in {earlier}, not in {place}: give the same checkpoint.place"
        )
    manifest = latest_intact(place, model=config.model.model_dump(mode="json"), notices=notices)
    if manifest is None and notices:
        raise ConfigError(f"--resume: no checkpoint in {place} can be used: {'; '.join(notices)}; name a new --run-dir")
    if manifest is None:
        set_earlier_attempt_aside(run_dir)
        return Resumption(notices=["there is no checkpoint to resume from: the run starts from scratch"])
    num_peers = config.swarm.num_peers
    local_step = min(assignment.file.local_step for assignment in assign_files(manifest, num_peers=num_peers))
    if config.train.loop is None and local_step > config.train.local_steps:
        raise ConfigError(
            f"--resume: the run has done {local_step:,} local steps, more than train.local_steps="
            f"{config.train.local_steps:,}: raise it"
        )
    text = (
        f"resuming from checkpoint {manifest.mark} of {_count_peers(len(manifest.peers))} with "
        f"{_count_peers(num_peers)}: local step {local_step}, {manifest.samples:,} samples"
    )
    records = Recorded(run_dir) if has_events else ()
    return Resumption(manifest=manifest, place=place, records=records, notices=[*notices, text])


def _previous_config(run_dir: Path) -> Config | None:
    """Returns the config that the run last used, or None if another version wrote it with other keys."""
    with contextlib.suppress(ConfigError):
        return config_of(run_dir)
    return None


def _count_peers(number: int) -> str:
    return f"{number} peer{'s' if number != 1 else ''}"


def _end_last_line(events: Path) -> None:
    """Terminates a line that a killed driver left unfinished, so that new records start on their own line."""
    with events.open("rb+") as file:
        if file.seek(0, os.SEEK_END):
            file.seek(-1, os.SEEK_END)
            if file.read(1) != b"\n":
                file.write(b"\n")
