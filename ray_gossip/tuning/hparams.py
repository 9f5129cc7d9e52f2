"""Writes a sweep for TensorBoard: curves and a row of the HParams table for each trial, and the first screen.

TensorBoard takes the table's columns from the first sweep that declares some, and hides those of all others. So none
are declared, and it collects them from the rows. It then makes a column of every curve in a row's folder and below, so
each row has a folder of its own, apart from the peers' curves.
"""

from __future__ import annotations

import contextlib
import math
import numbers
import re
import secrets
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ray.tune.experiment import Trial
from ray.tune.logger import LoggerCallback
from tensorboard.compat.proto.event_pb2 import Event
from tensorboard.compat.proto.summary_pb2 import Summary
from tensorboard.plugins.hparams import api_pb2, metadata, plugin_data_pb2
from tensorboard.plugins.hparams import summary_v2 as hparams

from ray_gossip.migrations.sweeps import declares_hparams_columns, holds_hparams_row
from ray_gossip.system import storage
from ray_gossip.telemetry.outputs.curves import plain_text_panel
from ray_gossip.telemetry.outputs.event_file import EventFile, RewritableEventFile, image_value
from ray_gossip.tuning.baselines import NO_BASELINE, VARIANT, Point, baseline_of
from ray_gossip.tuning.metrics import DIVERGED, Metrics, displayed_metric_names
from ray_gossip.tuning.names import format_trial, format_value
from ray_gossip.tuning.outcome import Outcome, Ranking
from ray_gossip.tuning.settings import objective_metric_name
from ray_gossip.tuning.sweep import Sweep
from ray_gossip.tuning.target import TARGET_METRICS

FILE = "events.out.tfevents.trial"  # TensorBoard reads only files with tfevents in their name
_ROW_FOLDER = "hparams"
_OVERVIEW = "0. sweep"  # the group of tags that TensorBoard shows first
_RESULT, _DETAIL = "trial/", "trial_details/"  # the table shows the first five tags in sorted order
_MAIN_METRICS = ("bytes_sent", "merged_accuracy", "merged_loss", "rank", "seconds_to_target", "speedup", "train_s")
_TEXT_KEYS = ("gossip.steps", "gossip.equal_steps", "emulate.slowdown")  # another sweep may have values of another type
# TensorBoard deals seven colours out to the runs in the order of their first events. With the runs of peers in
# between, all trials' overviews may get the same colour. So they claim to have begun first.
_FIRST_OF_ALL = 1.0
_MAX_NAME_BYTES = 200  # of a folder


class _Table:
    """Builds the events of a sweep's rows."""

    def __init__(self, sweep: Sweep, place: str) -> None:
        self._sweep = sweep
        self._name = storage.basename(place)
        self.metrics = displayed_metric_names([*sweep.settings.tune.objectives, *sweep.settings.user_objectives])
        self._main = {*_MAIN_METRICS, *map(objective_metric_name, sweep.settings.tune.objectives)}

        others = [*sweep.baseline_points(), sweep.complete_point({}), *({VARIANT: name} for name in sweep.variants)]
        self._is_text = {"seed": False}
        for key in sweep.swept_keys:
            spaces = [each for each in (sweep.space, *sweep.own_spaces.values()) if key in each]
            swept = [value for each in spaces for value in each[key].values_to_validate()]
            values = [*swept, *(sweep.values_at(point, [key]).get(key) for point in others)]
            types = {type(_to_hparam_value(value)) for value in values if value is not None}
            self._is_text[key] = key in _TEXT_KEYS or len(types) > 1  # a column has a single type

    def begin_row(self, trial_folder: Path, point: Point) -> RewritableEventFile:
        values = {
            key: format_value(value) if self._is_text[key] else _to_hparam_value(value)
            for key, value in self._sweep.effective_values_at(point, self._is_text).items()
            if value is not None
        }
        method = point.get(VARIANT) or baseline_of(point) or NO_BASELINE
        tune = self._sweep.settings.tune
        # The table shows the first five columns in sorted order, which those that rarely differ must not take.
        values |= {"sweep": self._name, "(variant)" if tune.variants or tune.baselines else "variant": method}

        # TensorBoard averages rows with the same id, and two sweeps may have the same name.
        row_id = f"{trial_folder.name} of {self._name} ({secrets.token_hex(4)})"
        return _new_file(trial_folder / _ROW_FOLDER, hparams.hparams_pb(values, trial_id=row_id))

    def result_event(self, result: Mapping[str, Any]) -> Event:
        tags = {
            name: f"{_RESULT if name in self._main else _DETAIL}{name}" for name in (*self.metrics, "rank", "speedup")
        }
        return _scalars_event(result, tags)


