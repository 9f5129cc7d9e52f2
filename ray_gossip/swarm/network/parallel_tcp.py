"""Carries one ordered stream over several TCP connections, because a single one rarely fills a far link.

    channel ◄─► socket pair ◄─► a thread ◄─► up to 16 connections

Each lost packet shrinks a connection's window, and Linux limits that window to a few megabytes. Several connections
suffer less from both. But on a link that is full already, they only lengthen its queue and push other traffic aside.
So the sender uses more connections only while their round trip shows no queue.

The stream travels in numbered *pieces*. The numbers need no protection: a wrong order fails the channel's cipher.
"""

from __future__ import annotations

import contextlib
import logging
import math
import select
import socket
import struct
import threading
import time
from collections.abc import Sequence
from typing import NamedTuple

from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

MAX_CONNECTIONS = 16
FAR_S = 0.01  # with a shorter round trip, Linux's 4 MB allow one connection over 3 Gbit/s
_MAX_OPEN_CONNECTIONS = 256  # of a peer that meets all others; Linux allows a process 1,024 files by default
_NO_QUEUE, _LONG_QUEUE = 1.2, 1.5  # the round trip over its minimum
_MIN_PIECE_BYTES, _MAX_PIECE_BYTES = 2**13, 2**17
_MAX_EARLY_BYTES = 2**22  # of a connection, that wait for a late piece on another one
_LINGER_S = 30.0  # a stream that has ended at one side closes after this silence
_NOTSENT_LOWAT = 25  # TCP_NOTSENT_LOWAT of linux/tcp.h; conda's Python lacks the name
_HEAD = struct.Struct("!QI")  # of a piece: its number and its bytes
_TCP_INFO = struct.Struct("16xI48xI8xI64xI")  # snd_mss, rtt, snd_cwnd and min_rtt of linux/tcp.h


class TcpInfo(NamedTuple):
    round_trip_s: float
    min_round_trip_s: float
    window_bytes: int


def read_tcp_info(connection: socket.socket) -> TcpInfo:
    """Returns what the kernel has measured. Sandboxes such as gVisor report no minimum, and so never a queue."""
    content = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    segment_bytes, round_trip_us, num_segments, min_us = _TCP_INFO.unpack(content.ljust(_TCP_INFO.size, b"\0"))
    return TcpInfo(round_trip_us / 1e6, min(min_us or round_trip_us, round_trip_us) / 1e6, num_segments * segment_bytes)


def is_far(connection: socket.socket) -> bool:
    return read_tcp_info(connection).min_round_trip_s >= FAR_S


