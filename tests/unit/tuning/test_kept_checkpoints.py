"""A sweep keeps the checkpoints from which its winner can train on, and few others."""

import io
import random
from dataclasses import replace

import pytest

from ray_gossip.tuning.checkpoint_cleaner import CheckpointCleaner
from ray_gossip.tuning.outcome import rank_conditions
from ray_gossip.tuning.report import write_report
from ray_gossip.tuning.report_text import print_report
from tests.unit.checkpoints.test_checkpoints import write_checkpoint
from tests.unit.tuning.made_up import fate, run_made_up
from tests.unit.tuning.test_effects import load

RATES = "space.optimizer.lr.grid=[0.01, 0.02, 0.03, 0.04, 0.05, 0.06]"


class EndingTrial:
    """What the cleaner reads of Tune's trial."""

    def __init__(self, outcome):
        self.name = outcome.name
        self.last_result = outcome.metrics

    def __str__(self):
        return self.name


def with_checkpoints(folder):
    return {path.parent.name for path in folder.glob("*/checkpoints")}


def complete_in_order(sweep, outcomes, folder, *, earlier=()):
    """Lets each trial save and end. Returns the cleaner, and the most trials that had checkpoints at once."""
    known, most = [*earlier], 0
    cleaner = CheckpointCleaner(sweep, str(folder), lambda _: known)
    for outcome in outcomes:
        write_checkpoint(folder / outcome.name / "checkpoints", 20, [{}])
        known.append(replace(outcome, end="unfinished"))
        cleaner.on_trial_complete(1, [], EndingTrial(outcome))
        known[-1] = outcome
        most = max(most, len(with_checkpoints(folder)))
    return cleaner, most


@pytest.mark.search
@pytest.mark.parametrize("seeds", ["tune.seeds=1", "tune.seeds=3", "space.seed.grid=[0, 1, 2]"])
def test_winner_keeps_a_checkpoint_however_seeds_reorder_the_leaders(tmp_path, seeds, seed):
    draws, sweep = random.Random(seed), load(RATES, seeds)
    outcomes = run_made_up(sweep, lambda _: fate([2, draws.random()]))
    _, most = complete_in_order(sweep, outcomes, tmp_path)

    winner = rank_conditions(sweep, outcomes)[0].best
    assert with_checkpoints(tmp_path) & {each.name for each in winner.trials}
    assert most == 3


def test_checkpoints_written_while_a_poor_trial_stops_are_removed(tmp_path):
    sweep = load(RATES, "tune.seeds=1")
    outcomes = run_made_up(sweep, lambda point: fate([2, point["optimizer.lr"]]))
    cleaner, _ = complete_in_order(sweep, outcomes, tmp_path)

    (tmp_path / "trial-006" / "checkpoints" / "000000060").mkdir(parents=True)
    cleaner.on_experiment_end([])
    assert with_checkpoints(tmp_path) == {"trial-001", "trial-002", "trial-003"}


def test_resumed_sweep_leaves_the_checkpoints_of_an_earlier_winner(tmp_path):
    sweep = load(RATES, "tune.seeds=1")
    first, *later = run_made_up(sweep, lambda point: fate([2, 1 - point["optimizer.lr"]]))
    complete_in_order(sweep, [first], tmp_path)
    complete_in_order(sweep, later, tmp_path, earlier=[first])
    assert with_checkpoints(tmp_path) == {"trial-001", "trial-004", "trial-005", "trial-006"}


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("hindrance", "overrides"),
    [("seed=0", ""), ("faults.absent_share=0.25", " faults=null"), ("emulate.mbit_per_s=10", " emulate=null")],
)
def test_winner_trains_on_without_faults_and_emulation(tmp_path, hindrance, overrides):
    sweep = load("space.optimizer.lr.grid=[0.01, 0.02]", "tune.seeds=1", "train.local_steps=35", hindrance)
    outcomes = run_made_up(sweep, lambda point: fate([2, 1 - point["optimizer.lr"]]))
    complete_in_order(sweep, outcomes, tmp_path)

    print_report(write_report(sweep, outcomes, place=str(tmp_path), folder=tmp_path), stream=(stream := io.StringIO()))
    command = f"ray-gossip train --run-dir {tmp_path}/trial-002 --resume{overrides} train.local_steps=70\n"
    assert f"train on  {command}" in stream.getvalue()
