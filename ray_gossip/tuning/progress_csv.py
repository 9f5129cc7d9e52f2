"""Writes a trial's `progress.csv`."""

from __future__ import annotations

import csv
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from ray.tune.experiment import Trial
from ray.tune.logger import CSVLoggerCallback
from ray.tune.result import EXPR_PROGRESS_FILE

from ray_gossip.tuning.stored import read_trial_results


class ProgressCsv(CSVLoggerCallback):
    """Replaces Tune's logger, which drops every metric that the first result lacks.

    For a new column it writes the file again from `result.json`, so it must come after Tune's JSON logger.
    """

    def __init__(self) -> None:
        super().__init__()
        self._columns: dict[str, dict[str, None]] = {}  # by trial id, in order

    def log_trial_result(self, iteration: int, trial: Trial, result: dict[str, Any]) -> None:
        folder = Path(trial.local_path)
        columns = self._columns.get(trial.trial_id, {})
        is_complete = result.keys() - {"config"} <= columns.keys()
        rows: Iterable[dict[str, Any]] = [result]
        if not is_complete:
            names = (name for row in read_trial_results(str(folder.parent), folder.name) for name in row)
            columns = self._columns[trial.trial_id] = {name: None for name in names if name != "config"}
            rows = read_trial_results(str(folder.parent), folder.name)
        mode = "a" if is_complete else "w"
        with (folder / EXPR_PROGRESS_FILE).open(mode, newline="", encoding="utf-8", errors="backslashreplace") as file:
            writer = csv.DictWriter(file, columns, extrasaction="ignore")
            if not is_complete:
                writer.writeheader()
            writer.writerows(rows)

    def log_trial_end(self, trial: Trial, failed: bool = False) -> None:
        self._columns.pop(trial.trial_id, None)
