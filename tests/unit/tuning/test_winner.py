"""Whatever fails, diverges, ties, stops early or misses the target, all outputs name the same, right winner."""

import io
import json
import math
import random
import re
from statistics import fmean

import pandas as pd
import pytest

from ray_gossip.config.loading import load
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.points import is_spared
from ray_gossip.tuning.report import build_report, write_report
from ray_gossip.tuning.report_text import print_report
from tests.unit.tuning.made_up import TARGET, fate, hparams_rows_by_trial, open_board, run_made_up

RATES = (100, 1000)
SPACE = (f"space.emulate.mbit_per_s.grid={[*RATES]}", "space.optimizer.lr.grid=[0.1, 0.2]")
VARIANTS = (
    "tune.variants={gossip: {}, pairs: {gossip.group_size: 2}, "
    "local_sgd: {gossip: {steps: 20, delay: 0}, optimizer.lr: {grid: [0.2, 0.4]}}}"
)


def drawn_sweep(seed):
    """Returns a sweep, its outcomes, and each trial's point and fate. Few distinct numbers make ties common."""
    rng = random.Random(seed)
    goal = TARGET if seed % 4 else ("tune.objectives=merged_loss",)
    baselines = "[ddp, one_peer]" if seed % 4 == 1 else "ddp"
    sweep = sweeps.load(
        None, [*SPACE, VARIANTS, *goal, f"tune.baselines={baselines}", f"tune.seeds={rng.randint(1, 3)}"]
    )
    losses = {rate: rng.choice([(0.5, 1, 2), (0.5, 1.5, 2, 3, 4), (1.25, 1.5, 2, 3)]) for rate in RATES}
    ends = ["finished"] * rng.choice([1, 3, 12]) + ["diverged", "died"]
    fates = []

    def draw(point):
        end = rng.choice(ends if is_spared(point) else [*ends, "stopped"])
        curve = rng.choices(losses[point.get("emulate.mbit_per_s") or RATES[0]], k=3 if end == "finished" else 2)
        fates.append((point, fate(curve, interval_s=rng.choice([1, 2]), end=end)))
        return fates[-1][1]

    return sweep, run_made_up(sweep, draw), fates


def right_winner(fates, rate, *, has_target):
    """Applies the manual's rules to the made-up fates. Returns a variant and a learning rate, or None."""
    by_setting = {}
    for point, trial in fates:
        if point.get("emulate.mbit_per_s") in (rate, None) and point["baseline"] != "ddp":
            by_setting.setdefault(setting_of(point), {})[point.get("seed", 0)] = trial

    def result(trial):
        if not has_target:
            return trial.losses[-1] if trial.end == "finished" else None
        return next((number * trial.interval_s for number, loss in enumerate(trial.losses, 1) if loss <= 1), None)

    def place(setting):
        trials = by_setting[setting].values()
        alive = [each for each in trials if each.end in ("finished", "stopped")]
        if values := [result(each) for each in alive if result(each) is not None]:
            return 0, 1 - len(values) / len(trials), -len(values), fmean(values)
        if not alive:
            return (math.inf,)
        return 1, len(alive) < len(trials), fmean(min(each.losses) if has_target else each.losses[-1] for each in alive)

    winner = min(by_setting, key=place)  # of equals, the one that ran first
    return None if place(winner) == (math.inf,) else winner


def setting_of(values):
    return values.get("variant") or values["baseline"], values["optimizer.lr"]


def check_winners(seed):
    """Returns the answer for each condition."""
    sweep, outcomes, fates = drawn_sweep(seed)
    conditions = build_report(sweep, outcomes, place="")["conditions"]
    for rate, condition in zip(RATES, conditions, strict=True):
        named = condition["best"] and setting_of(condition["best"]["values"])
        assert named == right_winner(fates, rate, has_target=bool(sweep.settings.target)), (seed, rate)
    return [condition["answer"] for condition in conditions]


