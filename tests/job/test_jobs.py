"""Jobs on a cluster that is started as a user would: `ray start --head` with a dashboard and a token."""

from __future__ import annotations

import contextlib
import filecmp
import json
import os
import random
import re
import secrets
import shlex
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from ray_gossip.telemetry.outputs.curve_table import read_curves
from tests.job.networks import ENDLESS
from tests.job.nodes import start_node
from tests.job.processes import Process, family, wait_until_gone
from tests.job.runs import COMMAND, ROOT, finish_in
from tests.job.waiting import allowed, wait_for

BIN = Path(sys.executable).parent
JOB_S = 150.0


class Head:
    """A private head node with token authentication."""

    def __init__(self, folder: Path, **environment: str) -> None:
        gcs, dashboard, client, agent = free_ports(4)
        self.address, self.dashboard = f"127.0.0.1:{gcs}", f"http://127.0.0.1:{dashboard}"
        self.environment = {
            **os.environ,
            "PATH": f"{BIN}:{os.environ['PATH']}",
            "PYTHONPATH": f"{ROOT}:{os.environ['PYTHONPATH']}",  # tests are not uploaded with a job
            "XDG_STATE_HOME": str(folder / "state"),
            "RAY_AUTH_MODE": "token",
            "RAY_AUTH_TOKEN": secrets.token_hex(32),
            **environment,
        }
        options = {
            "port": gcs,
            "dashboard-port": dashboard,
            "ray-client-server-port": client,
            "dashboard-agent-listen-port": agent,
            "num-cpus": 8,
            "object-store-memory": 100 * 2**20,
            "temp-dir": folder,
        }
        words = [f"--{name}={value}" for name, value in options.items()]
        self.folder = folder
        self.secrets = folder / "state" / "ray_gossip"
        self.log = folder / "head.log"
        before = signal.signal(signal.SIGINT, signal.SIG_IGN)  # like a shell's background job
        try:
            command = [BIN / "ray", "start", "--head", "--block", "--disable-usage-stats", *words]
            self.process = start_node(command, self.log, self.environment)
        finally:
            signal.signal(signal.SIGINT, before)
        wait_for(self._is_up, within_s=60.0, what="the dashboard")

    def _is_up(self) -> bool:
        assert self.process.poll() is None, self.log.read_text()
        with contextlib.suppress(OSError):
            return bool(self.ask("/api/jobs/"))
        return False

    def ask(self, path: str) -> bytes:
        """Queries the dashboard directly, because `ray list` and `ray job` need seconds for their imports."""
        token = {"Authorization": f"Bearer {self.environment['RAY_AUTH_TOKEN']}"}
        request = urllib.request.Request(f"{self.dashboard}{path}", headers=token)
        with urllib.request.urlopen(request, timeout=60.0) as answer:
            content: bytes = answer.read()
        return content

    def job_log(self, job: str) -> str:
        """Returns the job's log so far."""
        logs: str = json.loads(self.ask(f"/api/jobs/{job}/logs"))["logs"]
        return logs

    def names_in_use(self) -> list[str]:
        """Returns the names of the live actors and placement groups."""
        lists = [json.loads(self.ask(f"/api/v0/{what}?limit=10000")) for what in ("actors", "placement_groups")]
        rows = [row for each in lists for row in each["data"]["result"]["result"]]
        return [row["name"] for row in rows if row["state"] not in ("DEAD", "REMOVED")]

    def job(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Runs `ray job`."""
        action, *others = words
        command = [str(BIN / "ray"), "job", action, f"--address={self.dashboard}", *others]
        return subprocess.run(
            command, cwd=ROOT, env=self.environment, capture_output=True, text=True, timeout=allowed(JOB_S), check=False
        )

    def submit(self, *words: str) -> subprocess.CompletedProcess[str]:
        return self.job("submit", "--working-dir=.", "--runtime-env=jobs/runtime_env.yaml", *words)

    def our_submit(self, *words: str, folder: Path = ROOT, **environment: str) -> subprocess.CompletedProcess[str]:
        """Runs `ray-gossip submit`."""
        command = [*COMMAND, "submit", f"--address={self.dashboard}", *words]
        own = {**self.environment, **environment}
        return subprocess.run(
            command, cwd=folder, env=own, capture_output=True, text=True, timeout=allowed(JOB_S), check=False
        )

    def metrics(self) -> str:
        """Returns the pages that Prometheus would scrape."""
        found = json.loads((self.folder / "prom_metrics_service_discovery.json").read_text())
        pages = []
        for target in (target for group in found for target in group["targets"]):
            with urllib.request.urlopen(f"http://{target}/metrics", timeout=60.0) as answer:
                pages.append(answer.read().decode())
        return "".join(pages)

    def end(self) -> None:
        processes = family(self.process.pid)
        self.process.send_signal(signal.SIGTERM)
        self.process.wait(timeout=60.0)
        wait_until_gone(processes, within_s=30.0)


def free_ports(count: int) -> list[int]:
    """Returns free ports above those of Ray's workers and below the ephemeral range, so they stay free."""
    first, _ = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    found: list[int] = []
    ports = range(20_000, first)
    for port in random.sample(ports, k=len(ports)):
        with socket.socket() as listener, contextlib.suppress(OSError):
            listener.bind(("127.0.0.1", port))
            found.append(port)
        if len(found) == count:
            break
    return found


OWN_MODEL = """
from torch import nn

def make(in_shape, num_classes):
    return nn.Sequential(nn.Flatten(), nn.Linear(in_shape[0] * in_shape[1] * in_shape[2], num_classes))
"""


def grafana_metrics() -> set[str]:
    """Returns the metrics on the Grafana dashboard, except one that exists only after a peer is lost."""
    names = re.findall(r"ray_gossip_\w+", (ROOT / "jobs" / "cluster" / "grafana.json").read_text())
    assert len(names) > 10
    return {*names} - {"ray_gossip_lost_peers_total"}


SHOWN = ("actors", "tasks", "workers", "jobs", "runtime_envs", "placement_groups")


def where_found(secrets: Sequence[bytes], head: Head, *folders: Path) -> list[str]:
    """Returns the files, command lines and Ray state lists that contain one of these secrets."""
    files = [path for folder in folders for path in folder.rglob("*") if path.is_file() and path.suffix != ".secret"]
    contents = {}
    for path in files:
        with contextlib.suppress(FileNotFoundError):  # the live run has renamed a partial file
            contents[path] = path.read_bytes()
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with contextlib.suppress(OSError):  # it has ended
            contents[path] = path.read_bytes()
    for what in SHOWN:
        contents[Path(what)] = head.ask(f"/api/v0/{what}?detail=1&limit=10000")
    assert b"PeerActor" in contents[Path("actors")]
    forms = [form for secret in secrets for form in (secret, bytes.fromhex(secret.decode()))]
    return [str(path) for path, content in contents.items() if any(form in content for form in forms)]


@pytest.fixture(scope="module")
def head(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Head]:
    head = Head(Path(os.environ["RAY_TMPDIR"]))
    try:
        yield head
    finally:
        head.end()


def events(folder: Path, kind: str) -> list[dict[str, object]]:
    path = folder / "events.jsonl"
    lines = path.read_text().splitlines(keepends=True) if path.exists() else []
    records = [json.loads(line) for line in lines if line.endswith("\n")]
    return [record for record in records if record["event"] == kind]


@pytest.mark.slow
def test_sweep_shares_cluster_with_training_job_and_stops_gracefully(head: Head, tmp_path: Path) -> None:
    sweep, run = tmp_path / "sweep", tmp_path / "run"
    endless = (*ENDLESS, "swarm.num_peers=2", "train.eval_every=20", "space.seed.grid=[0]")
    words = ("--submission-id=sweep", "--no-wait", "--", "python", "jobs/tune.py", *endless, f"--run-dir={sweep}")
    submitted = head.submit(*words)
    assert submitted.returncode == 0, submitted
    trial = sweep / "trial-001"
    wait_for(lambda: events(trial, "SwarmRound"), within_s=JOB_S, what=lambda: f"a round: {head.job_log('sweep')}")
    peers: set[Process] = set()
    for peer in events(trial, "PeerStarted"):
        peers |= family(int(str(peer["pid"])))
    titles = ("ray::SwarmTrial", "ray::ResourceTrainable")  # the process title when idle and when busy
    (trial_driver,) = (each for each in family(head.process.pid) if each.command.startswith(titles))
    assert {os.getpriority(os.PRIO_PROCESS, each.pid) for each in (trial_driver, *peers)} == {0}, "normal priority"

    secrets = [path.read_bytes().strip() for path in head.secrets.glob("*.secret")]
    assert [len(secret) for secret in secrets] == [64]
    assert where_found(secrets, head, sweep, Path(os.environ["RAY_TMPDIR"])) == []

    for name in grafana_metrics():
        wait_for(lambda: f"\n{name}" in head.metrics(), within_s=30.0, what=name)  # noqa: B023

    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "net.py").write_text(OWN_MODEL)
    own = ("model.factory=net:make", "swarm.num_peers=2", "train.local_steps=200", f"--run-dir={run}")
    done = head.our_submit(*own, "--job-id=mine", folder=tmp_path / "mine")
    assert done.returncode == 0, done
    command = [*COMMAND, "status", "mine", "--json", f"--address={head.dashboard}"]
    status = finish_in(tmp_path / "mine", command, environment=head.environment)  # it runs on the cluster
    assert (status.stderr, json.loads(status.stdout)["stands"]) == ("job mine: succeeded\n", "has ended"), status
    again = head.our_submit(*own, "--job-id=sweep", folder=tmp_path / "mine")
    assert again.stderr.startswith("ray-gossip: job sweep is still running: give another --job-id, or run ray-gossip")
    assert "accuracy  averaged model 0.9" in done.stdout
    assert json.loads((run / "summary.json").read_text())["merged_accuracy"] > 0.9
    assert len([*head.secrets.glob("*.secret")]) == 1, "a finished run removes its secret"

    assert head.job("stop", "sweep").returncode == 0
    assert json.loads(head.ask("/api/jobs/sweep"))["status"] == "STOPPED"
    wait_until_gone(peers, within_s=10.0)
    assert "interrupted: stopping the trials" in head.job_log("sweep")
    assert json.loads((sweep / "report.json").read_text())["trials"]["unfinished"] == 1
    assert (trial / "summary.json").exists()
    steps = [point.step for point in read_curves(trial, "peer-00") if point.metric == "train/loss"]
    assert steps[-1] > steps[0]


