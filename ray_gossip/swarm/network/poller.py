"""Reads all channels of a peer, in the data thread. That thread waits nowhere else, so packets always get through."""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import select
import threading
from collections import deque
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import TypeVar

from ray_gossip.events.causes import Cause, Code
from ray_gossip.swarm.network.channel import OVERHEAD_BYTES, Channel, MessageKind
from ray_gossip.swarm.network.node_memory import OwnMemory
from ray_gossip.swarm.protocol.messages import (
    AbortMessage,
    Header,
    MalformedMessageError,
    from_wire,
    header_from_wire,
    to_wire,
)
from ray_gossip.system.usage import count_cores

logger = logging.getLogger(__name__)

_MAX_PACKET_BYTES = 4096
_MAX_QUEUED = 256  # messages of one peer; an all-reduce sends far fewer ahead
_MAX_CONNECTIONS = 256  # with random groups, each peer eventually meets all others
_EARLY_PART_KINDS: dict[int, int] = {  # by the kind of the header
    MessageKind.HEADER: MessageKind.PART,
    MessageKind.SHARED_HEADER: MessageKind.SHARED_PART,
}
_THREAD_BYTES = 2**21  # less work is not worth the handover to another thread

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")
_Received = list[tuple[int, memoryview]] | OSError


@dataclass(slots=True, eq=False)
class Connection:
    """A channel to a peer, and what has arrived on it."""

    peer_id: str
    channel: Channel
    inbox: Inbox | None = None  # of the latest header
    is_in_use: bool = False  # by an all-reduce
    is_busy: bool = False  # with a large all-reduce, behind which a packet would wait for long
    packet_bytes: int = 0  # received as packets or as a verdict, which are no progress of an all-reduce
    has_ended: bool = False
    verdict: AbortMessage | None = None  # why the other peer has given up, if it has said so


@dataclass(slots=True, eq=False)
class Inbox:
    """What a peer has sent for one all-reduce."""

    connection: Connection
    header: Header
    early_part: tuple[int, memoryview]  # as a message of its own
    messages: deque[tuple[int, memoryview]]

    @property
    def has_begun(self) -> bool:
        """Whether the sender has begun the all-reduce, and so waits for this peer."""
        return self.header.proposal is None or bool(self.messages) or self.connection.verdict is not None


