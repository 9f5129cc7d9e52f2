"""Starts and watches the other ranks of a peer: child processes of rank 0, with the environment that torchrun sets."""

from __future__ import annotations

import contextlib
import datetime
import faulthandler
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, BinaryIO

import psutil
import torch
from torch import distributed
from torch.distributed import TCPStore  # type: ignore[attr-defined]

from ray_gossip.config.schema import Config
from ray_gossip.errors import RayGossipError, SwarmError, UserError, to_masked_printable_line
from ray_gossip.state.ranks.rank_group import COLLECTIVE_TIMEOUT, RankGroup
from ray_gossip.state.tensors.device import collective_backend
from ray_gossip.system.interrupts import handle_sigterm_in_peer
from ray_gossip.system.linux import create_memfd, request_signal_on_parent_death
from ray_gossip.system.waiting import wait_for_killed

_HOST = "127.0.0.1"
_POLL_S = 0.05
_STOPPED_TIMEOUT_S = 5.0  # whoever stopped a process may be about to resume it
_STACKS_SIGNAL = signal.SIGRTMAX - 1  # trainers and schedulers use SIGUSR1 and SIGUSR2
_STACKS_S = 1.0  # for a rank to write its stacks
# Standard input holds the import path of rank 0, then the main function, then the arguments of `follower_context`.
_BOOTSTRAP = """# a rank of a ray_gossip peer
import pickle, sys
sys.path[:] = pickle.load(sys.stdin.buffer)
pickle.load(sys.stdin.buffer)()
"""


@dataclass
class _RankProcess:
    rank: int
    popen: subprocess.Popen[bytes]
    error_file: BinaryIO  # the process pickles its error into it
    stacks_file: BinaryIO  # the process appends the stacks of its threads when it gets _STACKS_SIGNAL
    stopped_at: float | None = None


