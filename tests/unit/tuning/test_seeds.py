"""A grid of seeds repeats every setting, and all outputs show the same spread."""

import io
from statistics import stdev

import pytest

from ray_gossip.tuning.cost_plots import add_legend, plot_score_over_steps, plot_time_over_bandwidth
from ray_gossip.tuning.effects_plot import choose_layout, plot_effects
from ray_gossip.tuning.importance import hyperparameter_importance
from ray_gossip.tuning.outcome import rank_conditions
from ray_gossip.tuning.plots import _axes_of_swept_keys, _plot_rankings
from ray_gossip.tuning.preview import preview_sweep
from ray_gossip.tuning.report import build_report
from ray_gossip.tuning.spread_plot import ONE_SEED, SEVERAL_SEEDS, SOME_MISS
from tests.unit.tuning.made_up import TARGET, fate, run_made_up
from tests.unit.tuning.test_effects import SPACE, load, loss_of
from tests.unit.tuning.test_resume import resume

SEEDS = "space.seed.grid=[0, 1, 2]"
NOISE = (0.0, 0.01, 0.05, 0.02, 0.03)  # of each seed; uneven, so that half the range is not the standard deviation
STD = stdev(NOISE[:3])


def noisy(point):
    return fate([2, loss_of(point | {"seed": 0}) + NOISE[point.get("seed", 0)]])


def seeds_of_settings(sweep, outcomes):
    return [sorted(each.by_seed) for each in rank_conditions(sweep, outcomes)[0].settings]


def effects(sweep, outcomes):
    rankings = rank_conditions(sweep, outcomes)
    figure = plot_effects(sweep, rankings, choose_layout(sweep, rankings))
    add_legend(figure)
    return figure


def marks(axes, kind):
    return [line for line in axes.lines if line.get_gid() == kind and line.get_zorder() == 3]


def legend_texts(figure):
    return {text.get_text().strip() for legend in figure.legends for text in legend.get_texts()}


@pytest.mark.thorough
@pytest.mark.parametrize("more", ["tune.seeds=1", "tune.seeds=5"])
def test_grid_gives_every_setting_and_baseline_its_seeds_as_the_dry_run_counts(more):
    sweep = load(*SPACE, "space.seed.grid=[3, 1]", "tune.baselines=[ddp, no_averaging]", more)
    outcomes = run_made_up(sweep, noisy)
    assert seeds_of_settings(sweep, outcomes) == [[1, 3]] * 8

    assert preview_sweep(sweep, resumed_place=None, stream=(stream := io.StringIO()))["num_trials"] == len(outcomes)
    assert "every setting and baseline the seeds 3, 1" in stream.getvalue()


def test_every_setting_runs_once_before_any_gets_its_second_seed():
    points, _ = load(*SPACE, SEEDS).sample_points()
    assert [point["seed"] for point in points] == [0] * 6 + [1] * 6 + [2] * 6


@pytest.mark.thorough
def test_grid_repeats_each_suggestion_of_optuna():
    words = ("space.gossip.alpha.uniform=[0.5, 1]", "tune.searcher=optuna", "tune.num_samples=5", "tune.baselines=ddp")
    sweep = load(*words, "space.seed.grid=[3, 1]")
    assert seeds_of_settings(sweep, run_made_up(sweep)) == [[1, 3]] * 7  # with the default and DDP


@pytest.mark.thorough
@pytest.mark.parametrize("first", ["tune.seeds=1", "tune.seeds=3", "space.seed.grid=[0, 1]"])
def test_grid_that_a_resume_adds_repeats_no_trial(first, tmp_path):
    sweep = load(*SPACE, "tune.baselines=[ddp, all]", first)  # the baseline trains as the groups of eight do
    earlier = run_made_up(sweep, noisy)
    larger = resume(tmp_path, sweep, SEEDS)
    outcomes = run_made_up(larger, noisy, earlier=earlier)

    assert seeds_of_settings(larger, outcomes) == [[0, 1, 2]] * 7
    added = [larger.identity(each.point) for each in outcomes[len(earlier) :]]
    assert len({*added} - {larger.identity(each.point) for each in earlier}) == len(added)


