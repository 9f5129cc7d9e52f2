"""Peers outlive their driver, on a cluster of three nodes."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from itertools import pairwise
from pathlib import Path

import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from ray_gossip.checkpoints.manifest import list_manifests
from tests.job.clusters import start_cluster
from tests.job.logged_loop import NUM_EPOCHS, NUM_SAMPLES, held_out_accuracy
from tests.job.networks import ENDLESS
from tests.job.nodes import start_node
from tests.job.processes import family, wait_until_gone
from tests.job.runs import COMMAND, ROOT, RUN_S, Run, finish
from tests.job.test_jobs import Head, events, where_found
from tests.job.waiting import allowed, wait_for

TWO_PEERS = (*ENDLESS, "swarm.num_peers=2")
# `ray start --address` refuses a cluster that listens only on loopback.
NODE = """
import signal, sys
from ray._private.node import Node
from ray._private.parameter import RayParams

sizes = {"num_cpus": 2, "object_store_memory": 80 * 2**20, "include_log_monitor": False}
ports = {"min_worker_port": 0, "max_worker_port": 0, "dashboard_agent_listen_port": 0}
_, head, uploads = sys.argv
Node(RayParams(gcs_address=head, node_ip_address="127.0.0.1", runtime_env_dir_name=uploads, **sizes, **ports))
print("Ray runtime started", flush=True)
signal.pause()
"""


@pytest.fixture(scope="class")
def head():
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rg-", dir="/tmp")))
        head = Head(folder)
        stack.callback(head.end)
        for number in range(2):
            command = [sys.executable, "-c", NODE, head.address, f"uploads-{number}"]  # a node deletes its own
            node = start_node(command, folder / f"node-{number}.log", head.environment)
            stack.callback(node.wait)
            stack.callback(node.terminate)
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for name in ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "XDG_STATE_HOME"):
            patch.setenv(name, head.environment[name])
        yield head


@pytest.fixture(scope="class")
def cluster():
    """Costs less than `head`, because its drivers and workers are forked. It takes no jobs."""
    with start_cluster(*3 * [{"num_cpus": 2}]) as cluster:
        yield cluster


def logged_loop(folder):
    swarm = ("swarm.num_peers=3", "swarm.placement=STRICT_SPREAD", "swarm.max_replacements=3")
    return (*swarm, "train.loop=tests.job.logged_loop:train", f"train.loop_args.folder={folder}")


def drive(cluster, run_dir, *words):
    return Run(run_dir, *words, address=cluster.address)


def notices(run_dir):
    return "\n".join(each["text"] for each in events(run_dir, "Notice"))


def wait_for_training(run_dir, *, takeovers=0):
    since = time.time()

    def trains():
        is_current = any(each["wall_time"] > since for each in events(run_dir, "SwarmRound"))
        return is_current and notices(run_dir).count("taken over") == takeovers

    wait_for(trains, within_s=60.0, what=lambda: notices(run_dir))


def driver_pid(run_dir):
    return int((run_dir / ".driver").read_text().split()[1])


def peer_processes(run_dir):
    return {process for peer in events(run_dir, "PeerStarted") for process in family(peer["pid"])}


def wait_until_free(cluster, *, within_s=10.0):
    def left():
        return [name for name in cluster.names_in_use() if "/" in name]

    wait_for(lambda: not left(), within_s=within_s, what=lambda: f"the end of {left()}")


def read_steps(folder):
    lines = [file.read_text().splitlines(keepends=True) for file in folder.glob("*.steps")]
    return [[json.loads(line) for line in of_peer if line.endswith("\n")] for of_peer in lines]


def sample_counts(folder):
    return Counter(sample for of_peer in read_steps(folder) for _, batch in of_peer for sample in batch)


def check_log_and_curves(run_dir):
    """Each record of each peer is logged once, and is one point of its curve."""
    numbers = defaultdict(list)
    for line in (run_dir / "events.jsonl").read_text().splitlines():
        if sequence := json.loads(line).get("sequence"):
            numbers[sequence[0]].append(sequence[1])
    assert numbers
    assert all(each == [*range(len(each))] for each in numbers.values())
    for index in {each["peer_index"] for each in events(run_dir, "Progress")}:
        points = EventAccumulator(str(run_dir / f"peer-{index:02d}")).Reload().Scalars("train/samples_per_s")
        logged = [each["wall_time"] for each in events(run_dir, "Progress") if each["peer_index"] == index]
        assert [point.wall_time for point in points] == logged


def check_undisturbed(folder):
    steps = read_steps(folder)
    assert len(steps) == 3, "no peer's process has ended"
    pause_s = max(later[0] - earlier[0] for of_peer in steps for earlier, later in pairwise(of_peer[5:]))
    points = EventAccumulator(str(folder / "run" / "swarm")).Reload().Scalars("swarm/samples_per_s")
    gap_s = max(later.wall_time - earlier.wall_time for earlier, later in pairwise(points))
    summary = json.loads((folder / "run" / "summary.json").read_text())
    accuracy = held_out_accuracy(folder / "run" / "model.pt")
    print(f"longest pause {pause_s:.2f} s, in the swarm's curve {gap_s:.2f} s; accuracy {accuracy:.4f}")
    assert max(pause_s, gap_s) < 10.0, "one test leaves the peers without a driver for twice as long"
    assert sample_counts(folder) == dict.fromkeys(range(NUM_SAMPLES), NUM_EPOCHS)
    assert (summary["samples_trained"], summary["samples_repeated"]) == (NUM_SAMPLES * NUM_EPOCHS, 0)
    assert (summary["peers_lost"], summary["final_outcome"]) == ([], 3 * ["averaged"])
    assert "incomplete" not in notices(folder / "run")
    assert accuracy == pytest.approx(0.91, abs=0.015), "as in a run that keeps its driver"
    check_log_and_curves(folder / "run")


def check_secret_is_hidden_and_still_required(head, folder):
    (secret,) = (path.read_bytes().strip() for path in head.secrets.glob("*.secret"))
    assert where_found([secret], head, folder / "run", head.folder) == []

    (folder / "wrong.secret").write_text("0" * 64)
    address = events(folder / "run", "PeerStarted")[0]["multiaddrs"][0]
    words = ("--initial_peer", address, "--secret_file", folder / "wrong.secret", "--run-dir", folder / "stranger")
    stranger = finish("peer", *map(str, words))
    assert stranger.returncode != 0
    assert "secret" in stranger.stderr


@contextlib.contextmanager
def following(head, job, output):
    words = [*COMMAND, "logs", job, "--follow", "--address", head.dashboard]
    with (
        output.open("w") as file,
        subprocess.Popen(words, cwd=output.parent, env=head.environment, stdout=file) as logs,
    ):
        try:
            yield logs
        finally:
            logs.kill()


def test_resume_takes_over_peers_of_builtin_loop(ray, tmp_path):
    with Run(tmp_path, *TWO_PEERS, address=ray) as first:
        first.wait_until_training()
        first.send(signal.SIGKILL)
        first.finish()
    with Run(tmp_path, "--resume", address=ray) as second:
        wait_for_training(tmp_path, takeovers=1)
        second.press_ctrl_c()
        assert second.finish().code == 130, second
    assert len({each["pid"] for each in second.events("PeerStarted")}) == 2
    assert "is saved" in notices(tmp_path)
    assert "your changes" not in notices(tmp_path)
    check_log_and_curves(tmp_path)
    wait_until_gone(first.processes, within_s=10.0)


EDITED_SCRIPT = """
import os, pathlib, time, ray, ray_gossip

