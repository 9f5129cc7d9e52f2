"""Measures the memory, disk space and files that a peer uses, what is left on its machine, and its cores."""

from __future__ import annotations

import contextlib
import functools
import math
import os
import resource
import shutil
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path

import psutil

from ray_gossip.errors import ResourceError
from ray_gossip.events.records import LOW_MEMORY_FRACTION, Usage

_EVERY_S = 30.0
_DISK_S = 1.0  # how long to wait for the answer of a disk
_MAX_OPEN_FILES = 65_536  # bounded, because some programs close every possible descriptor one by one
_LARGE_TENSOR_BYTES = 2**24  # smaller tensors are copied without checking the memory
_SHARED_MEMORY = Path("/dev/shm")
_CGROUP_ROOT = Path("/sys/fs/cgroup")
_OWN_CGROUPS = Path("/proc/self/cgroup")
_CPU_QUOTA_FILES = (("", ["cpu.max"]), ("cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]))  # of cgroup v2 and v1
# For cgroup v2 and v1: the controller, the files of limit and usage, and the page cache's keys in memory.stat.
_CGROUP_FILES = (
    ("", "memory.max", "memory.current", ("inactive_file", "active_file")),
    ("memory", "memory.limit_in_bytes", "memory.usage_in_bytes", ("total_inactive_file", "total_active_file")),
)


class UsageMeter:
    """Measures a peer's resource usage on the first call and then every 30 s. That takes a few milliseconds.

    Args:
        network_pid: returns the process id of the peer's network process.
        place: the folder or URI to which the peer writes, if any.
        device_bytes: returns the GPU memory that this process has reserved. None without a GPU.
    """

    def __init__(
        self,
        *,
        network_pid: Callable[[], int],
        place: str | None,
        device_bytes: Callable[[], int] | None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._network_pid = network_pid
        self._device_bytes = device_bytes
        self._clock = clock
        self._measured_at = -math.inf
        self._disk = _DiskSpaceMonitor(Path(place)) if place and "://" not in place else None

    def measure_if_due(self, *, peer_index: int, local_step: int) -> list[Usage]:
        """Returns one record if a measurement is due, and otherwise none."""
        if self._clock() - self._measured_at < _EVERY_S:
            return []
        self._measured_at = self._clock()
        own = psutil.Process()
        network = _process_tree(self._network_pid())
        helpers = [process for process in own.children(recursive=True) if process not in network]
        free, total = free_and_total_memory()
        return [
            Usage(
                peer_index=peer_index,
                wall_time=time.time(),
                local_step=local_step,
                trainer_bytes=_total_pss_bytes([own]),
                network_bytes=_total_pss_bytes(network),
                helper_bytes=_total_pss_bytes(helpers),
                device_bytes=self._device_bytes() if self._device_bytes is not None else None,
                open_files=own.num_fds(),
                most_open_files=resource.getrlimit(resource.RLIMIT_NOFILE)[0],
                memory_free_bytes=free,
                memory_bytes=total,
                shared_free_bytes=_free_disk_bytes(_SHARED_MEMORY),
                disk_free_bytes=self._disk.free_bytes() if self._disk is not None else None,
            )
        ]


class _DiskSpaceMonitor:
    """Measures free disk space in a thread, because a network file system can hang for minutes."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._free_bytes: int | None = None
        self._thread: threading.Thread | None = None

    def free_bytes(self) -> int | None:
        """Returns the latest known number of free bytes."""
        if self._thread is None or not self._thread.is_alive():
            self._thread = threading.Thread(target=self._measure, name="disk", daemon=True)
            self._thread.start()
            self._thread.join(_DISK_S)
        return self._free_bytes

    def _measure(self) -> None:
        self._free_bytes = _free_disk_bytes(self._folder)


def _own_and_ancestor_cgroups(controller: str) -> list[Path]:
    """Returns this process's cgroup and its ancestors, whose limits apply in a container or a batch job."""
    try:
        own = _OWN_CGROUPS.read_text().splitlines()
    except FileNotFoundError:  # macOS has none
        return []
    path = next((line.split(":", 2)[2] for line in own if controller in line.split(":", 2)[1].split(",")), "/")
    inside = _CGROUP_ROOT / controller / path.strip("/")
    return [group for group in [inside, *inside.parents] if group.is_relative_to(_CGROUP_ROOT / controller)]


def count_cores() -> int:
    """Returns how many cores this process can keep busy. A container sees all of them, but may have a quota."""
    visible = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1  # macOS
    return math.ceil(min(visible, _cpu_quota()))


@functools.cache  # each round counts the cores
def _cpu_quota() -> float:
    """Returns the lowest quota of this process's cgroups, in cores."""
    cores = math.inf
    for controller, names in _CPU_QUOTA_FILES:
        for folder in _own_and_ancestor_cgroups(controller):
            with contextlib.suppress(OSError, ValueError):  # the other cgroup version, or "max" for no limit
                quota, period = (int(word) for name in names for word in (folder / name).read_text().split())
                if quota > 0:
                    cores = min(cores, quota / period)
    return cores


def free_and_total_memory() -> tuple[int, int]:
    """Returns the free and the total bytes of memory, within the limits of this process's cgroups."""
    machine = psutil.virtual_memory()
    free, total = machine.available, machine.total
    groups = [(folder, files) for files in _CGROUP_FILES for folder in _own_and_ancestor_cgroups(files[0])]
    for folder, (_, limit, current, caches) in groups:
        with contextlib.suppress(OSError, ValueError):  # the other cgroup version, or "max" for no limit
            allowed = int((folder / limit).read_text())
            lines = dict(line.split() for line in (folder / "memory.stat").read_text().splitlines())
            in_use = int((folder / current).read_text()) - sum(int(lines.get(cache, 0)) for cache in caches)
            if allowed < machine.total:
                free = min(free, allowed - in_use)
                total = min(total, allowed)
    return max(0, free), total


def check_memory(needed: int, *, what: str) -> None:
    """Raises ResourceError if less than `needed` bytes of memory are free."""
    free, _ = free_and_total_memory()
    if needed > free:
        raise ResourceError(
            f"{what} takes {needed / 1e9:.1f} GB of this machine's memory, which has {free / 1e9:.1f} GB left: lower "
            "swarm.num_peers, spread the peers (swarm.placement=SPREAD), or take a smaller model"
        )


def check_memory_for_copy(num_bytes: int) -> None:
    """Checks that a tensor of `num_bytes` can be copied.

    Call it before each tensor of a state, because the peers of a machine copy their states at the same time.

    Raises:
        ResourceError: so little memory would be left that Ray would kill processes.
    """
    if num_bytes < _LARGE_TENSOR_BYTES:
        return
    free, total = free_and_total_memory()
    if free - num_bytes < LOW_MEMORY_FRACTION * total:
        raise ResourceError(
            "its machine has too little memory for a copy of its state: lower swarm.num_peers, or spread the peers "
            "(swarm.placement=SPREAD)"
        )


def raise_open_file_limit() -> None:
    """Raises the limit of open files, which includes connections, for this process and its children."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _MAX_OPEN_FILES)
    if soft < wanted:
        with contextlib.suppress(ValueError, OSError):  # some systems allow less than they report
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def _process_tree(pid: int) -> list[psutil.Process]:
    try:
        process = psutil.Process(pid)
        return [process, *process.children(recursive=True)]
    except psutil.NoSuchProcess:  # it is restarting
        return []


def _total_pss_bytes(processes: Iterable[psutil.Process]) -> int:
    """Returns the summed PSS, which divides shared pages among their processes."""
    found = 0
    for process in processes:
        with contextlib.suppress(psutil.Error):  # it has ended
            found += process.memory_full_info().pss
    return found


def _free_disk_bytes(folder: Path) -> int | None:
    """Returns the free bytes on the disk of `folder` or of its nearest existing parent, or None if unknown."""
    while not folder.exists() and folder != folder.parent:
        folder = folder.parent
    try:
        return shutil.disk_usage(folder).free
    except OSError:
        return None
