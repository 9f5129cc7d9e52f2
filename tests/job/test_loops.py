"""Training loops of the user's own, under a driver: by config, and from Python as with Ray Train."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from tests.job.runs import ROOT, finish_forked, finish_in
from tests.job.scripts import changed

FAILED_S = 100.0  # until the peer is declared dead, on busy cores too; swarm.start_s is 180


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    shutil.copytree(ROOT / "tests" / "yours" / "loops", tmp_path / "loops")
    return tmp_path


def test_custom_loop_run_writes_curves_averaged_model_and_summary(ray: str, folder: Path) -> None:
    """Though it reads its arguments, and ends by sys.exit(0)."""
    words = ["train.loop=loops.digits:exits", "train.loop_args={lr: 0.1, epochs: 60, code: 0}", "swarm.num_peers=2"]
    command = ["ray-gossip", "train", *words, "gossip.group_size=2", "gossip.steps=20", "--run-dir", "run"]
    done = finish_forked(folder, command, environment={"RAY_ADDRESS": ray})
    assert done.returncode == 0, done
    assert "began with different models" not in done.stdout + done.stderr
    summary = json.loads((folder / "run" / "summary.json").read_text())
    assert summary["reported"]["accuracy"] > 0.9
    assert summary["rounds"]["averaged"] >= 20
    assert summary["final_outcome"] == ["averaged", "averaged"]
    assert summary["consensus_distance"] < 1e-3
    state = torch.load(folder / "run" / "model.pt", weights_only=True)
    assert state["0.weight"].shape == (64, 64)
    boards = {run: EventAccumulator(str(folder / "run" / run)).Reload() for run in ("peer-00", "peer-01", "swarm")}
    for run, board in boards.items():
        accuracies = board.Scalars("accuracy")
        assert len(accuracies) == 60 or run == "swarm", run  # a point of the swarm waits for the slower one
        assert accuracies[-1].value > 0.9
        assert run != "swarm" or accuracies[-1].value == pytest.approx(summary["reported"]["accuracy"])
    assert "reported  loss " in done.stdout


def run_loop(ray: str, folder: Path, loop: str, args: str) -> subprocess.CompletedProcess[str]:
    words = [f"train.loop=loops.digits:{loop}", f"train.loop_args={args}", "swarm.num_peers=2", "gossip.group_size=2"]
    command = ["ray-gossip", "train", *words, "gossip.steps=20", "--run-dir", "run"]
    return finish_forked(folder, command, environment={"RAY_ADDRESS": ray})


@pytest.mark.slow
def test_nonzero_sys_exit_in_custom_loop_fails_run(ray: str, folder: Path) -> None:
    done = run_loop(ray, folder, "exits", "{lr: 0.1, epochs: 20, code: 3}")
    assert done.returncode == 1, done
    assert "the loop called sys.exit(3)" in done.stderr.splitlines()[-1]


@pytest.mark.slow
def test_early_failure_of_one_peer_does_not_block_other_peers(ray: str, folder: Path) -> None:
    began = time.monotonic()
    done = run_loop(ray, folder, "fails_on_rank_0", "{steps: 200}")
    assert done.returncode == 0, done
    assert time.monotonic() - began < FAILED_S, done
    (lost,) = json.loads((folder / "run" / "summary.json").read_text())["peers_lost"]
    assert (lost["peer_index"], "rank 0 has a bug" in lost["cause"]) == (0, True)


@pytest.mark.slow
def test_model_is_saved_when_script_raises_after_training(ray: str, folder: Path) -> None:
    done = run_loop(ray, folder, "fails_after_training", "{steps: 100}")
    assert done.returncode == 0, done
    assert torch.load(folder / "run" / "model.pt", weights_only=True)["weight"].shape == (10, 64)
    assert "its model is kept; after that its script raised ConnectionError: the hub wants a token" in done.stdout


@pytest.mark.slow
def test_replacement_peer_resumes_custom_loop_at_swarm_step(ray: str, folder: Path) -> None:
    arguments = f"train.loop_args={{steps: 2000, dies_at: 200, came: {folder}/came}}"
    words = ["train.loop=loops.digits:goes_on", arguments, "swarm.num_peers=3"]
    command = ["ray-gossip", "train", *words, "gossip.steps=20", "swarm.max_replacements=1", "--run-dir", "run"]
    done = finish_forked(folder, command, environment={"RAY_ADDRESS": ray})
    assert done.returncode == 0, done
    events = [json.loads(line) for line in (folder / "run" / "events.jsonl").read_text().splitlines()]
    (lost,) = (event for event in events if event["event"] == "PeerLost")
    assert (lost["peer_index"], lost["is_replaced"]) == (1, True)
    back = next(event for event in events if event["event"] == "PeerStarted" and event["incarnation"])
    assert 200 < back["local_step"] < 2000
    (began,) = (
        each for each in events if each["event"] == "Reported" and each["metrics"]["began_at"] == back["local_step"]
    )
    assert began["metrics"]["has_momentum"]
    assert {each["metrics"]["threads"] for each in events if each["event"] == "Reported"} == {1}
    ends = {event["peer_index"]: event for event in events if event["event"] == "PeerFinished"}
    assert [ends[index]["local_step"] for index in range(3)] == [2000] * 3
    assert 32 * (2000 - back["local_step"]) < ends[1]["samples"] <= 32 * (2200 - back["local_step"])
    summary = json.loads((folder / "run" / "summary.json").read_text())
    assert summary["final_outcome"] == ["averaged"] * 3
    assert summary["consensus_distance"] < 1e-5


@pytest.mark.slow
def test_trainer_inside_ray_tuner_logs_hparams_and_peer_curves(ray: str, folder: Path) -> None:
    command = [sys.executable, "loops/tuner.py", str(folder / "out")]
    done = finish_in(
        folder, command, environment={"RAY_ADDRESS": ray, "PYTHONPATH": f"{folder}:{ROOT}:{os.environ['PYTHONPATH']}"}
    )
    assert done.returncode == 0, done
    _, lr, accuracy, best = next(line for line in done.stdout.splitlines() if line.startswith("best ")).split()
    assert (float(lr), float(accuracy) > 0.9) == (0.1, True)
    trials = sorted(path.parent for path in (folder / "out" / "sweep").glob("*/summary.json"))
    assert len(trials) == 2
    assert Path(best).parent in trials
    assert Path(best, "model.pt").read_bytes() == Path(best).with_name("model.pt").read_bytes()
    for trial in trials:
        results = [json.loads(line) for line in (trial / "result.json").read_text().splitlines()]
        assert len(results) == 21  # each report of all peers, and the end
        summary = json.loads((trial / "summary.json").read_text())
        assert results[-1]["accuracy"] == pytest.approx(summary["reported"]["accuracy"])
        assert summary["final_outcome"] == ["averaged", "averaged"]
        own = EventAccumulator(str(trial)).Reload()
        assert "_hparams_/session_start_info" in own.summary_metadata
        assert "_hparams_/session_start_info" not in EventAccumulator(str(trial / "swarm")).Reload().summary_metadata
        assert "ray/tune/accuracy" in own.Tags()["scalars"]
        for peer in ("peer-00", "peer-01"):
            assert len(EventAccumulator(str(trial / peer)).Reload().Scalars("accuracy")) == 20


def run_script(script: Path, ray: str, *, num_workers: int, epochs: int) -> tuple[Path, list[dict[str, torch.Tensor]]]:
    """Where it stores its run, and the model of each worker."""
    folder = script.parents[1]
    place, saved = folder / f"{script.stem}-{num_workers}", folder / f"{script.stem}-{num_workers}-models"
    saved.mkdir()
    command = [str(script), str(num_workers), str(place), str(saved), str(epochs)]
    done = finish_forked(folder, command, environment={"RAY_ADDRESS": ray})
    assert done.returncode == 0, done
    return place, [torch.load(model, weights_only=True) for model in saved.iterdir()]


@pytest.mark.slow
def test_ported_ray_train_script_matches_original_bitwise_on_one_worker(ray: str, folder: Path) -> None:
    script = folder / "loops" / "torch_trainer.py"
    scripts = (script, changed(script, to="our_torch_trainer.py"))
    (theirs,), (ours,) = (run_script(each, ray, num_workers=1, epochs=3)[1] for each in scripts)
    assert len(theirs) == 6
    for name, tensor in theirs.items():
        assert torch.equal(tensor, ours[name]), name  # bit for bit
