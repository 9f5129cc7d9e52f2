"""A virtual clock for unchanged code. Threads are real, but only one runs at a time. When all wait, the clock jumps.

`install` replaces what the standard library offers for waiting: the clocks, `sleep`, locks, threads, `poll` and
`epoll`. Conditions, queues, futures and asyncio are built on these. A thread runs until it waits, and a seeded choice
picks the next one. Computing takes no time, unless a benchmark calls `charge_processor_time`.
"""

from __future__ import annotations

import _thread
import concurrent.futures.thread
import functools
import heapq
import itertools
import math
import os
import queue
import random
import select
import selectors
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

_START_S, _EPOCH_S = 1000.0, 1.8e9  # of the monotonic clock, and what the wall clock adds to it
_TICK_S = 1e-6  # passes whenever code reads the clock, so that no duration is zero
_MIN_CHARGE_S = 2e-4  # of processor time, for which a thread that reads the clock lets others run
_STUCK_CHECKS = 5  # one each second, in which the running thread has used no processor time

_real_epoll, _real_poll, _real_sleep, _thread_cpu_s = select.epoll, select.poll, time.sleep, time.thread_time


@dataclass(eq=False)
class Process:
    """Threads that freeze and die together."""

    pid: int
    owner: Any = None  # the machine
    is_frozen: bool = False
    is_dead: bool = False
    on_thaw: list[Callable[[], None]] = field(default_factory=list)
    on_exit: list[Callable[[], None]] = field(default_factory=list)

    def call_when_awake(self, action: Callable[[], None]) -> None:
        if self.is_frozen:
            self.on_thaw.append(action)
        elif not self.is_dead:
            action()

    def thaw(self) -> None:
        self.is_frozen = False
        actions, self.on_thaw = self.on_thaw, []
        for action in actions:
            self.call_when_awake(action)

    def kill(self) -> None:
        """Its threads never run again."""
        self.is_dead = True
        while self.on_exit:
            self.on_exit.pop()()


