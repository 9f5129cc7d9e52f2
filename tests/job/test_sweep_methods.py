"""Real sweeps over variants and conditions, with a target."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pandas as pd
import pytest
from ray.tune import ExperimentAnalysis, ResultGrid

from ray_gossip.config.loading import load
from tests.job.runs import Run, train
from tests.unit.tuning.made_up import hparams_rows_by_trial

pytestmark = pytest.mark.slow

SWEEP_S = 280.0
LOOP = """
import time
import ray_gossip, torch

def main(config):
    model = torch.nn.Linear(4, 1)
    peer = ray_gossip.join(model, optimizer=(optimizer := torch.optim.SGD(model.parameters(), lr=config["lr"])))
    for step in range(1, 101):
        model(torch.ones(4)).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(0.02)
        if step % 10 == 0 and peer.peer_index == 0:
            peer.report({"error": 1 / step})
"""


def test_moved_sweep_takes_another_condition_and_all_outputs_agree(ray: str, tmp_path: Path) -> None:
    words = (
        *("swarm.num_peers=2", "train.local_steps=100", "train.eval_every=10", "space.emulate.mbit_per_s.grid=[1]"),
        *("tune.variants.rare={gossip.steps: 10, gossip.delay: 0, gossip.compression: 4bit}", "tune.baselines=ddp"),
        *("tune.target_loss=0.5", "tune.objectives=seconds_to_target", "tune.seeds=1"),
    )
    with Run(tmp_path / "first", *words, command="tune", address=ray) as run:
        assert run.finish(within_s=SWEEP_S).code == 0, run
    folder = run.run_dir.rename(tmp_path / "moved")
    with Run(folder, "--resume", "space.emulate.mbit_per_s.grid=[1, 1000]", command="tune", address=ray) as again:
        assert again.finish(within_s=SWEEP_S).code == 0, again
    assert again.stderr.count(" starts: ") == 2
    assert not (tmp_path / "first").exists()

    report = json.loads((folder / "report.json").read_text())
    assert report["verdict"][0].startswith("At 1 Mbit/s, rare reaches the target in ")
    assert report["verdict"][0].endswith("times sooner than DDP.")
    assert not load(folder / "best.yaml").emulate.is_enabled

    table = pd.read_csv(folder / "results.csv", index_col="trial")
    rows = hparams_rows_by_trial(tmp_path)
    results = {Path(each.path).name: each.metrics for each in ResultGrid(ExperimentAnalysis(str(folder)))}
    assert [*table.variant] == ["rare", "ddp", "ddp", "rare"]  # DDP wins on the fast link
    for trial in report["ranking"]:
        name = trial["trial"]
        for metric in ("seconds_to_target", "train_s", "bytes_sent", "merged_loss"):
            others = [table.loc[name, metric], rows[name][f"(result)/{metric}"], results[name][metric]]
            assert others == pytest.approx([trial["metrics"][metric]] * 3)

    slow, slow_ddp, _, fast = table.itertuples()
    assert (slow.steps_to_target, slow.merged_loss) == (fast.steps_to_target, fast.merged_loss)
    assert slow_ddp.compute_s == slow.compute_s
    assert slow_ddp.seconds_to_target == pytest.approx(slow_ddp.steps_to_target * slow_ddp.ddp_step_s)


def test_loop_has_a_target_that_can_change_and_diverges_once(ray: str, tmp_path: Path) -> None:
    (tmp_path / "target_loop.py").write_text(LOOP)
    sweep = {
        "swarm": {"num_peers": 2},
        "train": {"loop": "target_loop:main"},
        "space": {"train.loop_args.lr": {"grid": [1000, 0.01]}},
        "tune": {"objectives": ["seconds_to_target", "min:error"], "target_loss": 0.05, "seeds": 1},
    }
    (tmp_path / "config.yaml").write_text(json.dumps(sweep))
    for words, num_starts, step in (
        ([str(tmp_path / "config.yaml")], 2, 20),
        (["--resume", "tune.target_loss=0.02"], 0, 50),
    ):
        with Run(tmp_path / "sweep", *words, command="tune", address=ray) as run:
            assert run.finish(within_s=SWEEP_S).code == 0, run
        best, diverged = json.loads((run.run_dir / "report.json").read_text())["ranking"]
        assert (run.stderr.count(" starts: "), best["metrics"]["steps_to_target"]) == (num_starts, step)
        assert "lower the learning rate" in diverged["cause"]


def test_local_sgd_on_shared_work_is_evaluated_just_after_its_rounds(ray: str, tmp_path: Path) -> None:
    words = ("swarm.num_peers=3", "train.steps=100", "train.eval_every=10", "emulate.slowdown=[1, 1, 3]")
    run = train(tmp_path, *words, "gossip={steps: 10, delay: 0, equal_steps: true}", address=ray)
    for step in range(10, 90, 10):
        losses = [each["loss"] for each in run.events("Evaluation") if each["local_step"] == step]
        assert losses == pytest.approx([losses[0]] * 3, rel=1e-4), step


POLLUTING_LOOP = """
import os, signal, zlib
import ray_gossip, torch

