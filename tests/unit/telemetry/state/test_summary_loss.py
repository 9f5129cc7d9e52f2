"""The report at the end of a run names the loss of the averaged model, and counts the samples."""

import io
from dataclasses import replace

import pytest

from ray_gossip.events.records import SampleCounts
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.outputs.status_text import print_summary
from ray_gossip.telemetry.run_log import RunLog
from tests.unit.telemetry_records import a_config, a_swarm, evaluation, finished, fold, lost, progress, started


@pytest.mark.parametrize(
    ("accuracy", "line"),
    [
        (0.25, "accuracy  averaged model 0.2500 (loss 0.5000), peers 0.250 to 0.250, on the test split"),
        (None, "loss      averaged model 0.5000, peers 0.500 to 0.500, on the test split"),
    ],
)
def test_summary_shows_loss_with_and_without_accuracy(accuracy, line, tmp_path):
    evaluations = [evaluation(0, 1, accuracy), evaluation(0, 1, accuracy, merged=True)]
    with RunLog(tmp_path, Observer(a_config(1)), run_id="a") as log:
        for record in (started(0), progress(0, 1, wall_time=1003.0), *evaluations, finished(0)):
            log.write(record)
        summary = log.write_summary(model=log.save_file("model.pt", b"model"))
    print_summary(summary, tmp_path, stream=(stream := io.StringIO()))
    assert stream.getvalue().splitlines()[1] == line


def working(peer, step, *counts, wall_time=1003.0):
    return replace(progress(peer, step, wall_time=wall_time), share_done=0.5, work=SampleCounts(*counts))


def test_summary_counts_samples_of_lost_peer_and_its_replacement(tmp_path):
    before = [started(0), started(1), working(0, 1, 1000, 200, 100, 0), working(1, 1, 1000, 250, 150, 0), lost(1)]
    after = [started(1), working(1, 2, 1000, 900, 300, 30), working(0, 2, 1000, 1000, 540, 0)]
    with RunLog(tmp_path, Observer(a_config(2)), run_id="a") as log:
        for record in (*before, *after):
            log.write(record)
        summary = log.write_summary(model=log.save_file("model.pt", b"model"))
    print_summary(summary, tmp_path, stream=(stream := io.StringIO()))
    assert "samples   990 trained on, of 1,000 asked for; 20 repeated, 30 skipped" in stream.getvalue()


@pytest.mark.parametrize(("last_step_at", "num_missing"), [(1004.0, 0), (1100.0, 400)])
def test_work_is_missing_if_last_peer_that_trained_was_lost(last_step_at, num_missing):
    records = [working(0, 1, 1000, 100, 50, 0), finished(0), working(1, 9, 1000, 600, 550, 0, wall_time=last_step_at)]
    fold(state := a_swarm(2), [*records, lost(1)])
    assert state.num_samples_left_by_lost_peers() == num_missing


def test_last_progress_without_a_further_step_keeps_the_training_loss():
    state = a_swarm(1)
    fold(state, [started(0), progress(0, 10, loss=0.25), progress(0, 10, loss=None)])
    assert state.peers[0].loss == 0.25
