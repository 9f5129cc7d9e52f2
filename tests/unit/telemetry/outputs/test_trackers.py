"""Made-up records go through the real log and clients, to an offline W&B and to servers on loopback."""

import contextlib
import json
import math
import os
import re
import signal
import socket
import subprocess
import sys
import time
from dataclasses import replace
from unittest import mock

import psutil
import pytest

from ray_gossip import cli
from ray_gossip.config.loading import load
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.outputs.trackers.tracker import check_trackers
from ray_gossip.telemetry.outputs.trackers.uploads import has_unsent_points
from ray_gossip.telemetry.run_log import RunLog
from ray_gossip.tuning.delivery import update_trackers
from tests.job.waiting import wait_for
from tests.outages import WandbBackend, forward_to, serve_flaky
from tests.trackers import (
    files_with,
    points_of_wandb_rows,
    serve_mlflow,
    tensorboard_points,
    wandb_points,
    wandb_records,
    wandb_values,
)
from tests.unit.telemetry_records import events, progress, reported, started

PASSWORD = "a-password-of-the-bucket"
ODD_NAMES = ("acc@1", "acc_1", "../up", "a//b/", "/", "größe (m²)", "x" * 300, "x" * 301, "step")


def open_log(run_dir, *overrides):
    keys = ["swarm.num_peers=2", "tracking.wait_s=120", f"checkpoint.place=s3://me:{PASSWORD}@bucket/a"]
    return RunLog(run_dir, Observer(load(None, [*keys, *overrides])), run_id="a")


def train(log, steps):
    for peer in range(2):
        log.write(started(peer))
    for step in steps:
        for peer in range(2):
            log.write(progress(peer, step, loss=1 / step, wall_time=1000.0 + step))
    metrics = {name: float(number) for number, name in enumerate(ODD_NAMES)} | {"diverged": math.nan}
    log.write(replace(reported(0, steps[-1], 0.5), metrics=metrics))


def stop_and_resume(run_dir, *overrides):
    with open_log(run_dir, *overrides) as log:
        train(log, range(1, 200))
        log.write_summary()
    with open_log(run_dir, *overrides, "optimizer.lr=0.25") as log:
        train(log, range(200, 220))
        log.write_summary(model=log.save_file("model.pt", b""))


def warnings(run_dir):
    return [each["text"] for each in events(run_dir) if re.match(r"\w+ (has failed|is slow)", each.get("text", ""))]


