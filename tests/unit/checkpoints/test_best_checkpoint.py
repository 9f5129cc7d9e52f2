"""Which checkpoints `checkpoint.best_by` keeps, and what it says if that is unclear."""

import io
import math

import pytest

from ray_gossip.api import launch as drivers
from ray_gossip.checkpoints.best import check_best_by_metric_is_measured, objective_with_usual_direction
from ray_gossip.config.schema import parse
from ray_gossip.errors import ConfigError
from ray_gossip.tuning import sweep as sweeps
from tests.unit.checkpoints.test_checkpoint_coordinator import Driver


def save_with(place, best_by, measurements):
    """Saves a checkpoint at 100, 200, ... after each measurement. Returns the steps that remain, and the notices."""
    driver, notices = Driver(place, keep=1, best_by=best_by), []
    for number, driver.measured in enumerate(measurements, start=1):
        notices += driver.saves(100 * number)
    return sorted(driver.steps()), notices


def test_misspelled_metric_keeps_all_checkpoints_and_lists_available_metrics_once(tmp_path):
    steps, (notice,) = save_with(tmp_path, "max:acuracy", [{"accuracy": each, "loss": 1} for each in (0.1, 0.9, 0.5)])
    assert steps == [100, 200, 300]
    assert "acuracy has not been reported so far, only accuracy, loss" in notice


def test_all_checkpoints_are_kept_if_metric_is_always_nan(tmp_path):
    steps, (notice,) = save_with(tmp_path, "min:loss", [{"loss": math.nan}] * 3)
    assert steps == [100, 200, 300]
    assert "loss is nan" in notice


def test_nan_metric_does_not_replace_best_checkpoint(tmp_path):
    assert save_with(tmp_path, "min:loss", [{"loss": each} for each in (3, 1, math.nan, math.nan)]) == ([200, 400], [])


def test_best_checkpoint_is_first_one_saved_after_rarely_reported_metric_is_best(tmp_path):
    steps, _ = save_with(tmp_path, "min:val", [{}, {}, *({"val": each} for each in (2, 2, 1, 1, 3, 3))])
    assert steps == [500, 800]


def test_maximizing_loss_warns_and_keeps_both_min_and_max_checkpoints(tmp_path):
    steps, (notice,) = save_with(tmp_path, "max:val_loss", [{"val_loss": each} for each in (9, 5, 1, 2, 3)])
    assert steps == [100, 300, 500]
    assert "did you mean min:val_loss?" in notice


@pytest.mark.parametrize(
    "objective", ["max:neg_loss", "max:glossary", "min:loss", "min:accuracy_error", "max:top1_acc"]
)
def test_objective_direction_is_kept_unless_metric_name_suggests_opposite(objective):
    assert objective_with_usual_direction(objective) == objective


def test_train_command_rejects_unknown_checkpoint_metric_before_start(tmp_path):
    config = parse({"checkpoint": {"best_by": "max:acuracy"}, "train": {"metrics": {"f1": "a:b"}}})
    with pytest.raises(ConfigError, match="no metric acuracy; name one of accuracy, loss, f1"):
        drivers.train(config, address=None, run_dir=tmp_path / "run", stream=io.StringIO())
    assert not (tmp_path / "run").exists()


def test_tune_command_rejects_unknown_checkpoint_metric_before_start(tmp_path):
    sweep = sweeps.load(None, ["checkpoint.best_by=min:los", "space.seed.grid=[1, 2]"])
    with pytest.raises(ConfigError, match="no metric los"):
        drivers.tune(sweep, address=None, place=str(tmp_path), resume=False, stream=io.StringIO())


def test_accuracy_is_rejected_as_checkpoint_metric_for_regression():
    with pytest.raises(ConfigError, match=r"name one of loss$"):
        check_best_by_metric_is_measured(parse({"checkpoint": {"best_by": "max:accuracy"}, "train": {"loss": "mse"}}))
