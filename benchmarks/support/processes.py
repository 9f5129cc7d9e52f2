"""Finds and measures the processes that a benchmark has started."""

from __future__ import annotations

import contextlib
import importlib
import os
import sys
import time
import uuid
from collections.abc import Iterable, Iterator
from pathlib import Path

import psutil

import ray_gossip

RAY_GOSSIP = (sys.executable, "-m", "ray_gossip")
_VARIABLE = "RAY_GOSSIP_BENCHMARK"
_EXIT_S = 15.0


class ProcessTag:
    """A unique environment variable that identifies all processes of a run, including those whose parent has exited."""

    def __init__(self) -> None:
        self._value = uuid.uuid4().hex

    def environment(self) -> dict[str, str]:
        """Returns the environment for a tagged process, which imports the same modules as this one."""
        return {**os.environ, _VARIABLE: self._value, "PYTHONPATH": os.pathsep.join(sys.path)}

    def processes(self) -> Iterator[psutil.Process]:
        """Yields the tagged processes that are alive."""
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                if process.environ().get(_VARIABLE) == self._value and process.status() != psutil.STATUS_ZOMBIE:
                    yield process

    def leaked(self) -> list[str]:
        """Waits for the tagged processes to exit. Returns id and name of those that do not."""
        deadline = time.monotonic() + _EXIT_S
        while (found := list(self.processes())) and time.monotonic() < deadline:
            time.sleep(0.5)
        return [f"{process.pid} {process.name()}" for process in found if process.is_running()]


def held_bytes(processes: list[psutil.Process]) -> int:
    """Returns the memory that is not backed by files. Shared pages count once."""
    lines = []
    for process in processes:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            lines += Path(f"/proc/{process.pid}/smaps_rollup").read_text().splitlines()
    return 1024 * sum(int(line.split()[1]) for line in lines if line.startswith(("Pss_Anon", "Pss_Shmem")))


def network_processes() -> list[psutil.Process]:
    """Returns the network process of the peer that has joined in this process, then its DHT process and daemon."""
    package = Path(ray_gossip.__file__).parent
    folders = ("swarm.access", "access", "gossip")  # a baseline may have one of the others
    folder = next(each for each in folders if package.joinpath(*each.split("."), "identity.py").is_file())
    name = importlib.import_module(f"ray_gossip.{folder}.identity").network_process_name(os.getpid())
    named = [each for each in psutil.process_iter(["name"]) if each.info["name"] == name]
    first = min(named, key=psutil.Process.create_time, default=None)
    return [] if first is None else [first, *first.children(recursive=True)]


def cpu_seconds(processes: Iterable[psutil.Process]) -> float:
    """Returns the CPU time used so far by those of the processes that are alive."""
    total = 0.0
    for process in processes:
        with contextlib.suppress(OSError):
            total += time.clock_gettime(~process.pid << 3 | 2)  # Linux's clock of a process; psutil's counts in 10 ms
    return total


def pss_megabytes(process: psutil.Process) -> float:
    """Returns the proportional set size, in which shared pages count once, in units of 1,000 KiB."""
    lines = Path(f"/proc/{process.pid}/smaps_rollup").read_text().splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1e3
