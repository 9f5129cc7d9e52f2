"""Sweeps whose model is broken, whose resources are taken, or whose processes die between two trials."""

import json
import os
import signal
import subprocess
import sys
import time

import pytest

from tests.job.processes import forked
from tests.job.runs import Run

pytestmark = pytest.mark.slow

SHORT = ("swarm.num_peers=1", "train.local_steps=10", "train.eval_every=5", "tune.seeds=1", "tune.max_concurrent=1")
RATES = "space.optimizer.lr.grid=[0.01, 0.1]"
MODEL = """
from torch import nn

def build(in_shape, num_classes):
    return nn.Sequential(nn.Flatten(), nn.Linear({}, num_classes))
"""
HOLDER = """
import sys, time, ray
ray.init(sys.argv[1])
ray.get(ray.util.placement_group([{"CPU": 1}] * int(ray.cluster_resources()["CPU"])).ready())
print("holds", flush=True)
time.sleep(300)
"""


def test_broken_model_ends_the_sweep_and_a_resume_runs_the_mended_one(ray, tmp_path):
    (tmp_path / "broken.py").write_text(MODEL.format(63))
    words = (*SHORT, RATES, "space.data.batch_size.grid=[8, 16]", "model.factory=broken:build")
    with Run(tmp_path / "sweep", *words, f"module_path={tmp_path}", command="tune", address=ray) as run:
        assert run.finish(within_s=200).code == 1, run
    assert run.stderr.count(" starts: ") == 2
    assert run.stderr.count("cannot be multiplied") == 2  # when it happens, and in the report

    (tmp_path / "broken.py").write_text(MODEL.format("8 * 8"))
    with Run(run.run_dir, "--resume", command="tune", address=ray) as resumed:
        assert resumed.finish(within_s=200).code == 0, resumed
    assert json.loads(resumed.stdout.splitlines()[-1])["trials"]["finished"] == 4


def test_trial_whose_final_model_is_not_finite_has_diverged_and_is_not_restarted(ray, tmp_path):
    models = "space.model.factory.grid=['tests.job.networks:Overflowing', 'tests.job.networks:Linear']"
    with Run(tmp_path / "sweep", *SHORT, models, command="tune", address=ray) as run:
        assert run.finish(within_s=200).code == 0, run
    assert run.stderr.count(" starts: ") == 2
    assert "failed: no model is saved, because its loss on the test split is nan" in run.stderr
    assert len([*run.run_dir.glob("trial-*/model.pt")]) == 1


def test_sweep_says_what_it_waits_for_and_ends_after_queue_s(ray, tmp_path):
    with subprocess.Popen([sys.executable, "-c", HOLDER, ray], stdout=subprocess.PIPE) as holder:
        try:
            assert holder.stdout.readline() == b"holds\n"
            with Run(tmp_path / "sweep", *SHORT, RATES, "swarm.queue_s=5", command="tune", address=ray) as run:
                assert run.finish(within_s=120).code == 1, run
        finally:
            holder.kill()
    assert "waiting for Ray to find room" in run.stderr
    assert "within swarm.queue_s=5" in run.stderr.splitlines()[-1]
    assert "Traceback" not in run.stderr


def test_next_trial_runs_if_the_idle_process_of_a_finished_one_dies(ray, tmp_path):
    with Run(tmp_path / "sweep", *SHORT, RATES, "tune.max_failures=0", command="tune", address=ray) as run:
        deadline = time.monotonic() + 200
        while not (run.run_dir / "trial-001" / "summary.json").exists():  # no pause, because the moment is short
            assert run.running, run
            assert time.monotonic() < deadline, run
        os.kill(run.pid, signal.SIGSTOP)
        try:
            time.sleep(3)  # for the trial to return its last result
            titles = ("ray::SwarmTrial", "ray::ResourceTrainable")  # the process title when idle and when busy
            drivers = [process for process in forked() if process.command.startswith(titles)]
            os.kill(max(drivers, key=lambda process: process.started).pid, signal.SIGKILL)
        finally:
            os.kill(run.pid, signal.SIGCONT)
        assert run.finish(within_s=200).code == 0, run
    ends = {each["trial"]: each["end"] for each in json.loads(run.stdout.splitlines()[-1])["ranking"]}
    assert ends["trial-002"] == "finished"
