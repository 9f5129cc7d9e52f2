"""Sweeps on real Ray: trials that end early, lose a peer or their driver, are interrupted and resumed."""

from __future__ import annotations

import csv
import json
import os
import shutil
import signal
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
from tensorboard.backend.event_processing.plugin_event_multiplexer import EventMultiplexer
from tensorboard.plugins.hparams import metadata

from ray_gossip.config.loading import load
from tests.job.networks import PACED
from tests.job.pickles import destroy_pickles
from tests.job.processes import family, forked, wait_until_gone
from tests.job.runs import Run, finish
from tests.job.waiting import wait_for

SWEEP_S = 230.0
END_OF_PROCESSES_S = 10.0


def report(run: Run) -> dict[str, Any]:
    result: dict[str, Any] = json.loads(run.stdout.splitlines()[-1])
    return result


SWEEP = (
    "swarm.num_peers=2",
    "gossip.group_size=2",
    "train.local_steps=600",
    "train.eval_every=50",
    "space.gossip.alpha.grid=[0.9]",
    "tune.scheduler=asha",
    "tune.grace_steps=50",
    "tune.max_concurrent=1",
    "tune.seeds=1",
)


@pytest.fixture(scope="session")
def sweep(ray: str, tmp_path_factory: pytest.TempPathFactory) -> Run:
    """A sweep with a good trial, and then a hopeless one."""
    words = (*SWEEP, "gossip.steps=10", "space.optimizer.lr.grid=[0.05, 0.0000001]")
    with Run(tmp_path_factory.mktemp("sweep") / "sweep", *words, command="tune", address=ray) as run:
        run.wait_for("PeerStarted", count=2, trial="trial-002")
        run.look()
        assert run.finish(within_s=SWEEP_S).code == 0, run
        wait_until_gone(run.processes, within_s=END_OF_PROCESSES_S)
    return run


@pytest.fixture(scope="session")
def disturbed(ray: str, tmp_path_factory: pytest.TempPathFactory) -> Run:
    """A sweep with a baseline that loses a peer, and then a trial whose driver is killed once."""
    words = (*PACED, *SWEEP, "optimizer.lr=0.05", "tune.baselines=all")
    with Run(tmp_path_factory.mktemp("sweep") / "sweep", *words, command="tune", address=ray) as run:
        first, *_ = run.wait_for("PeerStarted", count=2, trial="trial-001")
        run.wait_for("SwarmRound", trial="trial-001")
        of_first = {process for peer in run.events("PeerStarted", trial="trial-001") for process in family(peer["pid"])}
        os.kill(first["pid"], signal.SIGKILL)

        run.wait_for("SwarmRound", trial="trial-002")
        run.look()
        titles = ("ray::SwarmTrial", "ray::ResourceTrainable")  # the process title when idle and when busy
        drivers = [process for process in forked() if process.command.startswith(titles)]
        driver = max(drivers, key=lambda process: process.started)
        os.kill(driver.pid, signal.SIGKILL)
        wait_until_gone(of_first, within_s=END_OF_PROCESSES_S)  # it may take as long as a trial

        assert run.finish(within_s=SWEEP_S).code == 0, run
        wait_until_gone(run.processes, within_s=END_OF_PROCESSES_S)
    return run


def test_sweep_reports_best_trial_and_writes_config_and_plots(sweep: Run) -> None:
    result = report(sweep)
    assert result == json.loads((sweep.run_dir / "report.json").read_text())
    assert result["best"]["trial"] == "trial-001"
    assert result["best"]["metrics"]["merged_accuracy"] > 0.9
    assert result["trials"] == {"finished": 1, "stopped_early": 1, "failed": 0, "unfinished": 0}
    best = load(sweep.run_dir / "best.yaml")
    assert (best.optimizer.lr, best.train.local_steps) == (0.05, 600)
    for name in ("ranking.png", "parallel.png", "curves.png"):
        assert (sweep.run_dir / name).read_bytes().startswith(b"\x89PNG")


def test_winner_trains_on_from_its_last_step(sweep: Run, ray: str, tmp_path: Path) -> None:
    (winner,) = report(sweep)["resumable"]
    shutil.copytree(sweep.run_dir / winner, tmp_path / "winner")
    with Run(tmp_path / "winner", "--resume", "train.local_steps=650", address=ray) as run:
        assert run.finish().code == 0, run
    assert [each["local_step"] for each in run.events("RunResumed")] == [600]
    assert run.summary["merged_accuracy"] > 0.9


def test_curves_of_sweep_and_trial_end_with_the_reported_accuracy(sweep: Run) -> None:
    accuracy = report(sweep)["best"]["metrics"]["merged_accuracy"]
    of_sweep = pd.read_csv(sweep.run_dir / "curves.csv").query("metric == 'merged_accuracy'")
    of_trial = pd.read_csv(sweep.run_dir / "trial-001/curves.csv").query("metric == 'merged/accuracy'")
    assert ([*of_sweep.trial], [*of_sweep.step]) == (["trial-001"], [600])
    assert [of_sweep.value.item(), of_trial.value.iloc[-1]] == pytest.approx([accuracy] * 2)


@pytest.mark.slow
def test_trial_finishes_after_losing_one_peer(disturbed: Run) -> None:
    (baseline,) = (each for each in report(disturbed)["ranking"] if each["baseline"] == "all")
    assert (baseline["trial"], baseline["end"], baseline["metrics"]["local_step"]) == ("trial-001", "finished", 600)
    assert [lost["peer_index"] for lost in disturbed.events("PeerLost", trial="trial-001")] == [0]


