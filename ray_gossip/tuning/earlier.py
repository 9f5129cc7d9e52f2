"""Reads and restores the results that Tune logged for a trial before its sweep was interrupted.

Stored sweeps pickle `EarlierResults`, so do not rename or move it.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from ray.tune import Callback
from ray.tune.experiment import Trial
from ray.tune.result import EXPR_RESULT_FILE

from ray_gossip.system import storage
from ray_gossip.tuning.hparams import FILE

_FILES = (EXPR_RESULT_FILE, FILE)


def read_trial_results(place: str, trial: str) -> Iterator[dict[str, Any]]:
    """Yields the results of all attempts of a trial, or nothing if it has not started. Raises OSError."""
    try:
        lines = storage.read(storage.join_path(place, trial), EXPR_RESULT_FILE).splitlines()
    except (FileNotFoundError, NotADirectoryError):
        return
    for line in lines:
        with contextlib.suppress(ValueError):  # a truncated line
            if isinstance(result := json.loads(line), dict):
                yield result


class EarlierResults(Callback):
    """Copies a trial's earlier logs to Tune's staging folder, so that the loggers append to them.

    Otherwise new logs would overwrite them, because Tune restores logs only for trials that it has checkpointed. This
    callback must come before the loggers.

    Args:
        place: the sweep's folder, or a URI.
    """

    def __init__(self, place: str) -> None:
        self._place = place

    def on_trial_start(self, iteration: int, trials: list[Trial], trial: Trial, **info: Any) -> None:
        trial.init_local_path()
        for path in (Path(trial.local_path, name) for name in _FILES):
            if not path.exists():
                with contextlib.suppress(FileNotFoundError):
                    storage.write_atomically(path, storage.read(storage.join_path(self._place, str(trial)), path.name))
