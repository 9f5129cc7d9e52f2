"""Shows the progress of a sweep: a line for each trial that starts or ends, a status line, and the report so far."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

from ray.tune import Callback
from ray.tune.experiment import Trial

from ray_gossip.system.outages import Patience
from ray_gossip.telemetry.outputs.status_text import LINE_WIDTH, format_duration, shorten
from ray_gossip.text import format_count
from ray_gossip.tuning.answer import format_amount
from ray_gossip.tuning.metrics import DIVERGED, DOWNLOAD, user_metric_names
from ray_gossip.tuning.names import format_point
from ray_gossip.tuning.outcome import Outcome
from ray_gossip.tuning.report import write_live_report
from ray_gossip.tuning.results import build_outcome, failure_cause
from ray_gossip.tuning.settings import objective_metric_name
from ray_gossip.tuning.stored import TrialRecord, read_traceback
from ray_gossip.tuning.sweep import Sweep

LOG = logging.getLogger("ray_gossip.sweep")  # Tune pickles its callbacks, so they cannot hold a stream

_STATUS_S = 60.0  # without any other line, before a status line
_LIVE_REPORT_S = 15.0


class Progress(Callback):
    """Logs the events of each trial.

    Args:
        count_remaining: returns about how many trials have not ended.
    """

    def __init__(self, sweep: Sweep, count_remaining: Callable[[], int]) -> None:
        settings = sweep.settings
        self._sweep = sweep
        self._started_at: dict[str, float] = {}  # by trial id
        self._first_with_cause: dict[str, str] = {}  # the name of a trial, by why it has failed
        self._durations_s: list[float] = []
        self._most_at_once = 1
        self._told_at = time.monotonic()
        self._count_remaining = count_remaining
        self._built_in = ("loss", "accuracy") if settings.scheduler_objective == "merged_loss" else ("accuracy", "loss")
        self._reported = [*map(objective_metric_name, settings.user_objectives)]

    def on_trial_start(self, iteration: int, trials: list[Trial], trial: Trial, **info: Any) -> None:
        self._told_at = time.monotonic()
        self._started_at.setdefault(trial.trial_id, self._told_at)
        self._most_at_once = max(self._most_at_once, sum(each.status == Trial.RUNNING for each in trials))

        checkpoint = trial.latest_checkpoint_result
        if checkpoint is None:
            LOG.info("%s starts: %s", trial, format_point(self._sweep, trial.config))
            return
        origin = Path(checkpoint.checkpoint.path).parent.name  # the folder of the trial that was saved
        source = f" from {origin}" if origin != str(trial) else ""
        step = checkpoint.metrics["local_step"]
        values = format_point(self._sweep, trial.config)
        LOG.info("%s continues%s at step %d with %s", trial, source, step, values)

    def on_trial_result(
        self, iteration: int, trials: list[Trial], trial: Trial, result: dict[str, Any], **info: Any
    ) -> None:
        if DOWNLOAD in result:
            self._told_at = time.monotonic()
            LOG.info("%s is %s", trial, result[DOWNLOAD])

    def on_trial_recover(self, iteration: int, trials: list[Trial], trial: Trial, **info: Any) -> None:
        LOG.info("%s failed and restarts: %s", trial, failure_cause(read_traceback(trial.local_path)))

    def on_trial_error(self, iteration: int, trials: list[Trial], trial: Trial, **info: Any) -> None:
        cause = failure_cause(read_traceback(trial.local_path))
        first = self._first_with_cause.setdefault(cause, str(trial))
        self._log_end(trial, f"{trial} failed: {cause}" if first == str(trial) else f"{trial} failed as {first} did")

    def on_trial_complete(self, iteration: int, trials: list[Trial], trial: Trial, **info: Any) -> None:
        result = trial.last_result
        if DIVERGED in result:
            self._log_end(trial, f"{trial} failed: {result[DIVERGED]}")
        elif result.get("finished"):
            target_s = result.get("seconds_to_target", math.nan)
            reached = f", target after {format_amount(target_s)} s" if math.isfinite(target_s) else ""
            is_merged = math.isfinite(result.get("merged_loss", math.nan)) or not reached
            self._log_end(
                trial, f"{trial} finished: {self._describe_quality(result, 'merged' if is_merged else 'peer')}{reached}"
            )
        else:
            step = result.get("local_step", 0)
            self._log_end(trial, f"{trial} was stopped early at step {step}: {self._describe_quality(result, 'peer')}")

    def _log_end(self, trial: Trial, text: str) -> None:
        self._told_at = time.monotonic()
        if trial.trial_id in self._started_at:
            self._durations_s.append(self._told_at - self._started_at[trial.trial_id])

        num_left = self._count_remaining()
        left = format_remaining(num_left)
        if num_left and self._durations_s:
            left += f" ({format_duration(fmean(self._durations_s) * math.ceil(num_left / self._most_at_once))})"
        LOG.info("%s; %s", text, left)

    def on_step_end(self, iteration: int, trials: list[Trial], **info: Any) -> None:
        if time.monotonic() - self._told_at < _STATUS_S:
            return
        self._told_at = time.monotonic()
        running = [trial for trial in trials if trial.status == Trial.RUNNING]
        parts = [f"{trial} {self._describe_progress(trial.last_result or {})}" for trial in running]
        LOG.info("%s", format_sweep_status(self._count_remaining(), parts))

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
            f"{prefix}{self._sweep.base.data.evaluated_split} {name}": f"{whose}_{name}" for name in self._built_in
        }
        for name, key in names.items():
            value = result.get(key, math.nan)
            if math.isfinite(value):
                return f"{name} {value:.4f}"
        return f"{next(iter(names))} nan"


def format_remaining(num: int) -> str:
    return f"about {format_count(num, 'trial')} left" if num else "no trial left"


def format_sweep_status(num_remaining: int, running: Sequence[str]) -> str:
    """Returns the status line, with the descriptions of as many running trials as fit. The first may be shortened."""
    counts = f"{format_remaining(num_remaining)}, {len(running)} running"
    line = "; ".join([counts, *running[:1]])
    for description in running[1:]:
        longer = f"{line}; {description}"
        if shorten(longer, LINE_WIDTH) != longer:
            break
        line = longer
    return shorten(line, LINE_WIDTH)


class LiveReport(Callback):
    """Keeps the report of a running sweep up to date, for `ray-gossip status`.

    Args:
        stored: the trials of a resumed sweep by their id, with the costs to today's target.
    """

    def __init__(self, sweep: Sweep, place: str, stored: Mapping[str, Outcome]) -> None:
        self._ended = {trial_id: each for trial_id, each in stored.items() if each.end != "unfinished"}
        self._sweep = sweep
        self._place = place
        self._due_at = -math.inf

    def latest_outcomes(self, trials: list[Trial]) -> list[Outcome]:
        return [self._ended.get(trial.trial_id) or _latest_outcome(trial) for trial in trials]

    def on_step_end(self, iteration: int, trials: list[Trial], **info: Any) -> None:
        if (now := time.monotonic()) < self._due_at:
            return
        outcomes = self.latest_outcomes(trials)
        # The sweep goes on, and `status` shows the age of the last one.
        with contextlib.suppress(OSError), Patience(0.0):
            write_live_report(self._sweep, outcomes, place=self._place)
        self._due_at = now + max(_LIVE_REPORT_S, 20 * (time.monotonic() - now))


def _latest_outcome(trial: Trial) -> Outcome:
    record = TrialRecord(
        name=str(trial),
        trial_id=trial.trial_id,
        point=trial.config,
        status=trial.status,
        last_result=trial.last_result,
        num_failures=trial.num_failures,
        traceback=read_traceback(trial.local_path) if trial.status == Trial.ERROR else "",
    )
    results = [trial.last_result] if "local_step" in trial.last_result else []
    return replace(build_outcome(record, results), history=[])
