"""The metrics, searchers, schedulers and reports of a sweep, without running a trial."""

import itertools
import json
import math
from collections import Counter
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
from ray import tune
from ray.tune.execution.tune_controller import TuneController

from ray_gossip.config.schema import parse
from ray_gossip.driver.resources import num_swarms_that_fit
from ray_gossip.errors import ConfigError, UserError
from ray_gossip.events.records import Reported
from ray_gossip.telemetry.state.swarm_state import SwarmState
from ray_gossip.tuning import plots
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.importance import hyperparameter_importance
from ray_gossip.tuning.measurements import latest_step_measured_by_all
from ray_gossip.tuning.metrics import HOPELESS, Scores, comparable_objective_value
from ray_gossip.tuning.outcome import Outcome, pareto_front, rank_conditions, rank_trials
from ray_gossip.tuning.results import build_outcome
from ray_gossip.tuning.search import Points, build_scheduler
from ray_gossip.tuning.stored import TrialRecord
from ray_gossip.tuning.trial import WithinTrial
from tests.unit.telemetry_records import a_config, a_swarm, evaluation, fold, lost, report, reported, started


def a_sweep(*words):
    return sweeps.load(None, ["train.eval_every=50", "train.local_steps=400", "tune.seeds=1", *words])


class ATrial:
    """The parts of a Tune trial that a scheduler uses. The trial named `all` is a baseline."""

    def __init__(self, name):
        self.trial_id = self.experiment_tag = name
        self.config = {"baseline": "all" if name == "all" else "none"}
        self.status = "RUNNING"
        self.evaluated_params = {}
        self.latest_checkpoint_result = None
        self.run_metadata = SimpleNamespace(
            checkpoint_manager=SimpleNamespace(checkpoint_config=SimpleNamespace(num_to_keep=None))
        )

    def is_finished(self):
        return self.status == "TERMINATED"

    def __str__(self):
        return self.trial_id


def result(step, accuracy, *, merged=math.nan):
    return {"local_step": step, "peer_accuracy": accuracy, "merged_accuracy": merged}


def an_outcome(name, end, accuracy, megabytes=1.0, *, lr=0.1):
    steps = [50, 100] if end == "stopped_early" else [50, 100, 400]
    history = [
        {
            "local_step": step,
            "peer_accuracy": accuracy * step / steps[-1],
            "bytes_sent": megabytes * 1e6 * step / steps[-1],
            "train_s": step / 10,
            "merged_accuracy": accuracy if step == 400 else math.nan,
            "finished": int(end == "finished" and step == 400),
            "share_done": step / 400,
        }
        for step in steps
    ]
    return Outcome(name, {"optimizer.lr": lr}, end, history[-1], history, cause="", num_failures=0)


