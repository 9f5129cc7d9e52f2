"""What a sweep that was interrupted knows of its trials; and what a trial that failed teaches."""

import itertools
import json

import pytest

from ray_gossip.errors import ConfigError
from ray_gossip.tuning.metrics import HOPELESS
from ray_gossip.tuning.search import scheduler, searcher
from ray_gossip.tuning.session import check_saved_state
from tests.unit.test_tuning import ATrial, a_sweep, result


def write_results(place, name, *results):
    """Writes results like Tune's logger, with a truncated last line as after a killed driver."""
    (place / name).mkdir()
    lines = [json.dumps(each) for each in results]
    (place / name / "result.json").write_text("\n".join([*lines, lines[-1][:20]]))


@pytest.mark.parametrize("name", ["asha", "median"])
def test_a_resumed_scheduler_keeps_good_trials_and_compares_new_ones_with_them(name, tmp_path):
    sweep = a_sweep("space.seed.choice=[0]", f"tune.scheduler={name}", "tune.grace_steps=50")
    far, near = [result(50, 0.5), result(140, 0.9)], [result(50, 0.6)]
    write_results(tmp_path, "far", *far)
    write_results(tmp_path, "near", *near)
    write_results(tmp_path, "done", result(50, 0.6), result(400, 0.95, merged=0.95))
    rule = scheduler(sweep, max_steps=400, num_at_once=4, place=str(tmp_path))
    trials = [ATrial(each) for each in ("done", "far", "near", "new")]
    for trial in trials:
        rule.on_trial_add(None, trial)
    _, first, second, new = trials
    assert rule.on_trial_result(None, first, far[-1]) == "CONTINUE"
    assert rule.on_trial_result(None, second, near[-1]) == "CONTINUE"
    assert rule.on_trial_result(None, new, result(50, 0.1)) == "STOP"


@pytest.mark.parametrize("name", ["asha", "median"])
def test_a_loop_is_not_stopped_before_it_reports_its_objective(name):
    words = ("train.loop=tests.swarm.plain_loop.train:main", "tune.objectives=max:accuracy", "tune.grace_steps=500")
    sweep = a_sweep("space.seed.choice=[0]", f"tune.scheduler={name}", *words)
    rule = scheduler(sweep, max_steps=10**9, num_at_once=4, place="nowhere")
    small, *large = (ATrial(each) for each in "abcd")
    for trial in (small, *large):
        rule.on_trial_add(None, trial)
    for trial, step in itertools.product(large, (500, 800)):
        assert rule.on_trial_result(None, trial, {"local_step": step, "accuracy": 0.5}) == "CONTINUE"
    assert rule.on_trial_result(None, small, {"local_step": 500, "loss": 1.0}) == "CONTINUE"
    assert rule.on_trial_result(None, small, {"local_step": 780, "accuracy": 0.1}) == "STOP"


def test_the_median_rule_replays_trials_that_it_would_now_stop(tmp_path):
    """Tune restores the latest trial first, so an early bad trial is compared with all the others."""
    sweep = a_sweep("space.seed.choice=[0]", "tune.scheduler=median", "tune.grace_steps=50")
    rule = scheduler(sweep, max_steps=400, num_at_once=1, place=str(tmp_path))
    for number, accuracy in enumerate((0.9, 0.8, 0.7, 0.6, 0.1)):
        write_results(tmp_path, str(number), *(result(step, accuracy) for step in (50, 100, 150, 200)))
        rule.on_trial_add(None, trial := ATrial(str(number)))
    rule.on_trial_add(None, trial)  # it failed and is retried
    assert rule.on_trial_result(None, trial, result(250, 0.95)) == "CONTINUE"


@pytest.mark.parametrize("is_hopeless", [True, False], ids=["by its values", "by an outage"])
def test_optuna_avoids_values_that_make_trials_fail(is_hopeless):
    sweep = a_sweep("tune.searcher=optuna", "tune.num_samples=40", "space.optimizer.lr.uniform=[0.01, 1]", "seed=1")
    search = searcher(sweep, [])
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


def test_a_truncated_state_file_is_reported_instead_of_restarting_the_sweep(tmp_path):
    check_saved_state(str(tmp_path))
    for name, text in (("2026-01-01", "{}"), ("2026-01-02", '{"trial_data": [')):
        (tmp_path / f"experiment_state-{name}.json").write_text(text)
    with pytest.raises(ConfigError, match=r"2026-01-02\.json .*2026-01-01"):
        check_saved_state(str(tmp_path))
    (tmp_path / "experiment_state-2026-01-02.json").unlink()
    check_saved_state(str(tmp_path))
