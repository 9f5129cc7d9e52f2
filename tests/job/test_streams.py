"""Peers share the rows of a Ray Dataset."""

import json

import pytest

from tests.job.runs import finish_forked

pytestmark = pytest.mark.slow

SCRIPT = """
import json
from pathlib import Path

import ray
import torch
from ray.train import ScalingConfig

import ray_gossip
from ray_gossip.errors import UserError
from ray_gossip.loop.work.ray_datasets import split_ray_dataset


def train_loop(config):
    early = ray_gossip.shard_of(config["train"])
    peer = ray_gossip.join(torch.nn.Linear(1, 1))
    batches = peer.shard_of(config["train"]).iter_torch_batches(batch_size=32, device="cpu")
    seen = {"late": [int(row) for batch in batches for row in batch["id"]]}
    seen["early"] = [row["id"] for row in early.iter_rows()]
    for name in ("one block", "uneven"):
        seen[name] = [row["id"] for row in peer.shard_of(config[name]).iter_rows()]
    for name in ("lazy", "one row"):
        try:
            peer.shard_of(config[name])
        except UserError as error:
            seen[name] = str(error)
    peer.shard_of(config["train"].iter_torch_batches())
    peer.step()
    Path(config["folder"], f"seen-{peer.rank}.json").write_text(json.dumps(seen))


ray.init()
lazy = ray.data.range(200, override_num_blocks=4).random_shuffle()
data = {"train": lazy.materialize(), "lazy": lazy, "one block": lazy.repartition(1).materialize()}
data["uneven"] = ray.data.range(290, override_num_blocks=4).split_at_indices([200])[0]
data["one row"] = ray.data.from_items([0])
ray_gossip.GossipTrainer(
    train_loop,
    train_loop_config={**data, "folder": str(Path.cwd())},
    scaling_config=ScalingConfig(num_workers=2, resources_per_worker={"CPU": ray.cluster_resources()["CPU"] / 2}),
).fit()

dataset = ray.data.range(7, override_num_blocks=2).materialize()
parts = [split_ray_dataset(dataset, index=index, num_parts=3, has_equal_parts=True) for index in range(3)]
Path("equal.json").write_text(json.dumps([sorted(row["id"] for row in part.iter_rows()) for part in parts]))
"""


def test_each_row_of_materialized_ray_dataset_goes_to_one_peer(ray, tmp_path):
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    done = finish_forked(tmp_path, [str(script)], environment={"RAY_ADDRESS": ray})
    assert done.returncode == 0, done
    first, second = (json.loads(path.read_text()) for path in sorted(tmp_path.glob("seen-*.json")))
    for name in ("early", "late", "one block", "uneven"):
        assert len(first[name]) == 100
        assert sorted(first[name] + second[name]) == list(range(200))
    assert "put dataset.materialize() into train_loop_config" in first["lazy"]
    assert "has 1 row, and there are 2 peers" in first["one row"]
    parts = json.loads((tmp_path / "equal.json").read_text())
    assert [len(set(part)) for part in parts] == [3, 3, 3]
    assert {row for part in parts for row in part} == set(range(7))
    assert "magic_token" not in done.stdout + done.stderr
    assert "Ray Data yields its batches in any order" in done.stdout
