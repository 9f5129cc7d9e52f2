"""Complete runs: their results and their files."""

from __future__ import annotations

import json
import math
import re
from pathlib import Path

import pytest
import torch
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

import ray_gossip
from ray_gossip import data, models
from ray_gossip.config.loading import load
from ray_gossip.system.linux import processor_name
from ray_gossip.system.provenance import library_versions
from tests.job.processes import wait_until_gone
from tests.job.runs import ROOT, Run, finish, train

PROMISED_KEYS = (
    "run_id engine num_peers merged_accuracy peer_accuracy rounds consensus_distance samples_per_s bytes_sent wall_s "
    "time_to_first_step_s"
)


@pytest.fixture(scope="session")
def quickstart(tmp_path_factory: pytest.TempPathFactory) -> Run:
    """The run of `make demo`, with --json."""
    with Run(tmp_path_factory.mktemp("quickstart") / "run", "configs/quickstart.yaml") as run:
        run.wait_until_training()
        assert run.finish().code == 0, run
    return run


def test_quickstart_reaches_high_accuracy_on_every_peer(quickstart: Run) -> None:
    summary = quickstart.summary
    assert summary["merged_accuracy"] >= 0.95
    assert len(summary["peer_accuracy"]) == 4
    assert min(summary["peer_accuracy"]) >= 0.93
    assert summary["peers_lost"] == []


def test_quickstart_reaches_consensus_without_failed_rounds(quickstart: Run) -> None:
    summary = quickstart.summary
    assert summary["rounds"]["failed"] == 0
    assert summary["rounds"]["averaged"] > 100
    assert summary["final_outcome"] == ["averaged"] * 4
    assert summary["consensus_distance"] < 1e-3
    assert summary["troubles"] == []


def test_last_stdout_line_equals_summary_file(quickstart: Run) -> None:
    assert json.loads(quickstart.stdout.splitlines()[-1]) == quickstart.summary
    assert set(PROMISED_KEYS.split()) <= set(quickstart.summary)
    assert set(quickstart.summary["rounds"]) == {"averaged", "partial", "alone", "failed"}


def test_summary_says_what_has_produced_the_run(quickstart: Run) -> None:
    assert quickstart.summary["versions"] == library_versions()
    assert quickstart.summary["devices"] == [processor_name()]
    (commit,) = quickstart.summary["commits"]
    assert [each["commit"] for each in quickstart.events("PeerStarted")] == [commit] * 4


def test_terminal_shows_no_ray_or_hivemind_logs(quickstart: Run) -> None:
    assert len(quickstart.stdout.splitlines()) == 1
    timed, summary = (
        re.compile(r" *\d+\.\d s  "),
        re.compile(r"(accuracy|samples|rounds|cause|sent|distance|size|speed|mean|slow|files|curves|model) +"),
    )
    strange = [
        line for line in quickstart.stderr.splitlines() if line and not (timed.match(line) or summary.match(line))
    ]
    assert strange == []


def compare_with_plan(run: Run) -> tuple[dict, dict]:
    result = json.loads(finish("plan", "--run", str(run.run_dir), "--json").stdout.splitlines()[-1])
    return result["planned"], result["measured"]


def test_plan_command_predicts_traffic_of_real_run(quickstart: Run) -> None:
    planned, measured = compare_with_plan(quickstart)
    assert measured["sent_bytes"] == pytest.approx(planned["sent_bytes"], rel=0.05)
    # Rounding adds spread, by as much as the bits that the machine's load allows, so the plan is only a lower bound.
    assert planned["mixing"]["contraction"][0] < measured["contraction"] + 3 * measured["contraction_error"]
    assert measured["rounds_lost"] == measured["rounds_alone"] == 0


def test_finished_run_leaves_no_process(quickstart: Run) -> None:
    commands = [process.command for process in quickstart.processes]
    assert sum("p2pd" in command for command in commands) == 4
    wait_until_gone(quickstart.processes, within_s=10.0)


