"""Removes or moves the files of an earlier run, so that a new or a resumed run can use its folder."""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Iterable
from itertools import count
from pathlib import Path

from ray_gossip.config.loading import parse_config_text, write_yaml
from ray_gossip.config.masking import mask_secrets
from ray_gossip.errors import ConfigError
from ray_gossip.events.records import KINDS, Evaluation, PeerFinished, Progress, Reported, RoundReport
from ray_gossip.migrations.runs import upgrade_summary
from ray_gossip.system.storage import write_atomically
from ray_gossip.telemetry.outputs.log_files import LOG_PATTERNS
from ray_gossip.telemetry.state.saved_state import STATE_FILE
from ray_gossip.telemetry.state.summary import Summary, result_paths

_TRAINING_EVENTS = {kind.__name__ for kind in (Progress, Evaluation, Reported, RoundReport, PeerFinished)}
_FILES = (
    "config.yaml",
    "summary.json",
    "model.pt",
    "model.json",
    "curves.csv",
    STATE_FILE,
    "tracker-*.json",
    "events.jsonl",
)  # the log identifies a run: it is last
_MODEL = ("model.pt", "model.json")
_CURVES = ("swarm/events.out.*", "peer-[0-9]*/events.out.*", "peer-[0-9]*/loop")
_CHECKPOINTS = (f"checkpoints/{'[0-9]' * 9}", "checkpoints/parting")
_MAX_UNTRAINED_BYTES = 1_000_000  # of events.jsonl; a run that never trained has only a few lines with tracebacks


def has_untrained_run(run_dir: Path) -> bool:
    """Returns whether the folder holds a run that ended before its first step, e.g. because of a bug in a loop.

    Returns False for a run that has trained, is still running, or cannot be read.
    """
    events = run_dir / "events.jsonl"
    summary = run_dir / "summary.json"
    if not events.exists() or not summary.exists() or events.stat().st_size > _MAX_UNTRAINED_BYTES:
        return False
    try:
        kinds = {json.loads(line)["event"] for line in events.read_bytes().splitlines()}
    except (ValueError, KeyError, TypeError):
        return False
    return kinds <= KINDS.keys() and not (kinds & _TRAINING_EVENTS or (run_dir / "model.pt").exists())


def remove_untrained_run(run_dir: Path) -> None:
    """Removes the files of a run that ended before its first step, if there is one. Other files are kept."""
    if has_untrained_run(run_dir):
        files = _find_files_of_run(run_dir, (*_CURVES, *LOG_PATTERNS, *_FILES))
        for file in files:
            if file.is_dir():
                shutil.rmtree(file)
            else:
                file.unlink()
        _remove_empty_parents(run_dir, files)


def archive_earlier_attempt(run_dir: Path, *, with_checkpoints: bool = False) -> None:
    """Moves the files of a failed or interrupted attempt to a new subfolder: `attempt-1`, `attempt-2`, ...

    Args:
        with_checkpoints: move its checkpoints too, because a new run refuses a folder that has some.
    """
    earlier = _find_files_of_run(
        run_dir, (*(_CHECKPOINTS if with_checkpoints else ()), *_CURVES, *LOG_PATTERNS, *_FILES)
    )
    if not earlier:
        return
    folders = (run_dir / f"attempt-{number}" for number in count(1))
    aside = next(folder for folder in folders if not folder.exists())
    for path in earlier:
        target = aside / path.relative_to(run_dir)
        target.parent.mkdir(parents=True, exist_ok=True)
        path.rename(target)
    _remove_empty_parents(run_dir, earlier)


def numbered_name(name: str, number: int | None) -> str:
    """Returns the name that `set_results_aside` gives a file, such as `model-1.pt`. Without a number, it stays."""
    stem, _, suffix = name.partition(".")
    return name if number is None else f"{stem}-{number}.{suffix}"


def set_results_aside(run_dir: Path) -> int:
    """Keeps the config and any results of a run that is about to go on, and returns the number in their new names.

    The model and its summary move, because readers would take them for those of the longer run. Raises OSError.
    """
    names = ("config.yaml", "summary.json", *_MODEL)
    number = next(each for each in count(1) if not any((run_dir / numbered_name(n, each)).exists() for n in names))

    if (run_dir / "config.yaml").exists():
        content = (run_dir / "config.yaml").read_bytes()
        with contextlib.suppress(ConfigError):  # a damaged file is kept as it is
            tree = parse_config_text(content, called="config.yaml")
            if mask_secrets(tree) != tree:  # no copy of a secret may outlast the original
                content = write_yaml(mask_secrets(tree)).encode()
        write_atomically(run_dir / numbered_name("config.yaml", number), content)

    _move_results(run_dir, source=None, target=number)
    return number


def restore_results(run_dir: Path, number: int) -> None:
    """Undoes `set_results_aside`. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        (run_dir / numbered_name("config.yaml", number)).replace(run_dir / "config.yaml")
    _move_results(run_dir, source=number, target=None)


def read_summary_of_model(run_dir: Path, number: int | None = None) -> Summary | None:
    """Returns the summary of a finished run, or of the one that was set aside with this number, if it has its model."""
    has_model = (run_dir / numbered_name("model.pt", number)).exists()
    return _read_finished_summary(run_dir, number) if has_model else None


def _read_finished_summary(run_dir: Path, number: int | None) -> Summary | None:
    file = run_dir / numbered_name("summary.json", number)
    try:
        summary = upgrade_summary(json.loads(file.read_bytes()), called=str(file))
        return summary if summary["model"] else None
    except (OSError, ValueError, KeyError, TypeError):
        return None


def _move_results(run_dir: Path, *, source: int | None, target: int | None) -> None:
    """Gives the model's files and its summary another number. The user may have moved the model or the folder."""
    if (summary := _read_finished_summary(run_dir, source)) is not None:
        summary |= result_paths(run_dir, has_model=True)
        folder, _, query = summary["model"].rpartition("model.pt")
        summary["model"] = folder + numbered_name("model.pt", target) + query
        text = json.dumps(summary, indent=2)
        write_atomically(run_dir / numbered_name("summary.json", target), f"{text}\n".encode())
        (run_dir / numbered_name("summary.json", source)).unlink()

    for name in _MODEL:
        with contextlib.suppress(FileNotFoundError):
            (run_dir / numbered_name(name, source)).replace(run_dir / numbered_name(name, target))


def _find_files_of_run(run_dir: Path, patterns: Iterable[str]) -> list[Path]:
    """Returns the paths that match, or none if the folder holds no run, because they then belong to someone else."""
    try:
        with (run_dir / "events.jsonl").open("rb") as events:
            first = events.readline()
        is_run = not first or json.loads(first)["event"] in KINDS
    except (OSError, ValueError, KeyError, TypeError):
        return []
    return [path for pattern in patterns for path in run_dir.glob(pattern)] if is_run else []


def _remove_empty_parents(run_dir: Path, paths: Iterable[Path]) -> None:
    """Removes the parent folders of these paths if they are empty."""
    for folder in {path.parent for path in paths} - {run_dir}:
        with contextlib.suppress(OSError):
            folder.rmdir()
