"""What a sweep writes and prints: it has every metric, users' text as they typed it, and no secret."""

import csv
import io
import json
import math
import pickle
import shlex
from dataclasses import replace

import pytest
from ray.tune.logger import JsonLoggerCallback

from ray_gossip import cli
from ray_gossip.api import launch
from ray_gossip.config.loading import load, read_yaml, replace_values
from ray_gossip.errors import ConfigError
from ray_gossip.migrations import FORMAT
from ray_gossip.tuning import plots
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.outcome import rank_conditions, rank_settings
from ray_gossip.tuning.progress import Progress
from ray_gossip.tuning.progress_csv import ProgressCsv
from ray_gossip.tuning.report import _best_config_yaml, build_report
from ray_gossip.tuning.report_text import print_report
from tests.unit.tuning.made_up import run_made_up
from tests.unit.tuning.test_tuning import ATrial, an_outcome

KEY = "train.loop_args.text"


def loop_sweep(*words, objective="min:loss"):
    return sweeps.load(None, ["train.loop=a:b", f"tune.objectives={json.dumps(objective)}", *words])


def log_results(folder, *results):
    """Logs results with new loggers, as a new driver does. Returns the rows of progress.csv."""
    trial, loggers = ATrial("trial-001"), (JsonLoggerCallback(), ProgressCsv())
    trial.local_path, trial.checkpoint, trial.init_local_path = str(folder), None, lambda: None
    for result in results:
        for logger in loggers:
            logger.on_trial_result(0, [], trial, {**result, "config": {"lr": 0.1}})
    for logger in loggers:
        logger.on_trial_complete(0, [], trial)
    with (folder / "progress.csv").open(newline="", encoding="utf-8") as file:
        return list(csv.reader(file))


def test_progress_csv_adds_columns_for_metrics_reported_later(tmp_path):
    name = 'löss, "val"\n2'
    rows = log_results(tmp_path, {"step": 1}, {"step": 2, name: 0.5}, {name: math.nan, "step": 3}, {"step": 4})
    assert rows == [["step", name], ["1", ""], ["2", "0.5"], ["3", "nan"], ["4", ""]]


def test_progress_csv_keeps_earlier_columns_after_resume(tmp_path):
    log_results(tmp_path, {"step": 1}, {"step": 2, "a": 0.5})
    (tmp_path / "progress.csv").write_text("step\n1\n2\n")  # as earlier versions wrote it
    rows = log_results(tmp_path, {"step": 3}, {"step": 4, "b": 7})
    assert rows == [["step", "a", "b"], ["1", "", ""], ["2", "0.5", ""], ["3", "", ""], ["4", "", "7"]]


def test_progress_line_lists_available_metrics_when_objective_is_missing():
    result = {"local_step": 5, "val_loss": 1.0, "live_peers": 2, "peer_loss": math.nan, "config/lr": 1, "done": False}
    assert (
        Progress(loop_sweep("tune.baselines=all", objective="min:val_los"), int)._describe_progress(result)
        == "at step 5, val_los not reported so far, only val_loss"
    )


def test_unknown_objective_raises_error_listing_available_metrics():
    with pytest.raises(ConfigError, match=r"there is no fl .*merged_accuracy, .*max:f1"):
        sweeps.load(None, ["train.metrics.f1=a:b", "tune.objectives=max:fl", "space.seed.grid=[1, 2]"])


def outcome_with(name, value):
    outcome = an_outcome("trial-001", "finished", 0.5)
    for metrics in outcome.history:
        metrics[name] = 0.25
    return replace(outcome, point={KEY: value})


@pytest.mark.parametrize("text", ["loss[val]", "tokens[/s]", ":smile:", "bytes_per_token", "[bold]a_b"])
def test_ranking_table_shows_names_and_values_verbatim(text):
    sweep = loop_sweep(f"space.{KEY}.grid={json.dumps([text, 'b'])}", objective=f"min:{text}")
    report = build_report(sweep, [outcome_with(text, text)], place="/my runs/it's")
    print_report(report, stream=(stream := io.StringIO()))
    heading, row, *others = stream.getvalue().partition("\n\n")[2].splitlines()
    assert heading.split()[3] == text
    assert row.split()[1:4] == [f"text={text}", "1", "0.25"]
    assert ["best", "ray-gossip", "train", "/my runs/it's/best.yaml"] in [
        shlex.split(line) for line in others if line.startswith("best")
    ]