def test_averaged_model_loads_with_plain_torch_and_matches_reported_accuracy(quickstart: Run) -> None:
    resolved = load(quickstart.run_dir / "config.yaml")
    dataset = data.load(resolved.data)
    model = models.build(resolved.model, in_shape=dataset.in_shape, num_classes=dataset.num_classes, seed=1)
    model.load_state_dict(torch.load(quickstart.run_dir / "model.pt", weights_only=True))
    model.eval()
    accuracy = (model(dataset.test_inputs).argmax(dim=1) == dataset.test_labels).float().mean().item()
    assert accuracy == pytest.approx(quickstart.summary["merged_accuracy"], abs=1e-6)


@pytest.mark.parametrize("run", ["peer-00", "peer-01", "peer-02", "peer-03", "swarm"])
def test_tensorboard_has_curves_for_every_peer_and_swarm(run: str, quickstart: Run) -> None:
    curves = EventAccumulator(str(quickstart.run_dir / run))
    curves.Reload()
    assert len(curves.Scalars("train/loss")) > 3
    assert curves.Scalars("eval/accuracy")[-1].value >= 0.93
    if run in ("peer-00", "swarm"):  # one peer evaluates the averaged model
        assert curves.Scalars("merged/accuracy")[-1].value == pytest.approx(quickstart.summary["merged_accuracy"])
    if run == "swarm":
        distances = [point.value for point in curves.Scalars("swarm/consensus_distance")]
        assert len(distances) > 10
        assert distances[-1] == pytest.approx(quickstart.summary["consensus_distance"], rel=1e-3, abs=0.0)
        assert "swarm/who_met_whom" in curves.Tags()["images"]


def test_finished_run_saves_checkpoint_at_final_step(quickstart: Run) -> None:
    (manifest,) = quickstart.run_dir.glob("checkpoints/*/manifest.json")
    steps = [peer["local_step"] for peer in json.loads(manifest.read_text())["peers"]]
    assert len(steps) == 4
    assert sum(steps) == pytest.approx(4 * load(quickstart.run_dir / "config.yaml").num_swarm_steps, abs=8)


def test_summary_lists_averaged_tensors(quickstart: Run) -> None:
    summary = quickstart.summary
    assert len(summary["averaged"]) == summary["averaged_tensors"] == 8
    assert {part["kind"] for part in summary["averaged"]} == {"parameter"}
    assert sum(part["num_bytes"] for part in summary["averaged"]) == summary["averaged_bytes"]


def test_pace_is_printed_and_stored(quickstart: Run) -> None:
    assert "gossip.steps=" in quickstart.summary["pace"]
    assert quickstart.summary["pace"] in [notice["text"] for notice in quickstart.events("Notice")]


def test_saved_config_equals_original_config(quickstart: Run) -> None:
    assert load(quickstart.run_dir / "config.yaml") == load(ROOT / "configs" / "quickstart.yaml")


@pytest.mark.slow
def test_round_timeout_warning_appears_in_terminal_files_and_tensorboard(ray: str, tmp_path: Path) -> None:
    """The link has a delay, because a round that never has to wait for 1 ms meets its deadline."""
    words = ("swarm.num_peers=2", "train.local_steps=40", "gossip.steps=1", "gossip.allreduce_s=0.001")
    slow = ("model.factory=tests.job.networks:Wide", "model.args={step_s: 0.05}", "emulate.latency_ms=50")
    run = train(tmp_path / "run", *words, *slow, "gossip.compression=8bit", "swarm.final_s=5", address=ray)
    (warning,) = (each for each in run.summary["troubles"] if each["kind"] == "rounds")
    assert "gossip.allreduce_s" in warning["text"]
    assert warning["first_round"] in {
        each["round"] for each in run.events("RoundReport") if each["outcome"] != "averaged"
    }  # on busy cores, the first round may find its groupmate busy
    notices = [notice["text"] for notice in run.events("Notice") if notice["text"].startswith("warning: ")]
    assert any("did not average: the all-reduce took longer than" in notice for notice in notices), notices
    assert "did not average: the all-reduce took longer than" in run.stderr
    curves = EventAccumulator(str(run.run_dir / "swarm"))
    curves.Reload()
    assert max(point.value for point in curves.Scalars("swarm/trouble")) >= 1