class HParamsLogger(LoggerCallback):
    """Writes when a trial starts and at each result, so TensorBoard also has trials that are stopped or killed."""

    def __init__(self, sweep: Sweep, place: str) -> None:
        self._sweep = sweep
        self._table = _Table(sweep, place)
        self._files: dict[str, tuple[RewritableEventFile, ...]] = {}  # by trial id: its row, its curves, its overview
        self._drawn_steps: dict[str, float] = {}  # by trial id: the step of its latest points

        self._curve_tags = {name: f"{_RESULT}{name}" for name in self._table.metrics if name not in TARGET_METRICS}
        own = map(objective_metric_name, sweep.settings.user_objectives)
        titles = {f"peer_{name}": f"{sweep.base.data.evaluated_split} {name}" for name in ("accuracy", "loss")}
        titles |= {"consensus_distance": "consensus distance"} | {name: name for name in own}
        self._overview_tags = {name: f"{_OVERVIEW}/{title}" for name, title in titles.items()}

    def log_trial_start(self, trial: Trial) -> None:
        trial.init_local_path()
        folder = Path(trial.local_path)
        _remove_files(str(folder / _ROW_FOLDER))  # TensorBoard uses the first values, but a restart may change them
        row = self._table.begin_row(folder, trial.config)

        curves = _keep_only_curves(folder / FILE)
        overview = _new_file(folder.with_name("curves") / self._run_name(trial), Summary(), began_at=_FIRST_OF_ALL)
        self._files[trial.trial_id] = (row, curves, overview)
        self._drawn_steps[trial.trial_id] = trial.last_result.get("local_step", 0)

    def log_trial_result(self, iteration: int, trial: Trial, result: dict[str, Any]) -> None:
        if trial.trial_id not in self._files:
            self.log_trial_start(trial)
        row, curves, overview = self._files[trial.trial_id]
        row.add(self._table.result_event(result))

        # The results between two evaluations repeat the step of the first, but have the figures of later steps.
        if result["local_step"] != self._drawn_steps[trial.trial_id] or result.get("done"):
            self._drawn_steps[trial.trial_id] = result["local_step"]
            curves.add(_scalars_event(result, self._curve_tags))
            overview.add(_scalars_event(result, self._overview_tags))

    def log_trial_end(self, trial: Trial, failed: bool = False) -> None:
        if trial.trial_id in self._files:
            row, *_ = self._files.pop(trial.trial_id)
            del self._drawn_steps[trial.trial_id]
            row.add(_end_event(has_failed=failed or DIVERGED in trial.last_result))

    def _run_name(self, trial: Trial) -> str:
        """Returns a folder name such as `007 pairs (lr=0.1), 100 Mbps, seed=1`."""
        name = f"{str(trial).removeprefix('trial-')} {format_trial(self._sweep, trial.config)}".replace(
            "Mbit/s", "Mbps"
        )
        return re.sub(r"[/\\:*?\"<>|#%]", "_", name).encode()[:_MAX_NAME_BYTES].decode(errors="ignore")