class TestRanking:
    def test_unfinished_trial_is_ranked_by_peer_accuracy(self):
        stopped = {"merged_accuracy": math.nan, "peer_accuracy": 0.4, "bytes_to_target": math.nan}
        assert comparable_objective_value("merged_accuracy", stopped) == 0.4
        assert comparable_objective_value("merged_accuracy", {**stopped, "finished": 1}) == -math.inf
        assert comparable_objective_value("bytes_to_target", stopped) == math.inf

    def test_finished_trials_rank_above_stopped_and_failed_trials(self):
        trials = [("stopped_early", 0.99), ("finished", 0.95), ("finished", 0.8), ("finished", 0.9), ("failed", 0.95)]
        outcomes = [an_outcome(number, end, accuracy) for number, (end, accuracy) in enumerate(trials)]
        outcomes[1].metrics["merged_accuracy"] = math.nan
        assert [each.name for each in rank_trials(outcomes, "merged_accuracy")] == [3, 2, 1, 0, 4]

    def test_ranking_extrapolates_cost_of_unfinished_trials(self):
        begun, far = an_outcome("begun", "unfinished", 0.2), an_outcome("far", "unfinished", 0.8)
        begun.metrics.update(share_done=0.1, bytes_sent=5e6, train_s=5.0)
        far.metrics.update(share_done=0.9, bytes_sent=25e6, train_s=30.0)
        for objective in ("bytes_sent", "train_s"):
            assert [each.name for each in rank_trials([begun, far], objective)] == ["far", "begun"]

    def test_pareto_front_contains_only_undominated_finished_trials(self):
        trials = [("accurate", 0.95, 10), ("thrifty", 0.90, 1), ("beaten", 0.90, 5), ("as thrifty", 0.90, 1)]
        outcomes = [an_outcome(name, "finished", accuracy, size) for name, accuracy, size in trials]
        outcomes += [
            an_outcome("stopped", "stopped_early", 0.99, 0.5),
            an_outcome("unmerged", "finished", math.nan, 0.5),
        ]
        front = pareto_front(outcomes, ["merged_accuracy", "bytes_sent"])
        assert [each.name for each in front] == ["accurate", "thrifty", "as thrifty"]

    def test_importance_identifies_influential_hyperparameter(self):
        sweep = a_sweep("space.optimizer.lr.uniform=[0.01, 0.2]", "space.seed.choice=[0, 1]")
        outcomes = [an_outcome(f"{i}", "finished", 0.5 + i / 40) for i in range(1, 17)]
        for i, outcome in enumerate(outcomes, 1):
            outcome.point.update({"optimizer.lr": i / 100, "seed": i % 2})
        assert hyperparameter_importance(sweep, outcomes)["optimizer.lr"] > 0.8
        assert hyperparameter_importance(sweep, outcomes[:3]) == {}

    @pytest.mark.thorough
    def test_sweep_plots_are_drawn_from_partial_results(self):
        sweep = a_sweep("space.optimizer.lr.loguniform=[0.01, 0.2]")
        some = [an_outcome("best", "finished", 0.9), an_outcome("stopped", "stopped_early", 0.4, lr=0.02)]
        assert plots.draw_plots(sweep, rank_conditions(sweep, some)).keys() > {"parallel.png", "ranking.png"}
        assert plots.draw_plots(sweep, []) == {}
        begun = Outcome("begun", {"optimizer.lr": 0.1}, "unfinished", {"local_step": 0}, [], cause="", num_failures=0)
        plots.draw_plots(sweep, rank_conditions(sweep, [begun]))  # without a warning


def a_trial(point):
    """Returns a finished trial as it is read from JSON."""
    return TrialRecord("trial-001", "id", json.loads(json.dumps(point)), "TERMINATED", last_result={"finished": 1})


class TestStoredTrials:
    @pytest.mark.thorough
    @pytest.mark.parametrize("values", ["betas.grid=[[0.9, 0.98], [0.9, 0.999]]", "grid=[{eps: 1e-8}, {eps: 1e-7}]"])
    def test_importance_and_plots_handle_list_and_dict_valued_hyperparameters(self, values):
        sweep = a_sweep("optimizer.name=Adam", f"space.optimizer.args.{values}", "space.seed.grid=[1, 2, 3, 4]")
        outcomes = [build_outcome(a_trial(point), []) for point in sweep.sample_points()[0]]
        for number, outcome in enumerate(outcomes):
            outcome.metrics.update(an_outcome("", "finished", 0.5 + number / 20).metrics)
        assert hyperparameter_importance(sweep, outcomes).keys() == sweep.space.keys() - {"seed"}
        assert "effects.png" in plots.draw_plots(sweep, rank_conditions(sweep, outcomes))


