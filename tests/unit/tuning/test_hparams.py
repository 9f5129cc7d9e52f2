"""The HParams table, as TensorBoard's own server builds it from a sweep's files."""

import json
import pickle
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from tensorboard.compat.proto.summary_pb2 import Summary
from tensorboard.plugins.hparams import summary_v2

from ray_gossip.telemetry.outputs.event_file import EventFile
from ray_gossip.tuning import sweep as sweeps
from ray_gossip.tuning.hparams import HParamsLogger, write_final_runs, write_first_screen
from ray_gossip.tuning.outcome import rank_conditions
from tests.unit.tuning.made_up import TARGET, hparams_table, open_board, run_made_up


class MadeUpTrial(SimpleNamespace):
    def __str__(self):
        return self.name


def start_trial(folder, point, *words):
    logger = HParamsLogger(sweeps.load(None, words), str(folder))
    path = folder / "trial-001"
    trial = MadeUpTrial(name=path.name, trial_id="a", config=point, local_path=str(path), last_result={})
    trial.init_local_path = partial(path.mkdir, parents=True, exist_ok=True)
    logger.log_trial_start(trial)
    return logger, trial


def report(logger, trial, result):
    """Also stores the result, as Tune's next logger does."""
    logger.log_trial_result(1, trial, result)
    with Path(trial.local_path, "result.json").open("a") as file:
        print(json.dumps(result), file=file)


def write_events(folder, *summaries):
    file = EventFile(folder)
    for summary in summaries:
        file.add(*summary.value, step=1, wall_time=1.0)
    file.close()


def scalar(tag):
    return Summary(value=[Summary.Value(tag=tag, simple_value=1.0)])


def test_sweeps_with_the_same_name_have_their_own_rows_and_keys(tmp_path):
    for parent, key, accuracy in (("a", "optimizer.lr", 0.75), ("b", "gossip.alpha", 0.25)):
        logger, trial = start_trial(tmp_path / parent / "sweep", {key: 0.5}, f"space.{key}.grid=[0.5]")
        logger.log_trial_result(1, trial, {"local_step": 9, "merged_accuracy": accuracy})

    keys, metrics, rows = hparams_table(tmp_path)
    assert keys == {"sweep", "variant", "optimizer.lr", "gossip.alpha", "seed"}
    assert metrics == ["(result)/merged_accuracy", "trial/local_step"]
    assert {name[0]: row["(result)/merged_accuracy"] for name, row in rows.items()} == {"a": 0.75, "b": 0.25}


def test_logger_keeps_no_results_in_memory_and_survives_restart(tmp_path):
    logger, trial = start_trial(tmp_path, {"optimizer.lr": 0.1}, "space.optimizer.lr.uniform=[0.01, 0.2]")
    before = len(pickle.dumps(logger))
    for step in (50, 100, 150):
        report(logger, trial, {"local_step": step, "peer_accuracy": 0.5})
    assert len(pickle.dumps(logger)) == before

    trial.config = {"optimizer.lr": 0.2}
    logger.log_trial_start(trial)
    logger.log_trial_result(1, trial, {"local_step": 200, "peer_accuracy": 0.5})
    logger.log_trial_end(trial)
    board = open_board(tmp_path)
    assert [*board.Runs()] == ["curves/001 lr=0.2"]
    assert [each.step for each in board.Tensors("curves/001 lr=0.2", "0. sweep/test accuracy")] == [50, 100, 150, 200]
    assert hparams_table(tmp_path)[2]["curves/001 lr=0.2"]["optimizer.lr"] == 0.2


