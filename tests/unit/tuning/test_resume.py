"""A resumed sweep may grow, and then runs only what is new."""

import pytest

from ray_gossip import cli
from ray_gossip.errors import ConfigError
from ray_gossip.migrations.sweeps import upgrade_metrics
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.hparams import write_first_screen
from ray_gossip.tuning.report import build_report, set_report_aside
from ray_gossip.tuning.resume import load_resumed_sweep
from tests.unit.tuning.made_up import TARGET, VARIANTS, fate, run_made_up

GRID = ("space.optimizer.lr.grid=[0.1, 0.2]", *TARGET, "tune.seeds=1")
METHODS = (VARIANTS, "space.emulate.mbit_per_s.grid=[100]", *TARGET, "tune.baselines=ddp")
DRAWS = ("space.optimizer.lr.uniform=[0.1, 0.2]", *TARGET, "tune.seeds=1", "tune.num_samples=3")


def resume(folder, sweep, *words):
    (folder / "sweep.yaml").write_text(sweep.dump())
    return load_resumed_sweep(str(folder), None, words)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("first", "more", "num_new"),
    [
        (METHODS, METHODS, 0),
        (METHODS, ["tune.seeds=2", "tune.time_budget_s=60", "tune.stop_at_target=true"], 0),
        (METHODS, ["tune.baselines=[ddp, one_peer]"], 3),
        ((*METHODS, "tune.baselines=one_peer"), ["space.emulate.mbit_per_s.grid=[10, 100]"], 3 * 3),
        ((*GRID, "tune.variants.a.gossip.steps.grid=[2, 4]"), ["tune.variants.a.gossip.steps.grid=[2, 4, 8]"], 2),
        ((*DRAWS, "tune.variants={a: {gossip.alpha: {uniform: [0.5, 1]}}, b: {}}"), ["tune.num_samples=4"], 2),
        (METHODS, ["tune.seeds=5"], 4 * 2),
        (METHODS, ["space.emulate.mbit_per_s.grid=[10, 100]"], 4 * 3),
        (METHODS, ["space.emulate.latency_ms.grid=[null, 5]"], 4 * 3),
        (METHODS, ["space.optimizer.lr.grid=[0.05, 0.1]"], 4),
        (METHODS, ["tune.variants.rare.gossip.steps=50"], 3),
        (METHODS, ["tune.baselines=[ddp, no_averaging]"], 3),
        (METHODS, ["tune.target_loss=0.5"], 0),
        (GRID, ["space.optimizer.lr.grid=[0.3, 0.2, 0.1]"], 1),
        ((*TARGET, "tune.variants.a.optimizer.name=AdamW", "tune.seeds=1"), ["space.optimizer.lr.grid=[0.05]"], 1),
        (GRID, [VARIANTS], 2 * 2),
        (GRID, ["tune.seeds=2"], 2 + 2),
        (DRAWS, ["tune.num_samples=5"], 2),
        (DRAWS, ["space.gossip.group_size.grid=[16, 2]"], 3),
        ((*DRAWS, "tune.searcher=optuna"), ["tune.num_samples=5"], 2),
    ],
)
def test_only_new_trials_run(first, more, num_new, tmp_path):
    sweep, num_skipped = sweeps.load(None, first), {}
    earlier = run_made_up(sweep, num_skipped=num_skipped)
    larger = resume(tmp_path, sweep, *more)
    outcomes = run_made_up(larger, earlier=earlier, num_skipped=num_skipped)

    assert len(outcomes) - len(earlier) == num_new
    assert len({(larger.condition(each.point), larger.identity(each.point)) for each in outcomes}) == len(outcomes)
    assert len(build_report(larger, outcomes, place="")["ranking"]) == len(outcomes)
    assert run_made_up(resume(tmp_path, larger), earlier=outcomes, num_skipped=num_skipped) == outcomes


@pytest.mark.thorough
@pytest.mark.parametrize("words", [METHODS, (*DRAWS, VARIANTS, "tune.baselines=[ddp, all]", "tune.seeds=2")])
def test_interruption_after_any_trial_gives_the_same_trials(words):
    sweep = sweeps.load(None, words)
    whole = run_made_up(sweep)
    for num_done in range(1, len(whole)):
        resumed = run_made_up(sweep, earlier=whole[:num_done])
        assert sorted(sweep.identity(each.point) for each in resumed) == sorted(
            sweep.identity(each.point) for each in whole
        )


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_each_earlier_report_moves_to_its_own_folder(tmp_path, scheme):
    sweep = sweeps.load(None, [*GRID, "space.emulate.mbit_per_s.grid=[10, 100]"])
    files = ("report.json", "results.csv", "best.yaml", "best-10-Mbit-s.yaml", "best-100-Mbit-s.yaml", "ranking.pdf")
    (tmp_path / "best-of-mine.yaml").touch()
    for folder in ("report-1", "report-2"):
        for name in files:
            (tmp_path / name).write_text(folder)
        write_first_screen({}, ["a verdict"], place=str(tmp_path), folder=tmp_path)
        set_report_aside(sweep, f"{scheme}{tmp_path}")
    set_report_aside(sweep, f"{scheme}{tmp_path}")  # after a kill, there is no report

    assert {path.name for path in tmp_path.iterdir()} == {"best-of-mine.yaml", "report-1", "report-2"}
    for folder in ("report-1", "report-2"):
        assert {path.name: path.read_text() for path in (tmp_path / folder).iterdir()} == dict.fromkeys(files, folder)


