"""A run's `curves.csv`, and `Result.metrics_dataframe`."""

import csv
import math

import pandas as pd
import pytest

from ray_gossip.api.result import Checkpoint, Result
from ray_gossip.events.records import Reported
from ray_gossip.telemetry import run_log
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.run_log import RunLog
from tests.unit.telemetry_records import a_config, evaluation, finished, progress, started


def write_run(run_dir, records, *, error=None, **options):
    with RunLog(run_dir, Observer(a_config(2)), run_id="a", **options) as log:
        for record in [started(0), started(1), *records]:
            log.write(record)
        if error is not None:
            raise error


def losses(by_step):
    return [progress(peer, step, loss=loss + peer) for step, loss in by_step.items() for peer in (0, 1)]


def read_curve(run_dir, source, metric):
    table = pd.read_csv(run_dir / "curves.csv")
    rows = table[(table.source == source) & (table.metric == metric)]
    return [*zip(rows.step, rows.value, strict=True)]


def test_table_has_each_value_of_the_peers_and_the_swarm_once(tmp_path):
    ends = [evaluation(0, 20, 0.5), evaluation(1, 20, 0.7), finished(0), finished(1)]
    write_run(tmp_path, [*losses({10: 0.3, 20: 0.1}), *ends])

    assert read_curve(tmp_path, "peer-01", "train/loss") == [(10, 1.3), (20, 1.1)]
    assert read_curve(tmp_path, "swarm", "train/loss") == [(10, 0.8), (20, 0.6)]
    assert read_curve(tmp_path, "swarm", "eval/accuracy")[0] == (20, 0.6)
    table = pd.read_csv(tmp_path / "curves.csv")
    assert [*table] == ["source", "metric", "step", "value", "wall_time"]
    assert not table.duplicated(["source", "metric", "step"]).any()
    assert {*table.metric.str.partition("/")[0]} == {"train", "eval", "swarm"}


def test_resumed_run_drops_the_points_after_its_checkpoint(tmp_path):
    write_run(tmp_path, losses({10: 1, 20: 2, 30: 3, 40: 4}))
    write_run(tmp_path, losses({25: 5, 35: 6}), last_valid_steps={"peer-00": 20})
    write_run(tmp_path, losses({28: 7}), last_valid_steps={"peer-00": 25})
    assert read_curve(tmp_path, "peer-00", "train/loss") == [(10, 1), (20, 2), (25, 5), (28, 7)]


@pytest.mark.parametrize("tail", [b"\xff" * 100, b"\x08" + b"\0" * 7 + b"\xff" * 100, b"\0" * 100])
def test_event_file_that_a_crash_has_damaged_keeps_its_earlier_points(tmp_path, tail):
    write_run(tmp_path, losses({10: 1}))
    (path,) = tmp_path.glob("peer-00/*")
    path.write_bytes(path.read_bytes() + tail)
    write_run(tmp_path, losses({20: 2}))
    assert read_curve(tmp_path, "peer-00", "train/loss") == [(10, 1), (20, 2)]


def test_stop_writes_the_table_only_if_that_is_quick(tmp_path, monkeypatch):
    with pytest.raises(KeyboardInterrupt):
        write_run(tmp_path, losses({10: 1}), error=KeyboardInterrupt)
    assert read_curve(tmp_path, "peer-00", "train/loss") == [(10, 1)]

    monkeypatch.setattr(run_log, "_MAX_STOP_CURVE_BYTES", 100)
    with pytest.raises(KeyboardInterrupt):
        write_run(tmp_path, losses({20: 2}), error=KeyboardInterrupt)
    assert not (tmp_path / "curves.csv").exists()

    write_run(tmp_path, [])
    assert read_curve(tmp_path, "peer-00", "train/loss") == [(10, 1), (20, 2)]


def test_names_stay_text_in_the_table_and_unchanged_in_the_dataframe(tmp_path):
    formulas = ["=1+1", "+a", "-log p", "@SUM(A1)", "\t=1", " =1"]
    others = ['a,"b"\nc', "精度", "NA", "007", "step"]
    metrics = dict.fromkeys([*formulas, *others], -0.5)
    write_run(tmp_path, [Reported(peer_index=peer, wall_time=1002.0, local_step=5, metrics=metrics) for peer in (0, 1)])

    with (tmp_path / "curves.csv").open(newline="", encoding="utf-8") as file:
        cells = {row["metric"]: row["value"] for row in csv.DictReader(file) if row["source"] == "peer-00"}
    assert cells == dict.fromkeys([*(f"'{name}" for name in formulas), *others], "-0.5")
    frame = Result(metrics={}, path=tmp_path, checkpoint=Checkpoint(tmp_path)).metrics_dataframe
    assert frame.loc[5, [*metrics]].to_dict() == metrics


@pytest.mark.parametrize("is_uri", [False, True])
def test_dataframe_has_a_row_for_each_step_and_a_column_for_each_metric(tmp_path, is_uri):
    write_run(tmp_path, [*losses({10: 0.3, 20: 0.1}), evaluation(0, 20, 0.5), evaluation(1, 20, 0.7)])
    path = tmp_path.as_uri() if is_uri else tmp_path

    frame = Result(metrics={}, path=path, checkpoint=Checkpoint(path)).metrics_dataframe
    assert frame.index.name == "step"
    assert frame["train/loss"].dropna().to_dict() == {10: 0.8, 20: 0.6}
    assert math.isnan(frame.loc[10, "eval/accuracy"])
    assert frame.loc[20, "eval/accuracy"] == 0.6
