"""Whole sweeps on made-up results: the real searcher repeats the leaders, and the report gives its verdict."""

import json
import random
import sys

import pytest

from ray_gossip import cli
from ray_gossip.config.loading import load
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.outcome import Outcome
from ray_gossip.tuning.points import is_spared
from ray_gossip.tuning.report import build_report, write_report
from ray_gossip.tuning.report_text import print_report
from ray_gossip.tuning.search import Points

RATES = "space.optimizer.lr.grid=[0.01, 0.02, 0.03, 0.04, 0.06, 0.07, 0.08, 0.09]"  # the default is 0.05


def run_sweep(sweep, accuracy):
    """Returns the outcomes, in which a config has `accuracy(config)`, or fails if that is None."""
    searcher, outcomes = Points(sweep, sweep.sample_points()[0]), []
    while (point := searcher.suggest(name := f"trial-{len(outcomes) + 1:03d}")) != "FINISHED":
        value = accuracy(sweep.config(point))
        sent = 8e6 if point.get("baseline") == "ddp" else 1e6
        metrics = {"merged_accuracy": value, "bytes_sent": sent, "train_s": 1.0, "local_step": 9, "finished": 1}
        metrics = {} if value is None else metrics
        searcher.on_trial_complete(name, metrics, error=value is None)
        outcomes.append(Outcome(name, point, "finished" if metrics else "failed", metrics, [], "", 0))
    return outcomes


def report_of(words, accuracy):
    sweep = sweeps.load(None, words)
    return build_report(sweep, run_sweep(sweep, accuracy), place="sweep")


def noisy(seed, gain=lambda _: 0.0):
    """Returns an accuracy with the noise of a run, that of a seed, and the steps of a test split of 364 images."""
    rng = random.Random(seed)
    by_seed = [rng.gauss(0, 0.004) for _ in range(10)]
    return lambda each: round(364 * (0.9 + gain(each) + by_seed[each.seed] + rng.gauss(0, 0.006))) / 364


@pytest.mark.thorough
@pytest.mark.parametrize("space", [RATES, "space.optimizer.lr.grid=[0.1]"], ids=["nine settings", "two settings"])
def test_settings_that_do_not_differ_are_within_the_noise(space):
    verdicts = [report_of([space], noisy(seed))["verdict"] for seed in range(20)]
    assert sum("within the noise" in line for line, *_ in verdicts) >= 18, verdicts


@pytest.mark.thorough
def test_clear_gain_is_named():
    gain = lambda each: 0.05 * (each.optimizer.lr == 0.08)  # noqa: E731
    verdicts = [report_of([RATES], noisy(seed, gain))["verdict"] for seed in range(20)]
    assert sum(line.startswith("lr=0.08 is better than the default (lr=0.05) by ") for (line,) in verdicts) >= 18, (
        verdicts
    )


def test_leaders_default_and_baselines_get_all_seeds_and_a_gap_to_ddp():
    accuracy = lambda each: 0.5 + each.optimizer.lr + each.seed / 100 + 0.1 * (each.swarm.num_peers == 1)  # noqa: E731
    report = report_of([RATES, "tune.baselines=ddp"], accuracy)
    repeated = [each["label"] for each in report["settings"] if each["seeds"] == [0, 1, 2]]
    assert repeated == ["lr=0.09", "lr=0.08", "lr=0.07", "default", "baseline ddp"]
    assert report["best"] == report["ranking"][0]
    assert (report["best"]["values"]["optimizer.lr"], report["trials"]["finished"]) == (0.09, 20)
    assert [each["gap_to_ddp"] for each in report["settings"][:2]] == pytest.approx([-0.06, -0.07])
    assert report["verdict"][1].startswith("the default (lr=0.05) is worse than DDP by 0.1 in merged_accuracy")
    assert report["verdict"][1].endswith("it sends 12.5% of DDP's bytes")


def test_setting_that_diverges_with_one_seed_does_not_win():
    accuracy = lambda each: None if (each.optimizer.lr, each.seed) == (0.09, 2) else each.optimizer.lr  # noqa: E731
    assert report_of([RATES], accuracy)["settings"][0]["label"] == "lr=0.08"


