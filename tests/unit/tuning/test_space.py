"""Loading a sweep: which points it tries, which scheduler it uses, and which mistakes it rejects."""

import io
import json
import math
import random
from collections import Counter
from pathlib import Path
from unittest import mock

import pytest

from ray_gossip.config.loading import replace_values
from ray_gossip.config.schema import Config
from ray_gossip.config.unused_settings import unused_setting_notices
from ray_gossip.errors import ConfigError
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.fairness import describe_automatic_pace
from ray_gossip.tuning.points import is_spared
from ray_gossip.tuning.preview import preview_sweep
from ray_gossip.tuning.space import MAX_POINTS, Choice, Range

CONFIGS = Path(__file__).parents[3] / "configs"
LOOP = "train.loop=mine:train_loop"
STEPS, ALPHA = "space.gossip.steps.choice=[5, 10]", "space.gossip.alpha.uniform=[0.5, 1]"
OWN_LOSS = ("train.loss=tests.yours.losses:huber", "train.metrics={mae: tests.yours.losses:mae}")


def sweep(*words):
    return sweeps.load(None, ["train.eval_every=50", *words])


def points(*words):
    return sweep(*words).sample_points()[0]


@pytest.mark.parametrize(
    ("word", "named"),
    [
        ("space.gossip.group_siz.choice=[2]", "did you mean gossip.group_size?"),
        ("space.gossip.choice=[2]", "gossip.average"),
        ("space.gossip.group_size.choice=[]", "space.gossip.group_size"),
        ("space.gossip.group_size.choice=[2, 4, 0]", "space.gossip.group_size=0"),
        ("space.gossip.alpha.uniform=[0.5, 1.5]", "space.gossip.alpha=1.5"),
        ("space.gossip.alpha.uniform=[1, 0.5]", "space.gossip.alpha"),
        ("space.gossip.alpha.unifrom=[0.5, 1]", "did you mean uniform?"),
        ("space.optimizer.lr.loguniform=[0, 1]", "space.optimizer.lr"),
        ("space.gossip.steps.uniform=[5, 50]", "gossip.steps"),
        ("space.gossip.steps=5", "{choice: [5]}"),
        ("tune.num_samples=3", "space"),
        ("tune.perturb_steps=50", "perturb_steps"),
        ("tune={reduction: 4, scheduler: median}", "reduction"),
        ("tune.objectives=bytes_to_target", "tune.target_accuracy"),
        ("tune.grace_steps=2000", "tune.grace_steps=2000"),
        ("tune.scheduler=asha; train.eval_every=1000", "train.eval_every=1000"),
        ("tune.scheduler=asha; space.train.local_steps.choice=[60, 2000]", "space.train.local_steps=60"),
        ("space.seed.choice=[1, 2, 1]", "space.seed"),
        ("space.gossip={steps: {choice: [1]}, seconds: {choice: [1]}}", "space.gossip.steps and seconds"),
        ("space={gossip.steps: {choice: [1]}, gossip: {steps: {choice: [2]}}}", "space.gossip.steps"),
        ("space.seed.uniform=[0, 1e300]", "space.seed"),
        (f"space.seed.choice={list(range(2001))}", "space.seed"),
        (f"{ALPHA}; tune.searcher=grid", "searcher=grid"),
        (f"{STEPS}; {LOOP}", "tune.objectives=merged_accuracy"),
        (f"{STEPS}; {LOOP}; tune.objectives=max:a; tune.scheduler=pbt", "tune.scheduler=pbt"),
        (f"{STEPS}; {LOOP}; tune.objectives=bytes_sent; tune.scheduler=asha", "tune.scheduler=asha"),
        (f"{STEPS}; {LOOP}; tune.objectives=max:a; tune.scheduler=asha", "tune.scheduler=asha"),
        (f"{STEPS}; {LOOP}; tune.objectives=max:done", "max:done"),
        (f"{STEPS}; tune.objectives=max:f1", "train.metrics"),
        (f"{STEPS}; tune.objectives=merged_acuracy", "did you mean merged_accuracy?"),
        (f"{STEPS}; tune.objectives='max:'", "max:"),
    ],
)
def test_invalid_sweep_raises_one_line_error_naming_key(word, named):
    with pytest.raises(ConfigError) as mistake:
        sweep(*word.split("; "))
    assert named in str(mistake.value)
    assert "\n" not in str(mistake.value)


