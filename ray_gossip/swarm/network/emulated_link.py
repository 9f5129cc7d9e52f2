"""The link of `emulate.mbit_per_s` and `emulate.latency_ms`. A peer without these keys has none.

    channel ◄─► socket pair ◄─► link thread: uplink and delay ─► ◄─► the real connection
                                             downlink ◄─

A channel still sees a plain socket, so rounds measure the link as they would a real one. Calls through libp2p are
small, so they get only its latency.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import select
import socket
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, NoReturn

from ray_gossip.swarm.network.shaper import PIECE_S, Flow, Shaper

_READ_BYTES = 2**18
_DRAIN_POLL_S = 0.005


class _Pipe:
    """One direction of a connection."""

    def __init__(self, source: socket.socket, flow: Flow, target: socket.socket) -> None:
        self.source = source
        self.flow = flow
        self.target = target
        self.is_readable = True  # until a read says otherwise: epoll reports only changes
        self.has_source_ended = False

    def move(self) -> float:
        """Reads once, and writes what has arrived. Returns when to call it again, unless a socket is ready sooner."""
        if self._can_read:
            self._read()

        now, next_at = time.monotonic(), math.inf
        with contextlib.suppress(BlockingIOError):
            while (piece := self.flow.peek(now)) is not None:
                self.flow.remove(self._write(piece))
            next_at = self.flow.next_at
        return now if self._can_read else next_at

    @property
    def _can_read(self) -> bool:
        return self.is_readable and not self.has_source_ended and not self.flow.is_full

    def _read(self) -> None:
        try:
            data = self.source.recv(_READ_BYTES)
        except BlockingIOError:
            self.is_readable = False
            return
        except OSError:  # the target learns of the loss after the last bytes, as on a real link
            data = b""

        if data:
            self.flow.put(data, time.monotonic())
        else:
            self.has_source_ended = True

    def _write(self, piece: memoryview) -> int:
        try:
            return self.target.send(piece)
        except BlockingIOError:
            raise
        except OSError:  # the opposite pipe reads the target's last bytes, and then ends the connection
            return len(piece)


class EmulatedLink:
    """Limits what all connections of a peer send and receive, and delays what they send. `run` needs its own thread."""

    def __init__(self, *, mbit_per_s: float, latency_s: float) -> None:
        self.latency_s = latency_s
        self._uplink = Shaper(mbit_per_s)
        # A real piece passes the sender's link and the receiver's at the same time, so it must not wait twice.
        self._downlink = Shaper(mbit_per_s, burst_s=PIECE_S)
        self._pipes: dict[int, _Pipe] = {}  # by the descriptor of the source
        self._active = set[_Pipe]()  # those that have bytes to move
        self._jobs = deque[Callable[[], None]]()  # of other threads
        self._wakeup = os.eventfd(0)
        self._epoll = select.epoll()
        self._epoll.register(self._wakeup, select.EPOLLIN)

    def relay(self, connection: socket.socket) -> socket.socket:
        """Takes over a connection, and returns a non-blocking socket that leads to it through this link."""
        near, far = socket.socketpair()
        for each in (near, far, connection):
            each.setblocking(False)

        def add() -> None:
            outgoing = _Pipe(far, Flow(self._uplink, latency_s=self.latency_s), connection)
            for pipe in (outgoing, _Pipe(connection, Flow(self._downlink), far)):
                self._pipes[pipe.source.fileno()] = pipe
                self._epoll.register(pipe.source, select.EPOLLIN | select.EPOLLOUT | select.EPOLLET)

        self._submit(add)
        return near

    async def drain(self, *, within_s: float) -> None:
        """Waits until the link is empty. The kernel delivers the last bytes of a process that ends; a thread cannot."""
        deadline = time.monotonic() + within_s
        has_looked = threading.Event()  # at all that was written
        self._submit(has_looked.set)
        while (not has_looked.is_set() or self._active) and time.monotonic() < deadline:
            await asyncio.sleep(_DRAIN_POLL_S)

    def run(self) -> NoReturn:
        while True:
            self._wait_until(min(map(self._advance_pipe, list(self._active)), default=math.inf))

    def _submit(self, job: Callable[[], None]) -> None:
        self._jobs.append(job)
        os.eventfd_write(self._wakeup, 1)

    def _wait_until(self, deadline: float) -> None:
        """Waits for the deadline, a socket or a job."""
        left_s = deadline - time.monotonic()
        if 0 < left_s < math.inf:  # epoll would round the time up to a millisecond
            select.select([self._epoll], [], [], left_s)

        events = dict(self._epoll.poll(None if left_s == math.inf else 0))
        num_jobs = os.eventfd_read(self._wakeup) if events.pop(self._wakeup, 0) else 0
        for file, mask in events.items():
            if mask != select.EPOLLOUT:  # a pipe that waits for room is active already
                self._pipes[file].is_readable = True
                self._active.add(self._pipes[file])
        for _ in range(num_jobs):
            self._jobs.popleft()()

    def _advance_pipe(self, pipe: _Pipe) -> float:
        if pipe not in self._active:  # the opposite pipe has just closed it
            return math.inf
        next_at = pipe.move()
        if pipe.flow.num_bytes:
            return next_at

        if pipe.has_source_ended:
            for end in (pipe.source, pipe.target):
                self._active.discard(self._pipes.pop(end.fileno()))
                self._epoll.unregister(end)
                end.close()
        elif not pipe.is_readable:
            self._active.remove(pipe)
        return next_at


class EmulatedStub:
    """Wraps the RPC stub of another peer, so that its calls and their replies get this peer's latency."""

    def __init__(self, stub: Any, link: EmulatedLink) -> None:
        self._stub = stub
        self._link = link

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        async def call(request: Any, **options: Any) -> Any:
            await asyncio.sleep(self._link.latency_s)
            reply = await getattr(self._stub, name)(request, **options)
            await asyncio.sleep(self._link.latency_s)
            return reply

        return call