class FollowerProcesses:
    """The ranks 1 to k - 1 of a peer with k processes, seen from rank 0. Does nothing if k is 1.

    Create it on the main thread: Linux kills the processes when the thread that started them ends.

    Args:
        spec: is pickled for each process.
        main: a function at the top level of a module, which each process runs. It enters `follower_context`.
    """

    def __init__(self, config: Config, spec: Any, *, main: Callable[[], None]) -> None:
        self._config = config
        self._size = config.processes_per_peer
        self._processes: list[_RankProcess] = []
        if self._size == 1:
            return
        # TCPStore would listen on all interfaces by itself, and it has no authentication.
        listener = socket.create_server((_HOST, 0))
        port = listener.getsockname()[1]
        self._store = _open_tcp_store(config, port, master_listen_fd=listener.detach())
        torch.set_num_threads(max(1, torch.get_num_threads() // self._size))
        os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
        os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
        os.environ.update(_torchrun_environment(rank=0, size=self._size, port=port))
        for rank in range(1, self._size):
            self._processes.append(
                _start_rank_process(rank, main, spec, _torchrun_environment(rank=rank, size=self._size, port=port))
            )

    def connect(self, device: torch.device) -> RankGroup:
        """Waits until all ranks are ready, and creates the default process group.

        Raises:
            RayGossipError: a rank has failed, or is not ready within `swarm.start_s`.
        """
        if self._size == 1:
            return RankGroup()
        start_s = self._config.swarm.start_s
        deadline = time.monotonic() + start_s
        while True:
            if (failure := self.poll_failure(within_s=_POLL_S)) is not None:  # it may have died since it was ready
                raise failure
            if self._store.check([_rank_ready_store_key(process.rank) for process in self._processes]):
                return _init_process_group(self._config, self._store, device, rank=0)
            if time.monotonic() > deadline:
                raise SwarmError(f"the other processes of this peer did not come up within swarm.start_s={start_s:g}")

    def poll_failure(self, *, within_s: float = 0.0) -> RayGossipError | None:
        """Returns the error of a rank that has raised, died or been stopped, now or within this time."""
        deadline = time.monotonic() + within_s
        while processes := self._processes:
            failure = next(filter(None, map(_rank_process_error, processes)), None)
            if failure is not None or time.monotonic() >= deadline:
                return failure
            time.sleep(_POLL_S)
        return None

    def format_stacks(self) -> str:
        """Returns the stacks of the threads of each rank. That also works while a rank holds the GIL."""
        processes = [(process, os.fstat(process.stacks_file.fileno()).st_size) for process in self._processes]
        for process, _ in processes:
            process.popen.send_signal(_STACKS_SIGNAL)
        time.sleep(_STACKS_S if processes else 0.0)
        return "".join(
            f"Rank {process.rank}:\n{os.pread(process.stacks_file.fileno(), 2**20, start).decode(errors='replace')}"
            for process, start in processes
        )

    def wait_for_exit(self, timeout_s: float) -> None:
        """Destroys the process group together with the other ranks, and waits at most this long for them to exit."""
        if self._processes and distributed.is_initialized():
            # NCCL's shutdown waits for every rank and has no deadline, so it needs a thread of its own.
            threading.Thread(target=distributed.destroy_process_group, name="destroy group", daemon=True).start()
        deadline = time.monotonic() + timeout_s
        for process in self._processes:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.popen.wait(max(0.0, deadline - time.monotonic()))

    def kill(self) -> None:
        processes = self._processes
        self._processes = []
        for process in processes:
            if process.popen.poll() is None:  # with its DataLoader workers, which may be too stuck to notice
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.popen.pid, signal.SIGKILL)
            wait_for_killed(process.popen)


class Follower:
    """One of the ranks 1 to k - 1, seen from its own process."""

    def __init__(self, spec: Any) -> None:
        self.spec = spec
        self.rank = int(os.environ["RANK"])
        self.ranks: RankGroup | None = None

    def connect(self, config: Config, device: torch.device) -> RankGroup:
        """Tells rank 0 that this rank is ready, and creates the default process group."""
        store = _open_tcp_store(config, int(os.environ["MASTER_PORT"]))
        store.set(_rank_ready_store_key(self.rank), "")
        self.ranks = _init_process_group(config, store, device, rank=self.rank)
        return self.ranks


@contextlib.contextmanager
def follower_context() -> Iterator[Follower]:
    """Ties this process to rank 0, and passes an error of the block to it. For the main function of a follower."""
    parent_pid, error_fd, stacks_fd, spec = pickle.load(sys.stdin.buffer)  # noqa: S301 - from rank 0
    faulthandler.register(_STACKS_SIGNAL, stacks_fd)
    os.dup2(os.open(os.devnull, os.O_RDONLY), sys.stdin.fileno())  # releases the memory of the spec
    request_signal_on_parent_death(signal.SIGKILL)
    if os.getppid() != parent_pid:  # rank 0 has died before that
        os._exit(1)
    # A node that shuts down signals all processes, and rank 0 needs this one for its last step.
    handle_sigterm_in_peer(_ignore_exits_of_children, stop_s=spec.config.swarm.stop_s)
    follower = Follower(spec)
    try:
        yield follower
    except Exception as error:
        if follower.ranks is not None and follower.ranks.has_received_error:  # rank 0 reports it
            os._exit(0)
        os.write(error_fd, pickle.dumps(_to_picklable_error(error, follower.rank)))
        os._exit(1)  # an orderly exit may wait for a collective that never completes
    if distributed.is_initialized():
        distributed.destroy_process_group()


def _ignore_exits_of_children() -> None:
    """The signal also ends the DataLoader's workers, for which torch's handler would raise in the middle of a step."""
    signal.signal(signal.SIGCHLD, lambda *_: None)


def _torchrun_environment(*, rank: int, size: int, port: int) -> dict[str, str]:
    """Returns the variables by which Lightning, accelerate and users' scripts recognize a process of torchrun."""
    return {
        "RANK": str(rank),
        "LOCAL_RANK": str(rank),
        "GROUP_RANK": "0",
        "WORLD_SIZE": str(size),
        "LOCAL_WORLD_SIZE": str(size),
        "MASTER_ADDR": _HOST,
        "MASTER_PORT": str(port),
        "TORCHELASTIC_RUN_ID": "ray_gossip",
        "OMP_NUM_THREADS": str(torch.get_num_threads()),
    }


def _start_rank_process(rank: int, main: Callable[[], None], spec: Any, environment: dict[str, str]) -> _RankProcess:
    error_file = os.fdopen(create_memfd("ray_gossip error"), "rb")
    stacks_file = os.fdopen(create_memfd("ray_gossip stacks"), "rb")
    descriptors = [error_file.fileno(), stacks_file.fileno()]
    with os.fdopen(create_memfd("ray_gossip spec"), "w+b") as arguments:
        for value in (sys.path, main, (os.getpid(), *descriptors, spec)):
            pickle.dump(value, arguments)
        arguments.seek(0)
        popen = subprocess.Popen(
            [sys.executable, "-u", "-c", _BOOTSTRAP],
            stdin=arguments,
            env=os.environ | environment,
            pass_fds=descriptors,
            start_new_session=True,  # Ctrl-C is for rank 0
        )
    return _RankProcess(rank, popen, error_file, stacks_file)


def _open_tcp_store(config: Config, port: int, *, master_listen_fd: int | None = None) -> TCPStore:
    return TCPStore(
        _HOST,
        port,
        is_master=master_listen_fd is not None,
        timeout=datetime.timedelta(seconds=config.swarm.start_s),
        wait_for_workers=False,
        master_listen_fd=master_listen_fd,
        use_libuv=False,  # older versions of torch take master_listen_fd only without libuv
    )


def _rank_ready_store_key(rank: int) -> str:
    return f"ready/{rank}"


def _init_process_group(config: Config, store: TCPStore, device: torch.device, *, rank: int) -> RankGroup:
    size = config.processes_per_peer
    has_own_gpu = config.swarm.gpus_per_peer >= size  # NCCL refuses ranks that share one
    backend = collective_backend(device) if has_own_gpu else "gloo"
    distributed.init_process_group(backend, store=store, rank=rank, world_size=size, timeout=COLLECTIVE_TIMEOUT)
    return RankGroup(distributed.group.WORLD)


def _rank_process_error(process: _RankProcess) -> RayGossipError | None:
    name = f"rank {process.rank} of this peer"
    exit_code = process.popen.poll()
    if exit_code is None:
        return (
            SwarmError(f"the process of {name} is stopped")
            if _stopped_duration_s(process) > _STOPPED_TIMEOUT_S
            else None
        )
    if exit_code == 0:
        return None
    descriptor = process.error_file.fileno()
    if pickled := os.pread(descriptor, os.fstat(descriptor).st_size, 0):
        error: RayGossipError = pickle.loads(pickled)  # noqa: S301 - from a child of this process
        return error
    cause = f"was killed by signal {-exit_code}" if exit_code < 0 else f"exited with code {exit_code}"
    return SwarmError(f"the process of {name} {cause}")


def _stopped_duration_s(process: _RankProcess) -> float:
    """Returns for how long this process has been seen stopped, as by SIGSTOP."""
    is_stopped = False
    with contextlib.suppress(psutil.NoSuchProcess):
        is_stopped = psutil.Process(process.popen.pid).status() == psutil.STATUS_STOPPED
    process.stopped_at = (process.stopped_at or time.monotonic()) if is_stopped else None
    return time.monotonic() - process.stopped_at if process.stopped_at is not None else 0.0


def _to_picklable_error(error: Exception, rank: int) -> RayGossipError:
    """Returns an error that rank 0 can unpickle and raise. Prints the traceback of an unexpected one."""
    if isinstance(error, UserError):
        return error
    traceback.print_exception(error)
    return SwarmError(to_masked_printable_line(f"rank {rank} of this peer raised {type(error).__name__}: {error}"))
