"""Faults on purpose, on a real swarm, by the command that is there for them."""

from __future__ import annotations

import json

import pytest

from tests.job.networks import PACED
from tests.job.runs import Run

pytestmark = pytest.mark.slow

PLAN = (
    "{kind: sidecar, peer: 1, at_s: 1}",
    "{kind: drop, peer: 0, at_s: 2, for_s: 2}",
    "{kind: slow, peer: 1, at_s: 5, for_s: 2}",
    "{kind: kill, peer: 2, at_round: 1}",
    "{kind: p2pd, peer: 0, at_s: 6}",
)


@pytest.fixture(scope="module")
def chaos(ray: str, tmp_path_factory: pytest.TempPathFactory) -> Run:
    words = (f"faults.plan=[{', '.join(PLAN)}]", "--minutes", "0.15", *PACED, "train.local_steps=1000000")
    folder = tmp_path_factory.mktemp("chaos") / "run"
    with Run(folder, *words, "swarm.num_peers=3", command="chaos", address=ray) as run:
        assert run.finish().code == 0, run
    return run


def test_standard_output_holds_only_the_summary_after_a_kill(chaos):
    assert json.loads(chaos.stdout)["run_id"] == chaos.summary["run_id"]


def test_run_recovers_from_all_planned_faults(chaos: Run) -> None:
    happened = [(fault["kind"], fault["peer_index"]) for fault in chaos.events("Fault")]
    assert sorted(happened) == [("drop", 0), ("kill", 2), ("p2pd", 0), ("sidecar", 1), ("slow", 1)]
    recovery = chaos.summary["recovery"]
    assert (recovery["faults"], recovery["back"]) == (5, 5)
    assert recovery["by_kind"]["kill"]["samples_lost"] > 0
    assert recovery["by_kind"]["sidecar"]["noticed_median_s"] >= 0
    assert 0 < recovery["participation"] <= 1
    assert recovery["throughput"] > 0  # it can exceed 1: a peer that is cut off waits for no round
    (lost,) = chaos.events("PeerLost")
    assert lost["peer_index"] == 2


def test_chaos_run_saves_checkpoint_and_stops_at_time_limit(chaos: Run) -> None:
    notices = [notice["text"] for notice in chaos.events("Notice")]
    assert any("0.15 minutes are over" in notice for notice in notices)
    assert any("is saved; to go on" in notice for notice in notices)
    assert "faults    kill: 1 of 1 back" in chaos.stderr