class Poller:
    """Owns the channels. Other threads may call only the first four methods.

    Args:
        memory: which groupmates on this machine may read.

    Attributes:
        chunk_bytes: the usual size of what busy connections carry.
        threads: one for each core. Their work must never wait for a peer, or a large group would deadlock.
        connections: by peer id, the one on which to send.
        inboxes: by peer id, until an all-reduce takes them.
        is_expecting: groupmates may begin an all-reduce before this peer knows that its group is complete. Otherwise
            they are told that this peer has ended the round.
        on_header, on_packet, on_lost: get the peer id, in the data thread.
    """

    def __init__(self, own: str, memory: OwnMemory | None = None) -> None:
        self.own = own
        self.memory = memory
        self.chunk_bytes = 0
        self.threads = ThreadPoolExecutor(count_cores(), "all-reduce")
        self.connections: dict[str, Connection] = {}
        self.inboxes: dict[str, Inbox] = {}
        self.is_expecting = False
        self.on_header: Callable[[str, Header], object] = lambda peer_id, header: None
        self.on_packet: Callable[[str, bytes], object] = lambda peer_id, packet: None
        self.on_lost: Callable[[str], object] = lambda peer_id: None
        self._lock = threading.Lock()  # for changes of `connections`
        self._epoll = select.epoll()
        self._by_file: dict[int, Connection] = {}
        self._handlers: dict[int, Callable[[], object]] = {}
        self._ended: list[Connection] = []  # an all-reduce may still need them
        self._wakeup = os.eventfd(0)
        self.watch(self._wakeup, lambda: os.eventfd_read(self._wakeup))

    def add(self, peer_id: str, channel: Channel) -> None:
        def watch_for_room(has_backlog: bool) -> None:
            with contextlib.suppress(FileNotFoundError):  # it has ended
                self._epoll.modify(channel, select.EPOLLIN | (select.EPOLLOUT if has_backlog else 0))

        channel.on_backlog = watch_for_room
        with self._lock:
            self._by_file[channel.fileno()] = connection = Connection(peer_id, channel)
            self._epoll.register(channel, select.EPOLLIN)
            self.connections[peer_id] = connection

    def disconnect(self, peer_id: str) -> None:
        with self._lock:
            if (connection := self.connections.pop(peer_id, None)) is not None:
                connection.channel.abort()

    def send_packet(self, peer_id: str, packet: bytes) -> bool:
        """Sends a small packet if there is an idle connection to this peer. Returns whether it was sent."""
        found = self.connections.get(peer_id)
        if found is None or found.is_busy or found.has_ended or found.channel.unsent or len(packet) > _MAX_PACKET_BYTES:
            return False
        found.channel.send(MessageKind.PACKET, packet)
        return True

    def wake(self) -> None:
        """Ends the current or the next call of `poll`."""
        os.eventfd_write(self._wakeup, 1)

    def watch(self, file: int, on_readable: Callable[[], object]) -> None:
        self._handlers[file] = on_readable
        self._epoll.register(file, select.EPOLLIN)

    def poll(self, timeout_s: float | None = None) -> None:
        """Waits for events, and handles them."""
        events, busy = self._epoll.poll(timeout_s, 16), []
        for file, mask in events:
            if (connection := self._by_file.get(file)) is None:
                self._handlers[file]()
                continue
            if connection.is_busy:
                busy.append(connection)
                continue
            if mask & select.EPOLLOUT:
                connection.channel.flush()
            self.read(connection)

        if busy:
            received = self.map(_write_and_receive, busy, num_bytes=len(busy) * self.chunk_bytes)
            for connection, messages in zip(busy, received, strict=True):
                self._handle(connection, messages)

    def map(self, work: Callable[[_Item], _Result], items: Sequence[_Item], *, num_bytes: int) -> list[_Result]:
        """Does brief work on all items, in as many threads as its bytes are worth. This one takes a share."""
        num_threads = min(len(items), num_bytes // _THREAD_BYTES)
        if num_threads <= 1:
            return [*map(work, items)]

        num_threads = min(num_threads, count_cores())
        cuts = [len(items) * index // num_threads for index in range(num_threads + 1)]
        own, *others = (map(work, items[begin:end]) for begin, end in itertools.pairwise(cuts))
        futures = [self.threads.submit(list, share) for share in others]
        results = [*own]
        for future in futures:
            results += future.result()
        return results

    def wait(self, future: Future[_Result]) -> _Result:
        """Returns the result of another thread's work, and reads the channels meanwhile."""
        future.add_done_callback(lambda _: self.wake())
        while not future.done():
            self.poll()
        return future.result()

    def read(self, connection: Connection) -> None:
        """Handles the messages that have arrived."""
        self._handle(connection, _receive(connection))

    def _handle(self, connection: Connection, received: _Received) -> None:
        peer_id = connection.peer_id
        if isinstance(received, OSError):
            logger.info("the connection to %s has ended: %r", peer_id, received)
            return self._end(connection)
        try:
            for kind, payload in received:
                if kind in _EARLY_PART_KINDS:
                    header, part = header_from_wire(payload)
                    connection.inbox = Inbox(connection, header, (_EARLY_PART_KINDS[kind], part), deque())
                    self.inboxes[peer_id] = connection.inbox
                    self.on_header(peer_id, header)
                elif kind == MessageKind.PACKET:
                    connection.packet_bytes += len(payload) + OVERHEAD_BYTES
                    self.on_packet(peer_id, bytes(payload))
                elif kind == MessageKind.VOID:
                    connection.packet_bytes += len(payload) + OVERHEAD_BYTES
                    return self._end(connection, from_wire(AbortMessage, bytes(payload)))
                elif connection.inbox is not None and len(connection.inbox.messages) < _MAX_QUEUED:
                    connection.inbox.messages.append((kind, payload))
                else:
                    raise MalformedMessageError("it belongs to no all-reduce")
        except MalformedMessageError:
            return self._end(connection, AbortMessage(peer_id, Cause(Code.BAD_PART)))
        if not self.is_expecting and (inbox := self.inboxes.get(peer_id)) and inbox.connection is connection:
            self.refuse(peer_id)

    def refuse(self, peer_id: str, *, unless_group: bytes = b"") -> None:
        """Tells a peer that waits in an all-reduce that this one will not come."""
        inbox = self.inboxes.get(peer_id)
        if inbox is not None and inbox.has_begun and inbox.header.group_id != unless_group:
            inbox.connection.channel.send(MessageKind.VOID, to_wire(AbortMessage(self.own, Cause(Code.HAD_ENDED))))
            self.close(inbox.connection)

    def revoke_locations(self) -> None:
        """See `OwnMemory.revoke_locations`."""
        if self.memory is not None:
            self.memory.revoke_locations()

    def stop_expecting(self) -> None:
        self.revoke_locations()  # those that went with the headers, if no all-reduce has followed
        self.is_expecting = False
        for peer_id in list(self.inboxes):
            self.refuse(peer_id)
        while self._ended:
            self.close(self._ended.pop())

    def limit_connections(self, *, needed: Collection[str]) -> None:
        """Closes the oldest connections if there are too many."""
        for peer_id in [each for each in list(self.connections) if each not in needed][:-_MAX_CONNECTIONS]:
            self.disconnect(peer_id)

    def close(self, connection: Connection) -> None:
        peer_id = connection.peer_id
        self._stop_reading(connection)
        if peer_id in self.inboxes and self.inboxes[peer_id].connection is connection:
            del self.inboxes[peer_id]
        with self._lock:
            if self.connections.get(peer_id) is connection:
                del self.connections[peer_id]
                self.on_lost(peer_id)
        connection.channel.close()

    def _end(self, connection: Connection, verdict: AbortMessage | None = None) -> None:
        connection.verdict = verdict
        self._stop_reading(connection)
        inbox = self.inboxes.get(connection.peer_id)
        if connection.is_in_use or (self.is_expecting and inbox is not None and inbox.has_begun):
            self._ended.append(connection)
        else:
            self.close(connection)

    def _stop_reading(self, connection: Connection) -> None:
        if not connection.has_ended:
            connection.has_ended = True
            del self._by_file[connection.channel.fileno()]
            self._epoll.unregister(connection.channel)


def _receive(connection: Connection) -> _Received:
    try:
        return connection.channel.receive()
    except OSError as error:
        return error


def _write_and_receive(connection: Connection) -> _Received:
    """Serves a busy connection, in any thread."""
    if connection.channel.unsent:
        connection.channel.flush()
    return _receive(connection) or _receive(connection)  # the first read of a chunk gets only its beginning