class TestEarlyStopping:
    @pytest.mark.parametrize("other", [{"emulate.mbit_per_s": 10}, {"variant": "pairs"}, {}])
    def test_trial_is_compared_only_within_its_condition_and_variant(self, other):
        words = ("space.emulate.mbit_per_s.grid=[10, 100]", "tune.variants={gossip: {}, pairs: {gossip.group_size: 2}}")
        asha = build_scheduler(a_sweep(*words, "tune.scheduler=asha"), max_steps=400, num_at_once=4, place="nowhere")
        good, bad = ATrial("good"), ATrial("bad")
        good.config = {"emulate.mbit_per_s": 100, "variant": "gossip"}
        bad.config = good.config | other
        for trial in (good, bad):
            asha.on_trial_add(None, trial)
        asha.on_trial_result(None, good, result(50, 0.9))
        assert asha.on_trial_result(None, bad, result(50, 0.2)) == ("CONTINUE" if other else "STOP")

    def test_asha_stops_bad_trials_but_not_baselines_or_unevaluated_trials(self):
        sweep = a_sweep("space.seed.choice=[0]", "tune.baselines=all", "tune.scheduler=asha")
        asha = build_scheduler(sweep, max_steps=400, num_at_once=4, place="nowhere")
        good, bad, baseline = (ATrial(name) for name in ("good", "bad", "all"))
        for trial in (good, bad, baseline):
            asha.on_trial_add(None, trial)
        assert asha.on_trial_result(None, good, result(50, 0.9)) == "CONTINUE"
        assert asha.on_trial_result(None, bad, result(0, math.nan)) == "CONTINUE"
        assert asha.on_trial_result(None, baseline, result(50, 0.1)) == "CONTINUE"
        assert asha.on_trial_result(None, bad, result(50, 0.2)) == "STOP"
        asha.on_trial_complete(None, baseline, result(400, 0.99, merged=0.99))

    @pytest.mark.parametrize("name", ["asha", "median"])
    @pytest.mark.parametrize("lost", [math.inf, math.nan])
    def test_scheduler_still_stops_bad_trials_after_one_trial_diverges(self, name, lost):
        words = ("tune.objectives=merged_loss", f"tune.scheduler={name}", "tune.grace_steps=50")
        rule = build_scheduler(a_sweep("space.seed.choice=[0]", *words), max_steps=400, num_at_once=9, place="nowhere")
        controller = SimpleNamespace(get_live_trials=lambda: [SimpleNamespace(status="PENDING")])
        decisions = []
        for number, loss in enumerate((0.1, lost, 0.2, 0.3, 5.0, 1e30)):
            trial = ATrial(str(number))
            rule.on_trial_add(controller, trial)
            unknown = result(0, math.nan) | {"peer_loss": math.nan}
            assert rule.on_trial_result(controller, trial, unknown) == "CONTINUE"
            decisions.append(rule.on_trial_result(controller, trial, result(50, 0.5) | {"peer_loss": loss}))
        assert [decisions[0], *decisions[-2:]] == ["CONTINUE", "STOP", "STOP"]


