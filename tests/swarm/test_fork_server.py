"""Rare situations of the fork server and its children."""

from __future__ import annotations

import contextlib
import gc
import os
import signal
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from ray_gossip.errors import SwarmError
from ray_gossip.swarm.link import fork_server
from ray_gossip.swarm.link import network_client as client
from ray_gossip.swarm.link.ipc import MessageSocket
from ray_gossip.swarm.network.network_server import NetworkServer

pytestmark = pytest.mark.slow


def code_of(pid: int) -> int:
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def forked(function: Callable[[], object]) -> int:
    """Returns the exit code of a child that calls `function`, or 9 if the function returns."""
    pid = os.fork()
    if pid == 0:
        try:
            function()
        finally:
            os._exit(9)
    return code_of(pid)


def test_network_process_exits_if_training_process_is_already_dead() -> None:
    gone = subprocess.Popen(["true"])
    gone.wait()
    wire: Any = SimpleNamespace(remote_credentials=(gone.pid, os.getuid()))
    network: Any = SimpleNamespace(wait_for_exit=lambda within_s: "")
    assert forked(lambda: NetworkServer(wire, network, folder=None)._exit_if_process_dies()) == 0


def test_network_process_inherits_cpu_affinity_of_training_process(tmp_path: Path) -> None:
    """Under Slurm, each task of a job may have its own cores."""
    theirs = {min(os.sched_getaffinity(0))}

    def serve(wire: MessageSocket, *, folder: str | None) -> None:
        os._exit(0 if os.sched_getaffinity(0) == theirs else 1)

    here, there = socket.socketpair()
    owner = subprocess.Popen(["sleep", "60"])
    os.sched_setaffinity(owner.pid, theirs)
    with owner, there, socket.socket(socket.AF_UNIX) as listener, pytest.MonkeyPatch.context() as patch:
        patch.setattr(fork_server, "socket_peer_credentials", lambda _: (owner.pid, os.getuid()))
        patch.setattr(tempfile, "mkdtemp", lambda **_: str(tmp_path))
        born = fork_server.NetworkForkServer(listener, serve)._fork(here)
        assert born is not None
        code = code_of(born.pid)
        owner.kill()
    assert code == 0
    for descriptor in (born.pidfd, born.owner_pidfd):
        os.close(descriptor)


def test_fork_server_starts_child_without_temp_folder_when_disk_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(**_: object) -> str:
        raise OSError(28, "No space left on device")

    def serve(wire: MessageSocket, *, folder: str | None) -> None:
        os._exit(0 if folder is None else 1)

    monkeypatch.setattr(tempfile, "mkdtemp", full)
    ours, theirs = socket.socketpair()
    with theirs, socket.socket(socket.AF_UNIX) as listener:
        born = fork_server.NetworkForkServer(listener, serve)._fork(ours)
    assert born is not None
    assert code_of(born.pid) == 0
    for descriptor in (born.pidfd, born.owner_pidfd):
        os.close(descriptor)


def test_hung_fork_server_is_replaced_without_killing_children(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "fork_server_address", lambda: f"\0ray_gossip.{os.getpid()}")
    gc.collect()  # closes files of earlier tests
    num_open = len(list(Path("/proc/self/fd").iterdir()))
    first = client.NetworkProcess()
    parent = psutil.Process(first.pid).ppid()
    os.kill(parent, signal.SIGSTOP)
    monkeypatch.setattr(client, "_IMPORT_S", 25.0)  # also limits the imports of the next fork server
    second = client.NetworkProcess()
    assert psutil.Process(second.pid).ppid() != parent
    for each in (first, second):
        assert psutil.pid_exists(each.pid)
        each.kill()
        each.kill()  # a second call does nothing
    assert len(list(Path("/proc/self/fd").iterdir())) <= num_open


def test_folder_cleanup_succeeds_despite_concurrent_writes(tmp_path: Path) -> None:
    """The children of a killed network process end a moment after it."""
    folder, ends_at = tmp_path / "folder", time.monotonic() + 0.5

    def write() -> None:
        number = 0
        while time.monotonic() < ends_at:
            with contextlib.suppress(FileNotFoundError):
                (folder / f"{number}").touch()
            number += 1

    for _ in range(20):
        folder.mkdir()
        writer = threading.Thread(target=write)
        writer.start()
        fork_server.remove_peer_folder(str(folder))
        assert not folder.exists()
        ends_at = time.monotonic()
        writer.join()
        ends_at = time.monotonic() + 0.1


def test_network_process_folder_is_removed_after_fork_server_is_killed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "fork_server_address", lambda: f"\0ray_gossip.{os.getpid()}")
    process = client.NetworkProcess()
    assert process._started._folder is not None
    folder = Path(process._started._folder)
    assert folder.is_dir()
    os.kill(psutil.Process(process.pid).ppid(), signal.SIGKILL)
    process.kill()
    assert not folder.exists()
    assert not psutil.pid_exists(process.pid) or psutil.Process(process.pid).status() == psutil.STATUS_ZOMBIE


def test_error_of_starting_network_process_reaches_the_training_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_GOSSIP_LOG_FILE", "/missing/log")
    with pytest.raises(SwarmError, match=r"network process of this peer failed: FileNotFoundError.*/missing/log"):
        client.NetworkProcess()
