"""`ray-gossip train` with a fixed pace gives the same model whatever the load."""

import pytest
import torch

from tests.job.runs import Run
from tests.load import busy_cores


@pytest.mark.slow
def test_run_repeats_under_load(ray, tmp_path):
    words = ["train.local_steps=100", "swarm.num_peers=4", "optimizer.name=AdamW", "optimizer.lr=0.003"]
    words += ["gossip.steps=1", "gossip.delay=1", "gossip.compression=4bit", "gossip.group_size=2"]

    def train(name):
        with Run(tmp_path / name, *words, address=ray) as run:
            assert run.finish().code == 0, run
        assert sum(run.summary["rounds"].values()) == run.summary["rounds"]["averaged"] == 4 * 100
        assert "(gossip.delay=1); fast peers wait" in run.summary["pace"]
        assert run.stderr.count(run.summary["pace"]) == 1
        return torch.load(run.run_dir / "model.pt")

    first = train("idle")
    with busy_cores(1):
        second = train("loaded")
    torch.testing.assert_close(first, second, rtol=0, atol=0)
