"""Runs a function of a test module in every rank of a torchrun job on this machine."""

import importlib
import multiprocessing
import os
import pickle
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest import mock

import psutil
from torch.distributed.launcher import LaunchConfig, elastic_launch

_ROOT = Path(__file__).parents[1]


def run_ranks(function, num_ranks, *, environment=None, timeout_s=300.0):
    """Returns the result of each rank, and the standard error of all. The function creates the process group."""
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", __name__, function.__module__, function.__name__, str(num_ranks), folder]
        variables = (environment or os.environ) | {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
        with subprocess.Popen(command, cwd=_ROOT, env=variables, stderr=subprocess.PIPE, text=True) as job:
            try:
                _, errors = job.communicate(timeout=timeout_s)
            except subprocess.TimeoutExpired as timeout:
                print((timeout.stderr or b"").decode(errors="replace"))
                for rank in psutil.Process(job.pid).children():
                    rank.kill()
                job.kill()
                raise
        assert job.returncode == 0, errors
        return [pickle.loads(Path(folder, str(rank)).read_bytes()) for rank in range(num_ranks)], errors


def _run_rank(function, folder, all_forked):
    # The launcher's store resolves the name of each rank that connects. A rank that is forked meanwhile would inherit
    # the resolver's lock, and hang in its own getaddrinfo.
    all_forked.wait()
    Path(folder, os.environ["RANK"]).write_bytes(pickle.dumps(function()))


def _launch(module, name, num_ranks, folder):
    """Does what torchrun does, but forks the ranks, because each would import for seconds."""
    importlib.import_module("torch._dynamo")  # as the first optimizer would
    function = getattr(importlib.import_module(module), name)
    rendezvous = {"rdzv_backend": "c10d", "rdzv_endpoint": "127.0.0.1:0", "local_addr": "127.0.0.1"}
    with mock.patch("torch.accelerator.is_available", return_value=False):  # after that call, no fork can use CUDA
        config = LaunchConfig(1, 1, int(num_ranks), max_restarts=0, start_method="fork", **rendezvous)
    elastic_launch(config, _run_rank)(function, folder, multiprocessing.Barrier(int(num_ranks)))


if __name__ == "__main__":
    _launch(*sys.argv[1:])
