"""The pictures of a sweep show what it has asked, and its outputs name one winner."""

import csv
import io
from dataclasses import replace

import pytest

from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.effects_plot import choose_layout, plot_effects
from ray_gossip.tuning.fairness import describe_use_of_test_split, find_edges
from ray_gossip.tuning.outcome import rank_conditions
from ray_gossip.tuning.plots import draw_plots
from ray_gossip.tuning.report import build_report
from ray_gossip.tuning.report_text import print_report
from tests.unit.tuning.made_up import TARGET, fate, results_csv, run_made_up

SPACE = ("space.gossip.group_size.grid=[8, 2, 4]", "space.gossip.alpha.grid=[0.5, 1]")


def load(*words):
    return sweeps.load(None, ["swarm.num_peers=8", "tune.objectives=merged_loss", "tune.scheduler=none", *words])


def loss_of(point):
    if point.get("baseline") == "ddp":
        return 0.1
    return min(8, point["gossip.group_size"]) / 10 + 1 - point["gossip.alpha"] + point.get("seed", 0) / 100


def rankings_of(sweep):
    outcomes = run_made_up(sweep, lambda point: fate([2, loss_of(point)]))
    distance = {"mean_consensus_distance": 0.3}
    return rank_conditions(sweep, [replace(each, metrics=each.metrics | distance) for each in outcomes])


def test_effects_have_a_line_for_each_value_of_the_second_key_and_a_level_for_a_baseline():
    sweep = load(*SPACE, "tune.baselines=ddp", "data.holdout=0.1")
    rankings = rankings_of(sweep)
    upper, lower = plot_effects(sweep, rankings, choose_layout(sweep, rankings)).axes
    assert (upper.get_ylabel(), lower.get_ylabel()) == ("validation loss", "consensus distance")
    assert [each.get_text() for each in lower.get_xticklabels()] == ["2", "4", "8"]

    lines = {label.strip(): line for line, label in zip(*upper.get_legend_handles_labels(), strict=True)}
    assert lines.keys() == {"alpha=0.5", "alpha=1", "DDP"}
    assert [*lines["alpha=1"].get_ydata()] == pytest.approx([0.21, 0.41, 0.81])  # the leaders have three seeds
    assert lines["DDP"].get_ydata()[0] == pytest.approx(0.1)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("words", "names"),
    [
        (SPACE, {"effects", "ranking"}),
        ((*SPACE, "tune.objectives=[merged_loss, bytes_sent]"), {"effects", "ranking", "bytes"}),
        (
            (SPACE[0], "space.gossip.alpha.uniform=[0.5, 1]", "space.optimizer.lr.uniform=[0.01, 0.1]"),
            {"parallel", "ranking"},
        ),
    ],
)
def test_sweep_gets_the_pictures_of_its_question_also_as_pdfs(words, names):
    sweep = load(*words, "tune.seeds=1", "tune.num_samples=2")
    files = draw_plots(sweep, rankings_of(sweep))
    assert files.keys() == {f"{name}.{kind}" for name in {*names, "curves"} for kind in ("png", "pdf")}
    assert files["ranking.pdf"].startswith(b"%PDF")
    assert b"/Type3" not in files["ranking.pdf"]


def test_advice_does_not_turn_gossip_off():
    sweep = load(*SPACE)
    assert find_edges(sweep, rankings_of(sweep)[0]) == []


def test_sweep_without_a_holdout_says_that_it_ranks_by_the_test_split():
    assert "data.holdout" in describe_use_of_test_split(load(*SPACE))[0]
    assert describe_use_of_test_split(load(*SPACE, "data.holdout=0.1")) == []
    assert describe_use_of_test_split(load(*SPACE, "tune.objectives=bytes_sent")) == []


def test_all_outputs_agree_that_ddp_wins():
    sweep = load(*TARGET, "tune.variants={gossip: {}}", "tune.baselines=[one_peer, ddp]", "tune.seeds=1")
    outcomes = run_made_up(sweep, lambda point: fate(interval_s=0.1 if point["baseline"] == "ddp" else 1.0))
    for each in outcomes:
        for result in (each.metrics, *each.history):
            result["ddp_step_s"] = 0.01

    print_report(build_report(sweep, outcomes, place=""), stream=(stream := io.StringIO()))
    assert "use DDP" in stream.getvalue()
    (starred,) = [line for line in stream.getvalue().splitlines() if line.startswith("trial-") and "*" in line]
    assert "ddp" in starred

    first, second, *_ = csv.DictReader(results_csv(sweep, outcomes).splitlines())
    assert [(row["rank"], row["is_best"]) for row in (first, second)] == [("1", "True"), ("2", "False")]
    assert first["variant"] == "ddp"
