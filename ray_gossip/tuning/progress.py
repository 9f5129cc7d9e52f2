"""Shows the progress of a sweep: a line for each trial that starts or ends, a status line, and the report so far."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ray.tune import Callback
from ray.tune.experiment import Trial

from ray_gossip.system import storage
from ray_gossip.telemetry import dump_json
from ray_gossip.telemetry.outputs.status_text import LINE_WIDTH, shorten
from ray_gossip.text import format_count
from ray_gossip.tuning.metrics import displayed_metric_names, user_metric_names
from ray_gossip.tuning.outcome import format_point
from ray_gossip.tuning.report import build_report
from ray_gossip.tuning.results import build_outcome, trial_failure_cause
from ray_gossip.tuning.settings import Objective, is_user_metric, objective_metric_name
from ray_gossip.tuning.sweep import LIVE_REPORT_FILE, REPORT_FILE, Sweep

LOG = logging.getLogger("ray_gossip.sweep")  # Tune pickles its callbacks, so they cannot hold a stream

_STATUS_S = 15.0  # between two status lines


class Progress(Callback):
    """Logs the events of each trial."""

    def __init__(self, objectives: Sequence[Objective]) -> None:
        self._told_at = time.monotonic()
        self._built_in = ("loss", "accuracy") if objectives[0] == "merged_loss" else ("accuracy", "loss")
        self._reported = [objective_metric_name(objective) for objective in objectives if is_user_metric(objective)]

    def on_trial_start(self, iteration: int, trials: list[Trial], trial: Trial, **info: Any) -> None:
        checkpoint = trial.latest_checkpoint_result
        if checkpoint is None:
            LOG.info("%s starts: %s", trial, format_point(trial.config))
            return
        origin = Path(checkpoint.checkpoint.path).parent.name  # the folder of the trial that was saved
        source = f" from {origin}" if origin != str(trial) else ""
        step = checkpoint.metrics["local_step"]
        values = format_point(trial.config)
        LOG.info("%s continues%s at step %d with %s", trial, source, step, values)

    def on_trial_recover(self, iteration: int, trials: list[Trial], trial: Trial, **info: Any) -> None:
        LOG.info("%s failed and restarts: %s", trial, trial_failure_cause(trial))

    def on_trial_error(self, iteration: int, trials: list[Trial], trial: Trial, **info: Any) -> None:
        LOG.info("%s failed: %s", trial, trial_failure_cause(trial))

    def on_trial_complete(self, iteration: int, trials: list[Trial], trial: Trial, **info: Any) -> None:
        result = trial.last_result
        if result.get("finished"):
            LOG.info("%s finished: %s", trial, self._describe_quality(result, "merged"))
        else:
            step = result.get("local_step", 0)
            LOG.info("%s was stopped early at step %d: %s", trial, step, self._describe_quality(result, "peer"))

    def on_step_end(self, iteration: int, trials: list[Trial], **info: Any) -> None:
        if time.monotonic() - self._told_at < _STATUS_S:
            return
        self._told_at = time.monotonic()
        running = [trial for trial in trials if trial.status == Trial.RUNNING]
        ended = [trial for trial in trials if trial.is_finished()]
        parts = [f"{trial} {self._describe_progress(trial.last_result or {})}" for trial in running]
        LOG.info("%s", format_sweep_status(len(ended), parts))

    def _describe_progress(self, result: Mapping[str, Any]) -> str:
        if not result.get("local_step"):
            return f"has not {'reported' if self._reported else 'been evaluated'} yet"
        return f"at step {result['local_step']}, {self._describe_quality(result, 'peer')}"

    def _describe_quality(self, result: Mapping[str, Any], whose: str) -> str:
        """Formats the reported objective, or else the accuracy or the loss."""
        if missing := [name for name in self._reported if name not in result]:
            others = ", ".join(user_metric_names(result))
            return f"{missing[0]} not reported so far" + (f", only {others}" if others else "")
        prefix = "averaged model's " if whose == "merged" else ""
        names = {name: name for name in self._reported} | {
            f"{prefix}test {name}": f"{whose}_{name}" for name in self._built_in
        }
        for name, key in names.items():
            value = result.get(key, math.nan)
            if math.isfinite(value):
                return f"{name} {value:.4f}"
        return f"{next(iter(names))} nan"


def format_sweep_status(num_ended: int, running: Sequence[str]) -> str:
    """Returns the status line, with the descriptions of as many running trials as fit. The first may be shortened."""
    counts = f"{format_count(num_ended, 'trial')} ended, {len(running)} running"
    line = "; ".join([counts, *running[:1]])
    for description in running[1:]:
        longer = f"{line}; {description}"
        if shorten(longer, LINE_WIDTH) != longer:
            break
        line = longer
    return shorten(line, LINE_WIDTH)


class LiveReport(Callback):
    """Keeps the report of a running sweep up to date, for `ray-gossip status`."""

    def __init__(self, sweep: Sweep, place: str) -> None:
        self._sweep = sweep
        self._place = place
        self._due_at = -math.inf

    def on_step_begin(self, iteration: int, trials: list[Trial], **info: Any) -> None:
        # On resuming, Tune copies all JSON files to its staging folder, and would keep copying them back.
        if trials and self._due_at == -math.inf:
            for name in (LIVE_REPORT_FILE, REPORT_FILE):
                Path(trials[0].local_experiment_path, name).unlink(missing_ok=True)

    def on_step_end(self, iteration: int, trials: list[Trial], **info: Any) -> None:
        if (now := time.monotonic()) < self._due_at:
            return
        names = displayed_metric_names(self._sweep.settings.tune.objectives)
        results = [[trial.last_result] if "local_step" in trial.last_result else [] for trial in trials]
        outcomes = [build_outcome(trial, last, names) for trial, last in zip(trials, results, strict=True)]
        report = build_report(self._sweep, outcomes, place=self._place) | {"updated_at": time.time()}
        with contextlib.suppress(OSError):  # the sweep goes on, and `status` shows the age of the last one
            storage.write(self._place, LIVE_REPORT_FILE, dump_json(report).encode(errors="backslashreplace"))
        self._due_at = now + max(_STATUS_S, 20 * (time.monotonic() - now))
