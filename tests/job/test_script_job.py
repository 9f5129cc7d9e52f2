"""A user's own script as a Ray job, under `python -m ray_gossip.run`."""

import os
import signal
import tempfile
from pathlib import Path

import pytest

from tests.job.runs import RUN_S
from tests.job.test_jobs import Head, events
from tests.job.test_takeover import driver_pid, wait_for_training
from tests.job.waiting import wait_for

pytestmark = pytest.mark.slow

SCRIPT = """
import sys
import ray
from ray_gossip import GossipTrainer
from tests.job.networks import Hurried

def build(in_shape, num_classes):
    return Hurried(in_shape, num_classes, order=f"{folder}/hurry", step_s=0.3)

ray.init()
folder = sys.argv[1]
result = GossipTrainer(model=build, config={"train": {"local_steps": 500}}, num_peers=2, run_dir=f"{folder}/run").fit()
print("after fit:", result.metrics["final_outcome"])
"""


@pytest.fixture(scope="module")
def head():
    with tempfile.TemporaryDirectory(prefix="rg-", dir="/tmp") as folder:
        head = Head(Path(folder))
        yield head
        head.end()


def submit_and_kill_driver(head, folder, job):
    (folder / "launch.py").write_text(SCRIPT)
    command = ["python", "-m", "ray_gossip.run", str(folder / "launch.py"), str(folder)]
    assert head.submit(f"--submission-id={job}", "--no-wait", "--", *command).returncode == 0
    wait_for(lambda: events(folder / "run", "SwarmRound"), within_s=RUN_S, what=lambda: head.job_log(job))
    os.kill(driver_pid(folder / "run"), signal.SIGKILL)


def test_killed_script_is_restarted_and_takes_over_its_peers(head, tmp_path):
    submit_and_kill_driver(head, tmp_path, "killed")
    wait_for_training(tmp_path / "run", takeovers=1)
    (tmp_path / "hurry").touch()
    wait_for(lambda: b"SUCCEEDED" in head.ask("/api/jobs/killed"), within_s=RUN_S, what=lambda: head.job_log("killed"))

    assert len(events(tmp_path / "run", "PeerStarted")) == 2
    assert "after fit: ['averaged', 'averaged']" in head.job_log("killed")