@pytest.fixture(autouse=True)
def fresh_clients(tmp_path, monkeypatch):
    """W&B reads its variables once in a process, and both trackers set some."""
    monkeypatch.setenv("WANDB_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("WANDB_CONFIG_DIR", str(tmp_path / "cache"))
    with mock.patch.dict(os.environ):
        yield
    if library := sys.modules.get("wandb"):
        library.teardown()


@pytest.mark.thorough
def test_resumed_run_continues_its_entry_in_wandb(tmp_path):
    stop_and_resume(tmp_path, "tracking.to=wandb")

    assert warnings(tmp_path) == []
    assert wandb_points(tmp_path) == tensorboard_points(tmp_path)
    first, second = wandb_records(tmp_path, "run")
    assert (first.run_id, first.display_name) == (second.run_id, tmp_path.name)
    assert wandb_values(second.config.update)["optimizer.lr"] == 0.25
    summary = wandb_values(item for each in wandb_records(tmp_path, "summary") for item in each.update)
    assert summary["summary/num_peers"] == 2
    assert [each.exit_code for each in wandb_records(tmp_path, "exit")] == [255, 0]
    assert files_with(PASSWORD, tmp_path) == []


@pytest.mark.thorough
def test_script_keeps_its_own_run_of_wandb(tmp_path):
    import wandb

    own = wandb.init(dir=tmp_path, settings=wandb.Settings(console="off", x_disable_stats=True))
    stop_and_resume(tmp_path / "run", "tracking.to=wandb")
    assert wandb.run is own
    own.log({"mine": 1})
    own.finish()

    assert [name for name, *_ in wandb_points(tmp_path)] == ["mine"]
    assert wandb_points(tmp_path / "run") == tensorboard_points(tmp_path / "run")


SCRIPT = """
import contextlib, pathlib, sys
from tests.unit.telemetry.outputs.test_trackers import check_trackers, load, open_log, train
check_trackers(load(None, sys.argv[2:]).tracking)
with contextlib.suppress(KeyboardInterrupt), open_log(pathlib.Path(sys.argv[1]), *sys.argv[2:]) as log:
    train(log, range(1, 20))
    print("training", flush=True)
    sys.stdin.readline()
    train(log, range(20, 40))
    log.write_summary(model=log.save_file("model.pt", b""))
"""


@contextlib.contextmanager
def running_script(run_dir, *overrides):
    """Yields a process that has written some points, and finishes its run after a line of input."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen([sys.executable, "-c", SCRIPT, run_dir, *overrides], text=True, **pipes) as script:
        try:
            assert "training\n" in script.stdout
            yield script
        finally:
            script.kill()


@pytest.mark.slow
@pytest.mark.parametrize("end", ["finish", "ctrl-c"])
@pytest.mark.parametrize("tracker", ["mlflow", "wandb from the start", "wandb later"])
def test_dead_server_does_not_keep_the_process_alive(tracker, end, wandb, tmp_path):
    name = tracker.split()[0]
    if tracker == "wandb from the start":
        wandb.fail("503")

    with socket.create_server(("127.0.0.1", 0)) as mute:
        uri = f"tracking.mlflow_uri=http://me:{PASSWORD}@127.0.0.1:{mute.getsockname()[1]}"
        with running_script(tmp_path, f"tracking.to={name}", uri, "tracking.wait_s=2") as script:
            if tracker == "wandb later":
                wait_for(lambda: wandb.backend.rows, within_s=90.0, what="the first points")
                wandb.fail("503")
            if name == "wandb":
                wait_for(lambda: wandb.faults or wandb.backend.rows, within_s=90.0, what="a request")
            children = psutil.Process(script.pid).children()
            if end == "ctrl-c":
                script.send_signal(signal.SIGINT)
            output, _ = script.communicate("\n" if end == "finish" else None, timeout=20.0)

    assert (script.returncode, output) == (0, "")
    assert [text.partition(";")[0] for text in warnings(tmp_path)] == [f"{name} is slow or down"]
    assert [each for each in children if each.is_running()] == []
    assert files_with(PASSWORD, tmp_path) == []


@pytest.mark.slow
def test_resume_sends_offline_wandb_what_a_killed_driver_had_queued(tmp_path):
    with running_script(tmp_path, "tracking.to=wandb") as script:
        wait_for(lambda: [*tmp_path.glob("wandb/*/*.wandb")], within_s=60.0, what="W&B's file")
        time.sleep(5.0)  # two batches; W&B writes only every 15 s
        script.kill()
    with open_log(tmp_path, "tracking.to=wandb") as log:
        train(log, range(20, 40))
    assert {*wandb_points(tmp_path)} == {*tensorboard_points(tmp_path)}


@pytest.mark.parametrize(
    ("overrides", "line"),
    [
        (["tracking.to=mlflow"], "but has none: set tracking.mlflow_uri or MLFLOW_TRACKING_URI"),
        (["tracking.to=mlflow", "tracking.mlflow_uri=host:5000"], "such as http://HOST:5000, but has host:5000"),
        (["tracking.to=wandb"], "pip install '.[wandb]'"),
        (["tracking.to=mlflwo"], "mlflow"),
    ],
)
@pytest.mark.parametrize("command", [["train"], ["tune", "space.seed.grid=[1]"]])
def test_mistake_is_one_line_before_anything_starts(command, overrides, line, tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "wandb", None)  # as if it were not installed
    assert cli.main([*command, *overrides, "--run-dir", str(tmp_path / "run")]) == 2
    (error,) = capsys.readouterr().err.splitlines()
    assert line in error
    assert not (tmp_path / "run").exists()


def test_arn_of_sagemaker_names_a_server():
    settings = load(None, ["tracking.to=mlflow", "tracking.mlflow_uri=arn:aws:sagemaker:region:0:server/a"]).tracking
    assert check_trackers(settings) is None  # it contacts nobody


@pytest.mark.slow
@pytest.mark.parametrize("tracker", ["mlflow", "wandb"])
def test_run_does_not_wait_for_tracker_that_refuses_its_login(tracker, wandb, tmp_path):
    wandb.fail("401")
    began_at = time.monotonic()
    with open_log(tmp_path, f"tracking.to={tracker}", f"tracking.mlflow_uri={wandb.uri}") as log:
        log.write_summary(model=log.save_file("model.pt", b""))
    assert time.monotonic() - began_at < 100, warnings(tmp_path)
    assert f"{tracker} has failed" in warnings(tmp_path)[-1]


@pytest.mark.slow
def test_mistyped_port_of_mlflow_is_named_while_the_run_lasts(tmp_path):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        uri = f"tracking.mlflow_uri=http://me:{PASSWORD}@127.0.0.1:{unused.getsockname()[1]}"
        with open_log(tmp_path, "tracking.to=mlflow", uri, "tracking.wait_s=1") as log:
            wait_for(lambda: log.write(reported(0, 1, 0.5)) or warnings(tmp_path), within_s=25.0, what="the notice")
    assert "mlflow has failed (Connection refused)" in warnings(tmp_path)[0]
    assert files_with(PASSWORD, tmp_path) == []


@pytest.fixture
def wandb(monkeypatch):
    with serve_flaky(WandbBackend()) as server:
        variables = {"BASE_URL": server.uri, "MODE": "online", "API_KEY": "1" * 40}
        for name, value in variables.items():
            monkeypatch.setenv(f"WANDB_{name}", value)
        yield server


@pytest.mark.slow
def test_resume_sends_wandb_the_points_that_were_only_buffered(wandb, tmp_path):
    def received():
        return points_of_wandb_rows(map(json.loads, [*wandb.backend.rows.values()]))

    with running_script(tmp_path, "tracking.to=wandb", "tracking.wait_s=3") as script:
        wait_for(lambda: received() == tensorboard_points(tmp_path), within_s=90.0, what="the first points")
        wandb.fail("429")
        script.communicate("\n", timeout=30.0)

    wandb.recover()
    for _ in range(2):  # no point comes twice
        assert cli.main(["train", "--resume", "--run-dir", str(tmp_path)]) == 0
        assert received() == tensorboard_points(tmp_path)


@pytest.mark.slow
def test_wandb_gets_all_points_after_its_library_has_given_up_connecting(wandb, tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_INIT_TIMEOUT", "3")
    wandb.fail("503")
    with open_log(tmp_path, "tracking.to=wandb") as log:
        train(log, range(1, 20))
        wait_for(lambda: log.write(reported(0, 20, 0.5)) or warnings(tmp_path), within_s=90.0, what="the notice")
        wandb.recover()
        log.write_summary(model=log.save_file("model.pt", b""))

    assert "wandb has failed" in warnings(tmp_path)[0]
    assert points_of_wandb_rows(map(json.loads, wandb.backend.rows.values())) == tensorboard_points(tmp_path)


@pytest.fixture(scope="module")
def mlflow(tmp_path_factory):
    with serve_mlflow(tmp_path_factory.mktemp("mlflow")) as server:
        yield server


@pytest.mark.slow
def test_resumed_run_continues_its_entry_in_mlflow(mlflow, tmp_path, monkeypatch, capfd):
    monkeypatch.setenv("MLFLOW_TRACKING_URI", mlflow.uri.replace("//", f"//me:{PASSWORD}@"))
    stop_and_resume(tmp_path, "tracking.to=mlflow", "optimizer.lr=0.5")

    assert warnings(tmp_path) == []
    (run,) = mlflow.runs("ray_gossip")
    mlflow.assert_has_points_of(tmp_path, run)
    assert (run["status"], run["metrics"]["summary/num_peers"]) == ("FINISHED", 2)
    assert (run["params"]["optimizer.lr"], run["tags"]["resumed/optimizer.lr"]) == ("0.5", "0.25")
    assert files_with(PASSWORD, tmp_path, mlflow.folder) == []
    assert PASSWORD not in str(capfd.readouterr())


@pytest.mark.slow
def test_batch_that_mlflow_refuses_is_sent_in_parts(mlflow, tmp_path):
    def refuse_large_batches(request, body):
        if len(json.loads(body or "{}").get("metrics", ())) > 100:
            return 400, [], b'{"error_code": "BAD_REQUEST", "message": "UNIQUE constraint failed"}'
        return forward_to(mlflow.uri)(request, body)

    with serve_flaky(refuse_large_batches) as server:
        keys = ("tracking.to=mlflow", f"tracking.mlflow_uri={server.uri}", "tracking.project=parts")
        with open_log(tmp_path, *keys) as log:
            train(log, range(1, 20))
            log.write_summary(model=log.save_file("model.pt", b""))
    mlflow.assert_has_points_of(tmp_path, *mlflow.runs("parts"))


@pytest.mark.slow
def test_mlflow_gets_all_points_after_its_client_has_given_up_and_failure_is_recorded(mlflow, tmp_path, monkeypatch):
    monkeypatch.setenv("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "1")

    def outlast_outage_and_fail(server):
        with open_log(tmp_path, "tracking.to=mlflow", f"tracking.mlflow_uri={server.uri}", "tracking.project=7") as log:
            server.fail("503", at="train/loss")
            train(log, range(1, 20))
            wait_for(lambda: log.write(reported(0, 20, 0.5)) or warnings(tmp_path), within_s=60.0, what="the notice")
            server.recover()
            raise ArithmeticError

    with serve_flaky(forward_to(mlflow.uri)) as server, pytest.raises(ArithmeticError):
        outlast_outage_and_fail(server)
    assert "mlflow has failed" in warnings(tmp_path)[0]
    (run,) = mlflow.runs("7")
    mlflow.assert_has_points_of(tmp_path, run)
    assert run["status"] == "FAILED"


@pytest.mark.slow
def test_outage_is_reported_and_resume_of_finished_run_sends_the_rest(mlflow, tmp_path):
    with open_log(
        tmp_path,
        "tracking.to=mlflow",
        f"tracking.mlflow_uri={mlflow.uri}",
        "tracking.project=outage",
        "tracking.wait_s=3",
    ) as log:
        train(log, range(1, 20))
        wait_for(lambda: any(run["metrics"] for run in mlflow.runs("outage")), within_s=60.0, what="points")
        mlflow.kill()
        killed_at = time.monotonic()
        train(log, range(20, 40))
        log.write_summary(model=log.save_file("model.pt", b""))

    took_s = time.monotonic() - killed_at
    print(f"closed {took_s:.1f} s after the kill: {warnings(tmp_path)}")
    assert took_s < 10.0
    assert f"run: ray-gossip train --resume --run-dir {tmp_path}" in warnings(tmp_path)[-1]
    assert cli.main(["train", "--resume", "--run-dir", str(tmp_path)]) == 1

    mlflow.start()
    assert cli.main(["train", "--resume", "--run-dir", str(tmp_path)]) == 0
    (run,) = mlflow.runs("outage")
    mlflow.assert_has_points_of(tmp_path, run)
    assert run["status"] == "FINISHED"


@pytest.mark.slow
def test_sweep_sends_the_points_that_a_stopped_trial_could_not(tmp_path):
    run_dir = tmp_path / "trial-001"
    with open_log(run_dir, "tracking.to=wandb", "tracking.wait_s=0.01") as log:
        train(log, range(1, 20))
        log.write_summary()
    assert has_unsent_points(str(run_dir), ["wandb"])

    update_trackers(load(None, ["tracking.to=wandb"]), [run_dir.name], str(tmp_path))
    assert not has_unsent_points(str(run_dir), ["wandb"])
    assert {*wandb_points(run_dir)} == {*tensorboard_points(run_dir)}  # offline, an unfinished start is sent again