def test_other_target_ranks_the_same_trials_again(tmp_path):
    sweep = sweeps.load(None, GRID)
    outcomes = run_made_up(sweep, lambda point: fate([1, 0.8, 0.5] if point["optimizer.lr"] == 0.1 else [2, 0.5, 0.5]))
    for target, answer in ((1, "lr=0.1 reaches the target in 1 s."), (0.6, "lr=0.2 reaches the target in 2 s.")):
        changed = resume(tmp_path, sweep, f"tune.target_loss={target}")
        assert build_report(changed, outcomes, place="")["verdict"][0] == answer


@pytest.mark.parametrize(
    ("word", "named"),
    [
        ("seed=1", "change seed from 0 to 1"),
        ("emulate.latency_ms=5", "emulate.latency_ms"),
        ("space.emulate.latency_ms.grid=[5]", "emulate.latency_ms without null"),
        ("tune.baselines=[]", "ddp from tune.baselines"),
        ("tune.variants.pairs.gossip.alpha=0.5", "tune.variants.pairs"),
        ("space.emulate.mbit_per_s.grid=[10]", "space.emulate.mbit_per_s"),
        ("emulate.mbit_per_s=10", "space.emulate.mbit_per_s"),
    ],
)
def test_other_change_is_refused_by_its_key(word, named, tmp_path):
    with pytest.raises(ConfigError, match=f"^--resume cannot .*{named}"):
        resume(tmp_path, sweeps.load(None, METHODS), word)


def test_ddp_of_an_earlier_version_has_no_seconds_but_has_not_missed_the_target():
    sweep = sweeps.load(None, [*TARGET, "tune.baselines=ddp", "tune.seeds=1"])
    _, ddp = earlier = run_made_up(sweep)
    ddp.point.clear()
    ddp.point.update(sweep.parse_stored_point({"swarm.num_peers": 1, "train.accumulate": 4, "baseline": "ddp"}))
    for result in ddp.history:
        del result["ddp_step_s"], result["target"]
        result.update(upgrade_metrics(result, ddp.point))
    assert build_report(sweep, earlier, place="")["verdict"][0] == "the default reaches the target in 2 s."

    larger = sweeps.load(None, [*TARGET, "tune.baselines=ddp", "tune.seeds=2"])
    outcomes = run_made_up(larger, earlier=earlier)
    assert len(outcomes) == 4
    assert build_report(larger, outcomes, place="")["verdict"][0].startswith(
        "use DDP: it reaches the target in 2 s (calculated),"
    )


def test_trials_that_ended_at_the_target_take_only_an_easier_one(tmp_path):
    sweep = sweeps.load(None, [*GRID, "tune.stop_at_target=true"])
    assert resume(tmp_path, sweep, "tune.target_loss=2").settings.target.value == 2
    with pytest.raises(ConfigError, match="a target beyond 1,"):
        resume(tmp_path, sweep, "tune.target_loss=0.5")


def test_larger_sweep_keeps_its_scheduler(tmp_path):
    sweep = sweeps.load(None, ["space.optimizer.lr.uniform=[0.1, 0.2]", "tune.num_samples=2"])
    assert resume(tmp_path, sweep, "tune.num_samples=30").settings.tune.scheduler == "none"


def test_resume_of_mistyped_folder_names_it(tmp_path, capsys) -> None:
    assert cli.main(["tune", "--resume", "--run-dir", str(tmp_path / "typo"), "tune.seeds=5"]) == 2
    assert "typo holds no sweep to resume" in capsys.readouterr().err
    assert cli.main(["tune", "--resume", "--dry-run", "--run-dir", str(tmp_path / "typo"), "space.seed.grid=[0]"]) == 0
    assert "typo holds no sweep, so a new one starts there" in capsys.readouterr().out


def test_train_passes_a_stored_sweep_on_to_tune(tmp_path, monkeypatch):
    """`submit --resume` does that, because it cannot look into a folder on the cluster."""
    (tmp_path / "sweep.yaml").write_text(sweeps.load(None, GRID).dump())
    calls = []
    monkeypatch.setattr("ray_gossip.cli.commands.set_default_env_vars", lambda _: None)
    monkeypatch.setattr("ray_gossip.api.launch.tune", lambda _, **options: calls.append(options) or {"best": {}})
    assert cli.main(["train", "--resume", "--run-dir", str(tmp_path)]) == 0
    assert [(each["place"], each["resume"]) for each in calls] == [(str(tmp_path), True)]
