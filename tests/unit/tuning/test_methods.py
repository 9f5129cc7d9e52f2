"""Variants, conditions and targets: which trials run, and what the verdict says about them."""

import json
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest

from ray_gossip.config import loading
from ray_gossip.config.loading import dump_changes
from ray_gossip.errors import ConfigError
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.hardware import NodeUse
from ray_gossip.tuning.outcome import rank_conditions
from ray_gossip.tuning.report import build_report
from ray_gossip.tuning.search import Points
from tests.unit.tuning.made_up import TARGET, VARIANTS, fate, results_csv, run_made_up

RATES, LRS = "space.emulate.mbit_per_s.grid=[100, 10000]", "space.optimizer.lr.grid=[0.1, 0.2]"


def load(*words):
    return sweeps.load(None, words)


def verdict_of(sweep, fate_of):
    return build_report(sweep, run_made_up(sweep, fate_of), place="")["verdict"]


@pytest.mark.parametrize(
    ("words", "named"),
    [
        ("tune.variants=[gossip, diloco]", "tune.variants: expected names with their keys"),
        ("tune.variants={gossip.steps: 20}", "must be a name with its keys"),
        ("tune.variants.a={gossip.step: 20}", "a: unknown key gossip.step; did you mean gossip.steps"),
        ("tune.variants.a={gossip: 20}", "gossip is a section"),
        ("tune.variants.a={gossip.steps: 0}", "tune.variants.a: gossip.steps"),
        ("tune.variants={b: {}, a: {gossip.steps: 2, gossip.delay: 3}}", "tune.variants.a: gossip: delay=3"),
        ("tune.variants.a={gossip.steps: 2, gossip.seconds: 3}", "sets both"),
        ("tune.variants.a={emulate.mbit_per_s: 10}", "all variants must share"),
        ("tune.variants.a={gossip.groups: [[[0, 1, 2]]]}", "tune.variants.a: gossip.groups lists the peers 0 to 2"),
        ("tune.variants.a={train.loop: 'a:b'}", "train.loop"),
        ("tune.variants.a.gossip.steps.grid=[5, 0]", "tune.variants.a.gossip.steps"),
        ("tune.variants.a.gossip.steps.grid=5", "tune.variants.a.gossip.steps: grid needs a list"),
        ("tune.variants.a.gossip.steps.randint=[2, 9]; tune.searcher=grid", "tune.variants.a.gossip.steps: tune."),
        ("tune.variants.a.model.args.token.grid=[hunter2-a, hunter2-b]", "sweeps secrets"),
        (f"{LRS}; tune.stop_at_target=true", "set tune.objectives=seconds_to_target"),
        ("tune.variants.ddp={}; tune.baselines=ddp", "both a variant and a baseline"),
        (f"{VARIANTS}; {LRS}; tune.scheduler=pbt", "cannot compare tune.variants"),
        ("space.emulate.mbit_per_s.uniform=[1, 10]", "is a condition"),
        ("space.emulate.slowdown.grid=[2, [2, 2, 2, 2]]", "same condition twice"),
        ("tune.variants.lr0.1.optimizer.lr=0.1", "a name with a dot"),
        ("space.emulate.slowdown.grid=[1, [1, 3]]", "emulate.slowdown"),
        (f"{LRS}; tune={{target_loss: 1, target_accuracy: 0.5}}", "both set"),
        (f"{LRS}; tune.target_accuracy=90", "write 0.9"),
        (f"{LRS}; train.loss=mse; tune.target_accuracy=0.9; tune.objectives=bytes_to_target", "set tune.target_loss"),
    ],
)
def test_mistake_gets_one_line(words, named):
    with pytest.raises(ConfigError) as mistake:
        load(*words.split("; ")).sample_points()
    assert named in str(mistake.value)
    assert "\n" not in str(mistake.value)


def test_keys_of_a_variant_win_over_the_space():
    sweep = load(VARIANTS, "space.gossip.steps.grid=[1, 5]")
    tried = [(point["variant"], sweep.config(point).gossip.steps) for point in sweep.sample_points()[0]]
    assert sorted(tried) == [("gossip", 1), ("gossip", 5), ("local_sgd", 20), ("pairs", 1), ("pairs", 5)]


def test_variant_also_replaces_the_alternative_of_its_key():
    sweep = load("tune.variants.a.train.local_steps=30", "space.train.steps.grid=[100, 200]")
    assert sweep.sample_points()[0] == [{"variant": "a"}]
    assert sweep.config({"variant": "a"}).num_swarm_steps == 30


def test_quoted_conditions_are_numbers():
    assert load("space.emulate.mbit_per_s.grid=['100', '1e4']") == load(RATES)


def test_answer_does_not_blame_the_target_if_all_trials_fail():
    assert verdict_of(load(LRS, *TARGET), lambda point: fate(end="died")) == ["every setting has failed."]