@pytest.mark.slow
def test_trial_is_retried_after_driver_is_killed(disturbed: Run) -> None:
    (retried,) = (each for each in report(disturbed)["ranking"] if each["trial"] == "trial-002")
    assert (retried["end"], retried["num_failures"]) == ("finished", 1)

    # A peer may save a checkpoint while Ray ends it. The retry then resumes, and continues the same files.
    steps = [each["local_step"] for each in disturbed.events("PeerStarted", trial="trial-002")]
    if resumed := disturbed.events("RunResumed", trial="trial-002"):
        assert steps == [0, 0, *2 * [resumed[0]["local_step"]]]
    else:
        assert steps == [0, 0]
        assert len(disturbed.events("PeerStarted", trial="trial-002/attempt-1")) == 2


def test_bad_trial_is_stopped_early_and_still_writes_summary(sweep: Run) -> None:
    (hopeless,) = (each for each in report(sweep)["ranking"] if each["end"] == "stopped_early")
    assert hopeless["values"]["optimizer.lr"] == 1e-7
    assert 50 <= hopeless["metrics"]["local_step"] < 600
    summary = json.loads((sweep.run_dir / hopeless["trial"] / "summary.json").read_text())
    assert summary["merged_accuracy"] is None


def test_trial_folders_follow_ray_tune_layout(sweep: Run) -> None:
    for trial in ("trial-001", "trial-002"):
        folder = sweep.run_dir / trial
        assert json.loads((folder / "params.json").read_text())["gossip.alpha"] == 0.9
        rows = list(csv.DictReader((folder / "progress.csv").read_text().splitlines()))
        assert len(rows) == len((folder / "result.json").read_text().splitlines()) > 1
        assert {"peer_accuracy", "merged_accuracy", "bytes_sent", "consensus_distance", "local_step"} <= set(rows[0])


def test_tensorboard_has_one_run_with_a_row_for_each_trial(sweep: Run) -> None:
    board = EventMultiplexer().AddRunsFromDirectory(str(sweep.run_dir))
    board.Reload()
    verdict, *runs = sorted(board.Runs())
    assert (verdict, [run.split()[0] for run in runs]) == (".", ["curves/001", "curves/002"])

    sessions = board.PluginRunToTagToContent(metadata.PLUGIN_NAME)
    for run in runs:
        started = metadata.parse_session_start_info_plugin_data(sessions[run][metadata.SESSION_START_INFO_TAG])
        assert {"gossip.alpha", "optimizer.lr"} <= set(started.hparams)
        assert metadata.SESSION_END_INFO_TAG in sessions[run]
        assert board.Tensors(run, "0. sweep/test accuracy")
    for trial in ("trial-001", "trial-002"):
        curves = pd.read_csv(sweep.run_dir / trial / "curves.csv").query("metric == 'train/loss'")
        assert {*curves.source} == {"peer-00", "peer-01", "swarm"}


@pytest.mark.slow
def test_interrupted_sweep_resumes_from_checkpoint_without_its_pickles(ray: str, tmp_path: Path) -> None:
    words = (
        "swarm.num_peers=1",
        *PACED,
        "train.local_steps=1500",  # 20 s: the first result and the interrupt together can take 8 s
        "checkpoint.every_steps=50",
        "space.optimizer.lr.grid=[0.05, 0.02]",
        "tune.scheduler=none",
        "tune.seeds=1",
        "tune.max_concurrent=1",
    )
    with Run(tmp_path / "sweep", *words, command="tune", address=ray) as run:
        run.wait_for("Saved", trial="trial-002")
        results = run.run_dir / "trial-002" / "result.json"
        wait_for(lambda: results.exists() and results.stat().st_size > 0, within_s=30.0, what="a result for Tune")
        run.look()
        run.press_ctrl_c()
        assert run.finish(within_s=40.0).code == 130, run
        wait_until_gone(run.processes, within_s=END_OF_PROCESSES_S)
    assert json.loads((run.run_dir / "report.json").read_text())["trials"]["unfinished"] == 1
    first = (run.run_dir / "trial-001" / "events.jsonl").read_bytes()
    logs = {name: (run.run_dir / "trial-002" / name).read_bytes() for name in ("result.json", "progress.csv")}

    destroy_pickles(run.run_dir)
    with Run(tmp_path / "sweep", "--resume", command="tune", address=ray) as again:
        assert again.finish().code == 0, again
    assert report(again)["trials"] == {"finished": 2, "stopped_early": 0, "failed": 0, "unfinished": 0}
    assert (run.run_dir / "trial-001" / "events.jsonl").read_bytes() == first
    for name, earlier in logs.items():
        lines = (run.run_dir / "trial-002" / name).read_bytes().splitlines()
        assert len(lines) > len(earlier.splitlines()), name
        assert all(map(bytes.startswith, lines, earlier.splitlines())), name  # the first evaluation adds a column
    assert logs["result.json"], "Tune logged results before the interrupt"
    began = [peer["local_step"] for peer in again.events("PeerStarted", trial="trial-002")]
    saved = [each["local_step"] for each in again.events("Saved", trial="trial-002")]
    assert began[0] == 0 < 50 <= began[1] <= max(saved), "it resumes from its checkpoint"
    assert [end["samples"] for end in again.events("PeerFinished", trial="trial-002")] == [1500 * 32]
    assert len([*run.run_dir.glob("trial-*/checkpoints")]) == 2, "both settings are among the leaders"


def test_run_dir_of_earlier_sweep_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "sweep.yaml").touch()
    done = finish("tune", "configs/tune_digits.yaml", "--run-dir", str(tmp_path), within_s=60.0)
    assert (done.returncode, done.stdout) == (2, "")
    assert (
        done.stderr == f"ray-gossip: --run-dir {tmp_path} already holds a sweep: add --resume, or name a new folder\n"
    )
