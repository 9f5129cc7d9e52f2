"""Outages, rate limits and lost replies between a real run and its bucket, MLflow and W&B."""

import contextlib
import json
import random
import re
import shlex
import shutil
import sys
from types import SimpleNamespace

import pytest

from ray_gossip.checkpoints.manifest import describe_checkpoint_damage, list_manifests
from ray_gossip.system.mirror import fetch
from tests.job.clusters import start_cluster
from tests.job.runs import RUN_S, Run, finish
from tests.job.waiting import wait_for
from tests.outages import KINDS, WandbBackend, forward_to, serve_flaky
from tests.trackers import points_of_wandb_rows, serve_mlflow, tensorboard_points

pytestmark = pytest.mark.slow

NUM_STEPS = 1000
IMPATIENT = """
from ray_gossip import cli
from ray_gossip.system import outages
outages.OUTAGE_S = 10.0
raise SystemExit(cli.main())
"""


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    from tests.s3_server import serve_s3  # moto takes a second to import

    with contextlib.ExitStack() as stack:
        s3 = stack.enter_context(serve_s3())
        mlflow = stack.enter_context(serve_mlflow(tmp_path_factory.mktemp("mlflow")))
        backends = (forward_to(s3.environment["AWS_ENDPOINT_URL"]), forward_to(mlflow.uri), WandbBackend())
        flaky = [stack.enter_context(serve_flaky(backend)) for backend in backends]

        variables = ("AWS_ENDPOINT_URL", "MLFLOW_TRACKING_URI", "WANDB_BASE_URL")
        environment = s3.environment | {name: server.uri for name, server in zip(variables, flaky, strict=True)}
        environment |= {"WANDB_MODE": "online", "WANDB_API_KEY": "1" * 40}
        environment |= dict.fromkeys(("WANDB_CACHE_DIR", "WANDB_CONFIG_DIR"), str(tmp_path_factory.mktemp("wandb")))
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for name, value in environment.items():
            patch.setenv(name, value)

        address = stack.enter_context(start_cluster({"num_cpus": 2})).address
        yield SimpleNamespace(flaky=flaky, bucket=flaky[0], wandb=flaky[2], mlflow=mlflow, address=address)


def start_run(servers, tmp_path, *words, **options):
    servers.wandb.backend = WandbBackend()
    return Run(
        f"s3://team/users/me/{tmp_path.name}",
        *("model.factory=tests.job.networks:Hurried", f"model.args={{order: {tmp_path / 'hurry'}, step_s: 0.3}}"),
        *("swarm.num_peers=2", f"train.local_steps={NUM_STEPS}", "checkpoint.every_s=5"),
        *("tracking.to=[mlflow, wandb]", f"tracking.project={tmp_path.name}", *words),
        address=servers.address,
        forked=False,
        **options,
    )


def wait_during(run, is_true, what):
    wait_for(lambda: is_true() or not run.running, within_s=2 * RUN_S, what=what)
    assert run.running, run.finish()


def wait_for_first_results(servers, run):
    wait_during(run, lambda: any("train/loss" in row for row in [*servers.wandb.backend.rows.values()]), "points")


def assert_everything_has_arrived(servers, run, tmp_path):
    copy = tmp_path / "copy"
    assert {"model.pt", "summary.json"} <= {*fetch(run.run_dir, copy)}
    last = list_manifests(f"{run.run_dir}/checkpoints")[0]
    assert last.local_step == NUM_STEPS, run
    assert describe_checkpoint_damage(f"{run.run_dir}/checkpoints", last) == ""

    (entry,) = servers.mlflow.runs(tmp_path.name)
    servers.mlflow.assert_has_points_of(copy, entry)
    wandb = servers.wandb.backend
    assert {*points_of_wandb_rows(map(json.loads, wandb.rows.values()))} == {*tensorboard_points(copy)}
    assert (entry["status"], wandb.exit_code) == ("FINISHED", 0)


