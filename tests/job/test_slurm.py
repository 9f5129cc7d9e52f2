"""Runs `jobs/cluster/slurm.sh` on a real SLURM, with one peer on each of two nodes."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any

import pytest

from ray_gossip.checkpoints.manifest import list_manifests
from ray_gossip.checkpoints.parting import list_checkpoints
from tests.job.networks import PACED
from tests.job.runs import ROOT, RUN_S
from tests.job.slurm_cluster import NODES, SlurmCluster, start_slurm, why_unavailable
from tests.job.waiting import wait_for
from tests.yours.loops.resumable import seen

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]  # a test starts a Ray cluster up to four times

NUM_SAMPLES = 1797
ENDLESS = (*PACED, "train.epochs=100000")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SlurmCluster]:
    if why := why_unavailable():
        pytest.skip(why)
    with start_slurm(tmp_path_factory.mktemp("slurm")) as cluster:
        yield cluster


@pytest.fixture
def slurm(cluster: SlurmCluster) -> Iterator[SlurmCluster]:
    cluster.boot_missing_machines()
    yield cluster
    cluster.run("scancel", "--me")


class Job:
    def __init__(self, slurm: SlurmCluster, *arguments: str, resumes: Job | None = None) -> None:
        self._slurm = slurm
        variables = [] if resumes is None else [f"RUN_DIR={resumes.run_dir}"]
        sbatch = ["sbatch", "--parsable", "--cpus-per-task=1", str(ROOT / "jobs" / "cluster" / "slurm.sh")]
        self.id = slurm.run("env", *variables, *sbatch, *arguments, "swarm.num_peers=2", "swarm.cpus_per_peer=1")
        self.run_dir = slurm.home / "runs" / f"gossip-{self.id}" if resumes is None else resumes.run_dir

    @property
    def log(self) -> str:
        path = self._slurm.home / f"slurm-{self.id}.out"
        return path.read_text() if path.exists() else ""

    @property
    def state(self) -> str:
        return self._slurm.run("squeue", "--noheader", "--states=all", f"--jobs={self.id}", "--format=%T")

    def events(self, kind: str) -> list[dict[str, Any]]:
        path = self.run_dir / "events.jsonl"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [json.loads(line) for line in lines if f'"{kind}"' in line]

    def wait_for(self, condition: Callable[[], object]) -> None:
        def holds() -> object:
            assert self.state != "FAILED", self.log
            return condition()

        wait_for(holds, within_s=RUN_S, what=lambda: self.log)

    def wait_for_state(self, state: str) -> None:
        self.wait_for(lambda: self.state == state)

    def wait_for_training(self) -> None:
        num_reports = len(self.events("Progress"))
        self.wait_for(lambda: len(self.events("Progress")) >= num_reports + 4)

    def check_no_step_is_lost(self, *, num_peers: int = 2) -> None:
        """Asserts that the latest checkpoint has all steps that its peers have reported."""
        reported = {each["peer_index"]: each["local_step"] for each in self.events("Progress")}
        manifests = list_manifests(str(self.run_dir / "checkpoints"))
        assert manifests, self.log
        assert len(manifests[0].peers) == num_peers, self.log
        assert all(peer.local_step >= reported[peer.peer_index] for peer in manifests[0].peers), self.log


def test_job_that_is_preempted_three_times_trains_on_each_sample_once_per_epoch(slurm: SlurmCluster) -> None:
    arguments = json.dumps({"folder": str(slurm.home), "epochs": 5, "step_s": 0.1, "workers": 1})
    job = Job(slurm, "train.loop=tests.yours.loops.resumable:train_loop", f"train.loop_args={arguments}")
    for _ in range(3):
        job.wait_for_training()
        slurm.run("sbatch", "--partition=urgent", "--nodes=2", "--exclusive", "--wrap=true")
        job.wait_for_state("PENDING")
        job.check_no_step_is_lost()
    job.wait_for_state("COMPLETED")

    counts = Counter(sample for rank in (0, 1) for _, samples in seen(slurm.home, rank) for sample in samples)
    assert counts == Counter(dict.fromkeys(range(NUM_SAMPLES), 5))
    assert job.log.count("resuming from checkpoint") == 3
    assert not re.search("error|Killed", job.log.rpartition("resuming from checkpoint")[2]), job.log
    wait_for(
        lambda: not any(map(slurm.user_commands, NODES)),
        within_s=60.0,
        what=lambda: f"the end of {[*map(slurm.user_commands, NODES)]}",
    )


def test_requeued_and_cancelled_job_loses_no_step(slurm: SlurmCluster) -> None:
    job = Job(slurm, *ENDLESS)
    for command, state in (("scontrol requeue", "PENDING"), ("scancel", "CANCELLED")):
        job.wait_for_training()
        slurm.run(*command.split(), job.id)
        job.wait_for_state(state)
        job.check_no_step_is_lost()

    Job(slurm, *ENDLESS, resumes=job).wait_for_training()
    first, second = (each["local_step"] for each in job.events("RunResumed"))
    assert 0 < first < second


def test_job_saves_before_its_time_limit_and_requeues_itself(slurm: SlurmCluster) -> None:
    job = Job(slurm, *ENDLESS)
    job.wait_for_training()
    slurm.run("scontrol", "update", f"JobId={job.id}", "EndTime=now+110")
    job.wait_for_state("PENDING")
    job.check_no_step_is_lost()
    assert len([*job.run_dir.glob("checkpoints/parting/*.pt")]) == 2, "the saves would have counted without the driver"

    slurm.run_as_root("login", "scontrol", "update", f"JobId={job.id}", "TimeLimit=60")
    job.wait_for_training()
    assert len(job.events("RunResumed")) == 1


def test_warning_of_time_limit_requeues_job_whose_ray_still_starts(slurm: SlurmCluster) -> None:
    job = Job(slurm, *ENDLESS)
    job.wait_for(lambda: any("ray start --num-cpus=1" in each for each in slurm.user_commands("n2")))
    slurm.run("scancel", "--batch", "--signal=USR1", job.id)
    job.wait_for_state("PENDING")
    assert not job.run_dir.exists()


def test_sweep_resumes_its_trial_after_requeue(slurm: SlurmCluster) -> None:
    job = Job(
        slurm, "tune", *PACED, "train.local_steps=1000", "space={optimizer.lr: {grid: [0.1, 0.2]}}", "tune.seeds=1"
    )
    sweep_dir = job.run_dir
    job.run_dir = sweep_dir / "trial-001"
    job.wait_for_training()
    slurm.run("scontrol", "requeue", job.id)
    job.wait_for_state("PENDING")
    job.check_no_step_is_lost()

    job.wait_for_state("COMPLETED")
    assert len(job.events("RunResumed")) == 1
    report = json.loads((sweep_dir / "report.json").read_text())
    assert not report["trials"]["failed"]
    assert len(report["ranking"]) >= 2


def test_other_peer_and_driver_go_on_when_worker_node_dies(slurm: SlurmCluster) -> None:
    job = Job(slurm, *ENDLESS)
    job.wait_for_training()
    assert any("LeaseActor" in each for each in slurm.user_commands("n1")), "the driver needs no worker node"
    indices = {each["node"]: each["peer_index"] for each in job.events("PeerStarted")}

    slurm.crash("n2")
    job.wait_for(lambda: "down" in slurm.run("sinfo", "--nodes=n2") and job.events("PeerLost"))
    job.wait_for_training()
    assert job.state == "RUNNING"
    assert {each["peer_index"] for each in job.events("PeerLost")} == {indices["n2"]}
    assert f"peer {indices['n2']} is lost: its node n2 " in job.log
    assert "although others are training" not in job.log

    lines_at = [float(each) for each in re.findall(r"^ *([\d.]+) s .*% done; step", job.log, re.MULTILINE)]
    assert max(later - earlier for earlier, later in pairwise(lines_at)) <= 15.0, job.log

    slurm.run("scancel", job.id)
    job.wait_for(lambda: "stopped by SIGTERM" in job.log)
    job.check_no_step_is_lost(num_peers=1)


def test_job_requeues_itself_and_other_peer_saves_when_first_node_dies(slurm: SlurmCluster) -> None:
    job = Job(slurm, *ENDLESS)
    job.wait_for_training()
    reported_step = max(each["local_step"] for each in job.events("Progress"))

    slurm.crash("n1")
    job.wait_for_state("PENDING")
    (saved,) = list_checkpoints(str(job.run_dir / "checkpoints"))
    assert saved.local_step > reported_step
