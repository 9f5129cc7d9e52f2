"""Logs the progress of a sweep: a line for each trial that starts or ends, and a periodic status line."""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ray.tune import Callback
from ray.tune.experiment import Trial

from ray_gossip.errors import to_masked_printable_line
from ray_gossip.telemetry.status_text import LINE_WIDTH, shorten
from ray_gossip.text import format_count
from ray_gossip.tuning.metrics import user_metric_names
from ray_gossip.tuning.settings import Objective, is_user_metric, objective_metric_name

LOG = logging.getLogger("ray_gossip.sweep")  # Tune pickles its callbacks, so they cannot hold a stream

_STATUS_S = 15.0  # between two status lines


class Progress(Callback):
    """Logs the events of each trial."""

    def __init__(self, objectives: Sequence[Objective]) -> None:
        self._told_at = time.monotonic()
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
        """Formats the reported objective, or else the accuracy, or else the loss."""
        if missing := [name for name in self._reported if name not in result]:
            others = ", ".join(user_metric_names(result))
            return f"{missing[0]} not reported so far" + (f", only {others}" if others else "")
        prefix = "averaged model's " if whose == "merged" else ""
        names = {name: name for name in self._reported} | {
            f"{prefix}{name}": f"{whose}_{name}" for name in ("accuracy", "loss")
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


def format_point(point: Mapping[str, Any]) -> str:
    """Returns a point of the space as one line."""
    return (
        to_masked_printable_line(", ".join(f"{key}={format_value(value)}" for key, value in point.items()))
        or "the base config"
    )


def trial_failure_cause(trial: Trial) -> str:
    """Returns why a trial failed: the last exception in the traceback that Tune stored."""
    files = [Path(trial.local_path) / "error.txt"] if trial.local_path else []
    texts = [file.read_text() for file in files if file.is_file()] or [trial.get_error() or ""]
    lines = [line.strip() for line in texts[-1].splitlines() if re.match(r"[\w.]+(Error|Exception|Exit)\b", line)]
    return to_masked_printable_line(re.sub(r"^[\w.]*\.(?=\w+(: |$))", "", lines[-1])) if lines else "its process died"


def format_value(value: Any) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)
