"""What a peer takes of its machine, and what is left there."""

from __future__ import annotations

import contextlib
import math
import resource
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import psutil

from ray_gossip.errors import ResourceError
from ray_gossip.records import SCARCE, Usage

_EVERY_S, _DISK_S = 30.0, 1.0  # a disk answers at once, mostly
_MOST_FILES = 65_536  # some programs close all that there may be, one by one
_LARGE = 2**24  # bytes of a tensor; a state without any such fills no machine
_SHARED = Path("/dev/shm")
_GROUP = Path("/sys/fs/cgroup")
_OWN_GROUPS = Path("/proc/self/cgroup")
# of a control group, version 2 and 1: its controller, the most that may be taken, what is, and what of that is cache
_LIMITS = (
    ("", "memory.max", "memory.current", ("inactive_file", "active_file")),
    ("memory", "memory.limit_in_bytes", "memory.usage_in_bytes", ("total_inactive_file", "total_active_file")),
)


class Meter:
    """Measures now and then; the first time at once. A few milliseconds, in the thread that asks.

    Args:
        network_pid: of this peer's network process.
        place: a folder or URI into which this peer writes; None: none.
        device_bytes: of GPU memory that this process has reserved; None: it uses no GPU.
    """

    def __init__(
        self,
        *,
        network_pid: Callable[[], int],
        place: str | None,
        device_bytes: Callable[[], int] | None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._network_pid, self._device_bytes, self._clock = network_pid, device_bytes, clock
        self._measured_at = -math.inf
        self._disk = _Disk(Path(place)) if place and "://" not in place else None

    def take(self, *, peer_index: int, local_step: int) -> list[Usage]:
        """One, or none if the last one was a moment ago."""
        if self._clock() - self._measured_at < _EVERY_S:
            return []
        self._measured_at = self._clock()
        own = psutil.Process()
        network = _family(self._network_pid())
        helpers = [process for process in own.children(recursive=True) if process not in network]
        free, most = memory()
        return [
            Usage(
                peer_index=peer_index,
                wall_time=time.time(),
                local_step=local_step,
                trainer_bytes=_bytes_of([own]),
                network_bytes=_bytes_of(network),
                helper_bytes=_bytes_of(helpers),
                device_bytes=self._device_bytes() if self._device_bytes is not None else None,
                open_files=own.num_fds(),
                most_open_files=resource.getrlimit(resource.RLIMIT_NOFILE)[0],
                memory_free_bytes=free,
                memory_bytes=most,
                shared_free_bytes=_free_at(_SHARED),
                disk_free_bytes=self._disk.free() if self._disk is not None else None,
            )
        ]


class _Disk:
    """On which a folder is. Where it hangs, as a network's may for minutes, nobody waits for it."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._free: int | None = None
        self._thread: threading.Thread | None = None

    def free(self) -> int | None:
        """Bytes that are left, as far as is known."""
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(target=self._look, name="disk", daemon=True)
            self._thread.start()
            self._thread.join(_DISK_S)
        return self._free

    def _look(self) -> None:
        self._free = _free_at(self._folder)


def _groups() -> Iterator[tuple[Path, str, str, tuple[str, ...]]]:
    """Those whose limits hold for this process, as in a container or a batch job: its own, and all above it."""
    own = _OWN_GROUPS.read_text().splitlines()
    for controller, limit, taken, caches in _LIMITS:
        path = next((line.split(":", 2)[2] for line in own if controller in line.split(":", 2)[1].split(",")), "/")
        inside = _GROUP / controller / path.strip("/")
        for group in [inside, *inside.parents]:
            if group.is_relative_to(_GROUP / controller):
                yield group, limit, taken, caches


def memory() -> tuple[int, int]:
    """What is left of this machine's memory, or of what its container may take, and how much that is in all."""
    machine = psutil.virtual_memory()
    free, most = machine.available, machine.total
    for folder, limit, taken, caches in _groups():
        with contextlib.suppress(OSError, ValueError):  # another version, or no limit: "max"
            allowed = int((folder / limit).read_text())
            lines = dict(line.split() for line in (folder / "memory.stat").read_text().splitlines())
            in_use = int((folder / taken).read_text()) - sum(int(lines.get(cache, 0)) for cache in caches)
            if allowed < machine.total:
                free, most = min(free, allowed - in_use), min(most, allowed)
    return max(0, free), most


def check_memory(needed: int, *, what: str) -> None:
    """Raise ResourceError where there is less left than this many bytes."""
    free, _ = memory()
    if needed > free:
        raise ResourceError(
            f"{what} takes {needed / 1e9:.1f} GB of this machine's memory, which has {free / 1e9:.1f} GB left: lower "
            "swarm.num_peers, spread the peers (swarm.placement=SPREAD), or take a smaller model"
        )


def check_copy(num_bytes: int) -> None:
    """To be called before each tensor of a state is copied, of so many bytes. The peers of a machine copy their states
    at the same time, and none knows before what the others will take.

    Raises:
        ResourceError: this machine would have so little left that Ray ends processes.
    """
    if num_bytes < _LARGE:
        return
    free, most = memory()
    if free - num_bytes < SCARCE * most:
        raise ResourceError(
            "its machine has too little memory for a copy of its state: lower swarm.num_peers, or spread the peers "
            "(swarm.placement=SPREAD)"
        )


def allow_many_files() -> None:
    """Let this process and those that it starts have as many open files as the system admits: connections are files."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = _MOST_FILES if hard == resource.RLIM_INFINITY else min(hard, _MOST_FILES)
    if soft < most:
        with contextlib.suppress(ValueError, OSError):  # a system that admits fewer than it says
            resource.setrlimit(resource.RLIMIT_NOFILE, (most, hard))


def _family(pid: int) -> list[psutil.Process]:
    try:
        process = psutil.Process(pid)
        return [process, *process.children(recursive=True)]
    except psutil.NoSuchProcess:  # it is just being started again
        return []


def _bytes_of(processes: Iterable[psutil.Process]) -> int:
    """Memory that is shared is counted in parts."""
    found = 0
    for process in processes:
        with contextlib.suppress(psutil.Error):  # it has ended
            found += process.memory_full_info().pss
    return found


def _free_at(folder: Path) -> int | None:
    """On its disk; None: there is no such folder so far."""
    while not folder.exists() and folder != folder.parent:
        folder = folder.parent
    try:
        return shutil.disk_usage(folder).free
    except OSError:
        return None
