"""Runs a function of a test module in every rank of a torchrun job on this machine."""

import importlib
import os
import pickle
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil

_ROOT = Path(__file__).parents[1]


def run_ranks(function, num_ranks, *, environment=None, timeout_s=300.0):
    """Returns the result of each rank, and the standard error of all. The function creates the process group."""
    with tempfile.TemporaryDirectory() as folder:
        launch = ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={num_ranks}"]
        command = [sys.executable, "-m", *launch, "-m", __name__, function.__module__, function.__name__, folder]
        variables = (environment or os.environ) | {"GLOO_SOCKET_IFNAME": "lo"}
        with subprocess.Popen(command, cwd=_ROOT, env=variables, stderr=subprocess.PIPE, text=True) as job:
            try:
                _, errors = job.communicate(timeout=timeout_s)
            except subprocess.TimeoutExpired:
                for rank in psutil.Process(job.pid).children():
                    rank.kill()
                job.kill()
                raise
        assert job.returncode == 0, errors
        return [pickle.loads(Path(folder, str(rank)).read_bytes()) for rank in range(num_ranks)], errors


if __name__ == "__main__":
    module, name, folder = sys.argv[1:]
    result = getattr(importlib.import_module(module), name)()
    Path(folder, os.environ["RANK"]).write_bytes(pickle.dumps(result))
