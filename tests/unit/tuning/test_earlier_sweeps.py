"""Sweeps of earlier versions resume with their defaults, and with the nearest settings for those that are gone."""

import json

import pytest

from ray_gossip.config.loading import read_yaml, write_yaml
from ray_gossip.errors import ConfigError
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.outcome import Outcome, update_outcome
from ray_gossip.tuning.planning import untried_points
from ray_gossip.tuning.resume import load_resumed_sweep

SPACE = "space.optimizer.lr.grid=[0.1, 0.2]"


def store_earlier_sweep(folder, *words, without=(), space=None, variants=None):
    """Writes a sweep.yaml without `format` and some dotted keys, and perhaps with a space or variants as they are."""
    tree = read_yaml(sweeps.load(None, [SPACE, *words]).dump())
    del tree["format"]
    for section, name in (key.split(".") for key in without):
        del tree[section][name]
    if space is not None:
        tree["space"] = space
    tree["tune"]["variants"] = variants or {}
    (folder / "sweep.yaml").write_text(write_yaml(tree))


def resume_with_file(folder, tree, *words):
    (file := folder / "mine.yaml").write_text(json.dumps(tree))
    return load_resumed_sweep(str(folder), file, words)


def test_sweep_that_began_without_compression_resumes_without_it(tmp_path):
    store_earlier_sweep(tmp_path, "gossip.compression=none")
    assert resume_with_file(tmp_path, {}, SPACE).base.gossip.compression == "none"
    with pytest.raises(ConfigError, match=r"cannot change gossip\.compression"):
        resume_with_file(tmp_path, {}, SPACE, "gossip.compression=auto")


@pytest.mark.parametrize("has_file", [False, True])
def test_sweep_that_began_with_plain_mean_and_one_seed_resumes_with_them(has_file, tmp_path):
    store_earlier_sweep(tmp_path, without=["gossip.rescale", "gossip.average_second_moments", "tune.seeds"])
    resumed = resume_with_file(tmp_path, {}, SPACE) if has_file else load_resumed_sweep(str(tmp_path), None, [SPACE])
    assert (resumed.base.gossip.rescale, resumed.base.gossip.average_second_moments) == (False, False)
    assert resumed.seeds == ()


def both_ways(key, first, second):
    return {key: {"grid": [first, second]}}


@pytest.mark.parametrize(
    ("space", "variants", "points", "key", "values"),
    [
        (
            both_ways("gossip.overlap", True, False),
            None,
            [{"gossip.overlap": True}, {"gossip.overlap": False}],
            "delay",
            [None, 0],
        ),
        (
            both_ways("gossip.overlap", True, False) | {"gossip.delay": {"grid": [None]}},
            None,
            [{"gossip.overlap": True, "gossip.delay": None}, {"gossip.overlap": False, "gossip.delay": None}],
            "delay",
            [None, 0],
        ),
        (
            both_ways("gossip.equal_steps", "if_auto", True),
            None,
            [{"gossip.equal_steps": "if_auto"}, {"gossip.equal_steps": True}],
            "equal_steps",
            [False, True],
        ),
        (
            {},
            {"waits": {"gossip": {"overlap": False}}, "plain": {"gossip.overlap": True}},
            [{"variant": "waits"}, {"variant": "plain"}],
            "delay",
            [0, None],
        ),
        (
            {},
            {"auto": {"gossip.steps": "auto", **both_ways("gossip.equal_steps", "if_auto", False)}},
            [{"variant": "auto", "gossip.equal_steps": each} for each in ("if_auto", False)],
            "equal_steps",
            [None, False],
        ),
    ],
    ids=["key", "key and its successor", "value", "in variants", "swept by a variant"],
)
def test_trials_with_removed_settings_get_the_nearest_and_do_not_run_again(
    space, variants, points, key, values, tmp_path
):
    words = ("gossip.steps=20", "train.local_steps=100")
    store_earlier_sweep(tmp_path, *words, space=space, variants=variants)
    sweep = load_resumed_sweep(str(tmp_path), None, [])
    outcomes = [Outcome("", sweep.parse_stored_point(point), "finished", {}, [], "", 0) for point in points]
    outcomes = [update_outcome(sweep, each) for each in outcomes]

    assert [getattr(sweep.config(each.point).gossip, key) for each in outcomes] == values
    assert untried_points(sweep, sweep.sample_points()[0], outcomes) == []

    repeated = resume_with_file(tmp_path, {"space": space, "tune": {"variants": variants}}, *words)
    assert (repeated.space, repeated.settings.tune.variants) == (sweep.space, sweep.settings.tune.variants)
