"""What a loop writes to `peer.log_dir` reaches the run's folder."""

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from ray_gossip.telemetry.earlier_runs import archive_earlier_attempt
from tests.job.drawing_loop import LARGE_FILE
from tests.job.runs import finish, train

pytestmark = pytest.mark.slow

LOOP = ("swarm.num_peers=2", "swarm.cpus_per_peer=0.5", "train.loop=tests.job.drawing_loop:draw")


def steps_of_images(folder):
    events = EventAccumulator(str(folder)).Reload()
    assert [each.step for each in events.Histograms("weights")] == [2]
    return [each.step for each in events.Images("digit")]


def test_files_of_a_killed_peer_and_of_its_replacement_arrive(ray, tmp_path):
    run_dir = tmp_path / "run"
    run = train(run_dir, *LOOP, "swarm.max_replacements=1", f"train.loop_args.crash_dir={tmp_path}", address=ray)
    assert steps_of_images(run_dir / "peer-00/loop") == [0, 2]
    assert steps_of_images(run_dir / "peer-01/loop") == [0, 1, 2]
    assert (run_dir / "peer-01/loop/large.bin").read_bytes() == LARGE_FILE

    assert "peer.report skips 'digit': it looks like an image" in run.stderr
    assert "digit/0" not in (run_dir / "events.jsonl").read_text()

    archive_earlier_attempt(run_dir)
    assert steps_of_images(run_dir / "attempt-1/peer-00/loop") == [0, 2]


def test_each_rank_has_its_own_folder(ray, tmp_path):
    train(tmp_path, *LOOP, "swarm.num_peers=1", "swarm.processes_per_peer=2", address=ray)
    assert [steps_of_images(tmp_path / "peer-00/loop" / name) for name in ("", "rank-1")] == [[0, 2]] * 2


def test_files_reach_the_trials_of_a_sweep_at_a_uri(ray, tmp_path):
    sweep = ("space.gossip.steps.grid=[2]", "tune.seeds=1", "tune.baselines=[]", "tune.objectives=[min:loss]")
    done = finish("tune", *LOOP, *sweep, "--run-dir", tmp_path.as_uri(), RAY_ADDRESS=ray)
    assert done.returncode == 0, done
    assert [*map(steps_of_images, tmp_path.glob("*/peer-*/loop"))] == [[0, 2]] * 2
