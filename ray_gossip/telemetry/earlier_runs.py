"""What is left of an earlier run in a folder, for the next one to have it."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from itertools import count
from pathlib import Path

from ray_gossip.records import KINDS, Evaluation, PeerFinished, Progress, Reported, RoundReport

_OF_TRAINING = {kind.__name__ for kind in (Progress, Evaluation, Reported, RoundReport, PeerFinished)}
_FILES = ("config.yaml", "summary.json", "model.pt", "events.jsonl")  # the last one is what says that there was a run
_CURVES = ("swarm/events.out.tfevents.*", "peer-[0-9]*/events.out.tfevents.*")
_CHECKPOINTS = f"checkpoints/{'[0-9]' * 9}"
_MOST_BYTES = 1_000_000  # of events.jsonl: of a run that never trained, a few lines, with a traceback each


def is_untrained(run_dir: Path) -> bool:
    """There is a run that has ended without a single step, such as for a mistake in a loop. False for one that trained,
    that goes on, or that cannot be read."""
    events, summary = run_dir / "events.jsonl", run_dir / "summary.json"
    if not events.exists() or not summary.exists() or events.stat().st_size > _MOST_BYTES:
        return False
    try:
        kinds = {json.loads(line)["event"] for line in events.read_bytes().splitlines()}
    except (ValueError, KeyError, TypeError):
        return False
    return kinds <= KINDS.keys() and not (kinds & _OF_TRAINING or (run_dir / "model.pt").exists())


def clear_untrained(run_dir: Path) -> None:
    """Remove the files of such a run, and nothing else; where there is none, nothing."""
    if is_untrained(run_dir):
        files = _written(run_dir, (*_CURVES, *_FILES))
        for file in files:
            file.unlink()
        _remove_empty(run_dir, files)


def set_earlier_attempt_aside(run_dir: Path, *, with_checkpoints: bool = False) -> None:
    """Move what an attempt that failed or was interrupted has left into a folder of its own, `attempt-1`, ...

    Args:
        with_checkpoints: those of the run, too, which may not be there where another begins.
    """
    earlier = _written(run_dir, (*([_CHECKPOINTS] if with_checkpoints else []), *_CURVES, *_FILES))
    if not earlier:
        return
    aside = next(each for number in count(1) if not (each := run_dir / f"attempt-{number}").exists())
    for path in earlier:
        there = aside / path.relative_to(run_dir)
        there.parent.mkdir(parents=True, exist_ok=True)
        path.rename(there)
    _remove_empty(run_dir, earlier)


def _written(run_dir: Path, patterns: Iterable[str]) -> list[Path]:
    """What matches of a run's own files. None where no run was: files of such names are somebody else's then."""
    try:
        with (run_dir / "events.jsonl").open("rb") as events:
            first = events.readline()
        is_run = not first or json.loads(first)["event"] in KINDS
    except (OSError, ValueError, KeyError, TypeError):
        return []
    return [path for pattern in patterns for path in run_dir.glob(pattern)] if is_run else []


def _remove_empty(run_dir: Path, gone: Iterable[Path]) -> None:
    """The folders in which these were, unless they hold something else."""
    for folder in {path.parent for path in gone} - {run_dir}:
        with contextlib.suppress(OSError):
            folder.rmdir()
