"""Population based training on real Ray: trials take turns, and continue from their own state or another's."""

from __future__ import annotations

import csv
import json
import re
from pathlib import Path
from typing import Any

import pytest
from tensorboard.backend.event_processing.plugin_event_multiplexer import EventMultiplexer

from ray_gossip.config.loading import load
from ray_gossip.driver.resources import local_machine_resources
from ray_gossip.telemetry.outputs.curve_table import read_curves
from tests.job.pickles import destroy_pickles
from tests.job.processes import wait_until_gone
from tests.job.runs import Run
from tests.job.waiting import SLOWNESS
from tests.unit.tuning.made_up import hparams_rows_by_trial

pytestmark = pytest.mark.slow

SWEEP_S = 230.0
END_OF_PROCESSES_S = 10.0
GOOD, HOPELESS = "trial-001", "trial-002"


def words() -> tuple[str, ...]:
    """Returns the overrides for a good and a hopeless trial, on a machine that fits one at a time."""
    return (
        "swarm.num_peers=2",
        f"swarm.cpus_per_peer={local_machine_resources()['CPU'] / 2}",
        "gossip.group_size=2",
        "gossip.steps=10",
        "model.factory=tests.job.networks:Slow",
        f"model.args.step_s={0.04 * SLOWNESS:.2f}",  # so that a turn lasts longer than Tune needs to end it
        "data.batch_size=64",
        "train.local_steps=300",
        "train.eval_every=50",
        "train.report_s=0.1",
        "space.optimizer.lr.loguniform=[0.0000001, 0.1]",
        "seed=806",  # which draws 0.035 and 0.00000011
        "tune.num_samples=2",
        "tune.scheduler=pbt",
        "tune.perturb_steps=100",
    )


@pytest.fixture(scope="session")
def population(ray: str, tmp_path_factory: pytest.TempPathFactory) -> Run:
    run_dir = tmp_path_factory.mktemp("population") / "sweep"
    with Run(run_dir, *words(), command="tune", address=ray) as run:
        for num_turns in (1, 2, 3):
            run.wait_for("PeerStarted", count=2 * num_turns, trial=HOPELESS)
            run.look()
        assert run.finish(within_s=SWEEP_S).code == 0, run
        wait_until_gone(run.processes, within_s=END_OF_PROCESSES_S)
    return run


def ranking(run: Run) -> dict[str, dict[str, Any]]:
    return {each["trial"]: each for each in json.loads(run.stdout.splitlines()[-1])["ranking"]}


def board(run: Run) -> EventMultiplexer:
    """Loads the sweep's TensorBoard files."""
    read = EventMultiplexer().AddRunsFromDirectory(str(run.run_dir))
    read.Reload()
    return read


def test_bad_trial_copies_good_trial_and_reaches_high_accuracy(population: Run) -> None:
    assert f"{HOPELESS} continues from {GOOD} at step" in population.stderr
    hopeless = ranking(population)[HOPELESS]
    assert (hopeless["end"], hopeless["num_failures"]) == ("finished", 0)
    assert hopeless["metrics"]["merged_accuracy"] > 0.9
    lines = (population.run_dir / "pbt_global.txt").read_text().splitlines()  # Tune's log of who copied whom
    assert any((taker[0], giver[0]) == ("2", "1") for taker, giver, *_ in map(json.loads, lines))


def test_paused_trial_resumes_at_saved_step_and_keeps_at_most_four_checkpoints(population: Run) -> None:
    for trial in (GOOD, HOPELESS):
        started = [peer["local_step"] for peer in population.events("PeerStarted", trial=trial)]
        assert started[::2] == started[1::2], "peers of a swarm start alike"
        assert started[:2] == [0, 0]
        assert min(started[2:]) >= 100
        assert not list((population.run_dir / trial).glob("attempt-*"))
        rounds = [each["round"] for each in population.events("SwarmRound", trial=trial)]
        assert max(rounds) >= 25
        assert 1 <= len(list((population.run_dir / trial).glob("checkpoint_*"))) <= 4


def test_trial_results_stay_in_step_order_after_copying_another_trial(population: Run) -> None:
    rows = list(csv.DictReader((population.run_dir / HOPELESS / "progress.csv").read_text().splitlines()))
    steps = [int(row["local_step"]) for row in rows]
    assert steps == sorted(steps)
    taken_over = next(index for index, row in enumerate(rows) if float(row["peer_accuracy"]) > 0.8)
    assert float(rows[taken_over - 1]["peer_accuracy"]) < 0.5
    assert int(rows[taken_over]["bytes_sent"]) > 0


def test_best_config_and_tensorboard_show_final_hyperparameters(population: Run) -> None:
    ended_with = json.loads((population.run_dir / "pbt_global.txt").read_text().splitlines()[-1])[5]["optimizer.lr"]
    assert ended_with != pytest.approx(0.0348, rel=0.01), "the copied value is perturbed"
    results = ranking(population)
    assert results[HOPELESS]["values"]["optimizer.lr"] == ended_with
    best = next(iter(results.values()))
    assert load(population.run_dir / "best.yaml").optimizer.lr == best["values"]["optimizer.lr"]
    runs = [run for run in board(population).Runs() if run != "."]
    assert len(runs) == len(results), "a trial that changes its values stays one run"
    assert hparams_rows_by_trial(population.run_dir)[HOPELESS]["optimizer.lr"] == ended_with
    steps = [
        each.step for each in read_curves(population.run_dir / HOPELESS, "peer-00") if each.metric == "eval/accuracy"
    ]
    assert {50, 300} <= set(steps)


def test_moved_population_resumes_from_its_checkpoints_without_its_pickles(ray: str, tmp_path: Path) -> None:
    with Run(tmp_path / "first", *words(), command="tune", address=ray) as run:
        run.wait_for("PeerStarted", count=2 * 3, trial=HOPELESS, within_s=SWEEP_S)  # its third turn
        run.press_ctrl_c()
        assert run.finish().code == 130, run
    folder = run.run_dir.rename(tmp_path / "moved")
    destroy_pickles(folder)

    with Run(folder, "--resume", command="tune", address=ray) as again:
        assert again.finish(within_s=SWEEP_S).code == 0, again
    assert " starts: " not in again.stderr
    turn = f"{HOPELESS} continues .*"  # from which trial, at which step, and with which values
    assert re.findall(turn, again.stderr)[0] == re.findall(turn, run.stderr)[-1]
    assert [each["end"] for each in ranking(again).values()] == ["finished", "finished"]
    assert ranking(again)[HOPELESS]["metrics"]["merged_accuracy"] > 0.9
    assert not (tmp_path / "first").exists()