def test_baselines_leave_out_own_groups():
    ring = "gossip.groups=[[[0, 1], [2, 3]], [[1, 2], [3, 0]]]"
    sweep = load(
        ring, "space.gossip.group_size.grid=[2, 4]", "tune.baselines=[ddp, all, no_averaging, hivemind, one_peer]"
    )
    assert [bool(sweep.config(point).gossip.groups) for point in sweep.sample_points()[0]] == [False] * 5 + [True]


def test_variant_keeps_other_arguments_and_hides_its_secrets():
    sweep = load("model={factory: 'a:b', args: {x: 1}}", "tune.variants.a.model.args.token=hunter2-variant")
    assert sweep.config({"variant": "a"}).model.args == {"x": 1, "token": "hunter2-variant"}
    assert "hunter2" not in sweep.dump()
    with pytest.raises(ConfigError, match=r"secrets in tune\.variants\.a\.model\.args\.token"):
        sweep.with_masked_secrets().check_no_masked_secrets()


def test_variant_that_equals_another_is_named_and_not_run():
    points, (notice,) = load(VARIANTS, "swarm.num_peers=2").sample_points()
    assert [point["variant"] for point in points] == ["gossip", "local_sgd"]
    assert "the variant pairs trains as gossip does" in notice.text


@pytest.mark.parametrize("searcher", ["random", "optuna"])
def test_each_condition_and_variant_gets_all_samples(searcher):
    words = ("space.emulate.latency_ms.choice=[1, 9]", "space.optimizer.lr.uniform=[0.1, 0.2]", "tune.num_samples=2")
    sweep = load(VARIANTS, *words, *TARGET, f"tune.searcher={searcher}", "tune.seeds=1")
    assert Counter(sweep.contest(each.point) for each in run_made_up(sweep)) == dict.fromkeys(sweep.contests, 2)


def test_each_method_repeats_its_own_best_rate_under_each_condition():
    def best_lr(point):
        return 0.1 if (point["emulate.mbit_per_s"] == 100) == (point.get("variant") in ("pairs", None)) else 0.2

    sweep = load(VARIANTS, RATES, LRS, *TARGET, "tune.baselines=ddp")
    outcomes = run_made_up(sweep, lambda point: fate(interval_s=1 + (point["optimizer.lr"] != best_lr(point))))
    repeats = [each.point for each in outcomes if "seed" in each.point]
    assert len(repeats) == 2 * 4 * 2
    assert all(point["optimizer.lr"] == best_lr(point) for point in repeats)
    assert Points(sweep, sweep.sample_points()[0]).count_remaining() == len(outcomes)


def test_ddp_gets_lowest_step_time_of_swarms_with_its_batch_and_condition():
    def measured(point):
        step_s = point["emulate.slowdown"] * point["data.batch_size"]
        return fate(compute_s=step_s + (point.get("variant") != "pairs"))

    space = ("space.emulate.slowdown.grid=[1, 3]", "space.data.batch_size.grid=[8, 16]")
    sweep = load(VARIANTS, *space, *TARGET, "tune.baselines=ddp", "tune.seeds=1")
    points = [each.point for each in run_made_up(sweep, measured) if each.baseline == "ddp"]
    assert [point["ddp_compute_s"] for point in points] == [8, 16, 24, 48]
    assert not any(sweep.config(point).emulate.is_enabled for point in points)


def test_step_of_ddp_is_no_shorter_than_that_of_one_machine():
    sweep = load(VARIANTS, *TARGET, "tune.baselines=[ddp, one_peer]", "tune.seeds=1")
    (point,) = [each.point for each in run_made_up(sweep) if each.baseline == "ddp"]
    assert point["ddp_compute_s"] == pytest.approx(0.1)  # a second for ten steps, although they compute for 0.01


def test_ddp_also_gets_the_optimizer_and_the_peers_of_each_variant():
    variants = "{a: {}, b: {gossip.steps: 9}, per_token: {optimizer.name: AdamW}, many: {swarm.num_peers: 8}}"
    sweep = load(f"tune.variants={variants}", *TARGET, "tune.baselines=ddp", "tune.seeds=1").with_masked_secrets()
    (ranking,) = rank_conditions(sweep, run_made_up(sweep))
    found = {each.name: sweep.config(each.point) for each in ranking.settings if each.baseline}
    assert {name: (each.optimizer.name, each.train.accumulate) for name, each in found.items()} == {
        "DDP (optimizer.name=SGD, num_peers=4)": ("SGD", 4),
        "DDP (optimizer.name=AdamW, num_peers=4)": ("AdamW", 4),
        "DDP (optimizer.name=SGD, num_peers=8)": ("SGD", 8),
    }


