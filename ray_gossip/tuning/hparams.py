"""Writes a sweep for TensorBoard: the HParams table, and a run in `curves/` for each trial, named by its values.

It writes when a trial starts and at each result, so both include trials that are stopped early or killed.
"""

from __future__ import annotations

import math
import numbers
import re
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ray.tune.experiment import Trial
from ray.tune.logger import LoggerCallback
from tensorboard.compat.proto.event_pb2 import Event
from tensorboard.compat.proto.summary_pb2 import Summary
from tensorboard.plugins.hparams import api_pb2, metadata, plugin_data_pb2
from tensorboard.plugins.hparams import summary_v2 as hparams
from tensorboard.summary.writer.event_file_writer import EventFileWriter

from ray_gossip.telemetry.outputs.event_file import RewritableEventFile
from ray_gossip.tuning.metrics import displayed_metric_names
from ray_gossip.tuning.outcome import SECONDS, format_setting, format_value
from ray_gossip.tuning.report import OVERVIEW
from ray_gossip.tuning.settings import is_user_metric, objective_metric_name
from ray_gossip.tuning.space import Distribution, Range
from ray_gossip.tuning.sweep import BASELINE, NO_BASELINE, Sweep

FILE = "events.out.tfevents.trial"  # TensorBoard reads only files with tfevents in their name
_RESULT = "trial/"  # the prefix of the tags of results
_BUILT_IN_LOOP_METRICS = ("merged_accuracy", "merged_loss", "peer_accuracy", "peer_loss", "train_loss")
_MAX_NAME_BYTES = 200  # of a folder
_EventFile = RewritableEventFile  # the name under which stored sweeps have pickled it


def write_hparams_columns(folder: Path, sweep: Sweep) -> None:
    """Writes the columns of the HParams table: its hyperparameters and metrics."""
    columns = [
        hparams.HParam(_column_name(key), _hparam_domain(sweep.space.get(key), seen))
        for key, seen in _values_by_column(sweep).items()
    ]
    objectives = sweep.settings.tune.objectives
    first = [*map(objective_metric_name, objectives), "bytes_sent", "train_s"]  # TensorBoard shows only five at first
    names = dict.fromkeys([*first, *displayed_metric_names(objectives)])
    never: tuple[str, ...] = () if sweep.settings.tune.target_accuracy else ("seconds_to_target", "bytes_to_target")
    never += () if sweep.base.train.loop is None else _BUILT_IN_LOOP_METRICS
    metrics = [hparams.Metric(f"{_RESULT}{name}", display_name=name) for name in names if name not in never]
    writer = EventFileWriter(str(folder))
    writer.add_event(_summary_event(hparams.hparams_config_pb(columns, metrics)))
    writer.close()


def _values_by_column(sweep: Sweep) -> dict[str, list[Any]]:
    """Returns the values that the trials may have in each column; of a range, its ends."""
    points = [*sweep.baseline_points(), *filter(None, [sweep.default_point() if sweep.seeds else None])]
    keys = [*sweep.space]  # without the other keys that a baseline sets: its name stands for them
    if points:
        keys.append(BASELINE)
    if sweep.seeds and "seed" not in keys:
        keys.append("seed")

    values = {key: [*sweep.space[key].values_to_validate()] if key in sweep.space else [] for key in keys}
    for point in [*points, *({"seed": seed} for seed in sweep.seeds), {}]:
        for key, value in sweep.values_at({BASELINE: NO_BASELINE} | point, keys).items():
            if key in point or key not in sweep.space:
                values[key].append(value)
    return values


