"""Starts the processes of all runs as forks of one that has imported torch, which would take each of them 3 s."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import importlib
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import psutil

from support import delay

BENCHMARKS = Path(__file__).parents[2]
PRELOADED = ("torch", "torch._dynamo", "torch.distributed.tensor")  # optimizers import the compiler
_CLONE_NEWUTS = 0x04000000
_lock = threading.Lock()


def start(
    module: str, argument: str, *, namespace: str, hostname: str, environment: dict[str, str], output: Path
) -> psutil.Process:
    """Runs `python -m module argument`, in a network namespace unless that is empty."""
    request = {
        "argv": [module, argument],
        "namespace": namespace,
        "hostname": hostname,
        "environment": environment,
        "output": str(output),
    }
    with _lock:
        server = _start_server()
        assert server.stdout is not None
        print(json.dumps(request), file=server.stdin, flush=True)
        return psutil.Process(int(server.stdout.readline()))


def is_alive(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False


@functools.cache
def _start_server() -> subprocess.Popen[str]:
    """Starts the process that forks. It ends when this process does, which closes its input."""
    return subprocess.Popen(
        [sys.executable, "-m", __name__],
        cwd=BENCHMARKS,
        env={**os.environ, "OMP_NUM_THREADS": "1"},  # as Ray does for an actor with at most one CPU
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def _serve() -> None:
    for name in PRELOADED:
        importlib.import_module(name)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps the forks
    for line in sys.stdin:
        if (pid := os.fork()) == 0:
            _run_in_fork(json.loads(line))
            return
        print(pid, flush=True)


def _run_in_fork(request: dict[str, Any]) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with Path(os.devnull).open() as nothing, Path(request["output"]).open("wb") as output:
        for file, descriptor in ((nothing, 0), (output, 1), (output, 2)):
            os.dup2(file.fileno(), descriptor)
    if request["namespace"]:
        delay.enter(request["namespace"])
        if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWUTS):
            raise OSError(ctypes.get_errno(), "unshare failed")
        socket.sethostname(request["hostname"])  # gloo looks it up
    os.environ.update(request["environment"])
    sys.path[:0] = os.environ["PYTHONPATH"].split(os.pathsep)
    sys.argv = request["argv"]
    runpy.run_module(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    _serve()