def test_curves_have_each_point_at_its_step(tmp_path):
    logger, trial = start_trial(tmp_path, {"seed": 0}, "space.seed.grid=[0]")
    for step, value in ((0, 9), (60, 1), (60, 9), (120, 2), (120, 9)):
        trial.last_result = {"local_step": step, "consensus_distance": value, "train_loss": value, "f1": value}
        report(logger, trial, trial.last_result)
    logger.log_trial_start(trial)  # a resumed trial repeats its step too
    report(logger, trial, trial.last_result)
    logger.log_trial_result(1, trial, {"local_step": 120, "merged_loss": 3, "done": True})

    board = open_board(tmp_path)
    (run,) = board.Runs()
    for tag, points in (
        ("0. sweep/consensus distance", [(60, 1), (120, 2)]),
        ("trial/train_loss", [(60, 1), (120, 2)]),
        ("trial/f1", [(60, 1), (120, 2)]),
        ("(result)/merged_loss", [(120, 3)]),
    ):
        assert [(each.step, each.tensor_proto.float_val[0]) for each in board.Tensors(run, tag)] == points


def test_column_has_one_type_and_an_unset_key_no_value(tmp_path):
    words = ("space.gossip.steps.grid=[auto, 20]", "space.train.clip_norm.loguniform=[0.1, 10]", "tune.baselines=all")
    start_trial(tmp_path, {"gossip.steps": 20, "train.clip_norm": None, "baseline": "all"}, *words)
    (row,) = hparams_table(tmp_path)[2].values()
    assert row == {"sweep": tmp_path.name, "(variant)": "all", "gossip.steps": "20", "seed": 0}


@pytest.mark.parametrize("scheme", ["", "file://"])
def test_each_report_leaves_one_run_for_each_trial_with_each_curve_once(tmp_path, scheme):
    sweep = sweeps.load(None, ["space.optimizer.lr.grid=[0.1, 0.2]", *TARGET, "tune.seeds=1"])
    outcomes = run_made_up(sweep)
    start_trial(tmp_path, {"optimizer.lr": 0.3}, "space.optimizer.lr.grid=[0.3]")
    for _ in range(2):
        write_first_screen({}, [], place=f"{scheme}{tmp_path}", folder=tmp_path)
        write_final_runs(sweep, rank_conditions(sweep, outcomes), place=f"{scheme}{tmp_path}", folder=tmp_path)

    board = open_board(tmp_path)
    assert sorted(board.Runs()) == [".", "curves/001 lr=0.1", "curves/002 lr=0.2"]
    steps = [each.step for each in board.Tensors("curves/001 lr=0.1", "0. sweep/test loss")]
    assert steps == [each["local_step"] for each in outcomes[0].history]
    _, metrics, rows = hparams_table(tmp_path)
    assert len(rows) == 2
    assert {"(result)/rank", "(result)/seconds_to_target", "(result)/bytes_sent"} < {*metrics[:5]}
    assert len({tag.partition("/")[2] for tag in metrics}) == len(metrics)


def test_report_replaces_the_rows_of_earlier_versions_and_keeps_other_curves(tmp_path):
    write_events(tmp_path, summary_v2.hparams_config_pb([], [summary_v2.Metric("trial/bytes_sent")]))
    write_events(tmp_path, scalar("mine"))
    write_events(tmp_path / "trial-001", summary_v2.hparams_pb({"a": 1}, trial_id="trial-001"), scalar("trial/train_s"))
    next((tmp_path / "trial-001").iterdir()).rename(tmp_path / "trial-001/events.out.tfevents.trial")
    write_events(tmp_path / "trial-002/hparams", summary_v2.hparams_pb({"a": 2}, trial_id="trial-002"))
    write_events(tmp_path / "trial-002/peer-00", scalar("train/loss"))

    sweep = sweeps.load(None, ["space.optimizer.lr.grid=[0.1, 0.2]", *TARGET, "tune.seeds=1"])
    write_first_screen({}, [], place=str(tmp_path), folder=tmp_path)
    write_final_runs(sweep, rank_conditions(sweep, run_made_up(sweep)), place=str(tmp_path), folder=tmp_path)
    assert sorted(hparams_table(tmp_path)[2]) == ["curves/001 lr=0.1", "curves/002 lr=0.2"]
    board = open_board(tmp_path)
    assert board.Tensors("curves/001 lr=0.1", "(result)/train_s")
    assert board.Tensors("trial-002/peer-00", "train/loss")
    assert board.Tensors(".", "mine")
