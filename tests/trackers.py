"""A real MLflow server on loopback, and readers for what TensorBoard, MLflow and an offline W&B have received."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import urllib.parse
import urllib.request
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

from tensorboard.backend.event_processing.event_file_loader import LegacyEventFileLoader

from ray_gossip.telemetry.outputs.curves import is_repeated_curve
from ray_gossip.telemetry.outputs.trackers.mlflow import valid_name
from tests.job.waiting import wait_for

Point = tuple[str, int, int, str]  # the curve, the step, milliseconds, and the value as text, in which nan equals nan


class MlflowServer:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        with socket.create_server(("127.0.0.1", 0)) as free:
            self._port = free.getsockname()[1]
        self.uri = f"http://127.0.0.1:{self._port}"

    def start(self) -> None:
        command = [sys.executable, "-m", "mlflow", "server", "--host=127.0.0.1", f"--port={self._port}", "--workers=1"]
        with (self.folder / "server.log").open("a") as log:
            self._process = subprocess.Popen(
                [*command, "--backend-store-uri=sqlite:///mlflow.db"],
                cwd=self.folder,
                env=os.environ | {"MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false"},  # it would start ten more processes
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        wait_for(self._is_up, within_s=120.0, what="the MLflow server")

    def kill(self) -> None:
        if self._process.returncode is None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()

    def runs(self, project: str) -> list[dict[str, Any]]:
        """Returns the `info` of each run, with its params, metrics and tags as dicts."""
        experiments = self._ask("experiments/search?max_results=100")["experiments"]
        ids = [each["experiment_id"] for each in experiments if each["name"] == project]
        runs = self._ask("runs/search", {"experiment_ids": ids}).get("runs", []) if ids else []
        for run in runs:
            for kind in ("params", "metrics", "tags"):
                run["info"][kind] = {each["key"]: each["value"] for each in run["data"].get(kind, [])}
        return [run["info"] for run in runs]

    def assert_has_points_of(self, run_dir: Path, run: dict[str, Any]) -> None:
        points = []
        for name in run["metrics"]:
            if not name.startswith("summary/"):
                query = urllib.parse.urlencode({"run_id": run["run_id"], "metric_key": name, "max_results": 25_000})
                history = self._ask(f"metrics/get-history?{query}")["metrics"]
                points += [(name, each["step"], each["timestamp"], str(float(each["value"]))) for each in history]

        expected = {(valid_name(name), *rest) for name, *rest in tensorboard_points(run_dir)}
        print(f"{len(points)} points in MLflow, {len(expected)} in TensorBoard")
        assert sorted(points) == sorted(expected)

    def _is_up(self) -> bool:
        assert self._process.poll() is None, (self.folder / "server.log").read_text()
        with contextlib.suppress(OSError):
            return bool(self._ask("experiments/search?max_results=1"))
        return False

    def _ask(self, path: str, body: Any = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(
            f"{self.uri}/api/2.0/mlflow/{path}", data, {"Content-Type": "application/json"}
        )
        with urllib.request.urlopen(request, timeout=60.0) as answer:
            return json.load(answer)


@contextlib.contextmanager
def serve_mlflow(folder: Path) -> Iterator[MlflowServer]:
    server = MlflowServer(folder)
    try:
        server.start()
        yield server
    finally:
        server.kill()


def tensorboard_points(run_dir: Path) -> list[Point]:
    """Returns each curve's points once, as TensorBoard's own reader finds them, under the names of the trackers."""
    points = []
    for path in [*run_dir.glob("swarm/events.out.*"), *run_dir.glob("peer-*/events.out.*")]:
        suffix = "" if path.parent.name == "swarm" else f"/{path.parent.name}"
        for event in LegacyEventFileLoader(str(path)).Load():
            scalars = [value for value in event.summary.value if value.HasField("simple_value")]
            at = (event.step, round(1000 * event.wall_time))
            points += [
                (value.tag + suffix, *at, str(value.simple_value))
                for value in scalars
                if not is_repeated_curve(value.tag)
            ]
    assert points
    return sorted(points)


def wandb_records(run_dir: Path, kind: str) -> list[Any]:
    """Returns the records of one kind that `wandb sync` would upload. Its files have the log format of LevelDB."""
    from wandb.proto.wandb_internal_pb2 import Record

    records = []
    for path in sorted(run_dir.glob("wandb/offline-run-*/*.wandb")):
        content, position, parts = path.read_bytes(), 7, b""
        while position + 7 <= len(content):
            length, part = int.from_bytes(content[position + 4 : position + 6], "little"), content[position + 6]
            parts += content[position + 7 : position + 7 + length]
            if part in (1, 4):  # a whole record, or its last part
                records.append(Record.FromString(parts))
                parts = b""
            position += 7 + length
            if -position % 32768 < 7:  # padding at the end of a block
                position += -position % 32768
    return [getattr(record, kind) for record in records if record.HasField(kind)]


def wandb_values(items: Any) -> dict[str, Any]:
    return {item.key or ".".join(item.nested_key): json.loads(item.value_json) for item in items}


def wandb_points(run_dir: Path) -> list[Point]:
    return points_of_wandb_rows(wandb_values(history.item) for history in wandb_records(run_dir, "history"))


def points_of_wandb_rows(rows: Iterable[dict[str, Any]]) -> list[Point]:
    points = []
    for row in rows:
        at = (row.pop("swarm/step", None), round(1000 * row["_timestamp"]))
        points += [(name, *at, str(float(value))) for name, value in row.items() if not name.startswith("_")]
    return sorted(points)


def files_with(secret: str, *folders: Path) -> list[Path]:
    files = [path for folder in folders for path in folder.rglob("*") if path.is_file()]
    return [path for path in files if secret.encode() in path.read_bytes()]