class TestPopulationBasedTraining:
    words = (
        "tune.scheduler=pbt",
        "tune.perturb_steps=50",
        "tune.num_samples=3",
        "space.optimizer.lr.uniform=[0.09, 0.1]",
        "space.gossip.group_size.choice=[2, 4]",
        "space.gossip.min_group_size.choice=[2, 4]",
        "space.gossip.steps.randint=[1, 3]",
    )

    def test_pbt_perturbations_stay_in_space_and_form_valid_configs(self):
        sweep, ahead = a_sweep(*self.words), ATrial("ahead")
        population = build_scheduler(sweep, max_steps=400, num_at_once=3, place="nowhere")
        groups = {"gossip.group_size": 4, "gossip.min_group_size": 4}
        ahead.config = {"optimizer.lr": 0.1, "gossip.steps": 3, **groups}
        found = [population._get_new_config(ATrial("behind"), ahead)[0] for _ in range(100)]
        assert len({str(point) for point in found}) > 10
        for point in found:
            sweep.config(point)
            assert 0.09 <= point["optimizer.lr"] <= 0.1
            assert point["gossip.steps"] in (1, 2, 3)

    def test_pbt_is_refused_if_ray_would_not_call_our_perturbation(self, monkeypatch):
        monkeypatch.delattr("ray.tune.schedulers.PopulationBasedTraining._get_new_config")
        with pytest.raises(UserError, match=r"_get_new_config.*pip install 'ray=="):
            build_scheduler(a_sweep(*self.words), max_steps=400, num_at_once=3, place="nowhere")

    def begun(self, trial, *, num_at_once):
        """Returns the decision function of a population in which this trial runs and another is paused."""
        sweep = a_sweep(*self.words, "tune.baselines=all")
        population = build_scheduler(sweep, max_steps=400, num_at_once=num_at_once, place="nowhere")
        trials = [trial, ATrial("waiting")]
        controller = SimpleNamespace(search_alg=None, get_trials=lambda: trials, get_live_trials=lambda: trials)
        for each in trials:
            population.on_trial_add(controller, each)
        trials[1].status = "PAUSED"
        return partial(population.on_trial_result, controller, trial)

    @pytest.mark.parametrize(("num_at_once", "decision"), [(1, "PAUSE"), (2, "CONTINUE")])
    def test_pbt_pauses_trials_only_when_population_does_not_fit(self, num_at_once, decision):
        decide = self.begun(ATrial("running"), num_at_once=num_at_once)
        assert decide(result(0, math.nan)) == "CONTINUE"
        assert decide(result(50, 0.5)) == decision
        assert self.begun(ATrial("all"), num_at_once=num_at_once)(result(100, 0.1)) == "CONTINUE", "a baseline"

    def test_pbt_perturbation_interval_counts_from_checkpoint_after_restart(self):
        trial = ATrial("again")
        trial.latest_checkpoint_result = SimpleNamespace(metrics=result(100, 0.5))
        decide = self.begun(trial, num_at_once=1)
        assert decide(result(100, 0.5)) == "CONTINUE"
        assert decide(result(150, 0.5)) == "PAUSE"


class TestSearcher:
    def test_searcher_suggests_points_in_order_then_finishes(self):
        sweep = a_sweep("space.seed.grid=[3, 1, 2]")
        points = Points(sweep, sweep.sample_points()[0])
        assert [points.suggest(name) for name in "abc"] == [{"seed": 3}, {"seed": 1}, {"seed": 2}]
        for name in "abc":
            points.on_trial_complete(name, {"finished": 1})
        assert points.suggest("d") == "FINISHED"

    def test_optuna_suggests_baselines_first_then_only_valid_configs(self):
        sweep = a_sweep(
            "space.gossip.group_size.choice=[2, 4]",
            "space.gossip.min_group_size.choice=[2, 3, 4]",
            "tune.searcher=optuna",
            "tune.baselines=hivemind",
            "tune.num_samples=13",
        )
        points = Points(sweep, sweep.sample_points()[0])
        assert points.suggest("first")["baseline"] == "hivemind"
        points.on_trial_complete("first", result(400, 0.9, merged=0.9))
        for number in range(2):  # the minimum is idle
            point = points.suggest(f"trial {number}")
            assert point["baseline"] == "none"
            sweep.config(point)
            points.on_trial_complete(f"trial {number}", result(50, 0.5))
        assert points.suggest("last") == "FINISHED"


@pytest.mark.parametrize(
    ("peers", "placement", "nodes", "fit"),
    [
        (3, "PACK", [8, 8], 5),
        (2, "STRICT_SPREAD", [8, 1], 1),
        (2, "STRICT_SPREAD", [8, 3, 3], 6),
        (4, "STRICT_SPREAD", [8, 8], 0),
    ],
)
def test_concurrent_trial_count_is_limited_by_cluster_resources(peers, placement, nodes, fit):
    asked = {"num_peers": peers, "placement": placement, "cpus_per_peer": 1, "gpus_per_peer": 1}
    swarm = a_config().swarm.model_copy(update=asked)
    assert num_swarms_that_fit(swarm, [{"CPU": 64.0, "GPU": float(gpus)} for gpus in nodes]) == fit


