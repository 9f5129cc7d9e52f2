"""`ray-gossip train` with a fixed pace gives the same model whatever the load."""

import pytest
import torch

from ray_gossip.swarm.codec.kernel_cache import FOLDER_VARIABLE
from tests.job.runs import Run
from tests.load import busy_cores


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "delay", "compression", "group_size"), [(20, 0, "none", 2), (20, 3, "4bit", 4), (1, 1, "4bit", 2)]
)
def test_run_repeats_under_load_with_empty_kernel_cache(steps, delay, compression, group_size, tmp_path, monkeypatch):
    words = ["train.local_steps=300", "swarm.num_peers=4", "optimizer.name=AdamW", "optimizer.lr=0.003"]
    words += [f"gossip.steps={steps}", f"gossip.delay={delay}"]
    words += [f"gossip.compression={compression}", f"gossip.group_size={group_size}"]

    def train(name):
        with Run(tmp_path / name, *words) as run:
            assert run.finish().code == 0, run
        assert sum(run.summary["rounds"].values()) == run.summary["rounds"]["averaged"] == 4 * 300 // steps
        assert f"(gossip.delay={delay}); fast peers wait" in run.summary["pace"]
        assert run.stderr.count(run.summary["pace"]) == 1
        return torch.load(run.run_dir / "model.pt")

    first = train("idle")
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path / "kernels"))
    with busy_cores():
        second = train("loaded")
    assert [*(tmp_path / "kernels").glob("*.bin")]
    torch.testing.assert_close(first, second, rtol=0, atol=0)