@pytest.mark.search(0)
def test_everything_arrives_after_outages_at_the_start_in_the_middle_and_at_the_end(servers, tmp_path, seed):
    generator = random.Random(seed)

    def fail(phase, *triggers):
        """Over three seeds, each service gets each kind in each phase. pyarrow itself retries for 6 s."""
        for number, (server, at) in enumerate(zip(servers.flaky, triggers, strict=True)):
            server.fail(KINDS[(seed + phase + number) % 3], for_s=generator.uniform(14, 18), at=at)

    def are_outages_over():
        return all(server.is_outage_over for server in servers.flaky)

    fail(0, "", "runs/create", "")
    with start_run(servers, tmp_path) as run:
        wait_for_first_results(servers, run)
        wait_during(run, are_outages_over, "the first outages")

        fail(1, "manifest.json", "log-batch", "file_stream")
        wait_during(run, are_outages_over, "the outages in the middle")

        fail(2, f"/checkpoints/{NUM_STEPS + 1:09d}/", "summary/", "file_stream")
        (tmp_path / "hurry").touch()
        wait_during(run, lambda: servers.bucket.is_outage_over, "the last checkpoint")
        servers.bucket.fail(generator.choice(KINDS), for_s=14, at="/summary.json HTTP")
        assert run.finish().code == 0, run

    print(run.stderr, [dict(server.faults) for server in servers.flaky])
    assert are_outages_over()
    assert_everything_has_arrived(servers, run, tmp_path)


def test_printed_commands_deliver_what_a_longer_outage_has_held_back(servers, tmp_path):
    with start_run(servers, tmp_path, "tracking.wait_s=10", program=[sys.executable, "-c", IMPATIENT]) as run:
        wait_for_first_results(servers, run)
        for server, kind, at in zip(servers.flaky, ("503", "lost reply", "429"), ("/model.", "", ""), strict=True):
            server.fail(kind, at=f"{tmp_path.name}{at}" if at else "")
        (tmp_path / "hurry").touch()
        assert run.finish().code == 1, run

    print(run.stderr)
    *to_trackers, upload = dict.fromkeys(re.findall("to deliver them, run: ray-gossip (.*)", run.stderr))
    assert len(to_trackers) == 2
    for server in servers.flaky:
        server.recover()
    for command in (upload, *to_trackers):
        done = finish(*shlex.split(command))
        assert done.returncode == 0, done
    shutil.rmtree(shlex.split(upload)[1])
    assert_everything_has_arrived(servers, run, tmp_path)


def test_sweep_outlasts_a_short_outage_and_delivers_its_state_after_a_long_one(servers, tmp_path):
    uri = f"s3://team/users/me/{tmp_path.name}"
    words = ("swarm.num_peers=2", "train.local_steps=20", "tune.seeds=1", "space.optimizer.lr.grid=[0.05]")
    program = [sys.executable, "-c", IMPATIENT]
    servers.bucket.fail("503", for_s=8, at="tuner.pkl")
    with Run(uri, *words, command="tune", address=servers.address, forked=False, program=program) as run:
        wait_during(run, lambda: servers.bucket.is_outage_over, "the first outage")
        servers.bucket.fail("503", at='"done": true')
        assert run.finish().code == 1, run

    print(run.stderr)
    servers.bucket.recover()
    (upload,) = re.findall("to deliver them, run: ray-gossip (.*)", run.stderr)
    assert finish(*shlex.split(upload)).returncode == 0
    with Run(uri, "--resume", command="tune", address=servers.address, forked=False) as resumed:
        assert resumed.finish().code == 0, resumed
    assert "keeping 1 trial" in resumed.stderr
    assert "best.yaml" in fetch(uri, tmp_path / "copy")

    assert "has been resumed since" in finish(*shlex.split(upload)).stderr
    shutil.rmtree(shlex.split(upload)[1])
