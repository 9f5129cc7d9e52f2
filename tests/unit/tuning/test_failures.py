"""A sweep ends early only if an error is that of all its values."""

import pytest

from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.metrics import ERROR_TEXT, HOPELESS
from ray_gossip.tuning.search import Points
from ray_gossip.tuning.trial import metrics_of_earlier_attempts

GRID = ("space.optimizer.lr.grid=[0.01, 0.02, 0.03]", "space.data.batch_size.grid=[8, 16, 32]", "tune.seeds=1")


def run_until_finished(sweep, error_of):
    searcher, points = Points(sweep, sweep.sample_points()[0]), []
    while (point := searcher.suggest(name := str(len(points)))) != "FINISHED":
        points.append(point)
        if error := error_of(point):
            searcher.on_trial_result(name, {HOPELESS: 1, ERROR_TEXT: error, "local_step": 0})
        searcher.on_trial_complete(name, {"finished": 1, "merged_accuracy": 0.5}, error=bool(error))
    return points


def test_sweep_ends_once_each_value_has_failed_alike():
    points = run_until_finished(sweeps.load(None, GRID), lambda point: "the model is broken")
    assert len(points) == 3
    assert {point["data.batch_size"] for point in points} == {8, 16, 32}


@pytest.mark.parametrize("searcher", ["random", "optuna"])
def test_two_values_stand_for_a_range(searcher):
    sweep = sweeps.load(None, ["space.optimizer.lr.uniform=[0.01, 0.1]", f"tune.searcher={searcher}"])
    assert len(run_until_finished(sweep, lambda point: "the model is broken")) == 2


@pytest.mark.parametrize(
    "error_of", [lambda point: "no memory" * (point["optimizer.lr"] < 0.03), lambda point: f"{point} is broken"]
)
def test_sweep_goes_on_if_an_error_depends_on_a_value(error_of):
    assert len(run_until_finished(sweeps.load(None, GRID), error_of)) == 9


@pytest.mark.parametrize(("saved_at", "elapsed_s"), [(990, 30), (1007.5, 37), (90_000, 30)])
def test_resumed_trial_counts_the_seconds_until_its_checkpoint(saved_at, elapsed_s):
    results = [{"local_step": 10, "elapsed_s": 30.0, "timestamp": 1000}]
    assert metrics_of_earlier_attempts(results, None, saved_at)["elapsed_s"] == elapsed_s