def test_submitted_job_trains_and_its_model_is_fetched(head: Head, tmp_path: Path) -> None:
    there, laptop = tmp_path / "größe 1", tmp_path / "laptop"
    laptop.mkdir()
    done = head.our_submit(
        "swarm.num_peers=2", "train.local_steps=20", f"--run-dir={there}", "--job-id=a", folder=laptop
    )
    assert done.returncode == 0, done

    done = finish_in(laptop, [*COMMAND, "fetch", "a", f"--address={head.dashboard}"], environment=head.environment)
    assert done.returncode == 0, done
    assert filecmp.cmp(there / "model.pt", laptop / "runs" / there.name / "model.pt", shallow=False)


@pytest.mark.slow
def test_printed_commands_stop_export_resume_and_fetch_a_job(head: Head, tmp_path: Path) -> None:
    there, laptop = tmp_path / "a run", tmp_path / "laptop"
    laptop.mkdir()

    def paste(name: str, output: str, *more: str) -> str:
        line = re.findall(f"ray-gossip ({name} .*)", output)[-1]
        assert head.dashboard in line
        done = finish_in(laptop, [*COMMAND, *shlex.split(line), *more], environment=head.environment)
        assert done.returncode == 0, done
        return done.stdout

    words = (*ENDLESS, "swarm.num_peers=2", f"--run-dir={there}")
    submitted = head.our_submit(*words, "--job-id=day", "--no-wait", folder=laptop).stdout
    wait_for(lambda: events(there, "SwarmRound"), within_s=JOB_S, what=lambda: head.job_log("day"))
    stopped = paste("stop", submitted)
    (step,) = re.findall(r"checkpoint (\d+) is saved", stopped)
    assert "tensorboard" not in stopped, "the laptop does not see that folder"

    (there / "large").write_bytes(random.randbytes(50_000_000))
    exported = paste("checkpoints", paste("fetch", stopped))
    for file in (there / "large", *there.glob("swarm/*")):
        assert filecmp.cmp(file, laptop / "runs" / there.name / file.relative_to(there), shallow=False)
    assert not (laptop / "runs" / there.name / "checkpoints").exists()
    assert exported == f"model.pt: the model of checkpoint {step}, the mean of 2 peers\n"
    assert (laptop / "model.pt").stat().st_size

    resumed = paste("submit", stopped, f"train.local_steps={int(step) + 20}")
    assert "submitted as job day-2" in resumed
    assert "accuracy: averaged model 0." in paste("status", submitted)
    assert "has ended already" in paste("stop", submitted)