@pytest.mark.parametrize(
    ("word", "key"),
    [
        ("space.model.name.choice=[cnn, mlp]", "space.model.name"),
        ("space.data.shards.choice=[iid, dirichlet]", "space.data.shards"),
        ("space.seed.choice=[0, 1]", "seed"),
        ("space.engine.choice=[gossip, hivemind]", "space.engine"),
        ("space.swarm.num_peers.choice=[2, 4]", "space.swarm.num_peers"),
        ("space.optimizer.name.choice=[SGD, AdamW]", "space.optimizer.name"),
        ("engine=hivemind", "engine=hivemind"),
        ("tune.searcher=optuna", "searcher=optuna"),
        ("tune.perturb_steps=2000", "tune.perturb_steps=2000"),
        ("tune.num_samples=1", "population of 1"),
        ("tune.max_concurrent=2", "tune.max_concurrent=2"),
    ],
)
def test_pbt_rejects_unsupported_settings_and_names_key(word, key):
    with pytest.raises(ConfigError, match=key):
        points("tune.scheduler=pbt", "tune.num_samples=4", "space.optimizer.lr.uniform=[0.01, 0.1]", word)


def test_asha_rejects_sweep_over_evaluation_interval(tmp_path):
    file = tmp_path / "sweep.yaml"
    file.write_text("space: {train.eval_every: {choice: [50, 100]}}")
    with pytest.raises(ConfigError, match=r"space\.train\.eval_every"):
        sweeps.load(file, ["tune.scheduler=asha"])
    assert len(sweeps.load(file, ()).sample_points()[0]) == 2


def test_pbt_accepts_gossip_lr_and_batch_size_keys():
    words = ["space.gossip.steps.randint=[5, 50]", "space.gossip.schedule.grid=[grid, random]"]
    words += ["space.optimizer.lr.loguniform=[0.001, 0.1]", "space.data.batch_size.choice=[16, 32]"]
    assert len(points("tune.scheduler=pbt", "tune.baselines=[hivemind]", "tune.num_samples=3", *words)) == 7


@pytest.mark.thorough
@pytest.mark.parametrize(
    "words",
    [
        [f"space.seed.grid={list(range(1, 1001))}", f"space.gossip.steps.grid={list(range(1, 1001))}"],  # a million
        [f"space.seed.grid={list(range(200))}", "space.gossip.group_size.choice=[2, 3]", "gossip.min_group_size=4"],
    ],
    ids=["too many", "none is a config"],
)
def test_oversized_or_invalid_grid_is_rejected_quickly(words):
    validate = mock.Mock(wraps=Config.model_validate.__func__)
    with (
        mock.patch.object(Config, "model_validate", classmethod(validate)),
        pytest.raises(ConfigError, match=r"^space: "),
    ):
        points(*words)
    assert 0 < validate.call_count < 3 * MAX_POINTS  # each takes about a millisecond


def test_sampled_points_are_within_space_and_reproducible_by_seed():
    words = ["space.gossip.group_size.choice=[2, 4]", "space.gossip.steps.randint=[5, 7]", "tune.num_samples=50"]
    words += ["space.gossip.alpha.uniform=[0.5, 0.6]", "space.optimizer.lr.loguniform=[0.001, 0.1]"]
    drawn = points(*words)
    assert len(drawn) == 50
    assert {point["gossip.group_size"] for point in drawn} == {2, 4}
    assert {point["gossip.steps"] for point in drawn} == {5, 6, 7}
    assert all(0.5 <= point["gossip.alpha"] <= 0.6 for point in drawn)
    assert 10 < sum(point["optimizer.lr"] < 0.01 for point in drawn) < 40
    assert drawn == points(*words)
    assert drawn != points(*words, "seed=1")


