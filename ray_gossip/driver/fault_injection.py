"""Injects the faults of the config's `faults:` section. The driver schedules them, and the peer applies them."""

from __future__ import annotations

import contextlib
import math
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

import psutil

from ray_gossip.config.faults import TIMED_FAULTS, FaultsConfig
from ray_gossip.events.records import Fault
from ray_gossip.swarm.access.identity import network_process_name

_FATAL_KINDS = ("kill", "stop")  # the peer is lost
_SLOW_SHARE = 2 / 3  # of the time, a slow peer is suspended


class FaultInjector:
    """Decides which peer gets which fault when. One injector serves all swarms of a run.

    Args:
        num_peers: the configured size of the swarm, including peers that are away.
        seed: determines the random faults and their times.
        happened: the faults from before the run was resumed. Planned ones are not repeated.
    """

    def __init__(
        self,
        faults: FaultsConfig,
        *,
        num_peers: int,
        seed: int,
        happened: Iterable[Fault] = (),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._faults = faults
        self._clock = clock
        self._random = random.Random(seed)
        self._planned = list(faults.plan)
        for fault in happened:
            for planned in self._planned:
                if planned.kind == fault.kind and planned.peer in (None, fault.peer_index):
                    self._planned.remove(planned)
                    break
        self._dying: set[int] = set()  # peers with a fatal fault that the driver has not lost yet
        self._faults_per_s = faults.per_peer_hour * num_peers / 3600
        self._began_at: float | None = None
        self._next_random_s = self._draw_time_to_next_fault_s()

    @property
    def num_pending_planned_faults(self) -> int:
        """The number of planned faults that have not happened yet."""
        return len(self._planned)

    def take_due_faults(self, rounds: Mapping[int, int]) -> list[Fault]:
        """Returns the faults to inject now, each of them once. Time counts from the first call.

        Args:
            rounds: for each peer that can get a fault, the last round that it has reported, or -1.
        """
        if self._began_at is None:
            self._began_at = self._clock()
        elapsed_s = self._clock() - self._began_at
        self._dying &= rounds.keys()
        faults = []
        for planned in list(self._planned):
            targets = [index for index in sorted(rounds.keys() - self._dying) if planned.peer in (None, index)]
            if planned.at_s is None:
                targets = [index for index in targets if rounds[index] >= (planned.at_round or 0)]
            if targets and (planned.at_s is None or elapsed_s >= planned.at_s):
                self._planned.remove(planned)
                faults.append(self._make_fault(planned.kind, self._random.choice(targets), planned.for_s))
        while elapsed_s >= self._next_random_s:
            self._next_random_s += self._draw_time_to_next_fault_s()
            kind = self._random.choice(self._faults.kinds)
            position = self._random.random()
            targets = sorted(rounds.keys() - self._dying)
            if targets and not (kind in _FATAL_KINDS and len(targets) == 1):  # the last peer survives
                faults.append(self._make_fault(kind, targets[int(position * len(targets))], None))
        return faults

    def stop(self) -> None:
        """Cancels all further faults."""
        self._planned.clear()
        self._next_random_s = math.inf

    def _draw_time_to_next_fault_s(self) -> float:
        return self._random.expovariate(self._faults_per_s) if self._faults_per_s else math.inf

    def _make_fault(self, kind: str, peer_index: int, for_s: float | None) -> Fault:
        if kind in _FATAL_KINDS:
            self._dying.add(peer_index)
        duration_s = (for_s or self._faults.for_s) if kind in TIMED_FAULTS else 0.0
        return Fault(peer_index=peer_index, wall_time=time.time(), kind=kind, for_s=duration_s)


def apply_fault(kind: str, *, for_s: float) -> None:
    """Applies a fault to this process or to its network processes. Skips a process that is not running.

    Args:
        kind: one of `faults.kinds`.
        for_s: the duration of a `slow` or `drop` fault.
    """
    own_pid = os.getpid()
    if kind in _FATAL_KINDS:
        os.kill(own_pid, signal.SIGKILL if kind == "kill" else signal.SIGSTOP)
    elif kind == "slow":
        _suspend_processes([own_pid], for_s=for_s, share=_SLOW_SHARE)
    elif (network := _find_network_process(own_pid)) is not None:
        daemons = [process.pid for process in network.children(recursive=True) if process.name() == "p2pd"]
        if kind == "drop":  # the daemon alone is not enough: rounds use the network process's direct connections
            _suspend_processes([network.pid, *daemons], for_s=for_s, share=1.0)
            return
        for pid in daemons if kind == "p2pd" else [network.pid]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def _find_network_process(pid: int) -> psutil.Process | None:
    """Returns the network process of this training process. Its own children have the same name."""
    named = {
        process.pid: process
        for process in psutil.process_iter(["name"])
        if process.info["name"] == network_process_name(pid)
    }
    with contextlib.suppress(psutil.NoSuchProcess):
        return next((process for process in named.values() if process.ppid() not in named), None)
    return None


def _suspend_processes(pids: list[int], *, for_s: float, share: float) -> None:
    """Suspends processes from a separate program, because a suspended process cannot resume itself."""
    arguments = [str(Path(__file__).with_name("suspend.py")), str(for_s), str(share), *map(str, pids)]
    subprocess.Popen([sys.executable, "-I", "-S", *arguments], start_new_session=True)
