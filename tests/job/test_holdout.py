"""With `data.holdout`, the test split decides nothing in a sweep."""

import json

import pytest

from tests.job.runs import Run

DATA = """
from dataclasses import replace
from ray_gossip import data
from ray_gossip.config.data import DataConfig

def load(shift):
    digits = data.load(DataConfig())
    return replace(digits, test_labels=(digits.test_labels + shift) % 10)
"""
WORDS = (
    *("swarm.num_peers=1", "train.local_steps=120", "train.eval_every=20", "optimizer.schedule=constant"),
    *("data.factory=shifted:load", "data.holdout=0.2", "space.optimizer.lr.grid=[0.05, 0.0000001]"),
    "tune={scheduler: asha, grace_steps: 20, max_concurrent: 1, seeds: 1, target_accuracy: 0.8}",
)


@pytest.mark.slow
def test_wrong_test_labels_change_no_rank_stop_or_target(ray, tmp_path):
    (tmp_path / "shifted.py").write_text(DATA)
    rankings = []
    for shift in (0, 1):
        words = (*WORDS, f"module_path={tmp_path}", f"data.args.shift={shift}")
        with Run(tmp_path / f"sweep-{shift}", *words, command="tune", address=ray) as run:
            assert run.finish(within_s=230).code == 0, run
        until_table = run.stderr.partition("\ntrial ")[0]  # the table gives the score on the test split too
        assert "validation accuracy" in until_table
        assert "test accuracy" not in until_table
        rankings.append(json.loads((run.run_dir / "report.json").read_text())["ranking"])

    def decisions(ranking):
        names = ("merged_accuracy", "merged_loss", "steps_to_target")
        return [(each["trial"], each["end"], *(each["metrics"][name] for name in names)) for each in ranking]

    right, wrong = rankings
    assert decisions(right) == decisions(wrong)
    assert (right[0]["end"], right[-1]["end"]) == ("finished", "stopped_early")
    assert right[0]["metrics"]["steps_to_target"]
    assert right[0]["metrics"]["merged_test_accuracy"] > 0.8
    assert wrong[0]["metrics"]["merged_test_accuracy"] < 0.1


@pytest.mark.slow
def test_resume_refuses_another_holdout(ray, tmp_path):
    with Run(tmp_path / "run", "swarm.num_peers=2", "train.steps=20", "data.holdout=0.2", address=ray) as run:
        assert run.finish().code == 0, run
    assert "on the validation split" in run.stderr
    with Run(run.run_dir, "--resume", "train.steps=40", "data.holdout=0.5", address=ray) as resumed:
        assert resumed.finish().code == 2, resumed
    assert "keep data.holdout=0.2" in resumed.stderr