def test_plots_do_not_parse_dollar_signs_as_math():
    text = r"$\nope_$"
    sweep = loop_sweep(f"space.{KEY}.grid={json.dumps([text, 'b'])}", objective=f"min:{text}")
    assert "ranking.pdf" in plots.draw_plots(sweep, rank_conditions(sweep, [outcome_with(text, text)]))


@pytest.mark.parametrize(
    "value", ["no", "1e3", "a: b", "a\nseed: 7", "a\rb", "a\u2028b", "\x1b[0m", "# c", "", "null", "1_0"]
)
def test_swept_values_round_trip_through_best_and_sweep_yaml(value, tmp_path):
    sweep = loop_sweep(f"space.{KEY}.grid={json.dumps([value, 'b'])}")
    (best,) = rank_settings(sweep, [outcome_with("loss", value)])
    (tmp_path / "best.yaml").write_text(_best_config_yaml(sweep, best, verdict=[f"{value} is ahead"]))
    (tmp_path / "sweep.yaml").write_text(sweep.dump())
    assert load(tmp_path / "best.yaml") == replace_values(sweep.base, {KEY: value})
    assert sweeps.load_saved_sweep(str(tmp_path)) == sweep


@pytest.mark.parametrize(
    "faults", ["faults.per_peer_hour=2", "faults.plan=[{kind: kill, at_s: 1}]", "space.faults.per_peer_hour.grid=[2]"]
)
def test_best_config_has_neither_faults_nor_emulation(faults, tmp_path):
    sweep = sweeps.load(None, ["space.gossip.alpha.grid=[0.5]", "emulate.mbit_per_s=10", "tune.seeds=1", faults])
    best = rank_settings(sweep, run_made_up(sweep))[0]
    tree = read_yaml(_best_config_yaml(sweep, best, verdict=[]))
    assert tree == {"format": FORMAT, "gossip": {"alpha": 0.5}}


@pytest.mark.parametrize(
    "space",
    [
        "seed.grid=[1, 2]",
        "train.loop_args.token.grid=[hunter2-one, hunter2-two]",
        "train.loop_args.url.grid=['db://me:hunter2-one@host/a', 'db://me:hunter2-two@host/a', 'db://host/b']",
        "train.loop_args.login.grid=[{password: hunter2-one}, {password: hunter2-two}]",
    ],
)
def test_secrets_are_masked_for_tune_but_restored_in_trial_configs(space, tmp_path):
    sweep = loop_sweep("train.loop_args.token=hunter2-base", f"space.{space}", "tune.baselines=all")
    points = sweep.sample_points()[0]
    masked_points = [sweep.mask_secrets_in_point(point) for point in points]
    assert b"hunter2" not in pickle.dumps((sweep.with_masked_secrets(), masked_points, sweep.dump()))
    assert masked_points == sweep.with_masked_secrets().sample_points()[0]
    stored = json.loads(json.dumps(masked_points))
    assert [sweep.config(point) for point in stored] == [sweep.config(point) for point in points]
    assert all("***" not in sweep.config(point).model_dump_json() for point in stored)

    (tmp_path / "sweep.yaml").write_text(sweep.dump())
    earlier = sweeps.load_saved_sweep(str(tmp_path))
    assert earlier.dump() == sweep.dump()
    with pytest.raises(ConfigError, match=r"lacks the secrets in train\.loop_args\.token"):
        launch.tune(earlier, address=None, place=str(tmp_path), resume=True, stream=io.StringIO())


def test_masked_secret_in_search_space_raises_error_naming_key():
    with pytest.raises(ConfigError, match=r"secrets in space\.train\.loop_args\.token,"):
        loop_sweep(
            "space.train.loop_args.token.grid=[hunter2-one, hunter2-two]"
        ).with_masked_secrets().check_no_masked_secrets()


@pytest.mark.parametrize("command", [["tune"], ["tune", "--resume"], ["submit", "--no-wait"]])
@pytest.mark.parametrize("uri", ["file://me:hunter2 uri@localhost{}/sweep", "file://{}/sweep?token=hunter2-uri"])
def test_password_in_uri_is_refused_before_anything_is_written(command, uri, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("ray_gossip.cli.submission.JobSubmissionClient", lambda *_, **__: pytest.fail("it was asked"))
    assert cli.main([*command, "space.seed.grid=[1, 2]", "--run-dir", uri.format(tmp_path)]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "would save the password" in line
    assert "hunter2" not in line
    assert not [*tmp_path.iterdir()]