@pytest.mark.thorough
def test_swept_seeds_are_ranked_by_their_mean_and_best_config_keeps_its_own(tmp_path, capsys):
    sweep = sweeps.load(None, ["space.optimizer.lr.grid=[0.05, 0.1]", "space.seed.grid=[4, 5, 6]"])
    results = {0.05: {4: 0.90, 5: 0.90, 6: 0.91}, 0.1: {4: 0.80, 5: 0.99, 6: 0.80}}
    outcomes = run_sweep(sweep, lambda each: results[each.optimizer.lr][each.seed])
    (tmp_path / "sweep.yaml").write_text(sweep.dump())
    report = write_report(sweep, outcomes, place=str(tmp_path), folder=tmp_path)
    assert len(outcomes) == 6
    best = load(tmp_path / "best.yaml")
    assert (best.optimizer.lr, best.seed) == (0.05, 0)
    earlier = {
        key: value for key, value in report.items() if key not in ("settings", "conditions", "verdict", "gap_metric")
    }
    for stored in (report, earlier):
        (tmp_path / "report.json").write_text(json.dumps(stored))
        assert cli.main(["status", str(tmp_path)]) == 0
        assert (
            "the default (lr=0.05) is ahead of lr=0.1 by 0.04 in merged_accuracy, which is within"
            in capsys.readouterr().out
        )


@pytest.mark.thorough
def test_best_config_begins_with_verdict_that_names_noise_and_bytes(tmp_path, capsys):
    sweep = sweeps.load(None, ["space.optimizer.lr.grid=[0.1]", "tune.baselines=ddp"])
    outcomes = run_sweep(sweep, lambda each: 0.9 + (each.optimizer.lr == 0.1) * (0.02, -0.01, 0.005)[each.seed])
    for outcome in outcomes:
        outcome.metrics["bytes_sent"] *= 8 if outcome.point["optimizer.lr"] == 0.1 else 1
    print_report(write_report(sweep, outcomes, place=str(tmp_path), folder=tmp_path), stream=sys.stdout)

    title, first, *_ = (tmp_path / "best.yaml").read_text().replace("\n#   ", " ").splitlines()
    assert title == "# The verdict of the sweep:"
    assert first.startswith(
        "# - lr=0.1 is ahead of the default (lr=0.05) by 0.005 in merged_accuracy, which is within the noise"
    )
    assert first.endswith("it sends 8.0 times the bytes")
    assert "paired by seed" in capsys.readouterr().out


def test_single_seed_gives_no_verdict():
    first, edge, second = report_of([RATES, "tune.seeds=1"], lambda each: each.optimizer.lr)["verdict"]
    assert first == "lr=0.09 is ahead of lr=0.08 by 0.01 in merged_accuracy, but one seed cannot tell that from noise"
    assert edge.endswith("try optimizer.lr above 0.09")
    assert "tune.seeds=3" in second


def test_default_is_not_run_if_its_swarm_is_not_swept():
    report = report_of(["space.swarm.num_peers.grid=[1, 2]"], noisy(0))
    assert [each["is_default"] for each in report["settings"]] == [False, False]
    assert "set swarm.num_peers in the config" in report["verdict"][-1]


def test_repeats_wait_for_running_trials_also_after_a_resume():
    sweep = sweeps.load(None, ["space.optimizer.lr.grid=[0.1]", "tune.seeds=2"])
    first = Points(sweep, sweep.sample_points()[0])
    assert (first.suggest("a"), first.suggest("b")) == ({"optimizer.lr": 0.1}, None)
    stored = {"a": Outcome("trial-001", {"optimizer.lr": 0.1}, "unfinished", {}, [], "", 0)}
    second = Points(sweep, sweep.sample_points()[0], stored)
    second.on_trial_complete("a", {"finished": 1, "merged_accuracy": 0.9})
    repeats = [second.suggest(name) for name in "bcd"]
    assert [(each["optimizer.lr"], each["seed"]) for each in repeats] == [(0.05, 0), (0.05, 1), (0.1, 1)]
    assert all(map(is_spared, repeats))
    for name in "bcd":
        assert second.suggest("e") is None
        second.on_trial_complete(name, {"finished": 1, "merged_accuracy": 0.9})
    assert second.suggest("e") == "FINISHED"