def test_finite_space_is_sampled_without_repetition_until_exhausted():
    drawn = points("space.gossip.group_size.choice=[2, 4]", "space.gossip.steps.choice=[5, 10]", "tune.num_samples=99")
    found = sorted((point["gossip.group_size"], point["gossip.steps"]) for point in drawn)
    assert found == [(2, 5), (2, 10), (4, 5), (4, 10)]


def test_each_random_sample_is_combined_with_full_grid():
    drawn = points(
        "gossip.group_size=2",
        "space.gossip.schedule.grid=[grid, ring]",
        "space.gossip.alpha.uniform=[0.5, 1]",
        "tune.num_samples=3",
    )
    assert [point["gossip.schedule"] for point in drawn] == ["grid", "ring"] * 3
    assert len({point["gossip.alpha"] for point in drawn}) == 3


def test_grid_searcher_tries_all_combinations_of_choices():
    assert len(points(STEPS, "space.seed.choice=[0, 1, 2]", "tune.searcher=grid", "tune.num_samples=1")) == 6


@pytest.mark.search
def test_sampled_values_cover_search_space_evenly(seed):
    rng = random.Random(seed)
    assert set(Counter(Choice((1, 2, 3)).sample_stratified(9, rng)).values()) == {3}
    assert sorted(Range("randint", 1, 4).sample_stratified(4, rng)) == [1, 2, 3, 4]
    uniform, log = (sorted(Range(kind, 0.01, 1.0).sample_stratified(10, rng)) for kind in ("uniform", "loguniform"))
    assert [int((value - 0.01) / 0.99 * 10) for value in uniform] == list(range(10))
    assert [int(math.log10(value / 0.01) / 2 * 10) for value in log] == list(range(10))


@pytest.mark.parametrize(
    ("words", "chosen"),
    [
        (["tune.num_samples=2"], "none"),
        (["space.gossip.group_size.grid=[2, 3, 4, 5, 6, 7, 8, 9, 10]", "tune.num_samples=1"], "asha"),
        (["space.gossip.group_size.grid=[2, 3, 4, 5, 6, 7, 8, 9]", "tune.num_samples=1"], "none"),
        ([ALPHA], "asha"),
        ([ALPHA, "train.local_steps=100", "train.eval_every=100"], "none"),
        ([ALPHA, LOOP, "tune.objectives=max:a"], "none"),
        ([ALPHA, LOOP, "tune.objectives=max:a", "tune.grace_steps=50"], "asha"),
        (["tune.scheduler=median"], "median"),
    ],
)
def test_default_scheduler_depends_on_trial_count_and_length(words, chosen):
    assert sweeps.load(None, [STEPS, *words]).settings.tune.scheduler == chosen


@pytest.mark.parametrize(
    ("words", "compared"),
    [
        (["tune.objectives=bytes_sent"], "merged_accuracy"),
        (["tune.objectives=[bytes_sent, merged_loss]"], "merged_loss"),
        ([*OWN_LOSS, "tune.objectives=[bytes_sent, 'min:mae']"], "min:mae"),
        ([*OWN_LOSS, "tune.objectives=bytes_sent"], "merged_loss"),
    ],
)
def test_scheduler_metric_is_chosen_from_available_quality_metrics(words, compared):
    assert sweep(STEPS, *words).settings.scheduler_objective == compared


def test_overriding_gossip_seconds_removes_gossip_steps_from_space(tmp_path):
    (tmp_path / "sweep.yaml").write_text("space: {gossip.steps: {choice: [5, 10]}, seed: {choice: [1, 2]}}")
    loaded = sweeps.load(tmp_path / "sweep.yaml", ["gossip.seconds=2"])
    assert [*loaded.space] == ["seed"]
    assert loaded.config({"seed": 1}).gossip.seconds == 2


def test_invalid_combinations_are_skipped_with_notice():
    tried, (notice,) = sweep(
        "space.gossip.group_size.grid=[2, 4]", "space.gossip.min_group_size.grid=[2, 3]", "faults.per_peer_hour=9"
    ).sample_points()
    assert [(point["gossip.group_size"], point["gossip.min_group_size"]) for point in tried] == [(2, 2), (4, 2), (4, 3)]
    assert "min_group_size=3" in notice.text