class Task:
    """One thread."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self.thread_id = 0
        self.is_waiting = False
        self.num_waits = 0  # tells the timeout of this wait from those of earlier ones
        self.charged_cpu_s: float | None = None  # its processor time that the clock has counted
        self.busy_until = 0.0
        self.turn = _thread.allocate_lock()
        self.turn.acquire()


class Scheduler:
    """Decides which thread runs, and what time it is.

    Attributes:
        rng: the source of all randomness in a simulation.
    """

    def start(self, seed: int) -> None:
        """Begins a simulation, in which the calling thread is the first task."""
        self.now = _START_S
        self.rng = random.Random(seed)
        self.running = Task(Process(pid=1))
        self.running.thread_id = _thread.get_ident()
        self._ready: list[Task] = []
        self._timers: list[tuple[float, int, Callable[[], None] | Task, int]] = []
        self._order = itertools.count()
        self._files = _real_epoll()
        self._tasks_by_file: dict[int, Task] = {}
        self._charges_cpu = False

    def charge_processor_time(self) -> None:
        """From now on, computing takes as long as if each thread had a core of its own. The run no longer repeats."""
        self._charges_cpu = True

    def read_clock(self) -> float:
        self.now += _TICK_S
        if self._charges_cpu and self._uncharged_s() > _MIN_CHARGE_S:
            self.wait(0.0)
        return self.now

    def call_at(self, when: float, event: Callable[[], None]) -> None:
        """Schedules an event, which must not wait."""
        heapq.heappush(self._timers, (when, next(self._order), event, 0))

    def spawn(self, process: Process, function: Callable[[], object]) -> None:
        def run() -> None:
            task.turn.acquire()
            try:
                function()
            except BaseException:
                traceback.print_exc()
            task.charged_cpu_s = None
            self._choose_next().turn.release()

        task = Task(process)
        task.thread_id = _thread.start_new_thread(run, ())
        self._ready.append(task)

    def wake(self, task: Task) -> None:
        if task.is_waiting:
            task.is_waiting = False
            self._ready.append(task)

    def wait(self, timeout_s: float = math.inf) -> None:
        """Lets other threads run, until `wake` is called for this one or the time is up."""
        task = self.running
        task.is_waiting = True
        task.num_waits += 1
        task.busy_until = self.now + self._uncharged_s()
        task.charged_cpu_s = None
        if timeout_s < math.inf:
            heapq.heappush(self._timers, (task.busy_until + timeout_s, next(self._order), task, task.num_waits))

        following = self._choose_next()
        if following is not task:
            following.turn.release()
            task.turn.acquire()
        if self._charges_cpu:  # the scheduler's own work is free
            task.charged_cpu_s = _thread_cpu_s()

    def _uncharged_s(self) -> float:
        since_s = self.running.charged_cpu_s
        return 0.0 if since_s is None else _thread_cpu_s() - since_s

    def wait_for_files(self, masks: Mapping[int, int], timeout_s: float = math.inf) -> None:
        """Waits until a real file is ready. It watches copies, because another thread may close the originals."""
        copies = {os.dup(file): mask for file, mask in masks.items()}
        for file, mask in copies.items():
            self._tasks_by_file[file] = self.running
            self._files.register(file, mask | select.EPOLLONESHOT)
        self.wait(timeout_s)
        for file in copies:
            self._files.unregister(file)
            os.close(file)

    def _choose_next(self) -> Task:
        ready = self._ready
        while True:
            if not ready:
                for file, _ in self._files.poll(0):
                    self.wake(self._tasks_by_file[file])
            if not ready:
                self._advance_clock()
                continue

            task = ready.pop(self.rng.randrange(len(ready)) if len(ready) > 1 else 0)
            if task.busy_until > self.now:
                self.call_at(task.busy_until, functools.partial(ready.append, task))
            elif task.process.is_frozen or task.process.is_dead:
                self._park(task)
            else:
                self.running = task
                return task

    def _park(self, task: Task) -> None:
        task.process.call_when_awake(lambda: self._ready.append(task))

    def _advance_clock(self) -> None:
        """Jumps to the next event, or to the next timeout that still counts."""
        while True:
            when, _, target, num_waits = heapq.heappop(self._timers)
            if not isinstance(target, Task) or (target.is_waiting and target.num_waits == num_waits):
                break

        self.now = max(self.now, when)
        if isinstance(target, Task):
            self.wake(target)
        else:
            target()

    def watch_progress(self, report: Callable[[str], object], *, max_cpu_s: float) -> None:
        """Reports a simulation that would never end, with the stack of the running thread.

        If that thread waits for a real lock, its holder would never run, and so nothing else would.
        """

        def find_problem() -> str:
            num_checks, before = 0, None
            while num_checks < _STUCK_CHECKS:
                _real_sleep(1.0)
                if time.clock_gettime(time.CLOCK_PROCESS_CPUTIME_ID) > max_cpu_s:
                    return f"still busy after {max_cpu_s:g} s of processor time, at {self.now - _START_S:.0f} s"
                thread_id = self.running.thread_id
                state = thread_id, time.clock_gettime(time.pthread_getcpuclockid(thread_id))
                num_checks = num_checks + 1 if state == before else 0
                before = state
            return "a thread waits outside the simulation, as for a real lock that another holds"

        def watch() -> None:
            problem = find_problem()
            report("".join([*traceback.format_stack(sys._current_frames()[self.running.thread_id]), problem]))

        _thread.start_new_thread(watch, ())


SCHEDULER = Scheduler()


# ---- what replaces the standard library ------------------------------------------------------------------------------


class Lock:
    """Stands in for `threading.Lock`."""

    def __init__(self) -> None:
        self._is_held = False
        self._waiting: list[Task] = []

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._is_held and blocking:
            deadline = math.inf if timeout < 0 else SCHEDULER.now + timeout
            while self._is_held and SCHEDULER.now < deadline:
                task = SCHEDULER.running
                self._waiting.append(task)
                SCHEDULER.wait(max(_TICK_S, deadline - SCHEDULER.now))
                self._waiting.remove(task)

        was_held, self._is_held = self._is_held, True
        return not was_held

    def release(self, *_: object) -> None:
        if not self._is_held:
            raise RuntimeError("release unlocked lock")
        self._is_held = False
        for task in self._waiting:
            SCHEDULER.wake(task)

    def locked(self) -> bool:
        return self._is_held

    __enter__ = acquire
    __exit__ = release
    _at_fork_reinit = __init__


class _Epoll:
    def __init__(self) -> None:
        self._real = real = _real_epoll()
        self.register, self.modify, self.unregister = real.register, real.modify, real.unregister
        self.fileno, self.close = real.fileno, real.close

    def poll(self, timeout_s: float | None = None, max_events: int = -1) -> list[tuple[int, int]]:
        events = self._real.poll(0, max_events)
        if events or timeout_s == 0:
            return events
        SCHEDULER.wait_for_files({self.fileno(): select.EPOLLIN}, _round_timeout(timeout_s))
        return self._real.poll(0, max_events)


class _Poll:
    def __init__(self) -> None:
        self._real = _real_poll()
        self._masks: dict[int, int] = {}

    def register(self, file: Any, mask: int) -> None:
        self._real.register(file, mask)
        self._masks[file if isinstance(file, int) else file.fileno()] = mask

    def poll(self, timeout_ms: float | None = None) -> list[tuple[int, int]]:
        events = self._real.poll(0)
        if events or timeout_ms == 0:
            return events
        SCHEDULER.wait_for_files(self._masks, _round_timeout(timeout_ms and timeout_ms / 1000))
        return self._real.poll(0)


def _round_timeout(timeout_s: float | None) -> float:
    """The kernel counts these timeouts in whole milliseconds."""
    return math.inf if timeout_s is None or timeout_s < 0 else math.ceil(1000 * timeout_s) / 1000


def _start_thread(thread: Any) -> None:
    def run() -> None:
        try:
            thread.run()
        finally:
            thread.has_ended.set()

    thread.has_ended = threading.Event()
    SCHEDULER.spawn(SCHEDULER.running.process, run)


def install() -> None:
    """Replaces the clocks and the waits of this process for good. Locks that exist already stay real."""
    SCHEDULER.start(0)
    clock, seed_random = SCHEDULER.read_clock, random.Random.seed

    def seed_from_simulation(generator: random.Random, seed: Any = None) -> None:
        seed_random(generator, SCHEDULER.rng.random() if seed is None else seed)

    replacements: dict[Any, dict[str, object]] = {
        time: {
            "monotonic": clock,
            "perf_counter": clock,
            "time": lambda: _EPOCH_S + clock(),
            "monotonic_ns": lambda: int(1e9 * clock()),
            "time_ns": lambda: int(1e9 * (_EPOCH_S + clock())),
            "process_time": lambda: 0.0,
            "thread_time": lambda: 0.0,
            "sleep": SCHEDULER.wait,
        },
        threading: {"Lock": Lock, "_allocate_lock": Lock, "RLock": vars(threading)["_PyRLock"], "_time": clock},
        threading.Thread: {
            "start": _start_thread,
            "join": lambda thread, timeout=None: thread.has_ended.wait(timeout),
            "is_alive": lambda thread: hasattr(thread, "has_ended") and not thread.has_ended.is_set(),
        },
        concurrent.futures.thread: {"_global_shutdown_lock": Lock()},
        queue: {"SimpleQueue": vars(queue)["_PySimpleQueue"], "time": clock},
        select: {"epoll": _Epoll, "poll": _Poll},
        selectors.EpollSelector: {"_selector_cls": _Epoll},
        os: {"urandom": lambda count: SCHEDULER.rng.randbytes(count)},
        random: {"_urandom": lambda count: SCHEDULER.rng.randbytes(count)},  # for `secrets`
        random.Random: {"seed": seed_from_simulation},
    }
    for owner, values in replacements.items():
        for name, value in values.items():
            setattr(owner, name, value)
