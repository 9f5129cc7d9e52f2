"""Runs the documented commands, page by page and in their order. `tests/pages.py` says which ones.

Long runs get two peers, and are stopped with Ctrl-C once these have averaged.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import pytest
import torch
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from ray_gossip.swarm.access.secret_file import TEXT
from tests.job.forked import Forked
from tests.job.runs import RUN_S, finish_forked, finish_in
from tests.job.scripts import changed
from tests.job.test_board import get
from tests.job.test_jobs import Head
from tests.job.waiting import allowed, wait_for
from tests.pages import ROOT, commands, example, save_files
from tests.published import write_cifar10

pytestmark = pytest.mark.slow

LONG = ("ray-gossip train", "ray-gossip tune", "ray-gossip chaos", "tensorboard")
SHORT = {  # exceptions, which run to their end, with these overrides
    "ray-gossip tune random.yaml gossip.steps=auto": "--dry-run",
    "ray-gossip tune config.yaml space.train.loop_args.lr.grid='[0.01, 0.1]' tune.objectives=max:accuracy": "--dry-run",
    "ray-gossip train config.yaml": "swarm.num_peers=2",
    "ray-gossip train mine.yaml": "swarm.num_peers=2",
    "ray-gossip train gossip.average=gradients data.shards=label_sorted": "swarm.num_peers=2 train.local_steps=40",
    "ray-gossip train gossip.schedule=all gossip.steps=20 gossip.delay=0 gossip.equal_steps=true": (
        "swarm.num_peers=2 train.local_steps=40"
    ),
}
INTERRUPTED, UNHEALTHY = 130, 3  # exit codes: after Ctrl-C; of `status` and `why` for an interrupted run
STOP_S = 20.0
# A command that stands on several pages runs once. Those of the examples run in test_examples.py.
RUN = [*{each.line: each for each in commands() if each.is_run and " examples/" not in each.line}.values()]

_SHELL = ("bash", "-c")
_PATH = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """The current folder of a reader."""
    shutil.copytree(ROOT / "configs", tmp_path / "configs")
    (tmp_path / "runs").mkdir()
    return tmp_path


def can_fork(line: str, environment: Mapping[str, str]) -> bool:
    """A forked command saves its imports. But it has no shell, and Ray has read its token mode already."""
    return line.startswith("ray-gossip ") and "RAY_AUTH_TOKEN" not in environment


def finish(line: str, folder: Path, environment: Mapping[str, str]) -> None:
    """Runs a command to its end, and checks that it succeeded."""
    if can_fork(line, environment):
        done = finish_forked(folder, shlex.split(line), environment=environment)
    else:
        done = finish_in(folder, [*_SHELL, line], environment=_PATH | dict(environment))
    inspects_a_run = line.startswith(("ray-gossip status", "ray-gossip why"))
    assert done.returncode in (0, UNHEALTHY if inspects_a_run else 0), (line, done)
    assert done.stdout, line


class Shell:
    """A command that runs in the background."""

    def __init__(self, process: subprocess.Popen[bytes] | Forked, log: Path) -> None:
        self._process, self._log = process, log

    def output(self) -> str:
        """Returns what it has printed so far, and checks that it still runs."""
        assert self._process.poll() is None, self._log.read_text()
        return self._log.read_text()

    def interrupt(self) -> int:
        """Presses Ctrl-C and returns the exit code."""
        os.killpg(self._process.pid, signal.SIGINT)
        code = self._process.wait(allowed(STOP_S))
        assert "Traceback" not in self._log.read_text()
        return code


@contextlib.contextmanager
def start(
    command: Sequence[str], folder: Path, environment: Mapping[str, str], *, forked: bool = False
) -> Iterator[Shell]:
    options = {"cwd": folder, "env": {**os.environ, **_PATH, **environment}}
    with tempfile.NamedTemporaryFile() as log:
        if forked:
            process = Forked(command, output=(log.fileno(), log.fileno()), **options)
        else:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            process = subprocess.Popen(command, start_new_session=True, **streams, **options)
        try:
            yield Shell(process, Path(log.name))
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


def count_events(folder: Path, pattern: str) -> int:
    """Counts the matches in the events of all runs below a folder."""
    return sum(len(re.findall(pattern, log.read_text())) for log in folder.rglob("events.jsonl"))


def serves_tensorboard(shell: Shell) -> bool:
    """TensorBoard prints its address before it handles Ctrl-C, so this waits for an answer."""
    found = re.search(r"TensorBoard \S+ at (http://localhost:\d+/)", shell.output())
    return found is not None and "version" in get(f"{found[1]}data/environment")


def interrupt_once_it_works(line: str, folder: Path, environment: Mapping[str, str]) -> None:
    num_rounds = count_events(folder, '"SwarmRound"')
    forked = can_fork(line, environment)
    with start(shlex.split(line) if forked else [*_SHELL, line], folder, environment, forked=forked) as shell:
        wait_for(
            lambda: serves_tensorboard(shell) or count_events(folder, '"SwarmRound"') > num_rounds,
            within_s=RUN_S,
            what=lambda: f"{line}: {shell.output()}",
        )
        assert shell.interrupt() == (0 if line.startswith("tensorboard") else INTERRUPTED), line


def with_two_peers(line: str) -> str:
    """Also runs one trial at a time. A resumed sweep has both settings already."""
    if line.startswith(("tensorboard", "ray-gossip tune --resume")):
        return line
    if line.startswith("ray-gossip tune"):
        line += " tune.max_concurrent=1"
    return line if "tune_gossip.yaml" in line else f"{line} swarm.num_peers=2"  # its minimum is four


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("page", dict.fromkeys(command.page for command in RUN))
def test_commands_on_each_docs_page_succeed(page: str, ray: str, folder: Path) -> None:
    environment = {"RAY_ADDRESS": ray}
    save_files(page, folder)
    if page == "docs/sweeps.md":
        finish("ray-gossip init", folder, environment)
    if page == "docs/integrations.md":
        for suffix in (".py", ".diff"):
            shutil.copy(ROOT / "tests" / "yours" / "loops" / f"lightning_script{suffix}", folder)
        changed(folder / "lightning_script.py", to="script.py")
    for line in (command.line for command in RUN if command.page == page):
        if "best.yaml" in line:  # only a sweep that was not interrupted writes it
            shutil.copy(folder / "configs" / "quickstart.yaml", folder / "runs" / "sweep" / "best.yaml")
        if line.startswith(LONG) and line not in SHORT and "--dry-run" not in line:
            interrupt_once_it_works(with_two_peers(line), folder, environment)
        else:
            finish(f"{line} {SHORT.get(line, '')}", folder, environment)

    if page == "docs/gradients.md":  # its run has skewed shards
        (run_dir,) = folder.glob("runs/*")
        assert "swarm/classes_of_peers" in EventAccumulator(str(run_dir / "swarm")).Reload().Tags()["images"]
    if page == "docs/own-loop.md":  # it has trained the project that `ray-gossip init` writes
        summaries = [json.loads(path.read_text()) for path in folder.glob("runs/*/summary.json")]
        assert summaries
        for summary in summaries:
            assert summary["reported"]["accuracy"] > 0.9
            assert {*summary["final_outcome"]} == {"averaged"}


GENERATED_CIFAR10 = """
from torchvision.datasets import cifar

