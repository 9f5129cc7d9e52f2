"""Sends a run to an MLflow server.

The client repeats a request for four minutes if the server is down or busy. We do not use its asynchronous queue, which
then drops the batch, logs the URI with its password, and keeps the process from exiting meanwhile.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import time
import zlib
from collections.abc import Mapping, Sequence
from typing import Any

from ray_gossip.config.tracking import TrackingConfig
from ray_gossip.errors import ConfigError
from ray_gossip.system.environment import set_default_env_vars
from ray_gossip.telemetry.outputs.event_file import ScalarEvent
from ray_gossip.telemetry.outputs.trackers.tracker import DEFAULT_PROJECT, Entry, Status, Tracker

_KEY_TAG = "ray_gossip.key"
_STATUSES = {"finished": "FINISHED", "stopped": "KILLED", "failed": "FAILED"}
_PROBE_S = 5.0
_MAX_NAME_LENGTH = 240  # a little below MLflow's limit
_MAX_TEXT_LENGTH = 5000  # likewise
_MAX_REPEATED_POINTS = 100  # MLflow 3.8 refuses a larger batch if it has some of the points (mlflow/mlflow#20807)


class MlflowTracker(Tracker):
    @classmethod
    def check_settings(cls, settings: TrackingConfig) -> None:
        uri = _server_uri(settings)
        is_server = "://" in uri or uri == "databricks" or uri.startswith("arn:")  # the last: of SageMaker
        if not is_server:  # MLflow would write to a folder, which a Ray job deletes
            raise ConfigError(
                f"tracking.to=mlflow needs the URI of a server, such as http://HOST:5000, but has {uri or 'none'}: "
                "set tracking.mlflow_uri or MLFLOW_TRACKING_URI"
            )

    def __init__(self, entry: Entry, settings: TrackingConfig) -> None:
        from mlflow import MlflowClient

        set_default_env_vars({"MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT": "true"})  # it would have the password
        uri = _server_uri(settings)
        _raise_if_unreachable(uri)
        self._client = MlflowClient(uri)
        run = self._find_or_create_run(entry, settings)
        self.entry_id = run.info.run_id
        server = re.sub(r"//[^/]*@", "//", uri.rstrip("/"))  # a masked password would break the link
        self.location = f"{server}/#/experiments/{run.info.experiment_id}/runs/{self.entry_id}"
        if not uri.startswith("http"):
            self.location = f"run {self.entry_id} at {server}"

        self._client.update_run(self.entry_id, status="RUNNING")
        self._add_config(entry.config, run.data)

    def add_points(self, events: Sequence[ScalarEvent]) -> None:
        from mlflow.entities import Metric
        from mlflow.exceptions import RestException

        metrics = [
            Metric(valid_name(tag), value, timestamp=round(1000 * event.wall_time), step=event.step)
            for event in events
            for tag, value in event.values.items()
        ]
        try:
            self._client.log_batch(self.entry_id, metrics=metrics, synchronous=True)  # it skips points that it has
        except RestException:
            for start in range(0, len(metrics), _MAX_REPEATED_POINTS):
                part = metrics[start : start + _MAX_REPEATED_POINTS]
                self._client.log_batch(self.entry_id, metrics=part, synchronous=True)

    def finish(self, status: Status, summary: Mapping[str, Any]) -> None:
        values = {f"summary/{key}": value for key, value in summary.items()}
        numbers = {key: value for key, value in values.items() if isinstance(value, (int, float))}
        self.add_points([ScalarEvent(numbers, step=0, wall_time=time.time())])
        self._set_tags({key: value for key, value in values.items() if key not in numbers})
        self._client.set_terminated(self.entry_id, _STATUSES[status])

    def _find_or_create_run(self, entry: Entry, settings: TrackingConfig) -> Any:
        experiment_id = self._find_or_create_experiment(
            settings.project or os.environ.get("MLFLOW_EXPERIMENT_NAME") or DEFAULT_PROJECT
        )
        runs = self._client.search_runs([experiment_id], f"tags.`{_KEY_TAG}` = '{entry.key}'")
        if runs:
            return runs[0]

        tags = {_KEY_TAG: entry.key}
        if settings.group is not None:
            tags["group"] = settings.group
        return self._client.create_run(experiment_id, run_name=entry.name, tags=tags)

    def _find_or_create_experiment(self, name: str) -> Any:
        from mlflow import MlflowException

        if self._client.get_experiment_by_name(name) is None:
            try:
                self._client.create_experiment(name)
            except MlflowException as error:
                if error.error_code != "RESOURCE_ALREADY_EXISTS":  # the trials of a sweep start at the same time
                    raise
        return self._client.get_experiment_by_name(name).experiment_id

    def _add_config(self, config: Mapping[str, Any], logged: Any) -> None:
        """MLflow refuses to change a parameter, so a value that a resumed run has changed becomes a tag."""
        from mlflow.entities import Param

        new = []
        changed = {}
        for key, value in config.items():
            name = valid_name(key)
            text = _to_text(value)
            if name not in logged.params:
                new.append(Param(name, text))
            elif text != logged.tags.get(f"resumed/{name}", logged.params[name]):
                changed[f"resumed/{name}"] = text
        self._client.log_batch(self.entry_id, params=new, synchronous=True)
        self._set_tags(changed)

    def _set_tags(self, values: Mapping[str, Any]) -> None:
        from mlflow.entities import RunTag

        tags = [RunTag(valid_name(key), _to_text(value)) for key, value in values.items()]
        self._client.log_batch(self.entry_id, tags=tags, synchronous=True)


def valid_name(name: str) -> str:
    """Returns a name that MLflow accepts. If it had to change, a checksum keeps `acc@1` apart from `acc_1`."""
    parts = re.sub(r"[^\w./ -]|^\.\.", "_", name[:_MAX_NAME_LENGTH]).split("/")
    valid = "/".join(part for part in parts if part.strip(".")).lstrip(".")  # it must be a plain relative path
    if name and valid == name:
        return name
    return f"{valid} {zlib.crc32(name.encode(errors='replace')):08x}"


def _raise_if_unreachable(uri: str) -> None:
    """The client would name the cause, such as a mistyped port, only after its four minutes."""
    import requests

    if uri.startswith("http"):
        # The client may have its own certificates and a longer timeout.
        with contextlib.suppress(requests.exceptions.SSLError, requests.Timeout):
            requests.head(uri, timeout=_PROBE_S)


def _server_uri(settings: TrackingConfig) -> str:
    return settings.mlflow_uri or os.environ.get("MLFLOW_TRACKING_URI", "")


def _to_text(value: Any) -> str:
    text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
    return text[:_MAX_TEXT_LENGTH]
