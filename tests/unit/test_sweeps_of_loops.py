"""Sweeps of a user's loop, and runs inside the user's own Tuner."""

import math
from collections import Counter
from types import SimpleNamespace

import pytest
from ray import tune
from ray.tune.execution.tune_controller import TuneController

from ray_gossip.config import parse
from ray_gossip.errors import ConfigError
from ray_gossip.records import Reported
from ray_gossip.tuning.metrics import Scores
from ray_gossip.tuning.outcome import rank
from ray_gossip.tuning.search import scheduler, searcher
from ray_gossip.tuning.trial import WithinTrial
from tests.unit.telemetry_records import a_swarm, fold
from tests.unit.test_tuning import ATrial, a_sweep, an_outcome


def reported_metrics(peer_index, step, **metrics):
    return Reported(peer_index=peer_index, wall_time=float(step), local_step=step, metrics=metrics)


def test_reported_metrics_keep_their_names_unless_these_are_taken():
    state = a_swarm(2)
    scores = Scores(state, target_accuracy=None)
    fold(state, [reported_metrics(0, 20, accuracy=0.5, train_loss=1.0, bytes_sent=-1.0, done=1.0)])
    assert scores.evaluated_step() == 0
    fold(state, [reported_metrics(1, 10, accuracy=0.7, train_loss=2.0, done=1.0)])
    assert scores.evaluated_step() == 10
    metrics = scores.metrics(local_step=10)
    assert metrics["accuracy"] == pytest.approx(0.6)
    assert metrics["train_loss"] == pytest.approx(1.5)  # a loop has no built-in value
    assert metrics["bytes_sent"] == 0  # the built-in value wins
    assert "done" not in metrics
    assert metrics["reported/done"] == 1.0


@pytest.mark.parametrize(
    ("bundles", "fits"),
    [
        (None, False),
        ([{}], False),
        ([{}, *[{"CPU": 0.25}] * 4], True),
        ([{"CPU": 0.25}] * 4, None),  # the trial itself is in the first
        ([{"CPU": 1.0}], None),
        ([{}, *[{"CPU": 0.25}] * 3], None),
        ([{"CPU": 1.0}, *[{"CPU": 0.25}] * 4], None),
    ],
)
def test_the_bundles_of_a_trial_are_used_or_rejected(bundles, fits, tmp_path, monkeypatch):
    asked = tune.PlacementGroupFactory(bundles if bundles and any(bundles) else [{"CPU": 1.0}])
    group = None if bundles is None else SimpleNamespace(bundle_specs=asked.bundles if any(bundles) else bundles)
    filesystem = SimpleNamespace(type_name="local")
    storage = SimpleNamespace(storage_filesystem=filesystem, trial_fs_path=str(tmp_path))
    context = SimpleNamespace(get_storage=lambda: storage, get_trial_resources=lambda: asked)
    monkeypatch.setattr("ray_gossip.tuning.trial.get_current_placement_group", lambda: group)
    monkeypatch.setattr("ray.tune.get_context", lambda: context)
    monkeypatch.setattr("ray_gossip.tuning.trial._runs", Counter())
    (tmp_path / "run-2").mkdir()
    (tmp_path / "run-2" / "events.jsonl").touch()  # of an attempt that failed
    trial, second, other = (WithinTrial(trial_id) for trial_id in ("one", "one", "other"))
    assert (tmp_path / "run-2" / "attempt-1" / "events.jsonl").exists()
    assert (trial.run_dir, second.run_dir, other.run_dir) == (tmp_path, tmp_path / "run-2", tmp_path)
    swarm = parse({"swarm": {"num_peers": 4, "cpus_per_peer": 0.25}}).swarm
    if fits is None:
        with pytest.raises(ConfigError, match=r"tune\.with_resources\(trial, .*0\.25\}\] \* 4"):
            trial.group(swarm)
    else:
        assert trial.group(swarm) is (group if fits else None)


def test_an_objective_that_was_never_reported_fails_the_trial_at_its_end():
    state = a_swarm(1)
    scores = Scores(state, target_accuracy=None, objectives=["max:acuracy"])
    fold(state, [reported_metrics(0, 10, accuracy=0.5)])
    scores.metrics(local_step=10)  # it may still be reported
    summary = {"merged_accuracy": None, "merged_loss": None, "consensus_distance": 0.0}
    with pytest.raises(ConfigError, match=r"max:acuracy .*did you mean accuracy\?"):
        scores.metrics(local_step=10, summary=summary)


def test_a_reported_objective_is_ranked_in_its_direction():
    outcomes = [an_outcome(name, "finished", math.nan) for name in ("one", "two", "three")]
    for outcome, value in zip(outcomes, (0.3, 0.1, math.nan), strict=True):
        outcome.metrics["a"] = value
    assert [outcome.name for outcome in rank(outcomes, "max:a")] == ["one", "two", "three"]
    assert [outcome.name for outcome in rank(outcomes, "min:a")] == ["two", "one", "three"]


def test_asha_stops_a_loop_by_its_reported_metric():
    words = ("train.loop=mine:train_loop", "tune.objectives=min:a", "tune.scheduler=asha", "tune.grace_steps=50")
    sweep = a_sweep("space.seed.choice=[0]", *words)
    asha = scheduler(sweep, max_steps=1_000_000_000, num_at_once=2, place="nowhere")
    good, bad = ATrial("good"), ATrial("bad")
    for trial, value, decision in ((good, 0.1, "CONTINUE"), (bad, 0.9, "STOP")):
        asha.on_trial_add(None, trial)
        assert asha.on_trial_result(None, trial, {"local_step": 60, "a": value}) == decision
    seen = SimpleNamespace(_metric=None, _scheduler_alg=asha, _search_alg=searcher(sweep, []))
    before = Scores(a_swarm(2), target_accuracy=None).metrics(local_step=0)
    TuneController._validate_result_metrics(seen, before)  # Tune must accept a result before the first report