STOP_AT_ONCE = """
import sys
from ray_gossip.cli import main

folder, *words = sys.argv[1:]
assert main(["submit", *words, f"--run-dir={folder}/run", "--job-id=early", "--no-wait"]) == 0
assert main(["stop", "early"]) == 0
"""


@pytest.mark.slow
def test_stop_just_after_submit_is_not_lost(head: Head, tmp_path: Path) -> None:
    (tmp_path / "laptop").mkdir()
    command = [sys.executable, "-c", STOP_AT_ONCE, str(tmp_path), "swarm.num_peers=2", "train.local_steps=1000000"]
    done = finish_in(tmp_path / "laptop", command, environment=head.environment | {"RAY_ADDRESS": head.address})
    print(done.stdout)
    assert done.returncode == 0, done
    assert done.stdout.count("stopped by SIGINT") == 1, done


@pytest.mark.slow
def test_submit_forwards_exit_code_and_error_of_failed_job(head: Head, tmp_path: Path) -> None:
    done = head.our_submit("swarm.num_peers=600", f"--run-dir={tmp_path}")
    assert done.returncode == 2, done
    assert "needs 150 CPUs but the cluster has 8" in done.stdout


@pytest.mark.slow
def test_fetch_forwards_the_error_of_the_cluster(head: Head, tmp_path: Path) -> None:
    command = [*COMMAND, "fetch", str(tmp_path), f"--address={head.dashboard}"]
    error = f"ray-gossip: on the cluster: {tmp_path} holds no run and no sweep: name the --run-dir of one\n"
    assert finish_in(tmp_path, command, environment=head.environment).stderr == error