from ray_gossip import data
from ray_gossip.config.data import DataConfig

def load(root):
    cifar.check_integrity = lambda *_: True  # the checksums are those of the published files
    return data.load(DataConfig(name="cifar10", root=root))
"""


def without_gpus(folder: Path) -> str:
    """Returns overrides that run configs/cifar10.yaml on CPUs, with a smaller model and generated images."""
    write_cifar10(folder)
    (folder / "generated.py").write_text(GENERATED_CIFAR10)
    return (
        f"data.factory=generated:load data.root={folder} data.augment=standard data.batch_size=4 model.name=resnet20 "
        "swarm.gpus_per_peer=0 swarm.cpus_per_peer=0.1 train.precision=fp32 train.local_steps=20 "
        "train.recalibrate_samples=20 optimizer.warmup_steps=2"
    )


def test_cifar10_example_trains(ray: str, folder: Path) -> None:
    overrides = without_gpus(folder)
    for line in example("docs/training.md"):
        finish(f"{line.replace('data.download=true', '')} {overrides} swarm.num_peers=2", folder, {"RAY_ADDRESS": ray})
    summary = json.loads((folder / "runs" / "cifar10" / "summary.json").read_text())
    assert summary["final_outcome"] == ["averaged"] * 2
    assert (folder / "runs" / "cifar10" / "model.pt").exists()


def test_documented_cluster_commands_succeed(folder: Path) -> None:
    shutil.copytree(ROOT / "jobs", folder / "jobs")
    overrides = without_gpus(folder)
    with contextlib.ExitStack() as stack:
        head = Head(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rg-", dir="/tmp"))))
        stack.callback(head.end)
        doctor, ray_job_submit = (
            command.line.replace("http://HEAD:8265", head.dashboard)
            .replace("RAY_ADDRESS=auto", f"RAY_ADDRESS={head.address}")
            .replace("/shared", str(folder))
            for command in commands()
            if command.heading in ("Check a cluster", "With `ray job submit`")
        )
        for line in (f"{doctor} {overrides}", f"{ray_job_submit} {overrides} swarm.num_peers=2"):
            finish(line, folder, head.environment)
    assert json.loads((folder / "runs" / "cifar10" / "summary.json").read_text())["final_outcome"] == ["averaged"] * 2


SMALL_SWEEP = """
swarm: {num_peers: 2}
model: {factory: "slow_net:build"}
optimizer: {lr: 0.0001}
train: {epochs: 3}
space: {optimizer.lr: {grid: [0.05]}}
tune: {seeds: 1}
"""
SLOW_NET = """
import time, torch