def test_trial_config_applies_sampled_values_to_base_config():
    varied = sweep("space.gossip.seconds.uniform=[1, 2]", "gossip.group_size=4", "gossip.steps=10")
    config = varied.config({"gossip.seconds": 1.5})
    assert (config.gossip.seconds, config.gossip.steps, config.gossip.group_size) == (1.5, None, 4)
    assert replace_values(config, {"gossip.seconds": None, "gossip.steps": 10}) == varied.base


def test_custom_model_arguments_can_be_swept():
    varied = sweep("model.factory=mine:net", "space.model.args.width.choice=[8, 16]", "tune.baselines=all")
    baseline, *others = varied.sample_points()[0]
    assert varied.config(baseline).model.args == {}
    assert {varied.config(point).model.args["width"] for point in others} == {8, 16}


def test_baseline_trials_come_first_and_use_base_values():
    first, second, *others = points(
        "space.gossip.group_size.choice=[2, 4]", "tune.baselines=[no_averaging, hivemind]", "gossip.alpha=0.9"
    )
    assert first == {"gossip.group_size": 1, "baseline": "no_averaging"}
    assert second == {"gossip.group_size": 16, "engine": "hivemind", "baseline": "hivemind"}
    assert {point["baseline"] for point in others} == {"none"}


@pytest.mark.thorough
@pytest.mark.parametrize(
    "name", sorted({path.name for path in CONFIGS.glob("tune_*.yaml")} - {"tune_gossip.yaml", "tune_groups.yaml"})
)
def test_example_sweeps_are_valid_and_survive_save_and_load(name, tmp_path):
    shipped = sweeps.load(CONFIGS / name, ())
    (tmp_path / "sweep.yaml").write_text(shipped.dump())
    again = sweeps.load_saved_sweep(str(tmp_path))
    assert again == shipped
    assert again.sample_points()[0] == shipped.sample_points()[0]
    assert len(shipped.sample_points()[0]) >= 8


def test_sweep_lists_valid_swarm_configs_before_running():
    varied = sweep("space.swarm.num_peers.choice=[2, 8, 1434]", "tune.baselines=one_peer", "tune.num_samples=9")
    tried, (notice,) = varied.sample_points()
    assert {swarm.num_peers for swarm in varied.distinct_swarm_configs(tried)} == {1, 2, 8}
    assert "swarm.num_peers=1434" in notice.text
    learning = sweep("space.swarm.num_peers.choice=[2, 1434]", "tune.searcher=optuna")
    assert {swarm.num_peers for swarm in learning.distinct_swarm_configs([])} == {2}


