"""`train.epochs` in configs and sweeps."""

import pytest

from ray_gossip.config.loading import dump, load, replace_values
from ray_gossip.config.unused_settings import unused_setting_notices
from ray_gossip.errors import ConfigError
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.session import _max_local_steps
from ray_gossip.tuning.trial import scale_eval_interval


def test_epochs_and_local_steps_replace_each_other(tmp_path):
    (path := tmp_path / "config.yaml").write_text("train: {epochs: 3}")
    with_epochs = load(path)
    assert (with_epochs.train.epochs, with_epochs.train.local_steps) == (3, None)
    with_steps = load(path, ["train.local_steps=7"])
    assert (with_steps.train.epochs, with_steps.train.local_steps) == (None, 7)
    assert replace_values(with_steps, {"train.epochs": 3}) == with_epochs
    path.write_text(dump(with_epochs))
    assert load(path) == with_epochs


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["train.epochs=3", "train.local_steps=7"], "both set"),
        (["train.local_steps=null"], "neither epochs nor local_steps"),
        (["train.epochs=0"], "train.epochs"),
        (["train.epochs=0.5", "train.steps=7"], "both set"),
    ],
)
def test_invalid_epochs_or_local_steps_are_rejected(words, message):
    with pytest.raises(ConfigError, match=message):
        load(overrides=words)


def test_epochs_with_own_loop_are_reported_as_unused():
    (notice,) = unused_setting_notices(load(overrides=["train.epochs=3", "train.loop=mine:loop"]))
    assert "train.epochs is skipped" in notice


@pytest.mark.parametrize(("length", "is_compared"), [("train.epochs=10", False), ("train.local_steps=100", True)])
def test_trials_evaluate_after_equally_many_samples(length, is_compared):
    base = load(overrides=[length, "train.eval_every=24"])
    for values in ({}, {"data.batch_size": 8}, {"swarm.num_peers": 6}, {"train.accumulate": 2}):
        trial = scale_eval_interval(replace_values(base, values), base, is_compared=is_compared)
        assert trial.train.eval_every * trial.samples_per_swarm_step == 24 * base.samples_per_swarm_step


def test_sweep_measures_epochs_in_swarm_steps():
    words = ["space.optimizer.lr.choice=[0.1, 0.2]", "tune.scheduler=asha", "train.eval_every=50"]
    settings = sweeps.load(None, [*words, "train.epochs=80"]).settings
    assert (settings.num_swarm_steps, settings.grace_steps) == (896, 112)  # of 1,433 samples, in 4 batches of 32
    with pytest.raises(ConfigError, match=r"not below the 23 steps of train\.epochs=2"):
        sweeps.load(None, [*words, "train.epochs=2"])
    with pytest.raises(ConfigError, match=r"space\.train\.epochs=2 is below"):
        sweeps.load(None, [*words, "space.train.epochs.choice=[2, 80]"])


def test_sweep_compares_epochs_with_local_steps_under_scheduler():
    words = ["tune.scheduler=asha", "train.local_steps=1000", "train.eval_every=50"]
    sweep = sweeps.load(None, [*words, "space.train.epochs.grid=[null, 80]"])
    assert [sweep.config(point).num_swarm_steps for point in sweep.sample_points()[0]] == [1000, 896]


def test_null_among_swept_local_steps_does_not_count_as_a_length():
    assert _max_local_steps(sweeps.load(None, ["space.train.local_steps.grid=[null, 2000]"])) == 2000
