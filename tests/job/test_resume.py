"""An interrupted run resumes from its latest checkpoint."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest
import torch
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from tests.job.networks import PACED
from tests.job.runs import ROOT, RUN_S, Run, finish_forked, train
from tests.job.waiting import wait_for

pytestmark = pytest.mark.slow

ONE_PEER = (
    *("model.factory=tests.job.networks:Dropping", "optimizer.name=Adam", "optimizer.lr=0.01", "swarm.num_peers=1"),
    *("train.local_steps=400", "checkpoint.every_steps=30"),
)
BATCH = 32


def checkpoints(ray: str, run_dir: Path) -> subprocess.CompletedProcess[str]:
    return finish_forked(ROOT, ["ray-gossip", "checkpoints", str(run_dir)], environment={"RAY_ADDRESS": ray})


def samples(run: Run) -> dict[int, int]:
    return {end["peer_index"]: end["samples"] for end in run.events("PeerFinished")}


def manifest(run_dir: Path) -> dict[str, Any]:
    latest = max((run_dir / "checkpoints").glob("*/manifest.json"))
    return json.loads(latest.read_text())


@pytest.fixture(scope="module")
def uninterrupted(ray: str, tmp_path_factory: pytest.TempPathFactory) -> Run:
    """An uninterrupted run of one peer, started with --resume in an empty folder."""
    folder = tmp_path_factory.mktemp("whole") / "run"
    return train(folder, *ONE_PEER, "model.args.step_s=0", "--resume", address=ray)


def test_resume_in_empty_folder_trains_single_peer_from_scratch(uninterrupted: Run) -> None:
    assert uninterrupted.summary["merged_accuracy"] > 0.9
    assert {kind for kind, count in uninterrupted.summary["rounds"].items() if count} == {"alone"}
    assert uninterrupted.summary["troubles"] == []
    assert any("holds no run, so a new one starts there" in notice["text"] for notice in uninterrupted.events("Notice"))
    assert not (uninterrupted.run_dir / "attempt-1").exists()


def test_resume_without_complete_checkpoint_starts_from_scratch(uninterrupted: Run, ray: str, tmp_path: Path) -> None:
    shutil.copytree(uninterrupted.run_dir, tmp_path / "run")
    (tmp_path / "run" / "model.pt").unlink()  # as if it had been interrupted
    shutil.rmtree(tmp_path / "run" / "checkpoints")
    (tmp_path / "run" / "checkpoints" / "000000010").mkdir(parents=True)  # killed during its first save
    run = train(tmp_path / "run", "swarm.num_peers=1", "train.local_steps=20", "--resume", address=ray)
    assert [end["local_step"] for end in run.events("PeerFinished")] == [20]
    assert (tmp_path / "run" / "attempt-1" / "events.jsonl").exists()


def test_resumed_single_peer_matches_uninterrupted_run_bitwise(uninterrupted: Run, ray: str, tmp_path: Path) -> None:
    """First killed with its driver, which loses steps; then stopped gracefully, which loses none."""
    paced = (*ONE_PEER, "model.args.step_s=0.02", "swarm.driver_grace_s=0")
    with Run(tmp_path / "run", *paced, address=ray) as run:
        run.wait_for("Saved", count=2)
        run.kill_with_peers()
    # Progress is reported twice a second, so the latest save may be ahead of it.
    before = max(record["local_step"] for record in [*run.events("Progress"), *run.events("Saved")])
    often = "checkpoint.every_steps=5"  # so that a periodic save races with the driver's request to stop
    with Run(tmp_path / "run", *paced, often, "--resume", address=ray) as run:
        wait_for(
            lambda: max(record["local_step"] for record in run.events("Progress")) > before,
            within_s=RUN_S,
            what="new steps",
        )
        run.press_ctrl_c()
        assert run.finish().code == 130, run
    stopped_at = max(saved["local_step"] for saved in run.events("Saved"))
    (peer,) = manifest(tmp_path / "run")["peers"]
    assert peer["local_step"] == stopped_at == max(record["local_step"] for record in run.events("Progress"))
    run = train(tmp_path / "run", *paced, "--resume", address=ray)
    own, expected = (torch.load(each.run_dir / "model.pt", weights_only=True) for each in (run, uninterrupted))
    assert all(torch.equal(own[name], expected[name]) for name in expected)
    assert samples(run) == samples(uninterrupted) == {0: 400 * BATCH}
    first, second = (started["local_step"] for started in run.events("PeerStarted")[1:])
    assert (first % 30, second) == (0, stopped_at)
    assert first <= before
    notices = [notice["text"] for notice in run.events("Notice") if "resuming from checkpoint" in notice["text"]]
    for text, step in zip(notices, (first, second), strict=True):
        assert text.endswith(f" of 1 peer with 1 peer: local step {step}, {step * BATCH:,} samples")
    steps = [point.step for point in EventAccumulator(str(run.run_dir / "peer-00")).Reload().Scalars("train/loss")]
    assert steps == sorted(steps), "lost steps must not be plotted twice"
    assert steps[-1] == 400
    again = train(tmp_path / "run", *paced, "--resume", address=ray)
    assert json.loads(again.stdout)["run_id"] == run.summary["run_id"], "a finished run must not start again"
    assert checkpoints(ray, tmp_path / "run").returncode == 0
    assert not any("the data has changed" in notice["text"] for notice in run.events("Notice"))


def test_resume_warns_of_changed_text(ray: str, tmp_path: Path) -> None:
    (text := tmp_path / "text.txt").write_text("to be or not to be\n" * 500)
    short = ("swarm.num_peers=1", "train.local_steps=10", "checkpoint.every_steps=5")
    train(tmp_path / "run", "model.name=gpt", "data.name=text", f"data.args.path={text}", *short, address=ray)
    text.write_text("that is the question\n" * 200)
    run = train(tmp_path / "run", "train.local_steps=20", "--resume", address=ray)
    assert sum("the data has changed" in notice["text"] for notice in run.events("Notice")) == 1


def test_resume_with_different_peer_count_counts_each_sample_once(ray: str, tmp_path: Path) -> None:
    """Two peers are killed with their driver, and the latest checkpoint is damaged. Three resume and stop; then one."""
    words = ("model.factory=tests.job.networks:Slow", "checkpoint.every_steps=40", "gossip.steps=10")
    paced = (*words, "model.args.step_s=0.02", "train.local_steps=100000", "swarm.driver_grace_s=0")
    with Run(tmp_path / "run", *paced, "swarm.num_peers=2", address=ray) as run:
        run.wait_for("Saved", count=6)
        run.kill_with_peers()
    damaged = max((tmp_path / "run" / "checkpoints").glob("*/manifest.json"))
    damaged.write_text(damaged.read_text()[:-50])
    shown = checkpoints(ray, tmp_path / "run")
    assert f"skipping checkpoint {int(damaged.parent.name)}: its manifest is damaged" in shown.stdout
    with Run(tmp_path / "run", *paced, "swarm.num_peers=3", "--resume", address=ray) as run:
        run.wait_for("PeerStarted", count=5)
        began = {peer["peer_index"]: peer for peer in run.events("PeerStarted")[2:]}
        run.wait_for("Saved", count=len(run.events("Saved")) + 3)
        run.press_ctrl_c()
        assert run.finish().code == 130, run
    intact = int(damaged.parent.name) - 40
    assert [began[index]["local_step"] for index in range(3)] == [intact] * 3
    assert [began[index]["samples"] for index in range(3)] == [intact * BATCH, intact * BATCH, 0]
    saved = manifest(tmp_path / "run")
    assert [peer["peer_index"] for peer in saved["peers"]] == [0, 1, 2]
    steps = [peer["local_step"] for peer in saved["peers"]]
    seen = sum(peer["samples"] for peer in saved["peers"])
    assert seen == BATCH * (2 * intact + sum(step - intact for step in steps))
    refused = finish_forked(
        ROOT,
        ["ray-gossip", "train", "model.name=mlp", "--resume", "--run-dir", str(tmp_path / "run")],
        environment={"RAY_ADDRESS": ray},
    )
    assert refused.returncode == 2
    assert "no checkpoint in" in refused.stderr
    assert "saved from a different model" in refused.stderr
    last = (*words, "swarm.num_peers=1", f"train.local_steps={steps[0] + 300}")
    run = train(tmp_path / "run", *last, "--resume", address=ray)
    assert samples(run) == {0: seen + 300 * BATCH}
    assert run.summary["merged_accuracy"] > 0.9
    assert run.summary["num_peers"] == 1


def test_swarm_restarts_from_checkpoint_after_losing_all_peers(ray: str, tmp_path: Path) -> None:
    words = (*PACED, "swarm.num_peers=2", "train.local_steps=600", "checkpoint.every_steps=50")
    with Run(tmp_path / "run", *words, address=ray) as run:
        saved = tmp_path / "run" / "checkpoints"
        wait_for(
            lambda: any(each.parent.name >= "000000100" for each in saved.glob("*/manifest.json")),
            within_s=RUN_S,
            what="a second checkpoint of both",
        )
        pids = [peer["pid"] for peer in run.events("PeerStarted")]
        for number in (signal.SIGSTOP, signal.SIGKILL):  # stop both first, or a replacement might copy the survivor
            for pid in pids:
                os.kill(pid, number)
        assert run.finish().code == 0, run
    (notice,) = (each["text"] for each in run.events("Notice") if "every peer was lost" in each["text"])
    step = int(notice.removeprefix("every peer was lost: restarting from checkpoint "))
    assert step >= 100
    restarted = run.events("PeerStarted")[2:]
    assert [peer["local_step"] for peer in restarted] == [step, step]
    # A slower peer may be killed before it reaches the checkpoint, which the other one then completes alone.
    assert (step + 100) * BATCH <= sum(peer["samples"] for peer in restarted) <= 2 * step * BATCH
    assert sum(samples(run).values()) == sum(peer["samples"] for peer in restarted) + 2 * (600 - step) * BATCH
    assert run.summary["final_outcome"] == ["averaged", "averaged"]
    for folder in ("peer-00", "swarm"):
        steps = [point.step for point in EventAccumulator(str(run.run_dir / folder)).Reload().Scalars("train/loss")]
        assert steps == sorted(set(steps)), "lost steps must not be plotted twice"


def test_run_of_steps_resumes_from_one_model_and_does_each_step_once(tmp_path, ray):
    words = ["swarm.num_peers=3", "checkpoint.num_models=1", "data.batch_size=8"]
    for length in ("train.steps=100", "train.steps=250"):
        with Run(tmp_path / "run", *words, length, "--resume", address=ray) as run:
            assert run.finish().code == 0, run
    assert {path.name[:7] for path in tmp_path.glob("run/checkpoints/*/*.pt")} == {"peer-00"}
    summary = run.summary
    assert (summary["samples_asked"], summary["samples_skipped"]) == (250 * 3 * 8, 0)
    assert summary["samples_repeated"] < 2 * 3 * 8  # each peer fills up its last batch
    assert summary["merged_accuracy"] > 0.9