def write_final_rows(sweep: Sweep, rankings: Sequence[Ranking], *, place: str, folder: Path) -> None:
    """Replaces each trial's row by one with the figures of the report, and with the rank of its setting.

    Args:
        place: the sweep's folder, or a URI.
        folder: the same folder, or one that is uploaded to that URI.
    """
    table = _Table(sweep, place)
    rows: dict[str, tuple[Outcome, Metrics]] = {}  # a trial of several conditions gets its best rank
    ranked = [(rank, setting, each) for each in rankings for rank, setting in enumerate(each.settings, start=1)]
    for rank, setting, ranking in sorted(ranked, key=lambda each: each[0]):
        is_ranked = ranking.rank_of(setting) and setting.mean.has_trained_without_failing
        for trial in setting.trials:
            figures = {"speedup": ranking.speedup(trial), **trial.metrics, "rank": rank if is_ranked else math.nan}
            rows.setdefault(trial.name, (trial, figures))

    for trial, figures in rows.values():
        _remove_row(storage.join_path(place, trial.name), folder / trial.name)
        row = table.begin_row(folder / trial.name, trial.point)
        row.add(table.result_event(figures))
        if trial.end != "unfinished":
            row.add(_end_event(has_failed=trial.end == "failed"))


def write_first_screen(pictures: Mapping[str, bytes], verdict: Sequence[str], *, place: str, folder: Path) -> None:
    """Writes PNGs by their title, in this order. They replace those of an earlier report."""
    remove_first_screen(place)
    values = [image_value(f"{_OVERVIEW}/{title}", png) for title, png in pictures.items()]
    with contextlib.closing(EventFile(folder)) as file:
        file.add(*values, plain_text_panel(f"{_OVERVIEW}/verdict", verdict), step=0, wall_time=time.time())


def remove_first_screen(place: str) -> None:
    """Removes the verdict and the pictures of a report from TensorBoard."""
    for name in storage.list_entries(place):
        content = storage.read(place, name) if name.startswith("events.out.tfevents.") else b""
        if _OVERVIEW.encode() in content or declares_hparams_columns(content):
            storage.remove(place, name)


def _remove_row(trial_place: str, trial_folder: Path) -> None:
    if _remove_files(storage.join_path(trial_place, _ROW_FOLDER)) or not storage.exists(trial_place, FILE):
        return

    curves = storage.read(trial_place, FILE)
    if holds_hparams_row(curves):
        trial_folder.mkdir(parents=True, exist_ok=True)
        storage.write_atomically(trial_folder / FILE, curves)
        _keep_only_curves(trial_folder / FILE)


def _remove_files(place: str) -> bool:
    """Returns whether there were any."""
    names = storage.list_entries(place)
    for name in names:
        storage.remove(place, name)
    return bool(names)


def _keep_only_curves(path: Path) -> RewritableEventFile:
    file = RewritableEventFile(path)
    file.rewrite(_summary_event(Summary()), keep_prefix=_RESULT)
    return file


def _new_file(folder: Path, first: Summary, *, began_at: float | None = None) -> RewritableEventFile:
    """A TensorBoard that is open notices only a file with a later name."""
    folder.mkdir(parents=True, exist_ok=True)
    file = RewritableEventFile(folder / f"events.out.tfevents.{time.time_ns()}")
    file.rewrite(Event(wall_time=began_at or time.time(), summary=first), keep_prefix=_RESULT)
    return file


def _scalars_event(result: Mapping[str, Any], tags: Mapping[str, str]) -> Event:
    known = [name for name in tags if math.isfinite(result.get(name, math.nan))]
    values = [Summary.Value(tag=tags[name], simple_value=result[name]) for name in known]
    return _summary_event(Summary(value=values), step=int(result.get("local_step", 0)))


def _end_event(*, has_failed: bool) -> Event:
    """Returns the end of a row, which TensorBoard's own API writes only if TensorFlow is installed."""
    status = api_pb2.STATUS_FAILURE if has_failed else api_pb2.STATUS_SUCCESS
    end = plugin_data_pb2.SessionEndInfo(status=status, end_time_secs=time.time())
    data = metadata.create_summary_metadata(plugin_data_pb2.HParamsPluginData(session_end_info=end))
    value = Summary.Value(tag=metadata.SESSION_END_INFO_TAG, metadata=data, tensor=metadata.NULL_TENSOR)
    return _summary_event(Summary(value=[value]))


def _to_hparam_value(value: Any) -> bool | float | str:
    """Converts a value to a type that TensorBoard can show."""
    if isinstance(value, (bool, str)):
        return value
    return float(value) if isinstance(value, numbers.Real) else str(value)


def _summary_event(summary: Summary, *, step: int = 0) -> Event:
    return Event(wall_time=time.time(), step=step, summary=summary)