@pytest.mark.parametrize("words", [["train.loop=a:b", "tune.objectives=min:loss"], ["data.shards=dirichlet"]])
def test_ddp_baseline_averages_gradients_if_peers_have_their_own_data(words):
    sweep = sweeps.load(None, [*words, "tune.baselines=ddp", "gossip.steps=20", "emulate.mbit_per_s=1"])
    ddp = sweep.config(*sweep.baseline_points())
    assert (ddp.gossip.average, ddp.gossip.bits, ddp.swarm.num_peers) == ("gradients", 32, 4)
    assert not ddp.emulate.is_enabled


def test_group_size_that_equals_the_default_is_not_run_twice():
    report = report_of(["space.gossip.group_size.grid=[2, 4, 8]"], noisy(0))
    assert {each["label"] for each in report["settings"]} == {"default", "group_size=2"}
    assert report["trials"]["finished"] == 6


def test_optuna_does_not_repeat_a_finished_trial():
    words = ["space.gossip.group_size.choice=[2, 4, 8]", "tune.searcher=optuna", "tune.num_samples=20", "tune.seeds=1"]
    assert report_of(words, noisy(0))["trials"]["finished"] == 2


def test_verdict_names_side_effect_of_only_some_settings():
    adam = ["optimizer.name=AdamW", "gossip.compression=4bit"]
    last = report_of([*adam, "space.gossip.fragments.grid=[4, 1]"], noisy(0))["verdict"][-1]
    assert last.startswith("the ranking includes a side effect: gossip.fragments=4 turns off gossip.rescale")
    assert len(report_of([RATES, *adam, "gossip.fragments=4"], noisy(0))["verdict"]) == 1


@pytest.mark.parametrize(
    ("space", "rounds", "bits", "difference"),
    [
        ("seed.grid=[0, 1]", 271, 4, "163 to 271 rounds and 2 to 4 bits"),
        ("optimizer.lr.grid=[0.1, 0.2]", 271, 2, "163 to 271 rounds"),
        ("gossip.alpha.grid=[0.3, 0.7]", 163, 4, "2 to 4 bits"),
        ("optimizer.lr.grid=[0.1, 0.2]", 180, 2, None),
        ("gossip.steps.grid=[auto, 5]", 271, 4, None),
        ("data.batch_size.grid=[16, 32]", 271, 4, None),
    ],
)
def test_verdict_warns_of_rounds_that_settings_do_not_explain(space, rounds, bits, difference):
    sweep = sweeps.load(None, [f"space.{space}", "tune.seeds=1"])
    first, second = run_sweep(sweep, noisy(0))
    first.metrics.update(rounds_per_peer=163, round_bits=2)
    second.metrics.update(rounds_per_peer=rounds, round_bits=bits)
    lines = build_report(sweep, [first, second], place="sweep")["verdict"]
    warnings = [f"had {difference};" in line for line in lines if line.startswith("the load of the machines")]
    assert warnings == ([True] if difference else [])


@pytest.mark.thorough
def test_ranking_shows_range_of_rounds_over_seeds(tmp_path, capsys):
    sweep = sweeps.load(None, ["space.seed.grid=[0, 1]"])
    first, second = run_sweep(sweep, noisy(0))
    first.metrics.update(rounds_per_peer=163, rounds_missed_share=0.1, rounds_rescaled_share=0, round_bits=2)
    second.metrics.update(rounds_per_peer=271, rounds_missed_share=0.1, rounds_rescaled_share=0.9, round_bits=4)
    print_report(write_report(sweep, [first, second], place=str(tmp_path), folder=tmp_path), stream=sys.stdout)
    headings, row = capsys.readouterr().out.strip().split("\n\n")[1].splitlines()
    assert headings.split()[-4:] == ["rounds", "missed", "rescaled", "bits"]
    assert row.split()[-4:] == ["163-271", "10%", "0%-90%", "2-4"]
