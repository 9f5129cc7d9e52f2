"""Runs a function in the processes of several emulated machines, as a torchrun on each of them would.

The functions use only the public API, so they also run on an earlier version of the package.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import distributed

from support.links import Link, Links

_BENCHMARKS = Path(__file__).parents[1]


def run_machines(
    function: Callable[..., Any],
    num_machines: int,
    *,
    num_ranks: int = 1,
    mbit_per_s: float | None = None,
    package: Path | None = None,
    environment: Mapping[str, str] = os.environ,
    timeout_s: float = 1800.0,
    **arguments: Any,
) -> list[Any]:
    """Returns the result of each process. Arguments and results are JSON. The function creates the process group.

    Args:
        num_ranks: of each machine.
        mbit_per_s: of each machine's link, which needs root. None: they use the loopback interface.
        package: the folder that holds another version of `ray_gossip`.
    """
    module = Path(function.__code__.co_filename).stem
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        places = stack.enter_context(Links(num_machines, Link(mbit_per_s))).places if mbit_per_s else []
        with socket.create_server(("127.0.0.1", 0)) as unused:
            port = unused.getsockname()[1]
        (library := folder / "library").mkdir()
        if package is not None:  # but not its tests and benchmarks
            (library / "ray_gossip").symlink_to(package.resolve(strict=True) / "ray_gossip")
        common = {
            "PYTHONPATH": os.pathsep.join(map(str, [library, _BENCHMARKS, _BENCHMARKS.parent])),
            "MASTER_ADDR": places[0].ip_address if places else "127.0.0.1",
            "MASTER_PORT": port,
            "WORLD_SIZE": num_machines * num_ranks,
            "GROUP_WORLD_SIZE": num_machines,
            "LOCAL_WORLD_SIZE": num_ranks,
            "GLOO_SOCKET_IFNAME": places[0].interface if places else "lo",
            "OMP_NUM_THREADS": 1,
        }
        processes = []
        for rank in range(num_machines * num_ranks):
            own = common | {"RANK": rank, "GROUP_RANK": rank // num_ranks, "LOCAL_RANK": rank % num_ranks}
            words = [sys.executable, "-m", __name__, module, function.__name__, json.dumps(arguments), f"{rank}"]
            words = places[rank // num_ranks].command(words) if places else words
            variables = {**environment, **{name: str(value) for name, value in own.items()}}
            processes.append(stack.enter_context(subprocess.Popen(words, env=variables, cwd=folder)))
            stack.callback(processes[-1].kill)
        deadline = time.monotonic() + timeout_s
        while {*(codes := [each.poll() for each in processes])} != {0}:
            if any(codes) or time.monotonic() > deadline:
                raise RuntimeError(f"{function.__name__} has not ended well; the exit codes are {codes}")
            time.sleep(0.2)
        return [json.loads((folder / str(rank)).read_text()) for rank in range(len(processes))]


if __name__ == "__main__":
    module, name, arguments, file = sys.argv[1:]
    Path(file).write_text(json.dumps(getattr(importlib.import_module(module), name)(**json.loads(arguments))))
    distributed.all_reduce(torch.zeros(1))  # the store of all ends with rank 0
    distributed.destroy_process_group()