def build():
    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    model.register_forward_hook(lambda *_: time.sleep(0.015))
    return model
"""


def test_cluster_example_goes_from_laptop_to_cluster_and_back(folder: Path) -> None:
    """The cluster gets the reader's folder only as an upload, and the results exist only on an S3 server."""
    from moto.server import ThreadedMotoServer

    (folder / "configs" / "tune_digits.yaml").write_text(SMALL_SWEEP)
    (folder / "configs" / "slow_net.py").write_text(SLOW_NET)
    with contextlib.ExitStack() as stack:
        (server := ThreadedMotoServer("127.0.0.1", port=0, verbose=False)).start()
        stack.callback(server.stop)
        endpoint = f"http://127.0.0.1:{server.get_host_and_port()[1]}"
        urllib.request.urlopen(urllib.request.Request(f"{endpoint}/bucket", method="PUT"), timeout=60).close()
        aws = {"AWS_ENDPOINT_URL": endpoint, "AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": "b"}
        head = Head(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rg-", dir="/tmp"))), **aws)
        stack.callback(head.end)
        export, sweep, verdict, best, status, stop, resume, fetch, tensorboard = (
            line.replace("http://HEAD:8265", head.dashboard).replace("BUCKET", "bucket")
            for line in example("docs/jobs.md")
        )

        def output(line: str, code: int = 0) -> str:
            done = finish_in(folder, [*_SHELL, f"{export}; {line}"], within_s=400, environment=head.environment)
            print(f"$ {line}\n{done.stderr}{done.stdout}")
            assert done.returncode == code, (line, done)
            return done.stdout

        assert output(sweep).startswith("the results will be in s3://bucket/sweep; ")
        assert "lr=0.05 is the only setting with a result" in output(verdict)
        output(best)
        wait_for(lambda: "% done" in head.job_log("best"), within_s=RUN_S, what=lambda: head.job_log("best"))
        assert "s3://bucket/best: is running" in output(status)
        output(stop)
        assert "is saved: continue it with --resume" in output(status, UNHEALTHY)
        assert "resuming from checkpoint" in output(resume)
        output(fetch)
        with start([*_SHELL, f"{tensorboard} --port 0"], folder, {}) as shell:
            found = wait_for(
                lambda: re.search(r"http://localhost:\d+/", shell.output()), within_s=RUN_S, what=shell.output
            )
            tags = f"{found[0]}data/plugin/scalars/tags"
            wait_for(
                lambda: "1. peers/test loss" in get(tags).get("best/peer-01", ()), within_s=RUN_S, what="the curves"
            )
    summary = json.loads((folder / "runs" / "best" / "summary.json").read_text())
    assert (summary["model"], summary["samples_skipped"]) == ("s3://bucket/best/model.pt", 0)
    assert summary["merged_accuracy"] > 0.9
    assert torch.load(folder / "runs" / "best" / "model.pt", weights_only=True)["1.weight"].shape == (10, 64)


def test_two_machine_example_averages_and_saves_both_models(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each machine is a network namespace."""
    monkeypatch.syspath_prepend(str(ROOT / "benchmarks"))
    from support.links import Link, Links, why_not

    if reason := why_not(Link()):
        pytest.skip(reason)
    monkeypatch.delenv(TEXT)  # so that the first peer creates a secret
    environment = {"XDG_STATE_HOME": str(folder / "state")}
    starts, joins = example("docs/peers.md")
    with Links(2) as links, start(links.places[0].command(shlex.split(starts)), folder, environment) as first:
        printed = wait_for(
            lambda: re.search(r"--initial_peer (\S+)\n.* (\S+\.secret)\n", first.output()),
            within_s=RUN_S,
            what=first.output,
        )
        assert printed is not None
        shutil.copy(printed[2], folder / "swarm.secret")
        command = links.places[1].command(shlex.split(joins.replace("ADDRESS", printed[1])))
        with start(command, folder, environment) as second:

            def both_have_averaged() -> bool:
                second.output()
                return sum(count_events(run, r'"outcome": ?"averaged"') > 0 for run in folder.glob("runs/*")) == 2

            wait_for(both_have_averaged, within_s=RUN_S, what=second.output)
            assert second.interrupt() == INTERRUPTED
        assert first.interrupt() == INTERRUPTED
    assert len(list(folder.glob("runs/*/model.pt"))) == 2
