"""The files in jobs/ agree with the code."""

from __future__ import annotations

import itertools
import json
import re
import shlex
from collections import Counter
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from ray_gossip.cli.arguments import parse_arguments
from ray_gossip.cli.submission import ENVIRONMENT
from ray_gossip.config.loading import load
from ray_gossip.driver import ray_metrics, run

ROOT = Path(__file__).parents[3]
CLUSTER = ROOT / "jobs" / "cluster"
IN_IMAGE = "/home/ray/ray_gossip"  # the Dockerfile's WORKDIR


def read(name: str) -> Any:
    return yaml.safe_load((CLUSTER / name).read_text())


def words_of(command: str) -> list[str]:
    """Returns the arguments of a `ray-gossip` command, with the image's paths mapped to this repository."""
    program, *words = shlex.split(command.replace(f"{IN_IMAGE}/", f"{ROOT}/"), comments=True)
    assert program == "ray-gossip"
    return words


def test_runtime_env_file_matches_submit_environment() -> None:
    of_ray = yaml.safe_load((ROOT / "jobs" / "runtime_env.yaml").read_text())
    assert of_ray["env_vars"] == ENVIRONMENT["env_vars"]
    assert {*ENVIRONMENT["excludes"]} <= {*of_ray["excludes"]}


def test_grafana_dashboard_plots_exactly_the_exported_metrics() -> None:
    panels = json.loads((ROOT / "jobs" / "cluster" / "grafana.json").read_text())["panels"]
    drawn = " ".join(target["expr"] for panel in panels for target in panel["targets"])
    exported = {f"gossip_{name}" for name, _ in ray_metrics._GAUGES}
    exported |= {*re.findall(r'"(gossip_\w+)"', Path(ray_metrics.__file__).read_text())}
    assert {name for name in exported if f"ray_{name}" not in drawn} == set()
    assert {re.sub("_(total|bucket)$", "", name) for name in re.findall(r"ray_(gossip_\w+)", drawn)} == exported


class QuietSwarm:
    """A swarm that yields no records."""

    def __init__(self, *_: object, **__: object) -> None: ...

    def start(self) -> Iterator[None]:
        return itertools.repeat(None)


def test_metrics_are_refreshed_while_peers_send_no_records(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    was_set = Counter[str]()
    monkeypatch.setattr(ray_metrics, "_EVERY_S", 0.0)
    monkeypatch.setattr("ray.util.metrics.Gauge.set", lambda gauge, *_, **__: was_set.update([gauge.info["name"]]))
    monkeypatch.setattr(run, "Supervisor", QuietSwarm)
    quiet = run.Run(load(), run_id="r", run_dir=tmp_path / "run", started_at=0.0)
    told = (record for record in quiet.train_and_yield_records() if record is None)
    assert [*itertools.islice(told, 5)] == [None] * 5
    assert was_set["gossip_live_peers"] >= 5


def test_kuberay_job_has_enough_gpus_and_required_mounts() -> None:
    """No package ships KubeRay's schema, so the file was validated against it outside the tests."""
    job = read("rayjob.yaml")["spec"]
    options = parse_arguments(words_of(job["entrypoint"]))
    file, *overrides = options.config
    asked = load(Path(file), overrides).swarm
    (gpus,) = job["rayClusterSpec"]["workerGroupSpecs"]
    (worker,) = gpus["template"]["spec"]["containers"]
    assert asked.num_peers * asked.gpus_per_peer <= gpus["replicas"] * int(
        worker["resources"]["limits"]["nvidia.com/gpu"]
    )
    mounts = [mount["mountPath"] for mount in worker["volumeMounts"]]
    assert "/dev/shm" in mounts
    assert str(options.run_dir).startswith("/shared/")
    assert "/shared" in mounts
    assert options.resume, "a retry would start over"
    assert yaml.safe_load(job["runtimeEnvYAML"])["env_vars"] == ENVIRONMENT["env_vars"]


def test_kuberay_job_leaves_time_to_save_before_anything_is_killed() -> None:
    job = read("rayjob.yaml")["spec"]
    file, *overrides = parse_arguments(words_of(job["entrypoint"])).config
    stop_s = load(Path(file), overrides).swarm.stop_s
    assert 40 <= stop_s < float(ENVIRONMENT["env_vars"]["RAY_JOB_STOP_WAIT_TIME_S"])

    cluster = job["rayClusterSpec"]
    for group in (cluster["headGroupSpec"], *cluster["workerGroupSpecs"]):
        pod = group["template"]["spec"]
        variables = {each["name"]: each["value"] for each in pod["containers"][0]["env"]}
        assert stop_s < float(variables["RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S"]) < pod["terminationGracePeriodSeconds"]


def test_aws_cluster_file_matches_ray_autoscaler_schema() -> None:
    package = find_spec("ray")
    assert package is not None
    assert package.origin is not None
    schema = json.loads((Path(package.origin).parent / "autoscaler" / "ray-schema.json").read_text())
    jsonschema.validate(read("ray-up.yaml"), schema)


def test_dockerfile_and_kuberay_job_use_pinned_ray_version() -> None:
    (pinned,) = re.findall(r"^ray==([\d.]+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    assert f"FROM rayproject/ray:{pinned}-py" in (CLUSTER / "Dockerfile").read_text()
    assert read("rayjob.yaml")["spec"]["rayClusterSpec"]["rayVersion"] == pinned


def test_image_build_ends_by_importing_what_the_autoscaler_needs() -> None:
    *_, install, check = re.findall("^RUN (.*)", (CLUSTER / "Dockerfile").read_text(), re.MULTILINE)
    assert {"--upgrade", "pyOpenSSL", "boto3"} <= {*install.split()}
    assert re.match(r'python -c "import .*\bboto3\b', check)
