"""Real runs and sweeps report to a real MLflow server, and to W&B in its offline mode."""

import itertools
import signal
import time

import pytest

from tests.job.clusters import start_cluster
from tests.job.runs import RUN_S, Run
from tests.job.test_takeover import wait_for_training
from tests.job.waiting import wait_for
from tests.outages import serve_flaky
from tests.trackers import files_with, serve_mlflow, tensorboard_points, wandb_points, wandb_records

pytestmark = pytest.mark.slow

PASSWORD = "a-password-of-the-server"


@pytest.fixture(scope="module")
def mlflow(tmp_path_factory):
    with serve_mlflow(tmp_path_factory.mktemp("mlflow")) as server:
        yield server


def slow_until(file, *, project):
    model = ["model.factory=tests.job.networks:Hurried", f"model.args={{order: {file}, step_s: 0.3}}"]
    return [*model, "swarm.num_peers=2", "train.local_steps=500", "tracking.wait_s=120", f"tracking.project={project}"]


def wait_for_points(mlflow, project):
    wait_for(lambda: any("train/loss" in run["metrics"] for run in mlflow.runs(project)), within_s=RUN_S, what="points")


@pytest.fixture
def two_nodes():
    with start_cluster({"num_cpus": 1}, {"num_cpus": 1}) as cluster:
        yield cluster.address


def test_trackers_have_tensorboards_points_after_takeover(two_nodes, mlflow, tmp_path, monkeypatch):
    monkeypatch.setenv("RAY_GOSSIP_LOG_LEVEL", "debug")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    run_dir, uri = tmp_path / "digits", mlflow.uri.replace("//", f"//me:{PASSWORD}@")
    words = [
        *slow_until(tmp_path / "hurry", project="takeover"),
        "swarm.placement=STRICT_SPREAD",
        "tracking.to=[mlflow, wandb]",
        f"tracking.mlflow_uri={uri}",
    ]
    with Run(run_dir, *words, address=two_nodes) as first:
        first.wait_until_training()
        wait_for_points(mlflow, "takeover")
        (secret,) = (path.read_text().strip() for path in (tmp_path / "state").rglob("*.secret"))
        first.send(signal.SIGKILL)
        first.finish()
    with Run(run_dir, *words, "--resume", address=two_nodes) as second:
        wait_for_training(run_dir, takeovers=1)
        (tmp_path / "hurry").touch()
        assert second.finish().code == 0, second

    (entry,) = mlflow.runs("takeover")
    mlflow.assert_has_points_of(run_dir, entry)
    assert (entry["status"], entry["run_name"], entry["params"]["swarm.num_peers"]) == ("FINISHED", "digits", "2")
    assert entry["metrics"]["summary/merged_accuracy"] == second.summary["merged_accuracy"]
    assert entry["run_id"] in second.stderr

    assert {*wandb_points(run_dir)} == {*tensorboard_points(run_dir)}  # the second driver repeats points
    assert len({each.run_id for each in wandb_records(run_dir, "run")}) == 1
    for text in (secret, PASSWORD):
        assert files_with(text, run_dir, mlflow.folder) == []
        assert text not in first.stderr + second.stderr


def test_outage_of_two_minutes_loses_no_point_and_stops_no_training(ray, mlflow, tmp_path):
    def last_step():
        return max(step for name, step, *_ in tensorboard_points(run_dir) if name == "train/loss/peer-00")

    run_dir = tmp_path / "digits"
    uri = mlflow.uri.replace("//", f"//me:{PASSWORD}@")
    words = [*slow_until(tmp_path / "hurry", project="outage"), "train.local_steps=1000", "tracking.wait_s=300"]
    with Run(run_dir, *words, "tracking.to=mlflow", f"tracking.mlflow_uri={uri}", address=ray) as run:
        wait_for_points(mlflow, "outage")
        mlflow.kill()
        steps = [last_step()]
        for _ in range(4):
            time.sleep(30.0)
            steps.append(last_step())
        mlflow.start()
        (tmp_path / "hurry").touch()
        wait_for(lambda: not run.running, within_s=300.0, what="the client's next attempt")
        assert run.finish().code == 0, run

    print(f"steps during the outage: {steps}")
    assert all(later > earlier for earlier, later in itertools.pairwise(steps))
    assert "mlflow is slow or down" in run.stderr
    (entry,) = mlflow.runs("outage")
    mlflow.assert_has_points_of(run_dir, entry)
    assert entry["status"] == "FINISHED"
    assert files_with(PASSWORD, run_dir, mlflow.folder) == []
    assert PASSWORD not in run.stdout + run.stderr


def test_each_trial_of_sweep_is_an_entry(ray, mlflow, tmp_path, monkeypatch):
    monkeypatch.setenv("MLFLOW_TRACKING_URI", mlflow.uri)  # the cluster has started without these
    monkeypatch.setenv("MLFLOW_EXPERIMENT_NAME", "sweep")
    words = ["swarm.num_peers=1", "train.local_steps=30", "space.optimizer.lr.grid=[0.01, 0.1]", "tune.seeds=1"]
    with Run(
        tmp_path / "rates", *words, "tracking.to=mlflow", "tracking.wait_s=120", command="tune", address=ray
    ) as run:
        assert run.finish().code == 0, run

    entries = mlflow.runs("sweep")
    assert sorted(each["params"]["optimizer.lr"] for each in entries) == ["0.01", "0.1"]
    for entry in entries:
        assert (entry["status"], entry["tags"]["group"]) == ("FINISHED", "rates")
        mlflow.assert_has_points_of(tmp_path / entry["run_name"], entry)


def test_ctrl_c_is_prompt_while_both_trackers_are_down(ray, tmp_path, monkeypatch):
    with serve_flaky(lambda *_: (503, [], b"")) as server:
        variables = {"BASE_URL": server.uri, "MODE": "online", "API_KEY": "1" * 40}
        for name, value in (variables | dict.fromkeys(("CACHE_DIR", "CONFIG_DIR"), str(tmp_path))).items():
            monkeypatch.setenv(f"WANDB_{name}", value)
        uri = server.uri.replace("//", f"//me:{PASSWORD}@")
        words = [*slow_until(tmp_path / "hurry", project="down"), "tracking.to=[mlflow, wandb]"]
        with Run(tmp_path / "digits", *words, f"tracking.mlflow_uri={uri}", address=ray, forked=False) as run:
            run.wait_until_training()
            pressed_at = time.monotonic()
            run.press_ctrl_c()
            assert run.finish(within_s=45.0).code == 130, run

    print(f"ended {time.monotonic() - pressed_at:.1f} s after Ctrl-C: {run.stderr}")
    assert "Traceback" not in run.stderr
    for secret in (PASSWORD, variables["API_KEY"]):
        assert files_with(secret, tmp_path) == []
        assert secret not in run.stdout + run.stderr