@pytest.mark.slow
def test_submit_with_wrong_token_prints_one_line_error(head: Head) -> None:
    done = head.our_submit("--run-dir=/x", RAY_AUTH_TOKEN="0" * 64)
    assert (done.returncode, done.stdout) == (2, ""), done
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"ray-gossip: cannot submit to {head.dashboard}: Authentication failed: ")
    assert "ray get-auth-token" in line  # Ray's own advice


@pytest.mark.slow
def test_run_dir_inside_job_working_directory_is_rejected(head: Head) -> None:
    done = head.submit("--", "python", "jobs/train.py")
    assert done.returncode != 0
    assert "name a folder that stays, as an absolute --run-dir" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("token", [{}, {"RAY_AUTH_TOKEN": "0" * 64}], ids=["missing", "wrong"])
def test_train_with_missing_or_wrong_token_prints_one_line_error(
    head: Head, tmp_path: Path, token: dict[str, str]
) -> None:
    environment = {name: value for name, value in head.environment.items() if name != "RAY_AUTH_TOKEN"}
    environment |= {"RAY_ADDRESS": head.address, "HOME": str(tmp_path), **token}
    done = subprocess.run(
        [*COMMAND, "train"], env=environment, capture_output=True, text=True, timeout=allowed(60), check=False
    )
    assert (done.returncode, done.stdout) == (2, ""), done
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"ray-gossip: cannot connect to the Ray cluster at {head.address}: ")
    assert "ray get-auth-token" in line  # Ray's own advice
