"""Writes a sweep for TensorBoard: the first screen, and one TensorBoard run for each trial.

That run, such as `curves/007 lr=0.1`, has the trial's curves and its row of HParams in a single file. TensorBoard
cannot change a row, so each start of the trial and each report writes a new file from the trial's results.
"""

from __future__ import annotations

import contextlib
import math
import re
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ray.tune.experiment import Trial
from ray.tune.logger import LoggerCallback

from ray_gossip.migrations.sweeps import declares_hparams_columns, holds_hparams_row
from ray_gossip.system import storage
from ray_gossip.telemetry.outputs.curves import plain_text_panel
from ray_gossip.telemetry.outputs.event_file import SHOWN_PREFIX, EventFile, append_event, image_value, scalar_values
from ray_gossip.telemetry.outputs.hparams_row import RESULT, TEXT_KEYS, row_end, row_start, to_hparam_value
from ray_gossip.tuning.baselines import NO_BASELINE, VARIANT, Point, baseline_of
from ray_gossip.tuning.metrics import DIVERGED, Metrics, displayed_metric_names, user_metric_names
from ray_gossip.tuning.names import format_trial, format_value
from ray_gossip.tuning.outcome import Outcome, Ranking
from ray_gossip.tuning.settings import objective_metric_name
from ray_gossip.tuning.stored import read_trial_results
from ray_gossip.tuning.sweep import Sweep
from ray_gossip.tuning.target import TARGET_METRICS

_FOLDER = "curves"  # of the trials' runs
_OVERVIEW = "0. sweep"  # the group of tags that TensorBoard shows first
_MAIN_METRICS = ("bytes_sent", "merged_accuracy", "merged_loss", "rank", "seconds_to_target", "speedup", "train_s")
_MAX_NAME_BYTES = 200  # of a folder
_FORMER_FILE, _FORMER_FOLDER = "events.out.tfevents.trial", "hparams"  # where a stored trial may have its row


class _Layout:
    """The tags and columns that all trials of a sweep share."""

    def __init__(self, sweep: Sweep, place: str) -> None:
        self._sweep = sweep
        self.sweep_name = storage.basename(place)

        settings = sweep.settings
        metrics = displayed_metric_names([*settings.tune.objectives, *settings.user_objectives])
        main = [*_MAIN_METRICS, *map(objective_metric_name, settings.tune.objectives)]
        titles = {f"peer_{name}": f"{sweep.base.data.evaluated_split} {name}" for name in ("accuracy", "loss")}
        titles |= {"consensus_distance": "consensus distance"}
        titles |= {name: name for name in map(objective_metric_name, settings.user_objectives)}
        self.tags = {name: f"trial/{name}" for name in metrics}  # each metric has one
        self.tags |= {name: f"{RESULT}/{name}" for name in main}
        self.tags |= {name: f"{_OVERVIEW}/{title}" for name, title in titles.items()}

        others = [*sweep.baseline_points(), sweep.complete_point({}), *({VARIANT: name} for name in sweep.variants)]
        self._is_text = {"seed": False}
        for key in sweep.swept_keys:
            spaces = [each for each in (sweep.space, *sweep.own_spaces.values()) if key in each]
            swept = [value for each in spaces for value in each[key].values_to_validate()]
            values = [*swept, *(sweep.values_at(point, [key]).get(key) for point in others)]
            types = {type(to_hparam_value(value)) for value in values if value is not None}
            self._is_text[key] = key in TEXT_KEYS or len(types) > 1  # a column has a single type

    def row_values(self, point: Point) -> dict[str, Any]:
        values = {
            key: format_value(value) if self._is_text[key] else value
            for key, value in self._sweep.effective_values_at(point, self._is_text).items()
            if value is not None
        }
        method = point.get(VARIANT) or baseline_of(point) or NO_BASELINE
        tune = self._sweep.settings.tune
        # The table shows the first five columns in sorted order, which those that rarely differ must not take.
        return values | {
            "sweep": self.sweep_name,
            "(variant)" if tune.variants or tune.baselines else "variant": method,
        }

    def run_name(self, trial: str, point: Point) -> str:
        """Returns a folder name such as `007 pairs (lr=0.1), 100 Mbps, seed=1`."""
        name = f"{trial.removeprefix('trial-')} {format_trial(self._sweep, point)}".replace("Mbit/s", "Mbps")
        return re.sub(r"[/\\:*?\"<>|#%]", "_", name).encode()[:_MAX_NAME_BYTES].decode(errors="ignore")


class _TrialRun:
    """A new TensorBoard run of a trial, within the sweep's local `folder`. Its times count the seconds of training."""

    def __init__(self, layout: _Layout, folder: Path, trial: str, point: Point) -> None:
        self._tags = layout.tags
        self._began_at = time.time()
        self._step = 0  # of the latest points
        # A TensorBoard that is open notices only a file with a later name.
        self._path = folder / _FOLDER / layout.run_name(trial, point) / f"{SHOWN_PREFIX}{time.time_ns()}"
        self._add(row_start(f"{trial} of {layout.sweep_name}", layout.row_values(point)))

    def add_result(self, result: Mapping[str, Any]) -> None:
        # The results between two evaluations repeat the step of the first, but have the figures of later steps.
        if result["local_step"] != self._step or result.get("done"):
            self._step = int(result["local_step"])
            tags = {name: f"trial/{name}" for name in user_metric_names(result)} | self._tags
            known = {tag: result[name] for name, tag in tags.items() if _is_finite(result.get(name))}
            train_s = result["train_s"] if _is_finite(result.get("train_s")) else 0.0
            self._add(*scalar_values(known), after_s=train_s)

    def end(self, *, has_failed: bool) -> None:
        self._add(row_end(has_failed=has_failed))

    def _add(self, *values: Any, after_s: float = 0.0) -> None:
        """Keeps no file open, because Tune pickles its loggers."""
        append_event(self._path, *values, step=self._step, wall_time=self._began_at + after_s)