@pytest.mark.parametrize(
    ("key", "values", "words", "kept"),
    [
        ("group_size", [2, 3, 4, 8, 16], [], [2, 16]),
        ("group_size", [2, 3, 4, 8], ["faults.per_peer_hour=9"], [2, 3, 4]),
        ("group_size", [2, 4, 6, 8], ["swarm.num_peers=8"], [2, 4, 8]),
        ("group_size", [1, 2, 4], ["gossip.schedule=all"], [1, 2]),
        ("group_size", [4, 8], ["engine=hivemind"], [4, 8]),
        ("min_group_size", [4, 3, 2], [], [2]),
        ("min_group_size", [2, 4, 8], ["faults.per_peer_hour=9"], [2, 4]),
        ("min_group_size", [2, 4], ["swarm.min_peers=2"], [2, 4]),
        ("min_group_size", [None, 2], ["swarm.min_peers=2", "gossip.average=gradients"], [None, 2]),
        ("min_group_size", [2, 4], ["gossip.matchmaking_s=0.1"], [2, 4]),
        ("min_group_size", [2, 4], ["tune.scheduler=pbt"], [2, 4]),
        ("alpha", [0.5, 1], ["gossip.group_size=1"], [1]),
        ("schedule", ["ring", "random", "grid", "all"], [], ["grid"]),
        ("schedule", ["ring", "random", "grid", "all"], ["gossip.group_size=2"], ["ring", "random", "grid", "all"]),
        ("delay", [0, 1], ["gossip.group_size=1"], [0]),
        ("steps", [5, 10], ["swarm.num_peers=1"], [5]),
        ("steps", ["auto", 20, 50], ["gossip.outer=nesterov", "gossip.compression=none"], ["auto", 50]),
        ("compression", ["auto", "none", "4bit"], ["gossip.steps=20"], ["auto", "4bit"]),
        ("outer_lr", [0.5, 0.7], [], [0.7]),
        ("outer_lr", [0.5, 0.7], ["gossip.outer=nesterov", "gossip.steps=20"], [0.5, 0.7]),
        ("cross_every", [2, 8], [], [2]),
        ("rescale", [True, False], [], [True]),
        ("rescale", [True, False], ["optimizer.name=AdamW"], [True, False]),
        ("equal_steps", [True, False], [], [True, False]),
        ("fragments", [1, 2], ["engine=hivemind"], [1]),
    ],
)
def test_points_that_cannot_differ_run_once(key, values, words, kept):
    tried, notices = sweep(f"space.gossip.{key}.grid={json.dumps(values)}", *words).sample_points()
    assert [point[f"gossip.{key}"] for point in tried] == kept
    texts = [notice.text for notice in notices]
    explained = [f"skipping {len(values) - len(kept)} point" in each and f"gossip.{key}" in each for each in texts]
    assert explained == ([] if kept == values else [True])


@pytest.mark.parametrize("searcher", ["random", "optuna"])
def test_sweep_says_once_at_its_start_what_a_setting_turns_off(searcher):
    settings = "gossip.fragments=4", "gossip.compression=4bit", "optimizer.name=AdamW"
    (notice,) = sweep(ALPHA, *settings, f"tune.searcher={searcher}").sample_points()[1]
    assert "turns off gossip.rescale" in notice.text


@pytest.mark.parametrize(
    ("key", "values", "words"),
    [
        ("gossip.schedule", ["grid", "ring"], []),
        ("data.dirichlet_alpha", [0.1, 7.0], []),
        ("optimizer.gamma", [0.1, 0.5], []),
        ("optimizer.lr", [0.1, 0.5], [LOOP, "tune.objectives=max:a"]),
        ("data.batch_size", [8, 16], [LOOP, "tune.objectives=max:a"]),
    ],
)
def test_sweep_skips_a_key_with_the_words_of_a_run(key, values, words):
    varied = sweep(f"space.{key}.grid={values}", *words)
    (_,), (notice,) = varied.sample_points()
    (of_run,) = unused_setting_notices(varied.config({key: values[-1]}))
    assert notice.text.endswith(f"; {of_run}")


@pytest.mark.parametrize("name", ["gossip", "cifar10", "cifar10_cpu", "tiny_imagenet"])
def test_shipped_sweep_varies_all_three_settings_at_a_fixed_pace(name):
    shipped = sweeps.load(CONFIGS / f"tune_{name}.yaml", ())
    tried = [point for point in shipped.sample_points()[0] if not is_spared(point)]
    for key in ("gossip.group_size", "gossip.min_group_size", "gossip.alpha"):
        assert len({point[key] for point in tried if key in point}) >= 2
    assert shipped.side_effects(tried) == []
    assert describe_automatic_pace(shipped, tried) == []
    assert not shipped.base.shares_samples


@pytest.mark.parametrize(
    ("words", "is_said"),
    [
        ([], True),
        (["gossip.steps=5"], True),
        (["gossip.steps=5", "gossip.delay=1"], False),
        (["gossip.steps=5", "space.gossip.delay.grid=[null, 0]"], True),
        (["tune.objectives=seconds_to_target", "tune.target_loss=0.1"], False),
    ],
)
def test_sweep_says_before_its_start_if_timing_would_decide_the_pace(words, is_said):
    found = preview_sweep(sweep(ALPHA, *words), resumed_place=None, stream=io.StringIO())
    assert any("timing will decide the pace" in note for note in found["notes"]) == is_said
