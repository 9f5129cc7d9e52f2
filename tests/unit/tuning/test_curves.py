"""A sweep's `curves.csv` and `curves.png`."""

import json
from dataclasses import replace

import pandas as pd
import pytest

from ray_gossip.tuning.cost_plots import plot_score_over_steps
from ray_gossip.tuning.outcome import rank_conditions
from ray_gossip.tuning.tables import write_curves_csv
from tests.unit.tuning.made_up import fate, run_made_up
from tests.unit.tuning.test_effects import SPACE, load, rankings_of


def read_table(sweep, rankings, folder):
    write_curves_csv(sweep, rankings, folder / "curves.csv")
    return pd.read_csv(folder / "curves.csv")


def curves_by_label(axes):
    return {
        label.strip().partition(":")[0]: line for line, label in zip(*axes.get_legend_handles_labels(), strict=True)
    }


def test_table_has_one_value_in_each_row_beside_the_swept_keys(tmp_path):
    sweep = load(*SPACE)
    table = read_table(sweep, rankings_of(sweep), tmp_path)
    keys = ["gossip.group_size", "gossip.alpha", "seed"]
    assert [*table] == ["trial", "variant", *keys, "setting", "metric", "step", "value"]

    values = table.set_index([*keys, "metric", "step"]).value.to_dict()
    assert len(values) == len(table)
    assert values[4, 1, 2, "peer_loss", 10] == 2
    assert values[4, 1, 2, "merged_loss", 20] == pytest.approx(0.42)
    assert (4, 1, 2, "merged_loss", 10) not in values


def test_table_takes_the_figures_of_an_evaluation_and_not_those_of_later_steps(tmp_path):
    sweep = load("space.gossip.alpha.grid=[1]", "tune.seeds=1")
    (trial,) = run_made_up(sweep)
    first, second, last = trial.history
    history = [
        {"local_step": 0, "train_loss": 9.0},
        first | {"train_loss": 3.0, "f1": 0.25},
        first | {"train_loss": 2.5},
        second | {"train_loss": 2.0},
        last | {"train_loss": 1.5, "finished": 0},
        last | {"train_loss": 1.0},
    ]
    rankings = rank_conditions(sweep, [replace(trial, history=history, metrics=history[-1])])

    curves = read_table(sweep, rankings, tmp_path).pivot(index="step", columns="metric", values="value")
    assert curves.train_loss.to_dict() == {10: 3, 20: 2, 30: 1}
    assert curves.f1[10] == 0.25


def test_typed_names_and_values_stay_text(tmp_path):
    variants = {"=1+1": {"tracking.group": {"grid": ["@SUM(A1)"]}}, 'a,"b"': {"gossip.alpha": 0.5}}
    sweep = load(f"tune.variants={json.dumps(variants)}", "tune.seeds=1")
    outcomes = run_made_up(sweep)
    outcomes[0].metrics["-log p"] = -2.5

    table = read_table(sweep, rank_conditions(sweep, outcomes), tmp_path)
    assert {*table.variant} == {"'=1+1", 'a,"b"'}
    assert {*table["tracking.group"].dropna()} == {"'@SUM(A1)"}
    assert [*table[table.metric == "'-log p"].value] == [-2.5]


def test_sweep_without_results_has_an_empty_table(tmp_path):
    sweep = load(*SPACE)
    assert read_table(sweep, rank_conditions(sweep, []), tmp_path).empty


def test_picture_varies_one_key_in_each_panel_around_the_best_setting():
    sweep = load(*SPACE, "tune.baselines=ddp")
    sizes, alphas = plot_score_over_steps(sweep, rankings_of(sweep)).axes

    assert sizes.get_title() == "gossip.group_size\nalpha=1"
    assert [*curves_by_label(sizes)] == ["group_size=2", "group_size=4", "group_size=8", "DDP"]
    assert alphas.get_title() == "gossip.alpha\ngroup_size=2"
    curve = curves_by_label(alphas)["alpha=0.5"]
    assert [*curve.get_xdata()] == [10, 20]
    assert [*curve.get_ydata()] == pytest.approx([2, 0.71])  # the mean of three seeds
    assert curve.get_label() == " alpha=0.5: 0.71 ± 0.01"


def test_picture_of_random_draws_has_the_leading_settings():
    sweep = load("space.gossip.alpha.uniform=[0.5, 1]", "space.optimizer.lr.uniform=[0.01, 0.1]", "tune.num_samples=3")
    (axes,) = plot_score_over_steps(sweep, rank_conditions(sweep, run_made_up(sweep))).axes
    assert sum("alpha=" in label and "lr=" in label for label in curves_by_label(axes)) == 4  # with the default


def test_picture_has_a_key_whose_other_values_the_best_setting_cannot_have():
    keys = ("gossip.group_size.grid=[2, 4]", "gossip.min_group_size.grid=[2, 4]")
    sweep = load(*(f"space.{each}" for each in keys), "gossip.matchmaking_s=0.05", "tune.seeds=1")
    outcomes = run_made_up(sweep, lambda point: fate([2, 1 / point["gossip.min_group_size"]]))
    titles = [axes.get_title() for axes in plot_score_over_steps(sweep, rank_conditions(sweep, outcomes)).axes]
    assert titles == ["gossip.group_size\nmin_group_size=2", "gossip.min_group_size\ngroup_size=4"]
