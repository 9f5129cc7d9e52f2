"""The fork server of a node's Ray workers. The first launcher starts it.

It imports what a peer needs, but runs no peer and imports no user code; the workers do that.
"""

from __future__ import annotations

import contextlib
import json
import os
import runpy
import signal
import socket
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NoReturn

from ray_gossip.system.forking.launcher import MAX_MESSAGE_BYTES, PRELOAD_DYNAMO, READY, socket_peer_credentials
from ray_gossip.system.forking.server import Child, ForkServer, bind_socket_and_preload_modules
from ray_gossip.system.linux import open_pidfd

IDLE_S = 60.0  # the server exits after this long without workers, or when the node's Ray does
_REQUEST_S = 5.0  # for a launcher to send its request
# Threads do not survive a fork, so these libraries must start theirs only in the worker.
_WITHOUT_THREADS = {
    "OMP_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "JE_ARROW_MALLOC_CONF": "background_thread:false",
}
# Ray is left out, because it reads the worker's job from the environment at import.
_MODULES = ("torch", "torch.utils.data", "ray_gossip.host.worker", "ray_gossip.data.digits")


class _WorkerForkServer(ForkServer):
    def __init__(self, listener: socket.socket, *, idle_s: float) -> None:
        super().__init__(listener, idle_s=idle_s)
        self._launchers: dict[int, socket.socket] = {}  # by the process id of their worker

    def _fork(self, connection: socket.socket) -> Child | None:
        owner, user = socket_peer_credentials(connection)
        owner_ended = -1
        try:
            if user != os.geteuid():
                raise PermissionError
            connection.settimeout(_REQUEST_S)
            owner_ended = open_pidfd(owner)
            connection.send(READY)  # fails if the launcher gave up waiting and became the worker itself
            message, output, _, _ = socket.recv_fds(connection, MAX_MESSAGE_BYTES, 2)
            request = json.loads(message)
        except (OSError, ValueError):
            connection.close()
            if owner_ended >= 0:
                os.close(owner_ended)
            return None
        pid = os.fork()
        if pid == 0:
            self._close_inherited_fds()
            os.close(owner_ended)
            connection.close()
            _run_worker(request, output)
        for file in output:
            os.close(file)
        connection.settimeout(None)
        child = Child(pid, open_pidfd(pid), owner_ended)
        with contextlib.suppress(OSError):  # the launcher has died, which `serve` notices next
            socket.send_fds(connection, [b"forked"], [child.pidfd])
        self._launchers[pid] = connection
        self._register_client(request["node"])
        return child

    def _on_child_exit(self, child: Child, code: int) -> None:
        with self._launchers.pop(child.pid) as launcher, contextlib.suppress(OSError):
            launcher.send(json.dumps(code).encode())

    def _close_inherited_fds(self) -> None:
        super()._close_inherited_fds()
        for launcher in self._launchers.values():
            launcher.close()


def _run_worker(request: dict[str, Any], output: Sequence[int]) -> NoReturn:
    """Runs the worker's program, and exits normally so that its atexit handlers run."""
    # Not setsid: Linux shares the cores equally among sessions, and all network processes have only one.
    os.setpgid(0, 0)
    for target, file in enumerate(output, start=1):
        os.dup2(file, target)
        os.close(file)
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["environment"])
    _reset_process_state()
    sys.argv = request["words"]
    if not getattr(sys.flags, "safe_path", False):
        sys.path.insert(0, str(Path(sys.argv[0]).parent))  # as Python does for a script
    runpy.run_path(sys.argv[0], run_name="__main__")
    sys.exit()


def _reset_process_state() -> None:
    """Resets what must not be inherited from the server: random seeds, thread count and the SIGINT handler."""
    import numpy as np
    import torch

    np.random.seed(int.from_bytes(os.urandom(4), "little"))
    torch.manual_seed(int.from_bytes(os.urandom(8), "little") >> 1)
    apply_thread_count()
    signal.signal(signal.SIGINT, signal.default_int_handler)


def apply_thread_count() -> None:
    """Applies OMP_NUM_THREADS to torch, which read it at import, before Ray set it for this worker."""
    import torch

    number = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0]
    if number.isdecimal() and int(number):
        torch.set_num_threads(int(number))


def main(name: str, report: int, *, idle_s: float = IDLE_S) -> None:
    """Runs the server. `report` is a descriptor that gets one line when it is ready or has failed."""
    os.environ.update(_WITHOUT_THREADS)
    # If an import asks whether there is a GPU, torch then answers without CUDA, which would not survive a fork.
    os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"
    modules = (*_MODULES, "torch._dynamo") if PRELOAD_DYNAMO in os.environ else _MODULES
    listener = bind_socket_and_preload_modules(name, report, modules, kind=socket.SOCK_SEQPACKET, has_threads=False)
    if listener is not None:
        _WorkerForkServer(listener, idle_s=idle_s).serve()