class HParamsLogger(LoggerCallback):
    """Writes each trial's values and metrics into the trial's folder.

    TensorBoard uses the first hyperparameters that it reads for a trial. They may change when a trial restarts, so its
    file is then rewritten.
    """

    def __init__(self, sweep: Sweep) -> None:
        self._files: dict[str, RewritableEventFile] = {}
        self._curves: dict[str, RewritableEventFile] = {}
        self._sweep = sweep
        self._metrics = displayed_metric_names(sweep.settings.tune.objectives)
        self._is_text = {key: _has_several_types(seen) for key, seen in _values_by_column(sweep).items()}
        own = [objective_metric_name(each) for each in sweep.settings.tune.objectives if is_user_metric(each)]
        self._overview = {"peer_accuracy": "test accuracy", "peer_loss": "test loss"} | {name: name for name in own}

    def log_trial_start(self, trial: Trial) -> None:
        point = self._sweep.values_at({BASELINE: NO_BASELINE} | trial.config, self._is_text)
        values = {
            _column_name(key): format_value(value) if self._is_text[key] else _to_hparam_value(value)
            for key, value in point.items()
        }
        file = self._files.get(trial.trial_id)
        if file is None:
            trial.init_local_path()
            file = self._files[trial.trial_id] = RewritableEventFile(Path(trial.local_path, FILE))
        name = str(trial)
        if point.get(BASELINE, NO_BASELINE) != NO_BASELINE:  # TensorBoard cuts a name after about 17 characters
            name = f"{name.removeprefix('trial-')} {point[BASELINE]}"
        # The earlier hyperparameters and end are dropped, because TensorBoard uses the first ones.
        file.rewrite(_summary_event(hparams.hparams_pb(values, trial_id=name)), keep_prefix=_RESULT)
        folder = Path(trial.local_path).with_name("curves") / _run_name(trial)
        folder.mkdir(parents=True, exist_ok=True)
        self._curves[trial.trial_id] = RewritableEventFile(folder / f"events.out.tfevents.{time.time_ns()}")
        self._curves[trial.trial_id].rewrite(_summary_event(Summary()), keep_prefix=OVERVIEW)

    def log_trial_result(self, iteration: int, trial: Trial, result: dict[str, Any]) -> None:
        if trial.trial_id not in self._files:
            self.log_trial_start(trial)
        unknown = SECONDS if trial.config.get(BASELINE) == "ddp" else ()  # one peer does the work of all
        values = [
            Summary.Value(tag=f"{_RESULT}{name}", simple_value=result[name])
            for name in self._metrics
            if math.isfinite(result.get(name, math.nan)) and name not in unknown
        ]
        self._files[trial.trial_id].add(_summary_event(Summary(value=values), step=int(result["local_step"])))
        shown = [
            Summary.Value(tag=f"{OVERVIEW}/{title}", simple_value=result[name])
            for name, title in self._overview.items()
            if math.isfinite(result.get(name, math.nan)) and result["local_step"]
        ]
        self._curves[trial.trial_id].add(_summary_event(Summary(value=shown), step=int(result["local_step"])))

    def log_trial_end(self, trial: Trial, failed: bool = False) -> None:
        self._curves.pop(trial.trial_id, None)
        file = self._files.pop(trial.trial_id, None)
        if file:
            status = api_pb2.STATUS_FAILURE if failed else api_pb2.STATUS_SUCCESS
            file.add(_summary_event(_session_end_summary(status)))


def _run_name(trial: Trial) -> str:
    """Returns a folder name such as `007 lr=0.1, steps=auto, seed=1`."""
    seed = f", seed={trial.config['seed']}" if "seed" in trial.config else ""
    name = f"{str(trial).removeprefix('trial-')} {format_setting(trial.config)}{seed}"
    return re.sub(r"[/\\:*?\"<>|#%]", "_", name).encode()[:_MAX_NAME_BYTES].decode(errors="ignore")


def _column_name(key: str) -> str:
    """Returns a column's name. TensorBoard shows the first five in sorted order, which should include gossip keys."""
    return "trial.baseline" if key == BASELINE else key


def _session_end_summary(status: Any) -> Summary:
    """Returns the end of a session, which TensorBoard's own API writes only if TensorFlow is installed."""
    end = plugin_data_pb2.SessionEndInfo(status=status, end_time_secs=time.time())
    data = metadata.create_summary_metadata(plugin_data_pb2.HParamsPluginData(session_end_info=end))
    value = Summary.Value(tag=metadata.SESSION_END_INFO_TAG, metadata=data, tensor=metadata.NULL_TENSOR)
    return Summary(value=[value])


def _hparam_domain(distribution: Distribution | None, values: Sequence[Any]) -> Any:
    if isinstance(distribution, Range):  # a baseline may lie outside the range, leave the key unset, or have auto
        return None if _has_several_types(values) else hparams.RealInterval(float(min(values)), float(max(values)))
    return hparams.Discrete(sorted({*map(format_value if _has_several_types(values) else _to_hparam_value, values)}))


def _has_several_types(values: Sequence[Any]) -> bool:
    """A column has a single type, so such values are written as text."""
    return len({type(_to_hparam_value(value)) for value in values}) > 1


def _to_hparam_value(value: Any) -> bool | float | str:
    """Converts a value to a type that TensorBoard can show."""
    if isinstance(value, (bool, str)):
        return value
    return float(value) if isinstance(value, numbers.Real) else str(value)


def _summary_event(summary: Summary, *, step: int = 0) -> Event:
    return Event(wall_time=time.time(), step=step, summary=summary)
