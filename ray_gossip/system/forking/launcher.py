"""The program that Ray starts in place of a worker's Python: `launcher.py PYTHON WORKER.py …`.

It asks this node's fork server (`workers.py`), which has already imported torch, to fork the worker, and lives as long
as that worker. If that fails, it execs the worker as Ray would have. It runs with `python -I -S` and imports only the
standard library.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import os
import select
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

READY, TAKEN = b"ready\n", b"taken\n"  # what a starting server reports; TAKEN: another one has its name
MAX_MESSAGE_BYTES = 2**20  # a request is mostly environment variables
PRELOAD_DYNAMO = "RAY_GOSSIP_PRELOAD_DYNAMO"  # a variable of workers that will import torch._dynamo
# Imports this package from its own location, and nothing from the working directory.
_SERVER_PROGRAM = (
    "import sys; sys.path.insert(0, sys.argv[1]); import ray_gossip; sys.path[:] = filter(None, sys.path[1:]); "
    "from ray_gossip.system.forking.server import daemonize; daemonize(*sys.argv[2:])"
)
_PACKAGE = Path(__file__).resolve().parents[2]
_CREDENTIALS = struct.Struct("3i")  # struct ucred: pid, uid, gid
_START_S = 60.0  # for the server's imports on busy cores; a server that is silent for longer is hung
# Prefixes of the variables that affect imports. Workers share a server only if these are equal.
_PREFIXES = (
    *("PYTHON", "PYTORCH", "LD_", "PATH", "TORCH", "TRITON", "CUDA", "MKL", "KMP", "OMP", "OPENBLAS", "MALLOC_"),
    *("NPY_", PRELOAD_DYNAMO),
)
_PER_WORKER_VARIABLES = ("CUDA_VISIBLE_DEVICES", "OMP_NUM_THREADS")  # Ray sets these for each worker


def fork_server_socket_name(python: str, environment: Mapping[str, str]) -> str:
    """Returns the abstract socket name of the server for this Python, environment and version of the code."""
    variables = [
        name for name in sorted(environment) if name.startswith(_PREFIXES) and name not in _PER_WORKER_VARIABLES
    ]
    proc_self = Path("/proc/self")
    identity = [
        [os.geteuid(), os.getgroups(), python, str(Path.cwd()), [(name, environment[name]) for name in variables]],
        # A worker must stay within its job's namespaces and resource limits.
        [(proc_self / "ns" / kind).stat().st_ino for kind in ("pid", "mnt")],
        [(proc_self / "cgroup").read_text(), (proc_self / "limits").read_text()],
        [sorted(os.sched_getaffinity(0)), os.getpriority(os.PRIO_PROCESS, 0)],
        # A change of the code needs a new server.
        [str(_PACKAGE), latest_package_source_mtime_ns()],
    ]
    return f"\0ray_gossip.workers.{hashlib.sha256(json.dumps(identity).encode()).hexdigest()[:24]}"


def latest_package_source_mtime_ns() -> int:
    """Returns the latest modification time of this package's code, in nanoseconds."""
    return max(path.stat().st_mtime_ns for path in _PACKAGE.rglob("*.py"))


def socket_peer_credentials(connection: socket.socket) -> tuple[int, int]:
    """Returns the process id and user id at the other end of a Unix socket."""
    size = _CREDENTIALS.size
    pid, user, _ = _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size))
    return pid, user


def main(python: str, argv: Sequence[str]) -> int:
    try:
        # "node" is the raylet, which started this process.
        fields = {"words": [*argv], "cwd": str(Path.cwd()), "environment": {**os.environ}, "node": os.getppid()}
        request = json.dumps(fields).encode()
        if len(request) > MAX_MESSAGE_BYTES:
            raise ValueError("its environment is too large")
        connection = _connect_to_ready_server(python)
    except (OSError, ValueError) as error:
        print(f"ray_gossip: starting this worker without the fork server: {error}", file=sys.stderr, flush=True)
        os.execv(python, [python, *argv])
    # No fallback from here on: the server may already have forked the worker, and there would be two.
    socket.send_fds(connection, [request], [1, 2])
    _, files, _, _ = socket.recv_fds(connection, MAX_MESSAGE_BYTES, 1)
    if not files:
        return 1
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda number, _: _forward_signal(files[0], number))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])  # Ray may run with it blocked
    connection.settimeout(None)
    with contextlib.suppress(OSError, ValueError):
        return int(json.loads(connection.recv(MAX_MESSAGE_BYTES)))
    return 1  # the server has died; its workers continue, and Ray tracks them by their own process ids