@pytest.mark.thorough
@pytest.mark.search(*range(20))
def test_report_names_the_right_winner_of_each_condition(seed):
    assert all(check_winners(seed))


@pytest.mark.slow
def test_winner_is_right_with_every_kind_of_answer():
    missing = {
        "times sooner than DDP",
        "use DDP",
        "sooner than one machine",
        "use one machine",
        "comes closest",
        "(only ",
        "is best",
    }
    for seed in range(80):
        for answer in check_winners(seed):
            missing = {kind for kind in missing if kind not in answer}
        if not missing:
            break
    assert not missing


@pytest.mark.thorough
@pytest.mark.search(1, 2)
def test_all_outputs_name_the_same_winner(seed, tmp_path):
    sweep, outcomes, fates = drawn_sweep(seed)
    print_report(write_report(sweep, outcomes, place=str(tmp_path), folder=tmp_path), stream=(stream := io.StringIO()))
    winners = {rate: right_winner(fates, rate, has_target=bool(sweep.settings.target)) for rate in RATES}
    winners = {rate: winner for rate, winner in winners.items() if winner}

    report = json.loads((tmp_path / "report.json").read_text())
    conditions = [each for each in report["conditions"] if each["best"]]
    assert [setting_of(each["best"]["values"]) for each in conditions] == [*winners.values()]

    # The star follows the answer, which may be DDP. The best config is always one that ray-gossip can train.
    starred = re.findall(r"trial-\d+\* +(?:baseline )?(\w+) \(lr=([\d.]+)\)", stream.getvalue())
    for (name, lr), winner, condition in zip(starred, winners.values(), conditions, strict=True):
        assert name == "ddp" if "use DDP" in condition["answer"] else (name, float(lr)) == winner
    expected = {(rate, name, float(lr)) for rate, (name, lr) in zip(winners, starred, strict=True)}
    assert all((tmp_path / name).exists() for name in re.findall(r"[\w-]+\.(?:png|csv|yaml)", stream.getvalue()))

    table = pd.read_csv(tmp_path / "results.csv")
    assert sorted({*table.trial}) == [each.name for each in outcomes]
    assert {(row["emulate.mbit_per_s"], *setting_of(row)) for _, row in table[table.is_best].iterrows()} == expected

    roles = {"one_peer": {"baseline": "one_peer", "one_peer_of": None}}
    configs = [sweep.config(roles.get(name, {"variant": name}) | {"optimizer.lr": lr}) for name, lr in winners.values()]
    assert [load(tmp_path / each["best_config"]) for each in conditions] == configs
    assert load(tmp_path / "best.yaml") == configs[0]
    assert not configs[0].emulate.is_enabled

    rows = hparams_rows_by_trial(tmp_path)
    first = [row for row in rows.values() if row.get("(result)/rank") == 1]
    assert {(row.get("emulate.mbit_per_s"), row["(variant)"], row["optimizer.lr"]) for row in first} == {
        (None if name == "one_peer" else rate, name, lr) for rate, name, lr in expected
    }
    (text,) = open_board(tmp_path).Tensors(".", "0. sweep/verdict")
    for condition, (name, lr) in zip(conditions, winners.values(), strict=True):
        title = name.replace("one_peer", "one machine")
        assert f"{title} (lr={lr})" in condition["answer"] or "no setting has finished" in condition["answer"]
        assert condition["answer"] in " ".join(stream.getvalue().split())
        assert condition["answer"] in text.tensor_proto.string_val[0].decode()

    for trial, (_, row) in zip(
        sorted(report["ranking"], key=lambda each: each["trial"]),
        table.drop_duplicates("trial").sort_values("trial").iterrows(),
        strict=True,
    ):
        for name in ("train_s", "bytes_sent", "merged_loss", "seconds_to_target"):
            in_table = None if pd.isna(row.get(name)) else row[name]
            assert trial["metrics"].get(name) == in_table == rows[row.trial].get(f"(result)/{name}")