class HParamsLogger(LoggerCallback):
    """Writes when a trial starts and at each result, so TensorBoard also has trials that are stopped or killed."""

    def __init__(self, sweep: Sweep, place: str) -> None:
        self._layout = _Layout(sweep, place)
        self._place = place
        self._runs: dict[str, _TrialRun] = {}  # by trial id

    def log_trial_start(self, trial: Trial) -> None:
        trial.init_local_path()
        staged = Path(trial.local_path).parent  # Tune copies this folder to the sweep's
        earlier = [*read_trial_results(str(staged), str(trial))]
        if earlier:
            _remove_runs([str(trial)], str(staged))
            _remove_runs([str(trial)], self._place)

        run = self._runs[trial.trial_id] = _TrialRun(self._layout, staged, str(trial), trial.config)
        for result in earlier:
            run.add_result(result)

    def log_trial_result(self, iteration: int, trial: Trial, result: dict[str, Any]) -> None:
        if trial.trial_id not in self._runs:
            self.log_trial_start(trial)
        self._runs[trial.trial_id].add_result(result)

    def log_trial_end(self, trial: Trial, failed: bool = False) -> None:
        if trial.trial_id in self._runs:
            self._runs.pop(trial.trial_id).end(has_failed=failed or DIVERGED in trial.last_result)


def write_final_runs(sweep: Sweep, rankings: Sequence[Ranking], *, place: str, folder: Path) -> None:
    """Replaces each trial's run by one that ends with the figures of the report, and with the rank of its setting.

    Args:
        place: the sweep's folder, or a URI.
        folder: the same folder, or one that is uploaded to that URI.
    """
    rows: dict[str, tuple[Outcome, Metrics]] = {}  # a trial of several conditions gets its best rank
    ranked = [(rank, setting, each) for each in rankings for rank, setting in enumerate(each.settings, start=1)]
    for rank, setting, ranking in sorted(ranked, key=lambda each: each[0]):
        is_ranked = ranking.rank_of(setting) and setting.mean.has_trained_without_failing
        for trial in setting.trials:
            figures = {"speedup": ranking.speedup(trial), **trial.metrics, "rank": rank if is_ranked else math.nan}
            rows.setdefault(trial.name, (trial, figures))

    layout = _Layout(sweep, place)
    _remove_runs([*rows], place)
    for _, (trial, figures) in sorted(rows.items()):
        run = _TrialRun(layout, folder, trial.name, trial.point)
        for result in trial.history[:-1]:
            run.add_result(result | dict.fromkeys(TARGET_METRICS))  # they may be those of an earlier target
        run.add_result({"local_step": 0, **figures, "done": True})
        if trial.end != "unfinished":
            run.end(has_failed=trial.end == "failed")


def write_first_screen(pictures: Mapping[str, bytes], verdict: Sequence[str], *, place: str, folder: Path) -> None:
    """Writes PNGs by their title, in this order. They replace those of an earlier report."""
    remove_first_screen(place)
    values = [image_value(f"{_OVERVIEW}/{title}", png) for title, png in pictures.items()]
    with contextlib.closing(EventFile(folder)) as file:
        file.add(*values, plain_text_panel(f"{_OVERVIEW}/verdict", verdict), step=0, wall_time=time.time())


def remove_first_screen(place: str) -> None:
    """Removes the verdict and the pictures of a report from TensorBoard."""
    for name in storage.list_entries(place):
        content = storage.read(place, name) if name.startswith(SHOWN_PREFIX) else b""
        if _OVERVIEW.encode() in content or declares_hparams_columns(content):
            storage.remove(place, name)


def _remove_runs(trials: Sequence[str], place: str) -> None:
    """Finds them by their number, because population based training changes the values in their names."""
    curves = storage.join_path(place, _FOLDER)
    runs = defaultdict(list)
    for name in storage.list_folders(curves):
        runs[f"trial-{name.partition(' ')[0]}"].append(storage.join_path(curves, name))

    for trial in trials:
        trial_place = storage.join_path(place, trial)
        entries = storage.list_entries(trial_place)
        if _FORMER_FILE in entries and holds_hparams_row(storage.read(trial_place, _FORMER_FILE)):
            storage.remove_or_raise(trial_place, _FORMER_FILE)
        if _FORMER_FOLDER in entries:
            runs[trial].append(storage.join_path(trial_place, _FORMER_FOLDER))
        for run in runs[trial]:
            storage.remove_folder(run)


def _is_finite(value: Any) -> bool:
    return isinstance(value, int | float) and math.isfinite(value)