def train(config):
    import torch, helper
    model = torch.nn.Linear(512, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    peer = ray_gossip.join(model, optimizer=optimizer)
    while True:
        for batch in peer.shard_of(config["train"]).iter_torch_batches(batch_size=32):
            optimizer.zero_grad()
            model(batch["data"].float() / 640).square().mean().backward()
            optimizer.step()
            with open(f"{os.getpid()}.steps", "a") as log:
                print(f'["old", "{helper.VERSION}"]', file=log)
            time.sleep(0.05)

os.chdir(pathlib.Path(__file__).parent)
ray.init()
data = {"train": ray.data.range_tensor(640, shape=(512,), override_num_blocks=4).materialize()}
config = {"swarm": {"num_peers": 2, "max_replacements": 3}}
ray_gossip.GossipTrainer(train, train_loop_config=data, config=config, run_dir="run", resume=True).fit()
"""


@pytest.mark.slow
def test_swarm_keeps_its_ray_dataset_and_its_code_through_takeover_and_replacement(ray, tmp_path):
    def start(version):
        (tmp_path / "script.py").write_text(EDITED_SCRIPT.replace("old", version))
        (tmp_path / "helper.py").write_text(f"VERSION = {version!r}")
        return Run(tmp_path / "run", program=[sys.executable, str(tmp_path / "script.py")], address=ray, forked=False)

    def wait_for_steps(count, *, num_processes):
        def have_stepped():
            return sum(len(each) >= count for each in read_steps(tmp_path)) == num_processes

        wait_for(have_stepped, within_s=90.0, what=lambda: str(events(tmp_path / "run", "PeerLost")))

    with start("old") as first:
        wait_for_steps(5, num_processes=2)
        first.send(signal.SIGKILL)
        first.finish()
    wait_for_steps(max(map(len, read_steps(tmp_path))) + 40, num_processes=2)
    with start("edited") as second:
        wait_for_training(tmp_path / "run", takeovers=1)
        os.kill(second.events("PeerStarted")[0]["pid"], signal.SIGKILL)
        wait_for_steps(20, num_processes=3)
        second.send(signal.SIGTERM)
        second.finish()
    assert {version for steps in read_steps(tmp_path) for step in steps for version in step} == {"old"}
    assert "to run your changes to helper, this script, stop the run" in notices(tmp_path / "run")


OWN_SCRIPT = """
import sys
import ray
from ray_gossip import GossipTrainer
from tests.job.networks import Hurried

def build(in_shape, num_classes):
    return Hurried(in_shape, num_classes, order=f"{folder}/hurry", step_s=0.3)

ray.init()
folder = sys.argv[1]
result = GossipTrainer(model=build, config={"train": {"local_steps": 400}}, num_peers=2, run_dir=f"{folder}/run").fit()
print("after fit:", result.metrics["final_outcome"])
"""


@pytest.mark.slow
class TestJobs:
    def test_job_whose_driver_is_killed_three_times_is_undisturbed_and_followed_without_gaps(self, head, tmp_path):
        run_dir, followed = tmp_path / "run", tmp_path / "followed"
        words = (*logged_loop(tmp_path), f"--run-dir={run_dir}", "--job-id=killed", "--no-wait")
        done = head.our_submit(*words, RAY_GOSSIP_LOG_LEVEL="debug")
        assert done.returncode == 0, done

        with following(head, "killed", followed) as logs:
            for takeovers in range(3):
                wait_for_training(run_dir, takeovers=takeovers)
                os.kill(driver_pid(run_dir), signal.SIGKILL)
            wait_for_training(run_dir, takeovers=3)
            check_secret_is_hidden_and_still_required(head, tmp_path)
            (tmp_path / "hurry").touch()
            assert logs.wait(allowed(RUN_S)) == 0
        wait_for(lambda: b"SUCCEEDED" in head.ask("/api/jobs/killed"), within_s=60, what=lambda: head.job_log("killed"))
        wait_until_free(head)
        check_undisturbed(tmp_path)

        text = followed.read_text()
        for peer in ("peer-00", "peer-01", "peer-02"):
            counts = [int(each) for each in re.findall(rf"{peer} stdout count (\d+)", text)]
            total = int(re.search(rf"{peer} stdout counted (\d+)", text)[1])
            assert list(dict.fromkeys(counts)) == list(range(total))
            assert len(counts) - total < 40, "only a kill between two writes repeats lines: those of one read"
            for logger in ("ray_gossip.swarm.gossip", "hivemind"):
                assert f"{peer} DEBUG {logger}" in text

    def test_killed_script_is_restarted_and_takes_over_its_peers(self, head, tmp_path):
        run_dir = tmp_path / "run"
        (tmp_path / "launch.py").write_text(OWN_SCRIPT)
        words = ["python", "-m", "ray_gossip.run", str(tmp_path / "launch.py"), str(tmp_path)]
        assert head.submit("--submission-id=script", "--no-wait", "--", *words).returncode == 0
        wait_for(lambda: events(run_dir, "SwarmRound"), within_s=RUN_S, what=lambda: head.job_log("script"))
        os.kill(driver_pid(run_dir), signal.SIGKILL)
        wait_for_training(run_dir, takeovers=1)
        (tmp_path / "hurry").touch()
        wait_for(
            lambda: b"SUCCEEDED" in head.ask("/api/jobs/script"), within_s=RUN_S, what=lambda: head.job_log("script")
        )

        assert len(events(run_dir, "PeerStarted")) == 2
        assert "after fit: ['averaged', 'averaged']" in head.job_log("script")

    def test_job_stop_saves_and_frees_cluster_after_restart(self, head, tmp_path):
        words = ("--submission-id=stopped", "--no-wait", "--", "python", "jobs/train.py", *TWO_PEERS)
        assert head.submit(*words, f"--run-dir={tmp_path}").returncode == 0
        wait_for_training(tmp_path)
        os.kill(driver_pid(tmp_path), signal.SIGKILL)
        assert head.job("stop", "stopped").returncode == 0
        wait_until_free(head, within_s=10.0)
        assert "is saved" in notices(tmp_path), head.job_log("stopped")


@pytest.mark.slow
class TestCommands:
    def test_live_driver_is_kept_frozen_one_changes_nothing_and_work_ends_without_any(self, cluster, tmp_path):
        run_dir, place = tmp_path / "run", f"file://{tmp_path}/run"
        with contextlib.ExitStack() as stack:

            def start(*words):
                run = stack.enter_context(drive(cluster, place, *words))
                run.run_dir = run_dir
                return run

            frozen = start(*logged_loop(tmp_path))
            wait_for_training(run_dir)
            refused = start("--resume").finish()
            assert refused.code == 2, refused
            assert f"is in use by process {frozen.pid}" in refused.stderr
            frozen.send(signal.SIGSTOP)
            second = start("--resume")
            wait_for_training(run_dir, takeovers=1)
            frozen.send(signal.SIGCONT)
            assert frozen.finish().code == 1, frozen
            assert "another one has taken over" in frozen.stderr

            second.send(signal.SIGKILL)
            time.sleep(20.0)
            status = finish("status", str(run_dir))
            assert status.returncode == 4
            assert "they may train for 2" in status.stdout
            assert f"set RAY_ADDRESS={cluster.address}" in finish("train", "--run-dir", place, "--resume").stderr
            (tmp_path / "hurry").touch()
            wait_for(
                lambda: sample_counts(tmp_path).total() >= NUM_SAMPLES * NUM_EPOCHS, within_s=RUN_S, what="the work"
            )
            assert (last := start("--resume").finish()).code == 0, last
        check_undisturbed(tmp_path)

    def test_peers_save_and_end_after_grace_period(self, cluster, tmp_path):
        with drive(cluster, tmp_path, *TWO_PEERS, "swarm.driver_grace_s=8") as run:
            run.wait_until_training()
            run.look()
            run.send(signal.SIGKILL)
            run.finish()
        time.sleep(4.0)
        assert peer_processes(tmp_path)
        wait_until_free(cluster)
        wait_until_gone(run.processes, within_s=10.0)
        (saved,) = list_manifests(str(tmp_path / "checkpoints"))
        assert len(saved.peers) == 2
        assert saved.local_step > max(each["local_step"] for each in events(tmp_path, "Progress"))
        with drive(cluster, tmp_path, "--resume") as run:
            wait_for_training(tmp_path)
            run.send(signal.SIGTERM)
            assert run.finish().code == 143, run
        assert "resuming from checkpoint" in run.stderr
        wait_until_free(cluster)

    def test_other_config_other_version_and_stop_command_save_checkpoint(self, cluster, tmp_path):
        run_dir, other = tmp_path / "run", tmp_path / "other"
        shutil.copytree(ROOT / "ray_gossip", other / "ray_gossip")
        (other / "ray_gossip" / "new_feature.py").write_text("pass")
        starts = [
            (COMMAND, TWO_PEERS, ""),
            (COMMAND, ["--resume", "optimizer.lr=0.01"], "another config"),
            (
                ["env", "-C", str(other), f"PYTHONPATH={os.environ['PYTHONPATH']}", *COMMAND],
                ["--resume"],
                "another version",
            ),
        ]
        for count, (program, words, cause) in enumerate(starts):
            with Run(run_dir, *words, program=program, address=cluster.address) as run:
                if cause:
                    run.wait_for("RunResumed", count=count)
                wait_for_training(run_dir, takeovers=count)
                run.send(signal.SIGKILL)
                assert cause in run.finish().stderr
            assert notices(run_dir).count("is saved") == count
        moved = run_dir.rename(tmp_path / "moved")
        for words in (["stop", str(moved)], ["train", "--resume", "--run-dir", str(moved)]):
            assert f"was moved from {run_dir}" in finish(*words).stderr
        moved.rename(run_dir)
        assert f"such as {run_dir}" in finish("stop", str(tmp_path)).stderr
        stopped = finish("stop", str(run_dir))
        assert stopped.returncode == 0, stopped
        assert "is saved" in stopped.stdout
        wait_until_free(cluster)

    def test_driver_killed_while_it_stops_frees_cluster(self, cluster, tmp_path):
        with drive(cluster, tmp_path, *TWO_PEERS, "model.args.step_s=1") as run:
            run.wait_until_training()
            run.press_ctrl_c()
            wait_for(lambda: not (tmp_path / "lease.json").exists(), within_s=10.0, what="the stop")
            run.send(signal.SIGKILL)
            assert run.finish().code == -signal.SIGKILL
        wait_until_free(cluster, within_s=10.0)
