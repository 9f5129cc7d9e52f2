"""An encrypted channel between two network processes, for the data of averaging rounds.

Each message is encrypted and authenticated with AES-GCM. The key serves one connection; the two peers exchange it over
libp2p, which has authenticated both. A nonce is the direction and the number of the message, so none is used twice, and
a message that is changed, repeated or left out ends the channel. The cipher reads from and writes to the caller's
memory, without holding the GIL, so the threads of an all-reduce use several cores.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import threading
import time
from collections.abc import Callable
from enum import IntEnum
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_BYTES = 16
MAX_MESSAGE_BYTES = 2**21  # each message has a fixed cost
_HEAD = struct.Struct("!BI")  # kind, number of encrypted bytes that follow
_TAG_BYTES = 16  # the authentication tag that encryption adds
_PROGRESS = struct.pack("ll", 1, 0)  # a second: then a blocked call returns what it has moved of a long message
_KEEPALIVE_S = 30  # routers drop idle connections


class _Scratch(threading.local):
    """A thread's memory for encrypted bytes. It stays in the cache, and fresh memory would cost page faults."""

    memory = memoryview(b"")

    def take(self, num_bytes: int) -> memoryview:
        if len(self.memory) < num_bytes:
            self.memory = memoryview(bytearray(num_bytes))
        return self.memory[:num_bytes]


_scratch = _Scratch()


class MessageKind(IntEnum):
    """The type of a message."""

    HELLO = 0  # proves that the sender has the key
    BEGIN = 1  # the header of an all-reduce
    PART = 2  # a block of the sender's values
    MEAN = 3  # the mean of a block
    VOID = 4  # the sender gives up the all-reduce, and says why
    PACKET = 5  # of the protocol, between two all-reduces


_VALUES = (MessageKind.PART, MessageKind.MEAN)


