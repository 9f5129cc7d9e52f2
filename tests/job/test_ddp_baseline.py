"""The baseline `ddp` of a real sweep against DistributedDataParallel in three processes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.nn.functional import cross_entropy

from ray_gossip import data, models
from ray_gossip.config.loading import load
from tests.job.runs import Run
from tests.torchrun import run_ranks

NUM_RANKS, NUM_STEPS = 3, 100
WORDS = (
    *(f"swarm.num_peers={NUM_RANKS}", f"train.local_steps={NUM_STEPS}", "train.clip_norm=1"),
    *("optimizer.name=AdamW", "optimizer.lr=0.003", "optimizer.weight_decay=0.1"),
)


def train_with_ddp() -> float:
    """Returns the test loss. Of the baseline's batches for a step, each rank takes one."""
    dist.init_process_group("gloo")
    settings = load(None, WORDS)
    dataset = data.load(settings.data)
    (shard,) = data.deal(dataset.train_labels, 1, config=settings.data, seed=0)
    batches = data.batches_of(dataset, shard, settings.data, seed=0, device=torch.device("cpu"))
    model = torch.nn.parallel.DistributedDataParallel(models.build(settings.model, **dataset.shapes, seed=0))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.003, weight_decay=0.1)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, NUM_STEPS)
    for _ in range(NUM_STEPS):
        inputs, labels = [next(batches) for _ in range(NUM_RANKS)][dist.get_rank()]
        optimizer.zero_grad()
        cross_entropy(model(inputs), labels).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
    dist.destroy_process_group()
    return cross_entropy(model.module(dataset.test_inputs), dataset.test_labels).item()


@pytest.mark.slow
def test_baseline_has_the_loss_of_ddp(ray: str, tmp_path: Path) -> None:
    with Run(tmp_path / "sweep", *WORDS, "tune.baselines=ddp", "tune.seeds=1", command="tune", address=ray) as run:
        run.finish()
    _, baseline = json.loads((run.run_dir / "report.json").read_text())["settings"]
    losses, _ = run_ranks(train_with_ddp, NUM_RANKS)
    print(f"baseline {baseline['mean']['merged_loss']:.7f}, DDP {losses[0]:.7f}")
    assert losses[0] < 0.5
    assert baseline["mean"]["merged_loss"] == pytest.approx(losses[0], abs=1e-4)
