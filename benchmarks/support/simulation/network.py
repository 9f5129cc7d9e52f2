"""Hosts, their links, and TCP connections between them.

Connections take turns on a link, one segment each. A cut loses no bytes: they arrive with the first retransmission
after it, whose pauses double as TCP's do. A sender's buffer has no limit, and no peer counts as far.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import select
import socket
from collections import Counter, deque
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from .scheduler import SCHEDULER, Process, Task

_HEADER_BYTES = 66  # of Ethernet, IP and TCP
_PAYLOAD_BYTES = 1448  # of one packet
_SEGMENT_S = 0.005  # a fast link carries several packets in one turn, which saves events
_FIRST_RETRY_S, _MAX_RETRY_S = 0.2, 120.0  # Linux's
_GIVE_UP_S = 900.0


class Link(NamedTuple):
    """The connection of a host to the network."""

    mbit_per_s: float = 1000.0  # in each direction
    latency_s: float = 0.001  # from the host to the middle of the network; a round trip has four of these


class Host:
    """A machine as the network sees it.

    Attributes:
        is_asleep: it sends nothing, but what arrives waits in its buffers.
        is_off: it neither sends nor refuses anything.
        on_send: is called in the sending thread, with the bytes that a connection has just taken.
    """

    def __init__(self, network: Network, link: Link) -> None:
        self.network = network
        self.link = link
        self.number = len(network.hosts)
        self.ip_address = f"127.1.{self.number // 250}.{1 + self.number % 250}"
        network.hosts[self.ip_address] = self

        self.is_asleep = self.is_off = False
        self.on_send: Callable[[bytes], None] = lambda content: None
        self.on_wake: list[Callable[[], None]] = []
        self.bytes_sent = 0
        self.uplink_free_at = self.downlink_free_at = 0.0
        self.listeners: dict[int, Any] = {}  # by port
        self.sockets: list[TcpSocket] = []


class Network:
    """All hosts, and the pairs of them that are cut off from each other."""

    def __init__(self) -> None:
        self.hosts: dict[str, Host] = {}  # by IP address
        self.ports = itertools.count(30000)
        self._num_cuts = Counter[tuple[int, int]]()  # cuts may overlap

    def is_linked(self, one: Host, other: Host) -> bool:
        return not (one.is_off or other.is_off or self._num_cuts[one.number, other.number])

    def cut(self, side: Iterable[Host], other_side: Iterable[Host], for_s: float) -> None:
        pairs = [(one.number, other.number) for one, other in itertools.product(side, other_side)]
        pairs += [(other, one) for one, other in pairs]
        self._num_cuts.update(pairs)
        SCHEDULER.call_at(SCHEDULER.now + for_s, lambda: self._num_cuts.subtract(pairs))


class Flow:
    """One direction of a connection. What it carries arrives in order."""

    def __init__(self, sender: Host, receiver: Host, *, give_up_s: float = _GIVE_UP_S) -> None:
        self._sender = sender
        self._receiver = receiver
        self._give_up_s = give_up_s
        self._queue = deque[tuple[int, Callable[[], None] | None]]()  # segments, and what their arrival calls
        self._is_busy = False
        self._arrives_at = self._stalled_s = 0.0

    @property
    def segment_bytes(self) -> int:
        bytes_per_s = 125e3 * min(self._sender.link.mbit_per_s, self._receiver.link.mbit_per_s)
        return max(_PAYLOAD_BYTES, int(bytes_per_s * _SEGMENT_S))

    def send(self, num_bytes: int, on_arrival: Callable[[], None]) -> None:
        num_whole, rest = divmod(num_bytes, self.segment_bytes)
        if num_whole and not rest:
            num_whole, rest = num_whole - 1, self.segment_bytes
        self._queue += [(self.segment_bytes, None)] * num_whole
        self._queue.append((rest, on_arrival))
        if not self._is_busy:
            self._send_segment()

    def _send_segment(self) -> None:
        sender, receiver, now = self._sender, self._receiver, SCHEDULER.now
        self._is_busy = bool(self._queue)
        if not self._queue:
            return
        if sender.is_asleep:
            sender.on_wake.append(self._send_segment)
            return
        if not sender.network.is_linked(sender, receiver):
            pause_s = min(_MAX_RETRY_S, self._stalled_s + _FIRST_RETRY_S)
            self._stalled_s += pause_s
            if self._stalled_s < self._give_up_s:
                SCHEDULER.call_at(now + pause_s, self._send_segment)
            return

        self._stalled_s = 0.0
        num_bytes, on_arrival = self._queue.popleft()
        num_bytes += _HEADER_BYTES * max(1, math.ceil(num_bytes / _PAYLOAD_BYTES))
        sender.bytes_sent += num_bytes
        sender.uplink_free_at = max(now, sender.uplink_free_at) + num_bytes / (125e3 * sender.link.mbit_per_s)
        receiver.downlink_free_at = max(now, receiver.downlink_free_at) + num_bytes / (125e3 * receiver.link.mbit_per_s)
        sent_at = max(sender.uplink_free_at, receiver.downlink_free_at)
        self._arrives_at = max(self._arrives_at, sent_at + sender.link.latency_s + receiver.link.latency_s)
        SCHEDULER.call_at(sent_at, self._send_segment)
        if on_arrival is not None:
            SCHEDULER.call_at(self._arrives_at, on_arrival)


class TcpSocket:
    """One end of a connection. Its descriptor is an eventfd, which is readable while `recv` would return."""

    family = socket.AF_INET
    other_end: TcpSocket

    def __init__(self, process: Process, receiver: Host) -> None:
        self._host: Host = process.owner
        self._flow = Flow(self._host, receiver)
        self._file = os.eventfd(0)
        self._received = bytearray()
        self._is_readable = self._has_ended = self._is_shut_down = False
        self._timeout_s: float | None = None
        self._host.sockets.append(self)
        process.on_exit.append(self.shutdown)

    def fileno(self) -> int:
        return self._file

    def send(self, content: bytes | memoryview) -> int:
        if self._is_shut_down:
            raise BrokenPipeError
        whole, size = bytes(content), self._flow.segment_bytes
        for begin in range(0, len(whole), size):
            self._send_segment(whole[begin : begin + size])
        self._host.on_send(whole)
        return len(whole)

    def recv(self, num_bytes: int) -> bytes:
        if not self._is_readable and self._timeout_s == 0:
            raise BlockingIOError
        if not self._is_readable:
            SCHEDULER.wait_for_files({self._file: select.EPOLLIN}, self._timeout_s or math.inf)
        if not self._is_readable:
            raise TimeoutError

        content = bytes(self._received[:num_bytes])
        del self._received[:num_bytes]
        if not self._received and not self._has_ended:
            self._is_readable = False
            os.eventfd_read(self._file)
        return content

    def recv_into(self, memory: memoryview) -> int:
        content = self.recv(len(memory))
        memory[: len(content)] = content
        return len(content)

    def shutdown(self, how: int = socket.SHUT_RDWR) -> None:
        if not self._is_shut_down:
            self._is_shut_down = True
            self._send_segment(b"")
            self._receive(b"")

    def reset(self) -> None:
        """Breaks the connection, as a router does that has forgotten it. The bytes on their way are lost."""
        for end in (self, self.other_end):
            end._is_shut_down = True
            end._receive(b"")

    def close(self) -> None:
        self.shutdown()
        if self._file >= 0:
            os.close(self._file)
            self._file = -1
            self._host.sockets.remove(self)

    def settimeout(self, timeout_s: float | None) -> None:
        self._timeout_s = timeout_s

    def setblocking(self, is_blocking: bool) -> None:
        self._timeout_s = None if is_blocking else 0

    def setsockopt(self, *_: object) -> None:
        pass

    def getsockopt(self, *_: object) -> bytes:
        return b""

    def _send_segment(self, segment: bytes) -> None:
        self._flow.send(len(segment), lambda: self.other_end._receive(segment))

    def _receive(self, segment: bytes) -> None:
        """An empty segment ends the stream."""
        if self._has_ended:
            return
        self._received += segment
        self._has_ended = not segment
        if not self._is_readable:
            self._is_readable = True
            os.eventfd_write(self._file, 1)


class TcpListener:
    """Stands in for `socket.create_server`."""

    def __init__(self, address: tuple[str, int], **_: object) -> None:
        self.process = SCHEDULER.running.process
        self._host: Host = self.process.owner
        self._address = address[0], next(self._host.network.ports)
        self._backlog = deque[TcpSocket]()
        self._accepting: Task | None = None
        self._timeout_s = math.inf
        self._host.listeners[self._address[1]] = self
        self.process.on_exit.append(self.shutdown)

    def getsockname(self) -> tuple[str, int]:
        return self._address

    def settimeout(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s

    def add(self, connection: TcpSocket) -> None:
        self._backlog.append(connection)
        self._wake()

    def accept(self) -> tuple[TcpSocket, None]:
        if not self._backlog and self._address[1] in self._host.listeners:
            self._accepting = SCHEDULER.running
            SCHEDULER.wait(self._timeout_s)
            self._accepting = None
        if not self._backlog:
            raise TimeoutError
        return self._backlog.popleft(), None

    def shutdown(self, *_: object) -> None:
        self._host.listeners.pop(self._address[1], None)
        while self._backlog:
            self._backlog.pop().close()
        self._wake()

    def _wake(self) -> None:
        if self._accepting is not None:
            SCHEDULER.wake(self._accepting)

    def __enter__(self) -> TcpListener:
        return self

    __exit__ = shutdown


def _knock(address: tuple[str, int], on_answer: Callable[[Any], None]) -> None:
    """Sends a SYN from the running process. `on_answer` gets what listens at the address, or None."""
    own: Host = SCHEDULER.running.process.owner
    host = own.network.hosts[address[0]]

    def answer() -> None:
        listener = host.listeners.get(address[1])
        Flow(host, own).send(0, lambda: on_answer(listener))

    Flow(own, host).send(0, answer)


def create_connection(address: tuple[str, int], timeout: float) -> TcpSocket:
    """Stands in for `socket.create_connection`."""
    task, deadline = SCHEDULER.running, SCHEDULER.now + timeout
    answers: list[TcpListener | None] = []

    def on_answer(listener: TcpListener | None) -> None:
        answers.append(listener)
        if SCHEDULER.now < deadline:
            SCHEDULER.wake(task)

    _knock(address, on_answer)
    SCHEDULER.wait(timeout)
    if not answers:
        raise TimeoutError
    host = task.process.owner.network.hosts[address[0]]
    if (listener := host.listeners.get(address[1])) is None:
        raise ConnectionRefusedError

    own, other = TcpSocket(task.process, host), TcpSocket(listener.process, task.process.owner)
    own.other_end, other.other_end = other, own
    own.settimeout(timeout)
    listener.add(other)
    return own


async def open_connection(ip_address: str, port: int) -> tuple[None, Any]:
    """Stands in for `asyncio.open_connection`, with which a peer only asks whether a port is open."""
    loop, answers = asyncio.get_running_loop(), asyncio.Queue[Any]()

    def on_answer(listener: Any) -> None:
        loop.call_soon_threadsafe(answers.put_nowait, listener)

    _knock((ip_address, port), on_answer)
    if await answers.get() is None:
        raise ConnectionRefusedError
    return None, socket.socket()
