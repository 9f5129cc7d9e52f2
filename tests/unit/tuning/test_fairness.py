"""One machine as a rival, a space for each variant, and what the verdict says about an unfair race."""

import io
import json

import pandas as pd
import pytest

from ray_gossip import cli
from ray_gossip.errors import ConfigError
from ray_gossip.tuning.report import build_report
from ray_gossip.tuning.report_text import print_report
from tests.unit.tuning.made_up import TARGET, fate, results_csv, run_made_up
from tests.unit.tuning.test_methods import LRS, RATES, load, verdict_of

TUNED = "tune.variants={gossip: {}, local_sgd: {gossip: {steps: {grid: [5, 20, 50]}, delay: 0, compression: 4bit}}}"
RACE = (TUNED, *TARGET, "tune.baselines=one_peer")


def timed(point):
    if point["baseline"] == "one_peer":
        return fate(interval_s=6)
    link_s = 8 if point.get("emulate.mbit_per_s") == 100 else 0
    return fate(interval_s=link_s + {None: 2, 20: 3}.get(point.get("gossip.steps"), 4))


def table_of(sweep, outcomes):
    return pd.read_csv(io.StringIO(results_csv(sweep, outcomes)))


def test_one_peer_is_the_fastest_with_all_samples_and_runs_once_for_all_links():
    sweep = load(*RACE, RATES, LRS, "space.emulate.slowdown.grid=[1, [1, 1, 1, 3], [4, 2, 4, 4]]", "tune.seeds=1")
    configs = [sweep.config(point) for point in sweep.sample_points()[0] if point["baseline"] == "one_peer"]
    assert [(each.emulate.slowdown, each.optimizer.lr) for each in configs] == [
        (None, 0.1),
        (None, 0.2),
        (2, 0.1),
        (2, 0.2),
    ]
    assert {(each.swarm.num_peers, each.train.local_steps, each.emulate.mbit_per_s) for each in configs} == {
        (1, 4000, None)
    }


def test_verdict_and_table_give_the_speedup_on_each_link():
    sweep = load(*RACE, RATES)
    outcomes = run_made_up(sweep, timed)
    assert [" ".join(line.split()) for line in build_report(sweep, outcomes, place="")["verdict"]] == [
        "At 100 Mbit/s, use one machine: it reaches the target in 12 s, and gossip in 20 s.",
        "- one machine 20 steps 12 ± 0 s 2 MB speedup 1.00",
        "- gossip 20 steps 20 ± 0 s 2 MB speedup 0.60",
        "- local_sgd (steps=20) 20 steps 22 ± 0 s 2 MB speedup 0.55",
        "At 10,000 Mbit/s, gossip reaches the target in 4 s, 3 times sooner than one machine.",
        "- gossip 20 steps 4 ± 0 s 2 MB speedup 3",
        "- local_sgd (steps=20) 20 steps 6 ± 0 s 2 MB speedup 2",
        "- one machine 20 steps 12 ± 0 s 2 MB speedup 1.00",
    ]
    assert sum(each.baseline == "one_peer" for each in outcomes) == 3
    table = table_of(sweep, outcomes)
    assert [*table[table.variant == "gossip"].speedup] == [0.6] * 3 + [3] * 3


def test_setting_is_named_only_by_keys_that_act_on_it():
    variants = "tune.variants={local_sgd: {}, diloco: {gossip.outer: nesterov}}"
    sweep = load(
        variants, "space.gossip.outer_lr.grid=[0.7, 1.0]", "space.gossip.steps.grid=[5]", *TARGET, "tune.seeds=1"
    )
    table = table_of(sweep, run_made_up(sweep)).fillna(0)
    assert dict(zip(table.setting, table["gossip.outer_lr"], strict=True)) == {
        "local_sgd": 0,
        "diloco (outer_lr=0.7)": 0.7,
        "diloco (outer_lr=1)": 1,
    }


@pytest.mark.parametrize(
    ("word", "caveat"),
    [
        ("tune.variants.local_sgd.gossip.steps.grid=[5, 20]", "try gossip.steps above 20 for local_sgd"),
        ("tune.variants.local_sgd.gossip.compression=none", "local_sgd: 32 bits are sent"),
        ("train.eval_every=25", "divisor of gossip.steps=20"),
        ("optimizer.schedule=cosine", "set optimizer.schedule=constant"),
    ],
)
def test_verdict_names_a_handicap(word, caveat):
    assert [caveat in line for line in verdict_of(load(*RACE, word), timed)[4:]] == [True]


@pytest.mark.parametrize(
    ("metrics", "digests", "doubt"),
    [
        ({"core_wait_share": 0.4}, {}, "waited for a core, for up to 40%"),
        ({"link_missed_rate": 1}, {}, "far below the link's rate"),
        ({"evaluation_s": float("nan")}, {}, "include the evaluations"),
        ({}, {"net": "edited"}, "the module net changed before trial-003"),
    ],
)
def test_verdict_doubts_unlike_trials_within_120_columns(metrics, digests, doubt):
    sweep = load(*RACE)
    outcomes = run_made_up(sweep, timed)
    outcomes[0].digests["net"] = "first"
    outcomes[2].metrics.update(metrics)
    outcomes[2].digests.update(digests)

    print_report(report := build_report(sweep, outcomes, place=""), stream=(stream := io.StringIO()))
    assert doubt in report["verdict"][4]
    assert max(map(len, stream.getvalue().split("\n\n")[0].splitlines())) <= 120


def test_dry_run_counts_the_trials_and_writes_nothing(tmp_path, capsys):
    assert cli.main(["tune", *RACE, RATES, "--dry-run", "--json", "--run-dir", str(tmp_path / "sweep")]) == 0
    printed = capsys.readouterr()
    assert json.loads(printed.out)["num_trials"] == len(run_made_up(load(*RACE, RATES)))
    assert "local_sgd (steps=20), 100 Mbit/s: 4 peers" in printed.err
    assert not any(tmp_path.iterdir())


def test_variant_tries_only_the_value_of_each_link():
    winners = "tune.variants.local_sgd={gossip.steps: {per_link: [50, 5]}, optimizer.lr: {per_link: [0.1, 0.2]}}"
    sweep = load(winners, RATES, *TARGET, "tune.baselines=one_peer", "tune.seeds=1")
    configs = [sweep.config(each.point) for each in run_made_up(sweep, timed)]
    assert {(each.emulate.mbit_per_s, each.gossip.steps, each.optimizer.lr) for each in configs} == {
        *((100, 50, 0.1), (10_000, 5, 0.2)),
        *((None, "auto", 0.1), (None, "auto", 0.2)),
    }
    with pytest.raises(ConfigError, match="per_link needs a grid in space"):
        load(winners)


def test_verdict_says_if_peers_compute_more_slowly_than_one_machine():
    sweep = load(*RACE)
    outcomes = run_made_up(sweep, timed)
    for each in outcomes:
        each.metrics["compute_s"] = 0.1 if each.baseline else 0.15
    assert "a step computes 1.5 times as long" in " ".join(build_report(sweep, outcomes, place="")["verdict"])
