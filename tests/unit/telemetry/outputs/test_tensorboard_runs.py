"""Which runs and rows TensorBoard shows of a job, and of a trial."""

import subprocess

from ray_gossip.config.loading import load
from ray_gossip.events.records import Reported
from ray_gossip.telemetry.earlier_runs import archive_earlier_attempt
from ray_gossip.telemetry.observer import Observer
from ray_gossip.telemetry.outputs.curve_table import read_curves
from ray_gossip.telemetry.outputs.trackers.position import Position
from ray_gossip.telemetry.run_log import RunLog
from tests.pages import blocks
from tests.unit.telemetry_records import evaluation, progress, started
from tests.unit.tuning.made_up import hparams_table, open_board


def write_run(run_dir, *overrides, steps=(10, 20), **options):
    config = load(overrides=["swarm.num_peers=2", *overrides])
    with RunLog(run_dir, Observer(config), run_id="a", **options) as log:
        for peer in (0, 1):
            log.write(started(peer))
        for step in steps:
            for peer in (0, 1):
                log.write(progress(peer, step))
                log.write(evaluation(peer, step, 0.5))
                log.write(Reported(peer_index=peer, wall_time=1.0, local_step=step, metrics={"f1": step}))
        log.write_summary()


def loss_steps(run_dir):
    return [point.step for point in read_curves(run_dir, "peer-01") if point.metric == "train/loss"]


def test_job_has_a_row_of_hparams_without_another_run(tmp_path):
    write_run(tmp_path / "a", "gossip.steps=5")
    write_run(tmp_path / "b", "gossip.alpha=0.5", "data.batch_size=8")

    assert {*open_board(tmp_path / "a").Runs()} == {"peer-00", "peer-01", "swarm"}
    keys, metrics, rows = hparams_table(tmp_path)
    assert [(rows[run]["gossip.alpha"], rows[run]["(result)/f1"]) for run in ("a/swarm", "b/swarm")] == [
        (1, 20),
        (0.5, 20),
    ]
    assert (rows["a/swarm"]["gossip.steps"], rows["b/swarm"]["data.batch_size"]) == ("5", 8)
    assert "checkpoint.keep" not in keys
    assert metrics[:3] == ["(result)/bytes_sent", "(result)/f1", "(result)/wall_s"]


def test_row_of_resumed_job_has_its_latest_keys_and_results(tmp_path):
    write_run(tmp_path, "train.local_steps=20")
    write_run(tmp_path, "train.local_steps=30", steps=[30])
    (row,) = hparams_table(tmp_path)[2].values()
    assert (row["train.local_steps"], row["(result)/f1"]) == (30, 30)


def test_trial_is_hidden_until_the_documented_command_shows_it(tmp_path):
    trial = tmp_path / "runs/sweep/trial-001"
    write_run(trial, shown="nothing")
    position = Position(key="a")
    assert position.read_batch(trial)[0]
    assert not open_board(tmp_path).Runs()

    (command,) = (block.code for block in blocks("sh") if block.page == "docs/curves.md")
    subprocess.run(["bash", "-e", "-c", command], cwd=tmp_path, check=True)
    assert [each.step for each in open_board(trial).Tensors("peer-01", "train/loss")] == [10, 20]
    assert loss_steps(trial) == [10, 20]
    assert position.read_batch(trial) == ([], False)


def test_trial_that_trains_on_shows_all_its_curves_and_sends_only_new_ones(tmp_path):
    write_run(tmp_path, shown="nothing")
    position = Position(key="a")
    position.read_batch(tmp_path)

    write_run(tmp_path, steps=[30])
    assert [each.step for each in open_board(tmp_path).Tensors("peer-01", "train/loss")] == [10, 20, 30]
    assert [each.step for each in position.read_batch(tmp_path)[0] if "train/loss/peer-01" in each.values] == [30]


def test_resumed_trial_continues_the_files_that_tensorboard_shows(tmp_path):
    write_run(tmp_path)
    write_run(tmp_path, steps=[15], shown="nothing", last_valid_steps={"peer-01": 10})
    assert loss_steps(tmp_path) == [10, 15]


def test_new_attempt_of_trial_moves_the_hidden_curves_away(tmp_path):
    write_run(tmp_path, shown="nothing")
    archive_earlier_attempt(tmp_path)
    assert (loss_steps(tmp_path), loss_steps(tmp_path / "attempt-1")) == ([], [10, 20])


def test_trackers_get_no_copies_for_the_layout(tmp_path):
    write_run(tmp_path)
    events, _ = Position(key="a").read_batch(tmp_path)
    assert {tag.partition("/")[0] for event in events for tag in event.values} == {"train", "eval", "swarm", "f1"}