@pytest.mark.slow
def test_diverged_run_fails_with_cause_and_saves_no_model(ray: str, tmp_path: Path) -> None:
    """train.report_s is long, so that a round detects the divergence before a progress report does."""
    words = ("swarm.num_peers=2", "train.local_steps=5000", "gossip.steps=10", "optimizer.lr=1000", "train.report_s=60")
    with Run(tmp_path / "run", *words, address=ray) as run:
        assert run.finish().code == 1, run
    last = run.stderr.splitlines()[-1]
    assert "every peer was lost: it raised DivergedError: at local step" in last
    assert "its parameters are not finite, and " in last  # the other peer has diverged or ended too
    assert ": the training has diverged: lower optimizer.lr; " in last
    assert [lost["is_replaced"] for lost in run.events("PeerLost")] == [False, False]
    assert not (run.run_dir / "model.pt").exists()


def diverge_after_training() -> None:
    model = torch.nn.Linear(4, 1)
    peer = ray_gossip.join(model)
    peer.step()
    torch.nn.init.constant_(model.weight, math.inf)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ([f"train.loop={__name__}:diverge_after_training"], "its parameters are not finite"),
        (["model.factory=tests.job.networks:Overflowing", "train.local_steps=5"], "its loss on the test split is nan"),
    ],
)
def test_final_model_that_is_not_finite_is_not_saved(ray: str, tmp_path: Path, words: list[str], cause: str) -> None:
    """With groups of one, no round notices it."""
    with Run(tmp_path / "run", *words, "swarm.num_peers=2", "gossip.group_size=1", address=ray) as run:
        assert run.finish().code == 1, run
    assert f"no model is saved, because {cause}: the training has diverged" in run.stderr.splitlines()[-1]
    assert len(run.events("PeerFinished")) == 2
    assert run.summary["model"] is None
    assert [path.name for path in run.run_dir.glob("*model*")] == []


@pytest.fixture(scope="module")
def hivemind_run(ray: str, tmp_path_factory: pytest.TempPathFactory) -> Run:
    """Three peers with engine=hivemind, for ten rounds. Steps are slowed down, because its progress tracker lags."""
    slow = ("model.factory=tests.job.networks:Slow", "model.args.step_s=0.04")
    words = (*slow, "engine=hivemind", "swarm.num_peers=3", "gossip.group_size=3", "gossip.steps=20")
    more = ("gossip.matchmaking_s=1.5", "gossip.exact_every=5", "train.local_steps=200", "train.eval_every=1000")
    return train(tmp_path_factory.mktemp("shipped") / "run", *words, *more, address=ray)


@pytest.mark.slow
def test_hivemind_engine_trains_odd_number_of_peers(hivemind_run: Run) -> None:
    assert hivemind_run.summary["engine"] == "hivemind"
    assert hivemind_run.summary["merged_accuracy"] > 0.9
    assert any("gossip.exact_every" in notice["text"] for notice in hivemind_run.events("Notice"))


@pytest.mark.slow
def test_hivemind_engine_averages_at_most_once_per_gossip_interval(hivemind_run: Run) -> None:
    for peer_index in range(3):
        steps = [r["local_step"] for r in hivemind_run.events("RoundReport") if r["peer_index"] == peer_index]
        assert 2 <= len(steps) <= 12


@pytest.mark.slow
def test_hivemind_engine_traffic_matches_all_reduce_cost(hivemind_run: Run) -> None:
    """Each peer of a group of M sends (M - 1) / M of the model to others, and as much of the mean back to them."""
    rounds = [report for report in hivemind_run.events("RoundReport") if report["outcome"] == "averaged"]
    model_bytes = hivemind_run.summary["averaged_bytes"]
    expected = sum(2 * model_bytes * (1 - 1 / len(report["group"])) for report in rounds)
    assert sum(report["bytes_sent"] for report in rounds) == pytest.approx(expected, rel=0.2)
    assert hivemind_run.summary["bytes_sent"] > expected * 0.8


@pytest.mark.slow
def test_hivemind_engine_finishes_soon_after_first_peer_finishes(hivemind_run: Run) -> None:
    """A round that lacks a peer waits up to twice gossip.matchmaking_s, not hivemind's default of 30 s."""
    began = min(event["wall_time"] for event in hivemind_run.events("PeerStarted"))
    done = [
        e["wall_time"] for e in hivemind_run.events("Evaluation") if e["model"] == "peer" and e["local_step"] == 200
    ]
    assert len(done) == 3
    assert max(done) - min(done) < min(done) - began
