"""A forked Ray worker behaves like a process that was started normally."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import psutil
import pytest

from ray_gossip.system.forking import launcher

pytestmark = pytest.mark.slow

PROGRAM = """
import atexit, json, os, random, sys, time
import numpy, torch
print(json.dumps({
    "pid": os.getpid(), "parent": os.getppid(), "argv": sys.argv, "path": sys.path[0], "cwd": os.getcwd(),
    "own": os.environ.get("RAY_OWN"), "threads": torch.get_num_threads(), "cpu_s": time.process_time(),
    "drawn": [random.random(), float(numpy.random.rand()), torch.rand(()).item()],
    "hivemind": "hivemind" in sys.modules, "ray": "ray" in sys.modules, "dynamo": "torch._dynamo" in sys.modules,
}), flush=True)
atexit.register(print, "it is over")
if sys.argv[1] == "wait":
    time.sleep(1000)
sys.exit(int(sys.argv[1]))
"""


class Worker:
    """A launcher, and the report of the worker that it started."""

    def __init__(self, folder: Path, word: str, environment: Mapping[str, str]) -> None:
        self.program = folder / "program.py"
        self.program.write_text(PROGRAM)
        self.process = subprocess.Popen(
            [sys.executable, "-I", "-S", launcher.__file__, sys.executable, str(self.program), word],
            env={**os.environ, **environment},
            cwd=folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, self.process.communicate()
        self.report: dict[str, Any] = json.loads(line)

    def end(self) -> None:
        self.process.kill()
        self.process.communicate()


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("workers")


@pytest.fixture(scope="module")
def first(folder: Path) -> Iterator[Worker]:
    """A worker that keeps the server alive."""
    worker = Worker(folder, "wait", {"RG_NUMBER": "1"})
    yield worker
    worker.end()


def test_forked_worker_starts_like_fresh_python_process(folder: Path, first: Worker) -> None:
    worker = Worker(folder, "3", {"RAY_OWN": "its own", "OMP_NUM_THREADS": "2"})
    report = worker.report
    assert worker.process.wait(10.0) == 3
    assert worker.process.stdout is not None
    assert worker.process.stdout.read() == "it is over\n"
    assert report["argv"] == [str(worker.program), "3"]
    assert report["path"] == report["cwd"] == str(folder)
    assert (report["own"], report["threads"]) == ("its own", 2)
    assert report["parent"] == first.report["parent"] != worker.process.pid
    assert not report["hivemind"]
    assert not report["ray"]
    assert report["cpu_s"] < 0.5, "importing torch would take longer"
    for mine, other in zip(report["drawn"], first.report["drawn"], strict=True):
        assert mine != other
    worker.end()


def test_workers_share_session_but_not_process_group(folder: Path, first: Worker) -> None:
    """With a session each, they would take the cores from the network processes."""
    worker = Worker(folder, "wait", {})
    pids = first.report["pid"], worker.report["pid"]
    sessions, groups = {*map(os.getsid, pids)}, {*map(os.getpgid, pids)}
    worker.end()
    assert (len(sessions), len(groups)) == (1, 2)


def test_worker_exits_when_launcher_is_terminated_or_killed(folder: Path, first: Worker) -> None:
    for number, expected in ((signal.SIGTERM, None), (signal.SIGKILL, -signal.SIGKILL)):
        worker = Worker(folder, "wait", {})
        pid = psutil.Process(worker.report["pid"])
        worker.process.send_signal(number)
        code = worker.process.wait(10.0)
        assert code == expected or expected is None
        pid.wait(10.0)
        worker.end()


def test_launcher_exits_with_error_when_worker_is_killed(folder: Path, first: Worker) -> None:
    worker = Worker(folder, "wait", {})
    os.kill(worker.report["pid"], signal.SIGKILL)
    assert worker.process.wait(10.0) != 0
    worker.end()


def test_different_pythonpath_gets_separate_fork_server(folder: Path, first: Worker) -> None:
    worker = Worker(folder, "0", {"PYTHONPATH": f"{folder}{os.pathsep}{os.environ.get('PYTHONPATH', '')}"})
    assert worker.report["parent"] != first.report["parent"]
    assert worker.process.wait(10.0) == 0
    server = psutil.Process(worker.report["parent"])
    worker.end()
    server.terminate()  # it would exit only after a minute
    server.wait(10.0)


def test_only_workers_of_user_loops_get_preloaded_dynamo(folder: Path, first: Worker) -> None:
    worker = Worker(folder, "0", {launcher.PRELOAD_DYNAMO: "1"})
    assert (worker.report["dynamo"], first.report["dynamo"]) == (True, False)
    assert worker.process.wait(10.0) == 0
    server = psutil.Process(worker.report["parent"])
    worker.end()
    server.terminate()
    server.wait(10.0)


def test_worker_starts_directly_when_fork_server_cannot_start(folder: Path) -> None:
    broken = folder / "broken"
    broken.mkdir()
    (broken / "yaml.py").write_text("raise ImportError('it is broken')")
    worker = Worker(folder, "7", {"PYTHONPATH": str(broken)})
    assert worker.report["pid"] == worker.process.pid
    _, errors = worker.process.communicate(timeout=30.0)
    assert worker.process.returncode == 7
    assert "ray_gossip: starting this worker without the fork server: ImportError: it is broken" in errors


def test_fork_server_skips_abandoned_requests_and_is_killed_when_hung(monkeypatch: pytest.MonkeyPatch) -> None:
    name = "\0ray_gossip.workers.test that hangs"
    assert not launcher.start_server("ray_gossip.system.forking.workers", name, python=sys.executable, within_s=60.0)
    monkeypatch.setattr(launcher, "fork_server_socket_name", lambda *_: name)
    first = launcher._connect_to_ready_server(sys.executable)
    server = psutil.Process(launcher.socket_peer_credentials(first)[0])
    server.suspend()
    first.close()
    given_up = launcher._connect(name)
    assert given_up is not None
    given_up.close()
    server.resume()
    launcher._connect_to_ready_server(sys.executable).close()
    assert not server.children()
    server.suspend()
    monkeypatch.setattr(launcher, "_START_S", 0.5)
    with pytest.raises(TimeoutError, match="has not answered for"):
        launcher._connect_to_ready_server(sys.executable)
    server.wait(10.0)


def test_fork_server_exits_after_idle_timeout(folder: Path) -> None:
    name, (report, write_end) = "@ray_gossip.workers.test", os.pipe()
    code = (
        f"from ray_gossip.system.forking.workers import main; main({name!r}.replace('@', "
        f"chr(0)), {write_end}, idle_s=0.5)"
    )
    with (
        subprocess.Popen([sys.executable, "-c", code], pass_fds=[write_end]) as process,
        os.fdopen(report, "rb") as pipe,
    ):
        os.close(write_end)
        assert pipe.read() == launcher.READY
        assert process.wait(10.0) == 0