@pytest.mark.thorough
def test_earlier_leaders_do_not_win_by_seeds_beyond_the_grid(tmp_path):
    sweep = load(*SPACE, "tune.seeds=5")
    larger = resume(tmp_path, sweep, SEEDS)
    lucky_later = lambda point: fate([2, -5]) if point["gossip.group_size"] == 8 else noisy(point)  # noqa: E731
    outcomes = run_made_up(larger, lucky_later, earlier=run_made_up(sweep, noisy))
    best = rank_conditions(larger, outcomes)[0].best
    assert (best.point["gossip.group_size"], best.point["gossip.alpha"], len(best.by_seed)) == (8, 0.5, 3)


@pytest.mark.thorough
def test_seed_is_no_swept_key():
    sweep = load(*SPACE, SEEDS)
    outcomes = run_made_up(sweep, noisy)
    keys = {"gossip.group_size", "gossip.alpha"}
    assert {*choose_layout(sweep, rank_conditions(sweep, outcomes))} == {*keys, None}
    assert hyperparameter_importance(sweep, outcomes).keys() == _axes_of_swept_keys(sweep).keys() == keys


@pytest.mark.thorough
def test_table_verdict_and_pictures_show_the_standard_deviation_also_of_ddp():
    sweep = load(*SPACE, SEEDS, "tune.baselines=ddp", "emulate.mbit_per_s=100")
    outcomes = run_made_up(sweep, noisy)
    rankings = rank_conditions(sweep, outcomes)
    report = build_report(sweep, outcomes, place="")
    assert [each["std"] for each in report["settings"]] == pytest.approx([STD] * 7)
    assert report["verdict"][0].endswith(f"is 0.22 ± {STD:.2g}.")

    for figure, at in ((effects(sweep, outcomes), 1), (_plot_rankings(sweep, rankings), 0)):
        (axes,) = figure.axes
        bars = [bar.get_segments()[0][:, at] for bar in axes.collections]
        assert [high - low for low, high in bars] == pytest.approx([2 * STD] * 6)
        (band,) = axes.patches
        assert band.get_bbox().get_points()[:, at] == pytest.approx([0.12 - STD, 0.12 + STD])
        assert legend_texts(figure) & {SEVERAL_SEEDS, ONE_SEED, SOME_MISS} == {SEVERAL_SEEDS}

    (band,) = (each for each in plot_score_over_steps(sweep, rankings).axes[0].collections if each.get_alpha())
    assert band.get_paths()[0].vertices[:, 1].min() == pytest.approx(0.12 - STD)


@pytest.mark.thorough
def test_point_of_one_seed_is_a_cross_that_the_legend_explains():
    sweep = load(*SPACE)
    figure = effects(sweep, run_made_up(sweep, noisy))
    assert [each.get_marker() for each in marks(figure.axes[0], ONE_SEED)] == ["x", "x"]
    assert len(marks(figure.axes[0], SEVERAL_SEEDS)) == 4  # three leaders and the default
    assert legend_texts(figure) >= {SEVERAL_SEEDS, ONE_SEED}


@pytest.mark.thorough
def test_only_seed_that_reaches_the_target_is_a_hollow_dot_and_no_cross():
    sweep = load(*TARGET, "space.emulate.mbit_per_s.grid=[10, 100]", SEEDS)
    outcomes = run_made_up(sweep, lambda point: fate([2, 2 if point["seed"] else 0.5]))
    figure = plot_time_over_bandwidth(sweep, rank_conditions(sweep, outcomes))
    add_legend(figure)
    assert [each.get_markerfacecolor() for each in marks(figure.axes[0], SOME_MISS)] == ["white", "white"]
    assert legend_texts(figure) & {ONE_SEED, SOME_MISS} == {SOME_MISS}


@pytest.mark.thorough
def test_effects_explain_the_gap_of_pairs_with_a_minimum_of_four():
    sweep = load(*SPACE, "space.gossip.min_group_size.grid=[2, 4]", "gossip.matchmaking_s=0.05", "tune.seeds=1")
    two, four = effects(sweep, run_made_up(sweep, noisy)).axes
    assert not two.texts
    assert [(each.get_position()[0], each.get_text()) for each in four.texts] == [(0, "not a valid setting")]


def test_verdict_calls_means_equal_that_differ_only_by_rounding():
    sweep = load("space.gossip.alpha.grid=[0.5, 1]", "space.seed.grid=[0, 1]")
    errors = {0.5: (134, 51), 1: (133, 52)}
    outcomes = run_made_up(sweep, lambda point: fate([errors[point["gossip.alpha"]][point["seed"]] / 364]))
    assert " equals " in build_report(sweep, outcomes, place="")["verdict"][0]
