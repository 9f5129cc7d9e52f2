"""On a Ray cluster that is there already: two nodes of this machine, each with two CPUs and, so it says, a GPU."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.job.clusters import Cluster, start_cluster
from tests.job.runs import Run, finish, finish_forked

pytestmark = pytest.mark.slow

NODE = {"num_cpus": 2, "num_gpus": 1}
FAST = {"resources": {"accelerator_type:H100": 1, "link": 2}}
TWO_GPUS = ("swarm.num_peers=2", "swarm.gpus_per_peer=1")
SEES = """
import os, ray_gossip, torch

def train():
    ray_gossip.join(torch.nn.Linear(1, 1)).report({"gpu": int(os.environ["CUDA_VISIBLE_DEVICES"])})
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with start_cluster(NODE, NODE | FAST) as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["swarm.num_peers=3", "swarm.gpus_per_peer=1"], "needs 3 GPUs but the cluster has 2"),
        (["swarm.num_peers=1", "swarm.gpus_per_peer=2"], "swarm.gpus_per_peer=2 but the largest node has 1"),
        (["swarm.num_peers=20"], "needs 5 CPUs but the cluster has 4"),
        (["swarm.num_peers=3", "swarm.placement=STRICT_SPREAD"], "swarm.num_peers=3 but the cluster has 2"),
    ],
)
def test_oversized_swarm_error_reports_needed_and_available_resources(
    words: list[str], line: str, cluster: Cluster, tmp_path: Path
) -> None:
    done = finish("train", *words, "--run-dir", str(tmp_path / "run"), RAY_ADDRESS=cluster.address)
    assert (done.returncode, done.stdout) == (2, ""), done
    (answer,) = done.stderr.splitlines()
    assert line in answer
    assert not (tmp_path / "run").exists()


def test_sweep_with_oversized_trial_is_rejected_before_start(cluster: Cluster, tmp_path: Path) -> None:
    words = ("swarm.gpus_per_peer=1", "space.swarm.num_peers.choice=[2, 3]", "train.eval_every=50")
    done = finish("tune", *words, "--run-dir", str(tmp_path / "sweep"), RAY_ADDRESS=cluster.address)
    assert (done.returncode, done.stdout) == (2, ""), done
    assert "swarm.num_peers=3 with swarm.gpus_per_peer=1 needs 3 GPUs but the cluster has 2" in done.stderr
    assert not (tmp_path / "sweep").exists()


def test_peer_placement_respects_custom_resources_and_accelerator_type(cluster: Cluster, tmp_path: Path) -> None:
    words = ("swarm.accelerator_type=H100", "swarm.resources_per_peer={link: 1}", "train.local_steps=60")
    refused = finish("train", *words, "--run-dir", str(tmp_path / "three"), RAY_ADDRESS=cluster.address)
    with Run(tmp_path / "run", *words, "swarm.num_peers=2", address=cluster.address) as run:
        assert run.finish().code == 0, run
    assert run.summary["final_outcome"] == ["averaged", "averaged"]
    assert refused.returncode == 2, refused
    assert "swarm.resources_per_peer.link=1 needs 4 link but the cluster has 2" in refused.stderr


def test_swarm_waiting_for_resources_reports_wait_and_stops_on_ctrl_c(cluster: Cluster, tmp_path: Path) -> None:
    cluster.reserve({"GPU": 1})
    with Run(tmp_path / "run", *TWO_GPUS, address=cluster.address) as run:
        (notice,) = run.wait_for("Notice", within_s=30.0)
        assert "waiting for Ray to find room for 2 peers with " in notice["text"]
        run.press_ctrl_c()
        assert run.finish(within_s=15.0).code == 130, run


def test_each_peer_gets_own_gpu_when_ray_leaves_all_gpus_visible(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_EXPERIMENTAL_NOSET_CUDA_VISIBLE_DEVICES", "1")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,6")  # of the node, as a batch system sets it
    (tmp_path / "sees.py").write_text(SEES)
    with start_cluster({"num_cpus": 2, "num_gpus": 2}) as node:
        words = ["ray-gossip", "train", *TWO_GPUS, "train.loop=sees:train", "--run-dir", "run"]
        done = finish_forked(tmp_path, words, environment={"RAY_ADDRESS": node.address})
    assert done.returncode == 0, done
    events = map(json.loads, (tmp_path / "run" / "events.jsonl").read_text().splitlines())
    assert {event["metrics"]["gpu"] for event in events if event["event"] == "Reported"} == {4, 6}
