"""`train.epochs` under a driver."""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path

import pytest

from tests.job.runs import Run, finish
from tests.swarm.test_train_epochs import BATCH_SIZE, assert_every_sample_seen, seen

pytestmark = pytest.mark.slow

PEERS = "tests.swarm.test_train_epochs"


def numbered_task(folder: Path) -> list[str]:
    factories = [f"data.factory={PEERS}:numbered_samples", f"model.factory={PEERS}:Logging"]
    return [*factories, f"model.args.folder={folder}", f"data.batch_size={BATCH_SIZE}", "gossip.steps=10"]


def test_resume_with_other_numbers_of_peers_sees_each_sample_once_per_epoch(ray: str, tmp_path: Path) -> None:
    words = [*numbered_task(tmp_path), "train.epochs=10"]
    with Run(tmp_path / "run", *words, "swarm.num_peers=3", address=ray) as run:
        run.wait_for("Progress", count=6)
        run.press_ctrl_c()
        assert run.finish().code == 130, run
    assert min(Counter(seen(tmp_path)).values()) < 10
    with Run(tmp_path / "run", *words, "swarm.num_peers=2", "--resume", address=ray) as run:
        assert run.finish().code == 0, run
    assert_every_sample_seen(seen(tmp_path), num_epochs=10, num_last_batches=2)
    with Run(tmp_path / "run", *words[:-1], "train.epochs=12", "swarm.num_peers=1", "--resume", address=ray) as run:
        assert run.finish().code == 0, run
    assert_every_sample_seen(seen(tmp_path), num_epochs=12, num_last_batches=3)


def test_asha_compares_trials_with_different_batch_sizes_at_equal_work(ray: str, tmp_path: Path) -> None:
    task = [word for word in numbered_task(tmp_path) if "batch_size" not in word]
    words = [
        *task,
        "swarm.num_peers=1",
        "train.epochs=8",
        "train.eval_every=25",
        "space.data.batch_size.choice=[8, 16]",
        "tune.seeds=1",
    ]
    words += ["tune.searcher=grid", "tune.scheduler=asha", "tune.grace_steps=100", "train.report_s=0.05"]
    done = finish("tune", *words, "--run-dir", str(tmp_path / "sweep"), RAY_ADDRESS=ray)
    assert done.returncode == 0, done.stderr
    trials = list((tmp_path / "sweep").glob("*/result.json"))
    assert len(trials) == 2
    for path in trials:
        results = [json.loads(line) for line in path.read_text().splitlines()]
        first_share = {each["local_step"]: each["share_done"] for each in reversed(results)}
        assert first_share.keys() - {0} == {25, 50, 75, 100}
        assert [first_share[step] for step in (25, 50, 75)] == pytest.approx([0.25, 0.5, 0.75], abs=0.1)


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
