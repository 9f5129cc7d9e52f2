"""Spreads batches of images over worker processes.

A DataLoader cannot do this job, with any start method:

- `fork` would copy the training process, which has threads, Ray and perhaps CUDA.
- `spawn` and `forkserver` run the user's main script again in each worker. The worker also imports torch, which takes
  seconds and hundreds of megabytes, where ours takes 0.2 s and 15 MB.
- With `forkserver`, the workers outlive a killed peer, because they watch the server, which waits for them.

It also cannot take back the batches that it has read ahead when the swarm shares its work anew.
"""

from __future__ import annotations

import contextlib
import math
import os
import subprocess
import sys
import weakref
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from multiprocessing.connection import Pipe
from pathlib import Path
from typing import Any

from ray_gossip.errors import DataError
from ray_gossip.images.transforms import Augmentation, Framing
from ray_gossip.images.worker import Caches, Report, Source, Task
from ray_gossip.system.linux import create_memfd
from ray_gossip.system.waiting import wait_for_killed, wait_while_awake

_PROGRAM = "import sys; sys.path[:] = {path!a}; from ray_gossip.images.worker import serve; serve({socket}, {memory})"
_MAX_RESTARTS = 2  # for one task


@dataclass(eq=False)
class Request:
    """A batch that the workers prepare. Its shared memory is used again once nothing refers to it."""

    numbers: Sequence[int]
    offset: int
    reports: list[Report] = field(default_factory=list)


class WorkerPool:
    """The workers of one data set, for one thread at a time. Each starts with its first task, and ends with the pool.

    Args:
        caches: for all workers together.
    """

    def __init__(self, framing: Framing, caches: Caches, *, num_images: int, num_workers: int) -> None:
        self._image_bytes = math.prod(framing.shape)
        self._memory = create_memfd("images")
        self._memory_bytes = 0
        self._free_offsets = defaultdict[int, list[int]](list)  # by their number of bytes
        self._keepers = bytearray(num_images)  # 1 + the index of the worker that has an image in memory, or 0
        caches = caches._replace(memory_bytes=caches.memory_bytes / num_workers)
        self._workers = [_Worker(framing, caches, self._memory) for _ in range(num_workers)]
        weakref.finalize(self, os.close, self._memory)

    def submit(
        self, numbers: Sequence[int], seeds: Sequence[int], augmentation: Augmentation, source: Callable[[int], Source]
    ) -> Request:
        """Starts to prepare a batch. `source` returns the image that has a number."""
        request = self._allocate(numbers)
        tasks = [Task(request.offset, augmentation, []) for _ in self._workers]

        # An image goes to the worker that has it in memory, or else to the one with the least to do.
        loads = [worker.num_pending_images for worker in self._workers]
        for row, (number, seed) in enumerate(zip(numbers, seeds, strict=True)):
            keeper = self._keepers[number]
            index = keeper - 1 if keeper else loads.index(min(loads))
            tasks[index].images.append((row, source(number), seed))
            loads[index] += 1

        for worker, task in zip(self._workers, tasks, strict=True):
            if task.images:
                worker.submit(request, task)
        return request

    def wait(self, request: Request, *, within_s: float | None = None) -> None:
        """Waits until a request has all its reports.

        Args:
            within_s: the deadline for each report. A peer needs none, because `swarm.hang_s` limits its wait.

        Raises:
            DataError: a worker dies again and again, or is late.
        """
        for index, worker in enumerate(self._workers):
            while any(each is request for each, _ in worker.pending):
                answered, report = worker.receive(within_s)
                answered.reports.append(report)
                for row in report.in_memory:
                    self._keepers[answered.numbers[row]] = index + 1

    def collect(self, request: Request, pixels: Any) -> None:
        """Waits for a request, and copies its batch into a contiguous array, without the GIL."""
        self.wait(request)

        target = memoryview(pixels.reshape(-1))
        position = 0
        while position < len(target):  # one call reads at most 2 GB
            position += os.preadv(self._memory, [target[position:]], request.offset + position)

    def _allocate(self, numbers: Sequence[int]) -> Request:
        num_bytes = self._image_bytes * 2 ** len(numbers).bit_length()  # few sizes; unused pages take no memory
        free = self._free_offsets[num_bytes]
        if not free:
            free.append(self._memory_bytes)
            self._memory_bytes += num_bytes
            os.ftruncate(self._memory, self._memory_bytes)
        request = Request(numbers, free.pop())
        weakref.finalize(request, free.append, request.offset)
        return request


class _Worker:
    """A worker process, which answers its tasks in order. If it dies, another one takes them over."""

    def __init__(self, framing: Framing, caches: Caches, memory: int) -> None:
        self.pending = deque[tuple[Request, Task]]()
        self._settings = framing, caches
        self._memory = memory
        self._stop: Callable[[], int | None] | None = None

    @property
    def num_pending_images(self) -> int:
        return sum(len(task.images) for _, task in self.pending)

    def submit(self, request: Request, task: Task) -> None:
        self.pending.append((request, task))
        if self._stop is None:
            self._start()
        else:
            self._send(task)

    def receive(self, within_s: float | None) -> tuple[Request, Report]:
        for _ in range(1 + _MAX_RESTARTS):
            if self._stop is None:
                self._start()
            if within_s is not None and not wait_while_awake(self._connection.poll, within_s=within_s):
                self._end()
                raise DataError(
                    f"a process that reads images has not answered for {within_s:g} s: check the disks of data.root "
                    f"and data.cache, and the images {self._current_paths()}"
                )
            try:
                report = self._connection.recv()
            except (EOFError, OSError):
                exit_code = self._end()
            else:
                request, _ = self.pending.popleft()
                return request, report

        raise DataError(
            f"a process that reads images keeps ending with code {exit_code}: lower data.workers and data.cache_mb if "
            f"memory is short, or check the images {self._current_paths()}"
        )

    def _current_paths(self) -> str:
        _, task = self.pending[0]
        return ", ".join(source for _, source, _ in task.images if isinstance(source, str))

    def _end(self) -> int | None:
        assert self._stop is not None
        exit_code = self._stop()
        self._stop = None
        return exit_code

    def _start(self) -> None:
        self._connection, other_end = Pipe()
        with other_end:
            path = [*map(str, sys.path), str(Path(__file__).parents[2])]
            program = _PROGRAM.format(path=path, socket=other_end.fileno(), memory=self._memory)
            process = subprocess.Popen(
                [sys.executable, "-c", program],
                pass_fds=(other_end.fileno(), self._memory),
                stdin=subprocess.DEVNULL,
                env=os.environ | {"OMP_NUM_THREADS": "1"},
            )
        self._stop = weakref.finalize(self, _end_process, process)
        self._send(self._settings)
        for _, task in self.pending:
            self._send(task)

    def _send(self, message: object) -> None:
        with contextlib.suppress(ConnectionError):  # it has died, and `receive` replaces it
            self._connection.send(message)


def _end_process(process: subprocess.Popen[bytes]) -> int | None:
    process.kill()
    return wait_for_killed(process)
