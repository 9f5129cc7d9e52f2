"""Nodes come, and go with notice. `test_machines.py` has one that dies without."""

from __future__ import annotations

from typing import Any

import pytest

from tests.job.clusters import start_cluster
from tests.job.runs import Run

pytestmark = pytest.mark.slow

NODE = {"num_cpus": 1}
WIDE = ("model.factory=tests.job.networks:Wide", "model.args.step_s=0.1", "train.local_steps=1000000")
BACK_S = 60.0  # imports on a machine that is busy with other tests


def wait_for_rounds(run: Run) -> None:
    """Until the swarm has averaged a few times more."""
    run.wait_for("SwarmRound", count=len(run.events("SwarmRound")) + 3, within_s=30.0)


def progress(run: Run, index: int) -> list[dict[str, Any]]:
    return [each for each in run.events("Progress") if each["peer_index"] == index]


@pytest.fixture(scope="module")
def elastic(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Two nodes have room for two of three peers. A third comes, is drained and goes; another takes its place."""
    words = ("swarm.num_peers=3", "swarm.min_peers=2", "swarm.cpus_per_peer=1", *WIDE)
    folder = tmp_path_factory.mktemp("elastic") / "run"
    with start_cluster(NODE, NODE) as cluster, Run(folder, *words, address=cluster.address) as run:
        run.wait_until_training()
        cluster.add(**NODE)
        run.wait_for("PeerStarted", count=3, within_s=BACK_S)
        run.look()
        wait_for_rounds(run)
        cluster.drain(2)
        run.wait_for("PeerLeft", within_s=30.0)
        cluster.kill(2)
        wait_for_rounds(run)
        cluster.add(**NODE)
        run.wait_for("PeerStarted", count=4, within_s=BACK_S)
        wait_for_rounds(run)
        run.press_ctrl_c()
        assert run.finish().code == 130, run
    return run


def test_run_starts_with_min_peers_and_grows_when_node_is_added(elastic: Run) -> None:
    first, second, third, *_ = elastic.events("PeerStarted")
    assert first["local_step"] == second["local_step"] == 0
    assert third["local_step"] > 0
    assert third["samples"] == 0
    (notice,) = [each for each in elastic.events("Notice") if "there is room for" in each["text"]]
    assert notice["text"] == "there is room for 2 of 3 peers: the others will join later"


def test_peer_on_drained_node_leaves_and_is_replaced(elastic: Run) -> None:
    (left,) = elastic.events("PeerLeft")
    assert left["is_replaced"]
    (notice,) = [each for each in elastic.events("Notice") if "is being drained" in each["text"]]
    assert notice["peer_index"] == left["peer_index"]
    assert elastic.events("PeerStarted")[3]["peer_index"] == left["peer_index"]
    assert all(each["wall_time"] > left["wall_time"] for each in elastic.events("PeerLost")), "its node could go"


def test_node_drain_loses_no_samples_and_fails_no_round(elastic: Run) -> None:
    (left,) = elastic.events("PeerLeft")
    index, back = left["peer_index"], elastic.events("PeerStarted")[3]
    last = [each for each in progress(elastic, index) if each["wall_time"] <= left["wall_time"]][-1]
    assert last["local_step"] == left["local_step"]
    assert back["samples"] == last["samples"]
    others = [
        each
        for each in elastic.events("RoundReport")
        if each["peer_index"] != index and left["wall_time"] < each["wall_time"] < back["wall_time"]
    ]
    assert others
    assert {each["outcome"] for each in others} <= {"averaged", "alone"}
