"""Peers of several processes under a driver, and the examples of docs/multi-gpu.md."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys

import pytest

from tests.job.clusters import start_cluster
from tests.job.networks import PACED
from tests.job.processes import family, wait_until_gone
from tests.job.runs import ROOT, Run, finish_in
from tests.job.waiting import allowed, wait_for

pytestmark = pytest.mark.slow

TWO_BY_TWO = ("swarm.num_peers=2", "swarm.processes_per_peer=2")
TORCHRUN = [
    sys.executable,
    "-m",
    "torch.distributed.run",
    "--nproc-per-node=2",
    "--standalone",
    "--local-addr=127.0.0.1",
]
LOOPBACK = {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
WITH_GPUS = """
from ray.train import ScalingConfig
from ray_gossip import GossipTrainer
from loops import multi_gpu_peer

scaling = ScalingConfig(num_workers=1, use_gpu=True, resources_per_worker={"GPU": 2})
GossipTrainer(lambda: multi_gpu_peer.train(), scaling_config=scaling, run_dir="run").fit()
"""


@pytest.fixture
def folder(tmp_path):
    shutil.copytree(ROOT / "tests" / "yours" / "loops", tmp_path / "loops")
    shutil.copy(ROOT / "examples" / "multi_gpu_peer.py", tmp_path / "loops")
    return tmp_path


def ranks_of(run, peer_index):
    """Returns the latest processes of a peer: rank 0, then rank 1."""
    pid = [each["pid"] for each in run.events("PeerStarted") if each["peer_index"] == peer_index][-1]
    (follower,) = (each for each in family(pid) if "a rank of a ray_gossip peer" in each.command)
    return pid, follower.pid


def finished(run_dir):
    events = map(json.loads, (run_dir / "events.jsonl").read_text().splitlines())
    return [event for event in events if event["event"] == "PeerFinished"]


def test_whole_peer_is_replaced_when_rank_zero_dies_and_run_can_resume(ray, tmp_path):
    words = (*PACED, "model.args.step_s=0.05", *TWO_BY_TWO, "gossip.steps=10")
    with Run(tmp_path / "run", *words, "train.local_steps=1000000", address=ray) as run:
        run.wait_until_training()
        pid, _ = ranks_of(run, 1)
        processes = family(pid)
        os.kill(pid, signal.SIGKILL)
        (lost,) = run.wait_for("PeerLost", within_s=15.0)
        assert lost["cause"].splitlines()[0] == "its process died"
        wait_until_gone(processes, within_s=15.0)
        back = run.wait_for("PeerStarted", count=3)[-1]

        def has_averaged():
            reports = [each for each in run.events("RoundReport") if each["wall_time"] > back["wall_time"]]
            return any((each["peer_index"], each["outcome"]) == (1, "averaged") for each in reports)

        wait_for(has_averaged, within_s=60.0, what="a round of the replacement")
        processes = family(ranks_of(run, 0)[0]) | family(ranks_of(run, 1)[0])
        run.press_ctrl_c()
        assert run.finish().code == 130, run
        wait_until_gone(processes, within_s=15.0)

    last_step = max(each["local_step"] for each in run.events("Saved")) + 50
    with Run(tmp_path / "run", *words, f"train.local_steps={last_step}", "--resume", address=ray) as run:
        assert run.finish().code == 0, run
    assert run.summary["final_outcome"] == ["averaged"] * 2
    assert run.summary["merged_accuracy"] > 0.85


def test_worker_with_two_gpus_runs_as_one_peer_with_two_ranks(folder):
    (folder / "with_gpus.py").write_text(WITH_GPUS)
    with start_cluster({"num_cpus": 2, "num_gpus": 2}) as cluster:
        done = finish_in(folder, [sys.executable, "with_gpus.py"], environment={"RAY_ADDRESS": cluster.address})
    assert done.returncode == 0, done
    (end,) = finished(folder / "run")
    assert (end["local_step"], end["samples"]) == (10 * 57, 10 * 1798)  # 1,797 samples in batches of 2 times 16


def test_each_torchrun_launch_of_ddp_script_forms_one_peer(folder):
    command, environment = [*TORCHRUN, "loops/multi_gpu_peer.py"], os.environ | LOOPBACK
    with (
        (folder / "stderr").open("w") as errors,
        subprocess.Popen(
            command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=errors, text=True
        ) as first,
    ):
        try:
            (address,) = wait_for(
                lambda: re.findall(r"initial_peers: (/[^\s;]+)", (folder / "stderr").read_text()),
                within_s=120.0,
                what="the address of the first peer",
            )
            second = finish_in(folder, [*command, address], environment=LOOPBACK)
            output, _ = first.communicate(timeout=allowed(60.0))
        finally:
            first.terminate()
    assert (first.returncode, second.returncode) == (0, 0), (folder / "stderr").read_text() + second.stderr
    ends = re.findall(r"rank (\d) of peer (\d): averaged, accuracy (\d\.\d{6})", output + second.stdout)
    assert sorted((rank, peer) for rank, peer, _ in ends) == [("0", "0"), ("0", "1"), ("1", "0"), ("1", "1")]
    (accuracy,) = {accuracy for *_, accuracy in ends}
    assert float(accuracy) > 0.95
