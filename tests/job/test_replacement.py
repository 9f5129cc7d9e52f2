"""A lost peer gets a replacement, which goes on where the swarm is."""

from __future__ import annotations

import os
import signal
from typing import Any

import pytest

from tests.job.processes import family, wait_until_gone
from tests.job.runs import Run

pytestmark = pytest.mark.slow

BACK_S = 60.0  # imports on a machine that is busy with other tests; 8 s where it is not


def latest_pids(run: Run) -> dict[int, int]:
    return {peer["peer_index"]: peer["pid"] for peer in run.events("PeerStarted")}


def since(run: Run, kind: str, event: dict[str, Any]) -> list[dict[str, Any]]:
    """What this peer has told after an event of it."""
    found = (each for each in run.events(kind) if each["wall_time"] > event["wall_time"])
    return [each for each in found if each["peer_index"] == event["peer_index"]]


@pytest.fixture(scope="module")
def with_losses(ray: str, tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Four peers with Adam: 2 is killed, and its replacement; 0, through which the others joined, hangs."""
    folder = tmp_path_factory.mktemp("losses")
    words = ("optimizer.name=Adam", "optimizer.lr=0.003", "swarm.silent_s=3", "train.local_steps=1200")
    model = ("model.factory=tests.job.networks:Hurried", f"model.args={{order: {folder / 'order'}, step_s: 0.2}}")
    with Run(folder / "run", *words, *model, address=ray) as run:
        run.wait_until_training()
        for count in (1, 2):
            victim = latest_pids(run)[2]
            killed = family(victim)
            os.kill(victim, signal.SIGKILL)
            run.wait_for("PeerLost", count=count, within_s=10.0)
            wait_until_gone(killed, within_s=10.0)
            run.wait_for("PeerStarted", count=4 + count, within_s=BACK_S)
        os.kill(latest_pids(run)[0], signal.SIGSTOP)
        run.wait_for("PeerLost", count=3)
        run.wait_for("PeerStarted", count=7, within_s=BACK_S)
        (folder / "order").touch()
        assert run.finish().code == 0, run
    return run


def test_lost_peers_are_reported_with_cause_and_replacement_status(with_losses: Run) -> None:
    lost = with_losses.events("PeerLost")
    assert [(each["peer_index"], each["is_replaced"]) for each in lost] == [(2, True), (2, True), (0, True)]
    assert [each["cause"].splitlines()[0] for each in lost[:2]] == 2 * ["its process died"]
    assert "swarm.silent_s=3" in lost[2]["cause"]


def test_replacements_resume_at_swarm_step_and_keep_sample_count(with_losses: Run) -> None:
    back = [each for each in with_losses.events("PeerStarted") if each["incarnation"]]
    assert [(each["peer_index"], each["incarnation"]) for each in back] == [(2, 1), (2, 2), (0, 1)]
    for started in back:
        others = {
            each["peer_index"]: each["local_step"]
            for each in with_losses.events("Progress")
            if each["peer_index"] not in (0, 2) and each["wall_time"] < started["wall_time"]
        }
        # it takes its model from any of them; the rest are made while it joins
        assert started["local_step"] > min(others.values()) - 25
        first, *_ = since(with_losses, "Progress", started)
        assert first["samples"] >= started["samples"] > 0
        lost = max(
            each["samples"]
            for each in with_losses.events("Progress")
            if each["wall_time"] < started["wall_time"] and each["peer_index"] == started["peer_index"]
        )
        assert started["samples"] == lost, "what was seen is counted once"


def test_replacement_peer_averages_successfully_in_most_rounds(with_losses: Run) -> None:
    for started in (
        each for each in with_losses.events("PeerStarted") if each["incarnation"] and each["peer_index"] == 0
    ):
        reports = since(with_losses, "RoundReport", started)
        # a replacement begins a little behind the others: its last rounds find nobody who still trains
        together = [report for report in reports if "has finished training" not in report["cause"]]
        missed = [(report["round"], report["cause"]) for report in together if report["outcome"] != "averaged"]
        assert len(missed) < 0.1 * len(together), missed


def test_all_peers_finish_with_same_model_after_replacements(with_losses: Run) -> None:
    assert {end["peer_index"] for end in with_losses.events("PeerFinished")} == {0, 1, 2, 3}
    summary = with_losses.summary
    assert summary["final_outcome"] == ["averaged"] * 4
    assert summary["consensus_distance"] < 1e-5
    assert summary["merged_accuracy"] > 0.9
