"""Runs a function in a simulation. Each gets a process of its own, which is forked from one that has all imports.

That server has a fixed hash seed, because the order of a set of strings would otherwise differ between two runs.
"""

from __future__ import annotations

import atexit
import functools
import gc
import importlib
import io
import os
import pickle
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn, ParamSpec, TypeVar

import cloudpickle

from . import scheduler
from .scheduler import SCHEDULER

_P = ParamSpec("_P")
_Result = TypeVar("_Result")

_NUM_CORES = 8  # of each simulated machine
_SHOWN_LINES = 80  # of the output of a simulation that has failed

_servers = threading.local()
_real_exit = os._exit


class SimulationError(AssertionError):
    """The function has raised, or the simulation is stuck."""


def simulate(
    function: Callable[[], _Result],
    *,
    seed: int = 0,
    max_cpu_s: float = 1800.0,
    on_output: Callable[[str], object] = len,
) -> _Result:
    """Returns the result of a function that runs on the virtual clock. Each calling thread has its own server.

    Args:
        max_cpu_s: it fails after so much processor time, because a loop without a wait stops the clock.
        on_output: gets all that the simulation has printed.
    """
    if not hasattr(_servers, "process"):
        _servers.process = _start_server()
    server = _servers.process

    try:
        pickle.dump((sys.path, cloudpickle.dumps(function), seed, max_cpu_s), server.stdin)
        server.stdin.flush()
        error, result, output = pickle.loads(pickle.load(server.stdout))  # noqa: S301 - from this process's own server
    except BaseException:  # its answer would reach the next caller
        del _servers.process
        _stop_server(server)
        raise

    on_output(output)
    if error:
        raise SimulationError("\n".join([*output.splitlines()[-_SHOWN_LINES:], error]))
    return result  # type: ignore[no-any-return]


def simulated(test: Callable[_P, _Result]) -> Callable[_P, _Result]:
    """Makes a function, such as a test, run in a simulation. Its argument `seed` seeds that, if it has one."""

    @functools.wraps(test)
    def run(*arguments: _P.args, **options: _P.kwargs) -> _Result:
        seed: Any = options.get("seed", 0)
        return simulate(functools.partial(test, *arguments, **options), seed=seed)

    return run


def _start_server() -> subprocess.Popen[bytes]:
    root = Path(__file__).parents[__name__.count(".")]
    path = os.pathsep.join([str(Path(__file__).parents[3]), str(root), os.environ.get("PYTHONPATH", "")])
    variables = {"PYTHONPATH": path, "PYTHONHASHSEED": "0", "OMP_NUM_THREADS": "1", "RAY_GOSSIP_SECRET": 64 * "0"}
    command = [sys.executable, "-c", f"from {__name__} import serve; serve()"]
    server = subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=os.environ | variables, start_new_session=True
    )
    atexit.register(_stop_server, server)
    return server


def _stop_server(server: subprocess.Popen[bytes]) -> None:
    if server.returncode is None:
        os.killpg(server.pid, signal.SIGKILL)
        server.communicate()


def serve() -> None:
    """Answers the requests of `simulate` until standard input ends."""
    requests, replies = io.BufferedReader(io.FileIO(0)), os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)
    _import_product_on_virtual_clock()
    from ray_gossip.swarm.network.dht import set_os_scheduler_to_sched_batch
    from ray_gossip.system.linux import request_signal_on_parent_death

    gc.freeze()
    request_signal_on_parent_death(signal.SIGKILL)  # it has its own session, so no signal of the terminal reaches it
    set_os_scheduler_to_sched_batch()  # or a thread that is woken would preempt the one that still holds the GIL

    while requests.peek(1):
        request = pickle.load(requests)  # noqa: S301 - from the process that has started this one
        with tempfile.TemporaryFile() as reply:
            if (child := os.fork()) == 0:
                request_signal_on_parent_death(signal.SIGKILL)
                _run(*request, reply=reply)
            _, status = os.waitpid(child, 0)
            reply.seek(0)
            pickle.dump(reply.read() or pickle.dumps((f"its process has ended with {status}", None, "")), replies)
            replies.flush()


def _import_product_on_virtual_clock() -> None:
    # Libraries and kernels load first, while waits are real. torch imports its compiler with the first optimizer.
    for name in ("torch._dynamo", "ray_gossip.swarm.network"):
        importlib.import_module(name)
    from ray_gossip.swarm.codec.kernel_cache import CACHE
    from ray_gossip.system import linux, usage

    if not CACHE.wait():
        raise RuntimeError(f"the simulation needs the CPU kernels: {CACHE.failure}")

    scheduler.install()
    sys.modules["hivemind.utils"].get_dht_time = time.time  # type: ignore[attr-defined]
    linux.core_wait_s = lambda: 0.0
    linux.machine_id = lambda: SCHEDULER.running.process.owner.ip_address
    usage.count_cores = lambda: _NUM_CORES
    usage.raise_open_file_limit()
    for name in ("ray_gossip.loop.join_swarm", f"{__package__}.swarm"):
        importlib.import_module(name)


def _run(path: list[str], pickled: bytes, seed: int, max_cpu_s: float, *, reply: Any) -> NoReturn:
    import torch

    def end(error: str, result: object = None) -> NoReturn:
        reply.write(cloudpickle.dumps((error, result, output.getvalue())))
        reply.flush()
        _real_exit(0)

    sys.stdout = output = io.StringIO()
    sys.path += path
    try:
        function = pickle.loads(pickled)  # noqa: S301 - from the process that has started this one
        gc.collect()  # so that finalizers run at the same moments in each run
        gc.set_threshold(50_000)
        SCHEDULER.start(seed)
        SCHEDULER.watch_progress(end, max_cpu_s=max_cpu_s)
        random.seed(seed)
        torch.manual_seed(seed)
        end("", function())
    except BaseException:
        end(traceback.format_exc())