def _forward_signal(worker: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        send_signal(worker, number)


def send_signal(process: int, number: int, *, pid: int = 0) -> None:
    """Sends a signal to a process. Raises ProcessLookupError if it has ended.

    Args:
        process: a pidfd, or the pipe that stands in for one on old kernels.
        pid: the process id, which is needed only with such a pipe.
    """
    if hasattr(signal, "pidfd_send_signal"):  # conda's Python lacks it
        try:
            signal.pidfd_send_signal(process, number)
            return
        except OSError as error:
            if error.errno == errno.ESRCH:  # otherwise this is a pipe, or the call is missing or refused
                raise
    fields = dict(line.split(":") for line in Path(f"/proc/self/fdinfo/{process}").read_text().splitlines())
    pid = int(fields["Pid"]) if "Pid" in fields else 0 if wait_until_readable(process, within_s=0.0) else pid
    if pid < 1:
        raise ProcessLookupError
    os.kill(pid, number)


def _connect_to_ready_server(python: str) -> socket.socket:
    """Returns a connection to a server that waits for a request, and starts the server if there is none.

    A hung server is killed, which does not affect its workers. Raises OSError or ValueError.
    """
    name = fork_server_socket_name(python, os.environ)
    connection = _connect(name)
    if connection is None:
        problem = start_server("ray_gossip.system.forking.workers", name, python=python, within_s=_START_S)
        connection = None if problem else _connect(name)
        if connection is None:
            raise OSError(problem or "its fork server has ended")
    pid, user = socket_peer_credentials(connection)
    try:
        if user != os.geteuid():
            raise PermissionError("another user of this machine listens on its fork server's socket")
        if connection.recv(MAX_MESSAGE_BYTES) != READY:
            raise OSError("its fork server has ended")
    except TimeoutError:
        os.kill(pid, signal.SIGKILL)
        connection.close()
        raise TimeoutError(f"its fork server has not answered for {_START_S:g} s") from None
    except OSError:
        connection.close()
        raise
    return connection


def _connect(name: str) -> socket.socket | None:
    """Returns None if no server listens under this name."""
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * MAX_MESSAGE_BYTES)
    connection.settimeout(_START_S)
    try:
        connection.connect(name)
    except ConnectionRefusedError:
        connection.close()
        return None
    return connection


def start_server(
    module: str,
    name: str,
    *,
    python: str,
    within_s: float,
    environment: Mapping[str, str] | None = None,
    cwd: str | None = None,
) -> str:
    """Starts the fork server in `module` and waits until it listens. Returns an error message, or "" on success."""
    report, write_end = os.pipe()
    try:
        subprocess.run(  # it forks the server and exits
            [python, "-c", _SERVER_PROGRAM, str(_PACKAGE.parent), module, name.replace("\0", "@"), str(write_end)],
            env=environment,
            cwd=cwd,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=[write_end],
            check=False,
            timeout=within_s,
        )
    except subprocess.TimeoutExpired:
        os.close(report)
        return f"its interpreter did not start within {within_s:g} s"
    except OSError as error:
        os.close(report)
        return str(error)
    finally:
        os.close(write_end)
    # Read a line, not until EOF: a child that another thread forked meanwhile may hold the pipe open.
    with os.fdopen(report, "rb") as pipe:
        line = pipe.readline() if wait_until_readable(report, within_s=within_s) else b"it did not answer"
    return "" if line in (READY, TAKEN) else line.decode(errors="replace").strip() or "it ended at once"


def wait_until_readable(descriptor: int, *, within_s: float) -> bool:
    """Waits until a descriptor is readable. Uses poll, because select fails for descriptors above 1,023."""
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(1000 * within_s))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]))