def test_time_budget_drops_neither_ddp_nor_a_leader_whose_seed_it_ends():
    sweep = load("space.optimizer.lr.grid=[0.1]", *TARGET, "tune={baselines: ddp, time_budget_s: 60, seeds: 2}")
    fates = {(0.1, 0): fate([1, 1]), (0.1, 1): fate([2], end="stopped")}
    outcomes = run_made_up(sweep, lambda point: fates.get((point["optimizer.lr"], point.get("seed", 0)), fate()))
    answer, _, _, doubt, *_ = build_report(sweep, outcomes, place="")["verdict"]
    assert outcomes[0].baseline == "ddp"
    assert answer.startswith("lr=0.1 reaches the target in 1 s")
    assert doubt.startswith("the sweep has not finished")


def test_verdict_begins_with_an_answer_for_each_condition():
    def timed(point):
        ddp_s = 213.2 if point["emulate.mbit_per_s"] == 100 else 30
        return fate(interval_s={"gossip": 41, None: ddp_s}.get(point.get("variant"), 90) / 2)

    assert verdict_of(load(VARIANTS, RATES, *TARGET, "tune.baselines=ddp"), timed)[:6:5] == [
        "At 100 Mbit/s, gossip reaches the target in 41 s, 5.2 times sooner than DDP.",
        "At 10,000 Mbit/s, use DDP: it reaches the target in 30 s (calculated), and gossip in 41 s.",
    ]


def test_answer_says_if_the_gap_to_ddp_may_be_luck():
    def timed(point):
        return fate(interval_s=2.5 if point["baseline"] == "ddp" else 1 + point.get("seed", 0))

    answer, *_ = verdict_of(load(*TARGET, "tune.baselines=ddp"), timed)
    assert answer.endswith("1.25 times sooner than DDP; that gap is within the noise.")


def test_unreached_target_ranks_by_closeness_and_repeats_nothing():
    sweep = load(LRS, *TARGET)
    outcomes = run_made_up(sweep, lambda point: fate([3, 0.3 / point["optimizer.lr"], 4]))
    answer, advice = build_report(sweep, outcomes, place="")["verdict"]
    assert answer == "no setting reaches the target; lr=0.2 comes closest, with test loss 1.5 against 1."
    assert "--resume tune.target_loss=" in advice
    assert len(outcomes) == 2


@pytest.mark.parametrize(
    ("second", "doubt"),
    [
        ({}, None),
        ({"began_at": 5}, "trials shared the 4 cores of node a"),
        ({"began_at": 5, "node": "b"}, None),
        ({"began_at": 5, "num_processes": 1}, None),
        ({"began_at": 5, "num_processes": 1, "shares_gpus": True}, "trials shared the GPUs of node a"),
        ({"node": "b", "kind": "T4"}, "unlike nodes (H100; T4)"),
    ],
)
def test_verdict_says_when_times_are_not_comparable(second, doubt):
    sweep = load(LRS, *TARGET, "tune.seeds=1")
    first = NodeUse("a", "H100", num_cores=4, num_processes=3, shares_gpus=False, began_at=0, ended_at=10)
    uses = [first, first._replace(began_at=11, ended_at=20)._replace(**second)]
    outcomes = [replace(each, node_uses=(use,)) for each, use in zip(run_made_up(sweep), uses, strict=True)]
    lines = [line for line in build_report(sweep, outcomes, place="")["verdict"] if "not comparable" in line]
    assert [doubt in line for line in lines] == ([True] if doubt else [])


@pytest.mark.parametrize(("words", "limit"), [(TARGET, 1), ((*TARGET, "swarm.cpus_per_peer=2"), None), ((), None)])
def test_timed_trials_that_would_share_cores_run_one_by_one(words, limit):
    assert load(LRS, *words).settings.max_concurrent == limit


def test_results_keep_a_formula_as_text_and_both_values_of_a_name():
    sweep = load(f"tune.variants={json.dumps({'=1+1': {}})}", *TARGET, "tune.seeds=1")
    (outcome,) = run_made_up(sweep)
    outcome.metrics["rank"] = 7.5
    heading, row = (line.split(",") for line in results_csv(sweep, [outcome]).split())
    cells = dict(zip(heading, row, strict=True))
    assert (cells["variant"], cells["rank"], cells["reported/rank"]) == ("'=1+1", "1", "7.5")


@pytest.mark.parametrize(
    "path", sorted((Path(__file__).parents[3] / "configs").glob("*.yaml")), ids=lambda path: path.stem
)
def test_changes_alone_restore_a_config(path, tmp_path):
    words = ["tune.seeds=1", "tune.baselines=all", "data.root=photos"]
    whole = sweeps.load(path, words).config({})
    (tmp_path / "best.yaml").write_text(text := dump_changes(whole))
    assert loading.load(tmp_path / "best.yaml") == whole
    assert len(text.splitlines()) < 40
