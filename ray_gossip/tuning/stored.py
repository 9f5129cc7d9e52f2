"""Reads what a sweep has stored about its trials.

All of it is plain JSON. Tune also writes pickles, which name our classes: nothing may read those, or the classes could
no longer change.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

from ray.tune import Callback
from ray.tune.execution.tune_controller import TuneController
from ray.tune.experiment import Trial
from ray.tune.result import EXPR_ERROR_FILE, EXPR_RESULT_FILE

from ray_gossip.errors import ConfigError
from ray_gossip.migrations.sweeps import upgrade_result, upgrade_tune_state
from ray_gossip.system import storage
from ray_gossip.tuning.baselines import Point

SEARCH_STATE_KEY = "ray_gossip"  # among the attributes of Tune's controller, in its state file


@dataclass(frozen=True)
class TrialRecord:
    """What Tune knows about a trial.

    Attributes:
        status: one of Tune's, such as `Trial.TERMINATED`.
        traceback: of its errors, if it has failed.
    """

    name: str
    trial_id: str
    point: Point
    status: str
    last_result: dict[str, Any]
    num_failures: int = 0
    traceback: str = ""


@dataclass(frozen=True)
class SearchState:
    """What a resume needs besides the trials. We add it to Tune's state file, so that both are of the same moment.

    Attributes:
        time_left_s: of `tune.time_budget_s`.
        checkpoints: by trial id, the folder within the sweep from which scheduler=pbt continues that trial.
        num_skipped: see `OptunaSearch`.
    """

    time_left_s: float | None = None
    checkpoints: dict[str, str] = field(default_factory=dict)
    num_skipped: dict[str, int] = field(default_factory=dict)


def read_tune_state(place: str) -> tuple[list[TrialRecord], SearchState]:
    """Returns the trials, sorted by name, and the state of the search. Both are empty until Tune has saved them.

    Raises:
        ConfigError: the latest state file is damaged.
        OSError: a file cannot be read.
    """
    pattern = TuneController.CKPT_FILE_TMPL.format("*")
    files = sorted(name for name in storage.list_entries(place) if fnmatch(name, pattern))
    if not files:
        return [], SearchState()

    try:
        state = json.loads(storage.read(place, files[-1]))
    except ValueError:
        fix = f"remove it to resume from {files[-2]}" if files[1:] else "start a new sweep in another folder"
        raise ConfigError(f"{storage.join_path(place, files[-1])} is truncated or damaged: {fix}") from None

    state = upgrade_tune_state(state)
    trials = [_parse_trial(place, json.loads(trial), json.loads(metadata)) for trial, metadata in state["trial_data"]]
    return sorted(trials, key=lambda each: each.name), SearchState(**state["runner_data"][SEARCH_STATE_KEY])


def _parse_trial(place: str, trial: dict[str, Any], metadata: dict[str, Any]) -> TrialRecord:
    name = trial["custom_trial_name"]
    return TrialRecord(
        name=name,
        trial_id=trial["trial_id"],
        point=trial["config"],
        status=trial["status"],
        last_result=upgrade_result(metadata["last_result"]),
        num_failures=metadata["num_failures"],
        traceback=read_traceback(storage.join_path(place, name)) if trial["status"] == Trial.ERROR else "",
    )


def read_traceback(trial_place: str) -> str:
    """Returns what Tune has written about the errors of a trial, or "". Raises OSError."""
    try:
        return storage.read(trial_place, EXPR_ERROR_FILE).decode(errors="replace")
    except FileNotFoundError:
        return ""


def read_trial_results(place: str, trial: str) -> Iterator[dict[str, Any]]:
    """Yields the results of all attempts of a trial, or nothing if it has not started. Raises OSError."""
    try:
        lines = storage.read(storage.join_path(place, trial), EXPR_RESULT_FILE).splitlines()
    except (FileNotFoundError, NotADirectoryError):
        return
    for line in lines:
        with contextlib.suppress(ValueError):  # a truncated line
            if isinstance(result := json.loads(line), dict):
                yield upgrade_result(result)


class RestoreLogs(Callback):
    """Copies the results of a trial's earlier attempts to Tune's staging folder, so that the loggers continue them.

    Otherwise new logs would overwrite them, because Tune restores logs only for trials that it has checkpointed. This
    callback must come before the loggers.

    Args:
        place: the sweep's folder, or a URI.
    """

    def __init__(self, place: str) -> None:
        self._place = place

    def on_trial_start(self, iteration: int, trials: list[Trial], trial: Trial, **info: Any) -> None:
        trial.init_local_path()
        path = Path(trial.local_path, EXPR_RESULT_FILE)
        if not path.exists():
            with contextlib.suppress(FileNotFoundError):
                storage.write_atomically(path, storage.read(storage.join_path(self._place, str(trial)), path.name))
