"""Writes TensorBoard's HParams table of a sweep, with one run per trial next to those of its peers.

It writes when a trial starts and at each result, so the table includes trials that are stopped early or killed.
"""

from __future__ import annotations

import math
import numbers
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

from ray_gossip.telemetry.event_file import RewritableEventFile
from ray_gossip.tuning.metrics import displayed_metric_names
from ray_gossip.tuning.space import Distribution, Range
from ray_gossip.tuning.sweep import BASELINE, NO_BASELINE, Point, Sweep

FILE = "events.out.tfevents.trial"  # TensorBoard reads only files with tfevents in their name
_RESULT = "trial/"  # the prefix of the tags of results
_EventFile = RewritableEventFile  # the name under which stored sweeps have pickled it


def write_hparams_columns(folder: Path, sweep: Sweep, points: Sequence[Point]) -> None:
    """Writes the columns of the HParams table: its hyperparameters and metrics."""
    values: dict[str, list[Any]] = {key: [] for key in sweep.space}
    if sweep.settings.tune.baselines:
        values[BASELINE] = [NO_BASELINE]  # with searcher=optuna, `points` holds only the baselines
    for point in points:
        for key, value in point.items():
            values.setdefault(key, []).append(value)
    columns = [
        hparams.HParam(_column_name(key), _hparam_domain(sweep.space.get(key), seen)) for key, seen in values.items()
    ]
    metrics = [
        hparams.Metric(f"{_RESULT}{name}", display_name=name)
        for name in displayed_metric_names(sweep.settings.tune.objectives)
    ]
    writer = EventFileWriter(str(folder))
    writer.add_event(_summary_event(hparams.hparams_config_pb(columns, metrics)))
    writer.close()


class HParamsLogger(LoggerCallback):
    """Writes each trial's values and metrics into the trial's folder.

    TensorBoard uses the first hyperparameters that it reads for a trial. They may change when a trial restarts, so its
    file is then rewritten.
    """

    def __init__(self, sweep: Sweep) -> None:
        self._files: dict[str, RewritableEventFile] = {}
        self._metrics = displayed_metric_names(sweep.settings.tune.objectives)

    def log_trial_start(self, trial: Trial) -> None:
        values = {_column_name(key): _to_hparam_value(value) for key, value in trial.config.items()}
        file = self._files.get(trial.trial_id)
        if file is None:
            trial.init_local_path()
            file = self._files[trial.trial_id] = RewritableEventFile(Path(trial.local_path, FILE))
        # The earlier hyperparameters and end are dropped, because TensorBoard uses the first ones.
        file.rewrite(_summary_event(hparams.hparams_pb(values, trial_id=str(trial))), keep_prefix=_RESULT)

    def log_trial_result(self, iteration: int, trial: Trial, result: dict[str, Any]) -> None:
        if trial.trial_id not in self._files:
            self.log_trial_start(trial)
        values = [
            Summary.Value(tag=f"{_RESULT}{name}", simple_value=result[name])
            for name in self._metrics
            if math.isfinite(result.get(name, math.nan))
        ]
        self._files[trial.trial_id].add(_summary_event(Summary(value=values), step=int(result["local_step"])))

    def log_trial_end(self, trial: Trial, failed: bool = False) -> None:
        file = self._files.pop(trial.trial_id, None)
        if file:
            status = api_pb2.STATUS_FAILURE if failed else api_pb2.STATUS_SUCCESS
            file.add(_summary_event(_session_end_summary(status)))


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
    if isinstance(distribution, Range):
        if not all(isinstance(value, numbers.Real) for value in values):  # a baseline leaves the key unset, or auto
            return None
        numbers_seen = [float(distribution.low), float(distribution.high), *map(float, values)]
        return hparams.RealInterval(min(numbers_seen), max(numbers_seen))  # a baseline may lie outside the range
    if distribution is not None:
        values = [*distribution.values, *values]
    seen = sorted({_to_hparam_value(value) for value in values}, key=lambda value: (str(type(value)), value))
    if len({type(value) for value in seen}) > 1:  # a column must have a single type
        return None
    return hparams.Discrete(seen)


def _to_hparam_value(value: Any) -> bool | float | str:
    """Converts a value to a type that TensorBoard can show."""
    if isinstance(value, (bool, str)):
        return value
    return float(value) if isinstance(value, numbers.Real) else str(value)


def _summary_event(summary: Summary, *, step: int = 0) -> Event:
    return Event(wall_time=time.time(), step=step, summary=summary)