def test_trial_history_keeps_first_and_last_result_per_evaluation():
    results = [
        {"local_step": 50 * (number // 100), "bytes_sent": number, "iterations_since_restore": 1 + number}
        for number in range(1000)
    ]
    found = build_outcome(a_trial({}), results)
    assert [each["bytes_sent"] for each in found.history[:5]] == [0, 99, 100, 199, 200]
    assert found.metrics == found.history[-1] == {"local_step": 450, "bytes_sent": 999}


def within_trial(folder, monkeypatch):
    storage = SimpleNamespace(storage_filesystem=SimpleNamespace(type_name="local"), trial_fs_path=str(folder))
    monkeypatch.setattr("ray.tune.get_context", lambda: SimpleNamespace(get_storage=lambda: storage))
    return WithinTrial(folder.name)


def test_tune_keeps_receiving_results_after_peer_is_replaced_or_lost(tmp_path, monkeypatch):
    state, trial, results = a_swarm(2), within_trial(tmp_path, monkeypatch), []
    monkeypatch.setattr("ray.tune.report", lambda _: results.append(1))
    for peer in (0, 1):  # records arrive in batches
        for step in (50, 100, 150):
            fold(state, [evaluation(peer, step, 0.5)])
            trial.report_if_new_metrics(state)
            trial.report_if_new_metrics(state)
    assert len(results) == 3
    fold(state, [started(1), evaluation(0, 200, 0.5)])  # peer 1 is replaced
    trial.report_if_new_metrics(state)
    assert len(results) == 3
    fold(state, [evaluation(1, 200, 0.5)])
    trial.report_if_new_metrics(state)
    assert len(results) == 4
    fold(state, [*(evaluation(0, step, 0.5) for step in (250, 300, 350)), lost(1)])  # the slower one
    for _ in range(5):
        trial.report_if_new_metrics(state)
    assert len(results) == 5, "one result, not one for each delayed measurement"


def test_nan_metric_is_still_reported_to_tune(tmp_path, monkeypatch):
    """Tune aborts the whole sweep at a result that lacks its metric."""
    state, results = SwarmState(peers=range(2), total_steps=None), []
    monkeypatch.setattr("ray.tune.report", results.append)
    fold(state, [started(0), started(1), reported(0, 10, 0.5), reported(1, 10, math.nan)])
    within_trial(tmp_path, monkeypatch).report_if_new_metrics(state)
    (metrics,) = results
    assert math.isnan(metrics["accuracy"])
    assert "peer_loss" not in metrics


def write_results(place, name, *results):
    """Writes results like Tune's logger, with a truncated last line as after a killed driver."""
    (place / name).mkdir()
    lines = [json.dumps(each) for each in results]
    (place / name / "result.json").write_text("\n".join([*lines, lines[-1][:20]]))


@pytest.mark.parametrize("name", ["asha", "median"])
def test_resumed_scheduler_compares_new_trials_with_earlier_results(name, tmp_path):
    sweep = a_sweep("space.seed.choice=[0]", f"tune.scheduler={name}", "tune.grace_steps=50")
    far, near = [result(50, 0.5), result(140, 0.9)], [result(50, 0.6)]
    write_results(tmp_path, "far", *far)
    write_results(tmp_path, "near", *near)
    write_results(tmp_path, "done", result(50, 0.6), result(400, 0.95, merged=0.95))
    rule = build_scheduler(sweep, max_steps=400, num_at_once=4, place=str(tmp_path))
    trials = [ATrial(each) for each in ("done", "far", "near", "new")]
    for trial in trials:
        rule.on_trial_add(None, trial)
    _, first, second, new = trials
    assert rule.on_trial_result(None, first, far[-1]) == "CONTINUE"
    assert rule.on_trial_result(None, second, near[-1]) == "CONTINUE"
    assert rule.on_trial_result(None, new, result(50, 0.1)) == "STOP"


@pytest.mark.parametrize("name", ["asha", "median"])
def test_custom_loop_trial_is_not_stopped_before_reporting_objective(name):
    words = ("train.loop=examples.single_process:main", "tune.objectives=max:accuracy", "tune.grace_steps=500")
    sweep = a_sweep("space.seed.choice=[0]", f"tune.scheduler={name}", *words)
    rule = build_scheduler(sweep, max_steps=10**9, num_at_once=4, place="nowhere")
    small, *large = (ATrial(each) for each in "abcd")
    for trial in (small, *large):
        rule.on_trial_add(None, trial)
    for trial, step in itertools.product(large, (500, 800)):
        assert rule.on_trial_result(None, trial, {"local_step": step, "accuracy": 0.5}) == "CONTINUE"
    assert rule.on_trial_result(None, small, {"local_step": 500, "loss": 1.0}) == "CONTINUE"
    assert rule.on_trial_result(None, small, {"local_step": 780, "accuracy": 0.1}) == "STOP"


def test_resumed_median_scheduler_does_not_stop_retried_trial(tmp_path):
    """The replay of its stored results compares a bad trial with all the others."""
    sweep = a_sweep("space.seed.choice=[0]", "tune.scheduler=median", "tune.grace_steps=50")
    rule = build_scheduler(sweep, max_steps=400, num_at_once=1, place=str(tmp_path))
    for number, accuracy in enumerate((0.9, 0.8, 0.7, 0.6, 0.1)):
        write_results(tmp_path, str(number), *(result(step, accuracy) for step in (50, 100, 150, 200)))
        rule.on_trial_add(None, trial := ATrial(str(number)))
    rule.on_trial_add(None, trial)  # it failed and is retried
    assert rule.on_trial_result(None, trial, result(250, 0.95)) == "CONTINUE"


@pytest.mark.parametrize("is_hopeless", [True, False], ids=["by its values", "by an outage"])
def test_optuna_avoids_values_that_cause_trial_failures(is_hopeless):
    sweep = a_sweep("tune.searcher=optuna", "tune.num_samples=40", "space.optimizer.lr.uniform=[0.01, 1]", "seed=1")
    search = Points(sweep, [])
    points = []
    for number in range(40):
        point = search.suggest(str(number))
        points.append(point["optimizer.lr"])
        fails = points[-1] > 0.5
        if fails and is_hopeless:
            search.on_trial_result(str(number), {HOPELESS: 1})
        search.on_trial_complete(str(number), None if fails else result(400, 0.9, merged=0.9), error=fails)
    num_tried_again = sum(each > 0.5 for each in points[20:])
    assert num_tried_again <= 4 if is_hopeless else num_tried_again > 4, points


def reported_metrics(peer_index, step, **metrics):
    return Reported(peer_index=peer_index, wall_time=float(step), local_step=step, metrics=metrics)


def test_reported_metrics_are_renamed_only_if_name_is_reserved():
    state = a_swarm(2)
    scores = Scores(state)
    fold(state, [reported_metrics(0, 20, accuracy=0.5, train_loss=1.0, bytes_sent=-1.0, done=1.0)])
    assert latest_step_measured_by_all(state) == 0
    fold(state, [reported_metrics(1, 10, accuracy=0.7, train_loss=2.0, done=1.0)])
    assert latest_step_measured_by_all(state) == 10
    metrics = scores.compute_trial_metrics(local_step=10)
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
def test_trial_placement_group_is_used_only_if_bundles_match_swarm(bundles, fits, tmp_path, monkeypatch):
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
            trial.placement_group(swarm)
    else:
        assert trial.placement_group(swarm) is (group if fits else None)


@pytest.mark.parametrize("share", [0.4, 0.5], ids=["as asked", "rounded up"])
def test_trial_may_reserve_a_share_of_a_gpu_as_asked_or_rounded_up(share, tmp_path, monkeypatch):
    asked = tune.PlacementGroupFactory([{}, {"CPU": 1.0, "GPU": share}])
    group = SimpleNamespace(bundle_specs=asked.bundles)
    storage = SimpleNamespace(storage_filesystem=SimpleNamespace(type_name="local"), trial_fs_path=str(tmp_path))
    context = SimpleNamespace(get_storage=lambda: storage, get_trial_resources=lambda: asked)
    monkeypatch.setattr("ray_gossip.tuning.trial.get_current_placement_group", lambda: group)
    monkeypatch.setattr("ray.tune.get_context", lambda: context)
    monkeypatch.setattr("ray_gossip.tuning.trial._runs", Counter())
    swarm = parse({"swarm": {"num_peers": 1, "cpus_per_peer": 1, "gpus_per_peer": 0.4}}).swarm
    assert WithinTrial("one").placement_group(swarm) is group


def test_never_reported_objective_raises_at_end_of_trial():
    state = a_swarm(1)
    scores = Scores(state, a_sweep("train.loop=a:b", "tune.objectives=max:acuracy", "tune.baselines=all").settings)
    fold(state, [reported_metrics(0, 10, accuracy=0.5)])
    scores.compute_trial_metrics(local_step=10)  # it may still be reported
    summary = {"merged_accuracy": None, "merged_loss": None, "consensus_distance": 0.0}
    with pytest.raises(ConfigError, match=r"max:acuracy .*did you mean accuracy\?"):
        scores.compute_trial_metrics(local_step=10, summary=summary)


def test_ranking_respects_min_or_max_direction_of_objective():
    outcomes = [an_outcome(name, "finished", math.nan) for name in ("one", "two", "three")]
    for outcome, value in zip(outcomes, (0.3, 0.1, math.nan), strict=True):
        outcome.metrics["a"] = value
    assert [outcome.name for outcome in rank_trials(outcomes, "max:a")] == ["one", "two", "three"]
    assert [outcome.name for outcome in rank_trials(outcomes, "min:a")] == ["two", "one", "three"]


def test_asha_stops_custom_loop_trial_by_reported_metric():
    words = ("train.loop=mine:train_loop", "tune.objectives=min:a", "tune.scheduler=asha", "tune.grace_steps=50")
    sweep = a_sweep("space.seed.choice=[0]", *words)
    asha = build_scheduler(sweep, max_steps=1_000_000_000, num_at_once=2, place="nowhere")
    good, bad = ATrial("good"), ATrial("bad")
    for trial, value, decision in ((good, 0.1, "CONTINUE"), (bad, 0.9, "STOP")):
        asha.on_trial_add(None, trial)
        assert asha.on_trial_result(None, trial, {"local_step": 60, "a": value}) == decision
    seen = SimpleNamespace(_metric=None, _scheduler_alg=asha, _search_alg=SimpleNamespace(metric=None))
    before = Scores(a_swarm(2)).compute_trial_metrics(local_step=0)
    TuneController._validate_result_metrics(seen, before)  # Tune must accept a result before the first report


def test_trial_metrics_say_what_its_rounds_did():
    state = SwarmState(peers=range(2), total_steps=100)
    rounds = [{"rescale_factor": 1.3}, {}, {}, {}, {"outcome": "alone"}]
    for number, fields in enumerate(rounds):
        for peer in range(2):
            state.apply_record(replace(report(peer, number), **fields))
    metrics = Scores(state).compute_trial_metrics(local_step=0)
    found = [metrics[f"rounds_{name}"] for name in ("per_peer", "missed_share", "rescaled_share")]
    assert found == pytest.approx([4, 0.2, 0.25])