def ask_for_bbr(connection: socket.socket) -> None:
    """Unlike Linux's usual CUBIC, BBR keeps its rate after a loss or a pause. Many hosts do not allow it."""
    with suppress_and_log(logger, "use BBR", OSError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")


def count_connections(*, group_size: int, num_peers: int) -> int:
    """Returns the most connections to one far peer. Those to all groupmates share the link, so they add up."""
    num_groupmates = max(1, min(group_size, num_peers) - 1)
    return max(1, min(math.ceil(MAX_CONNECTIONS / num_groupmates), _MAX_OPEN_CONNECTIONS // max(1, num_peers)))


class _Connection:
    """One of the connections, and the pieces that are on their way."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.unsent = memoryview(b"")
        self.has_room = False  # for another piece
        self.early_bytes = 0
        self._head = b""
        self._piece = self._missing = memoryview(b"")  # `_missing` views the part still to be received

    def choose_piece_bytes(self) -> int:
        """Keeps half a window waiting in the kernel. More would make the whole stream wait for a slow connection."""
        num_bytes = max(_MIN_PIECE_BYTES, read_tcp_info(self.socket).window_bytes // 2)
        with contextlib.suppress(OSError):  # some sandboxes lack the option
            self.socket.setsockopt(socket.IPPROTO_TCP, _NOTSENT_LOWAT, num_bytes)
        return min(num_bytes, _MAX_PIECE_BYTES)

    def flush(self) -> None:
        self.has_room = False
        with contextlib.suppress(BlockingIOError):
            self.unsent = self.unsent[self.socket.send(self.unsent) :]

    def receive(self) -> tuple[int, memoryview] | None:
        """Returns the next piece and its number, once it is complete. Raises OSError if the connection has ended."""
        try:
            while len(self._head) < _HEAD.size:
                if not (read := self.socket.recv(_HEAD.size - len(self._head))):
                    raise ConnectionError("the other end has closed it")
                self._head += read
            number, num_bytes = _HEAD.unpack(self._head)
            if not 0 < num_bytes <= _MAX_PIECE_BYTES:
                raise ConnectionError(f"a piece has {num_bytes:,} bytes")

            if not self._missing:
                self._piece = self._missing = memoryview(bytearray(num_bytes))
            if not (count := self.socket.recv_into(self._missing)):
                raise ConnectionError("the other end has closed it within a piece")
        except BlockingIOError:
            return None

        self._missing = self._missing[count:]
        if self._missing:
            return None
        self._head = b""
        return number, self._piece


class ParallelTcp:
    """One end of such a stream. It ends when either side closes it, or when any of its connections breaks.

    Args:
        connections: connected to the other end, in any order. This object takes ownership.

    Attributes:
        socket: the stream, as a non-blocking socket. Its user closes it.
        num_used: the connections on which this end sends now.
    """

    def __init__(self, connections: Sequence[socket.socket]) -> None:
        self.socket, self._inner = socket.socketpair()
        for each in (self.socket, self._inner, *connections):
            each.setblocking(False)
        self._connections = [*map(_Connection, connections)]

        self.num_used = 1
        self._adjusted_at = 0.0
        self._num_sent = 0  # pieces
        self._is_sending = True
        self._sending = threading.Lock()  # a piece is between the socket pair and its connection

        self._open = {each.socket.fileno(): each for each in self._connections}  # those that may still bring pieces
        self._pieces: dict[int, tuple[_Connection, memoryview]] = {}  # received, by number
        self._num_delivered = 0
        self._is_closed = False  # by its user
        self._has_crashed = False
        threading.Thread(target=self._run, name="parallel TCP", daemon=True).start()

    @property
    def has_unsent_bytes(self) -> bool:
        """Whether the end of this process would lose any. The kernel delivers what it has taken; a thread cannot."""
        with self._sending:
            if any(each.unsent for each in self._connections):
                return True
            with contextlib.suppress(OSError):  # nothing waits
                return self._is_sending and bool(self._inner.recv(1, socket.MSG_PEEK))
            return False

    @property
    def has_worked(self) -> bool:
        """Whether bytes have arrived, and the thread has had no error."""
        return self._num_delivered > 0 and not self._has_crashed

    def _run(self) -> None:
        try:
            while (self._open or self._can_deliver) and (events := self._wait()):
                self._receive(events)
                self._deliver(events)
                with self._sending:
                    self._send(events)
        except Exception:  # the stream ends, and its successor has one connection
            logger.warning("could not use several connections to a far peer", exc_info=True)
            self._has_crashed = True
        finally:
            with self._sending:
                self._give_up_sending()
            for each in (self._inner, *(each.socket for each in self._connections)):
                each.close()

    def _wait(self) -> dict[int, int]:
        """Returns the events by descriptor, or nothing if an ended stream has fallen silent."""
        used = self._connections[: self.num_used] if self._is_sending else []
        poll = select.poll()
        for file, each in self._open.items():
            mask = select.POLLIN if each.early_bytes < _MAX_EARLY_BYTES or self._is_closed else 0
            if each.unsent or (each in used and not each.has_room):
                mask |= select.POLLOUT
            if mask:  # poll reports an error even without a mask, and would then never wait
                poll.register(file, mask)

        mask = select.POLLOUT if self._can_deliver else 0
        if any(each.has_room for each in used):
            mask |= select.POLLIN
        if mask or not self._is_closed:
            poll.register(self._inner, mask)
        return dict(poll.poll(None if self._is_sending and not self._is_closed else 1000 * _LINGER_S))

    # ---- receiving ------------------------------------------------------------------------------------------------

    @property
    def _can_deliver(self) -> bool:
        return self._num_delivered in self._pieces

    def _receive(self, events: dict[int, int]) -> None:
        for file, mask in events.items():
            if (connection := self._open.get(file)) is None or mask == select.POLLOUT:
                continue
            try:
                received = connection.receive()
            except OSError as error:  # the others may still bring the last pieces
                logger.debug("a parallel connection has ended: %r", error)
                del self._open[file]
                with self._sending:
                    self._give_up_sending()
                continue
            if received is not None and not self._is_closed:
                number, piece = received
                self._pieces[number] = connection, piece
                connection.early_bytes += len(piece)

    def _deliver(self, events: dict[int, int]) -> None:
        self._is_closed |= bool(events.get(self._inner.fileno(), 0) & select.POLLHUP)
        while self._can_deliver and not self._is_closed:
            connection, piece = self._pieces[self._num_delivered]
            try:
                count = self._inner.send(piece)
            except BlockingIOError:
                return
            except OSError:
                self._is_closed = True
                break
            connection.early_bytes -= count
            self._pieces[self._num_delivered] = connection, piece[count:]
            if count == len(piece):
                del self._pieces[self._num_delivered]
                self._num_delivered += 1

        if self._is_closed:
            self._pieces.clear()

    # ---- sending --------------------------------------------------------------------------------------------------

    def _send(self, events: dict[int, int]) -> None:
        try:
            for file, connection in self._open.items():
                if events.get(file, 0) & select.POLLOUT:
                    connection.has_room = not connection.unsent
                    if connection.unsent:
                        self._flush(connection)
            if self._is_sending and events.get(self._inner.fileno(), 0) & select.POLLIN:
                self._deal_out_pieces()
        except OSError as error:
            logger.debug("a parallel connection has broken: %r", error)
            self._give_up_sending()

    def _deal_out_pieces(self) -> None:
        for connection in self._connections[: self.num_used]:
            if not connection.has_room:
                continue
            num_bytes = connection.choose_piece_bytes()
            try:
                piece = self._inner.recv(num_bytes)
            except BlockingIOError:
                return
            except ConnectionResetError:  # the user has closed its socket without reading all
                piece = b""
            if not piece:
                self._end_sending()
                return

            connection.unsent = memoryview(_HEAD.pack(self._num_sent, len(piece)) + piece)
            self._num_sent += 1
            connection.flush()
            if len(piece) < num_bytes:
                return
        self._adjust_num_used()  # only while data waits

    def _flush(self, connection: _Connection) -> None:
        connection.flush()
        if not self._is_sending:
            self._end_sending()

    def _adjust_num_used(self) -> None:
        """Doubles the connections in use while the link has no queue, and drops one while it has a long one."""
        info, now = read_tcp_info(self._connections[0].socket), time.monotonic()
        if now < self._adjusted_at + 2 * info.round_trip_s:  # until then, it cannot show the previous change
            return

        self._adjusted_at = now
        if info.round_trip_s < _NO_QUEUE * info.min_round_trip_s:
            self.num_used = min(2 * self.num_used, len(self._connections))
        elif info.round_trip_s > _LONG_QUEUE * info.min_round_trip_s:
            self.num_used = max(1, self.num_used - 1)

    def _end_sending(self) -> None:
        """Tells the other end that no more pieces come, on each connection that has sent its last one."""
        self._is_sending = False
        for each in self._connections:
            if not each.unsent:
                with contextlib.suppress(OSError):  # it has broken
                    each.socket.shutdown(socket.SHUT_WR)

    def _give_up_sending(self) -> None:
        for each in self._connections:
            each.unsent = memoryview(b"")
        self._end_sending()