def main(config):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 64), torch.nn.Dropout(), torch.nn.Linear(64, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e9 if config["fate"] == "diverges" else 0.01)
    peer = ray_gossip.join(model, optimizer=optimizer)
    for _ in range(20):
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        if config["fate"] == "dies":
            os.kill(os.getpid(), signal.SIGKILL)
    peer.leave()
    peer.report({"digest": zlib.crc32(model[0].weight.detach().numpy()) % 2**24, "process": os.getpid()})
    torch.set_default_dtype(torch.bfloat16)
    torch.nn.Dropout = torch.nn.Identity
"""


def test_trial_inherits_nothing_from_one_that_changed_settings_diverged_or_died(ray: str, tmp_path: Path) -> None:
    (tmp_path / "polluting.py").write_text(POLLUTING_LOOP)
    words = (
        *("train.loop=polluting:main", f"module_path={tmp_path}", "swarm.num_peers=1", "swarm.max_replacements=0"),
        *("gossip.steps=2", "gossip.delay=0", "space.train.loop_args.fate.grid=[a, b, diverges, c, dies, d]"),
        *("tune.objectives=[max:digest, max:process]", "tune.seeds=1", "tune.max_concurrent=1", "tune.max_failures=0"),
    )
    with Run(tmp_path / "sweep", *words, command="tune", address=ray) as run:
        assert run.finish(within_s=SWEEP_S).code == 0, run
    table = pd.read_csv(run.run_dir / "results.csv", index_col="train.loop_args.fate").loc[[*"abcd"]]
    assert (table.digest.count(), table.digest.nunique(), table.process.nunique()) == (4, 1, 4)


def test_sweep_that_has_used_up_its_time_finishes_with_a_new_budget(ray: str, tmp_path: Path) -> None:
    words = ("swarm.num_peers=2", "train.local_steps=40", "space.optimizer.lr.grid=[0.05, 0.1]", "tune.seeds=1")
    with Run(
        tmp_path / "sweep", *words, "tune.scheduler=none", "tune.time_budget_s=1", command="tune", address=ray
    ) as run:
        run.finish(within_s=SWEEP_S)
    assert "finished" not in {*pd.read_csv(run.run_dir / "results.csv").end}

    with Run(run.run_dir, "--resume", command="tune", address=ray) as run:
        run.finish(within_s=SWEEP_S)
    assert "tune.time_budget_s is used up" in run.stderr
    assert not re.findall(r"trial-\d+ starts", run.stderr)

    with Run(run.run_dir, "--resume", "tune.time_budget_s=600", command="tune", address=ray) as run:
        assert run.finish(within_s=SWEEP_S).code == 0, run
    table = pd.read_csv(run.run_dir / "results.csv")
    assert sorted(table[table.end == "finished"]["optimizer.lr"]) == [0.05, 0.1]
    assert "has not finished" not in (run.run_dir / "report.json").read_text()


def test_resume_runs_only_the_deleted_trial_again_under_its_name(ray: str, tmp_path: Path) -> None:
    words = ("swarm.num_peers=1", "train.local_steps=20", "space.optimizer.lr.choice=[0.05, 0.1]", "tune.seeds=1")
    with Run(tmp_path / "sweep", *words, "tune.searcher=optuna", command="tune", address=ray) as run:
        assert run.finish(within_s=SWEEP_S).code == 0, run
    point = (run.run_dir / "trial-001" / "params.json").read_text()
    shutil.rmtree(run.run_dir / "trial-001")

    with Run(run.run_dir, "--resume", command="tune", address=ray) as again:
        assert again.finish(within_s=SWEEP_S).code == 0, again
    assert "keeping 1 trial; about 1 trial left" in again.stderr
    assert re.findall(r"(trial-\d+) starts: ", again.stderr) == ["trial-001"]
    assert (run.run_dir / "trial-001" / "params.json").read_text() == point
    assert [*pd.read_csv(run.run_dir / "results.csv").end] == ["finished", "finished"]