class Channel:
    """One end of a channel. One thread may send while another receives.

    Args:
        connection: a connected stream socket. The channel takes ownership.
        is_dialer: true on the end that opened the connection, and false on the other.
    """

    def __init__(self, connection: socket.socket, key: bytes, *, is_dialer: bool) -> None:
        self._socket = connection
        self._cipher = AESGCM(key)
        self._directions = bytes([is_dialer]), bytes([not is_dialer])
        self._num_sent = self._num_received = 0  # messages
        self.bytes_sent = self.bytes_received = 0
        self.pending_header: Any = None  # the header of an all-reduce that the other end has begun before this end
        self.is_direct = connection.family != socket.AF_UNIX  # a libp2p stream is a socket to the local daemon
        self.successor: Channel | None = None  # a direct channel that is to replace this stream
        self.will_switch = False  # to the successor, after the current all-reduce
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            connection.setsockopt(socket.SOL_SOCKET, option, _PROGRESS)
        if self.is_direct:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)

    @property
    def is_closed(self) -> bool:
        """Whether this end has closed the channel."""
        return self.fileno() < 0

    def has_successor_channel(self) -> bool:
        """Returns whether there is a successor, and drops one that the other end has closed."""
        if self.successor is not None:
            try:
                self.successor.peek_kind()
            except OSError:
                self.successor.close()
                self.successor = None
        return self.successor is not None

    def fileno(self) -> int:
        return self._socket.fileno()

    def send(self, kind: MessageKind, payload: Any = b"") -> None:
        """Sends any contiguous buffer, in several messages if it is long. Blocks while the other end does not read.

        Raises:
            OSError: the connection is lost.
        """
        payload = memoryview(payload).cast("B")
        for begin in range(0, len(payload) or 1, MAX_MESSAGE_BYTES):
            plain = payload[begin : begin + MAX_MESSAGE_BYTES]
            message = _scratch.take(_HEAD.size + len(plain) + _TAG_BYTES)
            message[: _HEAD.size] = head = _HEAD.pack(kind, len(plain) + _TAG_BYTES)
            nonce = self._directions[0] + self._num_sent.to_bytes(11, "big")
            self._cipher.encrypt_into(nonce, plain, head, message[_HEAD.size :])
            self._num_sent += 1
            while message:
                count = self._transfer(self._socket.send, message, 0)
                self.bytes_sent += count
                message = message[count:]

    def receive(self, into: memoryview | None = None) -> tuple[MessageKind, bytes | memoryview]:
        """Returns the next message.

        Args:
            into: takes a part or a mean that has exactly its length, and is then the payload.

        Raises:
            OSError: the connection is lost, or a message fails authentication. `into` may have changed.
        """
        head = bytearray(_HEAD.size)
        self._read_exactly(memoryview(head))
        number, num_bytes = _HEAD.unpack(head)
        if not _TAG_BYTES <= num_bytes <= MAX_MESSAGE_BYTES + _TAG_BYTES:
            raise ConnectionError(f"a message of {num_bytes:,} bytes exceeds the limit of {MAX_MESSAGE_BYTES:,}")
        encrypted = _scratch.take(num_bytes)
        self._read_exactly(encrypted)
        nonce = self._directions[1] + self._num_received.to_bytes(11, "big")
        try:
            kind = MessageKind(number)
            if into is not None and len(into) == num_bytes - _TAG_BYTES and kind in _VALUES:
                self._cipher.decrypt_into(nonce, encrypted, head, into)
                payload: bytes | memoryview = into
            else:
                payload = self._cipher.decrypt(nonce, encrypted, head)
        except (InvalidTag, ValueError):
            raise ConnectionError("a message failed authentication") from None
        self._num_received += 1
        return kind, payload

    def peek_kind(self) -> int | None:
        """Returns the kind of the message that has begun to arrive, or None. Raises OSError if the connection ended."""
        try:
            begin = self._socket.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            return None
        if not begin:
            raise ConnectionError("the other end has closed the connection")
        return begin[0]

    def has_complete_message(self, max_bytes: int) -> bool:
        """Returns whether the next message has fully arrived. Raises OSError if it exceeds the given size."""
        found = self._socket.recv(_HEAD.size + max_bytes, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        if len(found) < _HEAD.size:
            return False
        _, num_bytes = _HEAD.unpack_from(found)
        if num_bytes > max_bytes:
            raise ConnectionError(f"a message of {num_bytes:,} bytes between two rounds")
        return len(found) >= _HEAD.size + num_bytes

    def close_sending_side(self) -> None:
        """Closes the sending direction. The other end still receives everything that was sent."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)

    def abort(self) -> None:
        """Shuts the connection down, which wakes threads that are blocked in `send` or `receive`."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.abort()
        self._socket.close()
        if self.successor is not None:
            self.successor.close()

    def _read_exactly(self, missing: memoryview) -> None:
        while missing:
            count = self._transfer(self._socket.recv_into, missing, len(missing), socket.MSG_WAITALL)
            if not count:
                raise ConnectionError("the other end has closed the connection")
            self.bytes_received += count
            missing = missing[count:]

    def _transfer(self, call: Callable[..., int], *arguments: Any) -> int:
        while True:
            try:
                return call(*arguments)
            except BlockingIOError:  # a second without progress, unless the event loop watches this channel
                if not os.get_blocking(self.fileno()):
                    raise


def dial(address: str, port: int, key: bytes, within_s: float) -> Channel:
    """Connects to a peer that is listening for this one. Raises OSError if it cannot be reached."""
    return handshake(socket.create_connection((address, port), timeout=within_s), key, is_dialer=True)


def accept(listening: socket.socket, key: bytes, within_s: float) -> Channel:
    """Waits for the peer that has the key, and closes the listening socket. Raises OSError on a timeout."""
    deadline = time.monotonic() + within_s
    with listening:
        while True:
            listening.settimeout(max(0.001, deadline - time.monotonic()))
            connection, _ = listening.accept()
            connection.settimeout(within_s)
            with contextlib.suppress(OSError):  # a connection without the key
                return handshake(connection, key, is_dialer=False)


def handshake(connection: socket.socket, key: bytes, is_dialer: bool) -> Channel:
    """Verifies that the other end has the key, within the socket's timeout. Raises OSError otherwise.

    The accepting end sends first, so that no data reaches the dialer before it has taken over the socket.
    """
    channel = Channel(connection, key, is_dialer=is_dialer)
    try:
        for sends in (not is_dialer, is_dialer):
            if sends:
                channel.send(MessageKind.HELLO)
            elif channel.receive()[0] != MessageKind.HELLO:
                raise ConnectionError("the other end sent no greeting")
    except BaseException:
        channel.close()
        raise
    connection.settimeout(None)
    return channel
