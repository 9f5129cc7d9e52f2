"""Runs and sweeps of a driver whose peers average gradients."""

import json

import pytest

from tests.job.networks import PACED
from tests.job.runs import Run
from tests.job.waiting import wait_for

pytestmark = pytest.mark.slow

WORDS = (*PACED, "model.args.step_s=0.1", "gossip.average=gradients", "optimizer.name=AdamW", "train.eval_every=20")
LOOP = """
import ray_gossip, torch

def main(config):
    torch.manual_seed(0)
    model, rows = torch.nn.Linear(4, 1), torch.randn(640, 4)
    peer = ray_gossip.join(model, optimizer=(optimizer := torch.optim.AdamW(model.parameters(), lr=0.05)))
    loss = lambda batch: (model(batch) - batch[:, :1]).square().mean()
    for batch in peer.loader(rows, 16 // peer.world_size, shuffle=False).steps(40):
        optimizer.zero_grad()
        loss(batch).backward()
        optimizer.step()
    peer.report({"loss": loss(rows)})
"""


def test_killed_peer_is_replaced_and_all_hold_one_model(ray, tmp_path):
    plan = "faults.plan=[{kind: kill, peer: 0, at_round: 20}, {kind: drop, peer: 1, at_round: 100, for_s: 3}]"
    with Run(tmp_path, *WORDS, "swarm.num_peers=3", "train.steps=1000000", plan, address=ray) as run:
        (replacement,) = run.wait_for("PeerStarted", count=4)[3:]
        is_later = lambda each: each["peer_index"] == 0 and each["wall_time"] > replacement["wall_time"]  # noqa: E731
        wait_for(lambda: sum(map(is_later, run.events("Evaluation"))) > 4, within_s=120, what="its evaluations")
        run.press_ctrl_c()
        run.finish()
    print(run.stderr)
    step = [each["local_step"] for each in run.events("Evaluation") if is_later(each)][3]
    losses = [each["loss"] for each in run.events("Evaluation") if each["local_step"] == step]
    assert losses == [losses[0]] * 3
    assert "models_differ" not in run.stderr
    assert len(run.events("PeerLost")) == 1


def test_ddp_baseline_of_own_loop_has_the_loss_of_one_peer_with_the_whole_batch(ray, tmp_path):
    (tmp_path / "own_loop.py").write_text(LOOP)
    tune = {"objectives": ["min:loss"], "baselines": ["ddp", "one_peer"], "seeds": 1}
    sweep = {"swarm": {"num_peers": 2}, "train": {"loop": "own_loop:main"}, "tune": tune}
    (tmp_path / "config.yaml").write_text(json.dumps(sweep))
    with Run(tmp_path / "sweep", str(tmp_path / "config.yaml"), command="tune", address=ray) as run:
        assert run.finish(within_s=280).code == 0, run
    means = {
        each["baseline"]: each["mean"] for each in json.loads((run.run_dir / "report.json").read_text())["settings"]
    }
    print(run.stderr, means)
    assert means["ddp"]["loss"] == pytest.approx(means["one_peer"]["loss"], rel=1e-4)
    assert means["ddp"]["bytes_sent"] == 40 * 2 * 5 * 4
