"""An encrypted channel between two network processes, for the data of averaging rounds.

Each message is encrypted and authenticated with AES-GCM. The key serves one connection; the two peers exchange it over
libp2p, which has authenticated both. A nonce is the direction and the number of the message, so none is used twice, and
a message that is changed, repeated or left out ends the channel.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import time
from enum import IntEnum
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_BYTES = 16
MOST_BYTES = 2**20  # of a message
_HEAD = struct.Struct("!BI")  # kind, number of encrypted bytes that follow
_TAG_BYTES = 16  # by which an encrypted message is longer
_KEEPALIVE_S = 30  # routers forget connections on which nothing moves


class Kind(IntEnum):
    """What a message is."""

    HELLO = 0  # proves that the sender has the key
    BEGIN = 1  # of an all-reduce
    PART = 2  # of the sender's values
    MEAN = 3  # of a part
    VOID = 4  # the sender gives up the all-reduce, and says why
    READY = 5  # whether the sender is ready for an all-reduce


class Channel:
    """One end. One thread may send while another receives.

    Args:
        connection: a connected stream socket, which this channel owns from now on.
        is_dialer: whether this end has opened the connection; the other end has not.
    """

    def __init__(self, connection: socket.socket, key: bytes, *, is_dialer: bool) -> None:
        self._socket, self._cipher = connection, AESGCM(key)
        self._directions = bytes([is_dialer]), bytes([not is_dialer])
        self._num_sent = self._num_received = 0  # messages
        self.bytes_sent = 0
        self.begun: Any = None  # what the other end has said of an all-reduce that this end has not begun
        self._incoming = memoryview(b"")  # reused: page faults of fresh memory take longer than the copy into it
        if connection.family != socket.AF_UNIX:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)

    @property
    def num_moved(self) -> int:
        """Messages so far, in both directions."""
        return self._num_sent + self._num_received

    def fileno(self) -> int:
        return self._socket.fileno()

    def send(self, kind: Kind, payload: Any = b"") -> None:
        """Send a message, any contiguous buffer. Blocks while the other end does not read.

        Raises:
            OSError: the connection is lost.
        """
        payload = memoryview(payload).cast("B")
        head = _HEAD.pack(kind, payload.nbytes + _TAG_BYTES)
        encrypted = self._cipher.encrypt(self._directions[0] + self._num_sent.to_bytes(11, "big"), payload, head)
        self._num_sent += 1
        self._write(head, encrypted)
        self.bytes_sent += len(head) + len(encrypted)

    def receive(self) -> tuple[Kind, bytes]:
        """Returns the next message.

        Raises:
            OSError: the connection is lost, or what came is not from the other end.
        """
        head = bytearray(_HEAD.size)
        self._read(memoryview(head))
        number, num_bytes = _HEAD.unpack(head)
        if not _TAG_BYTES <= num_bytes <= MOST_BYTES + _TAG_BYTES:
            raise ConnectionError(f"a message of {num_bytes:,} bytes is announced, and {MOST_BYTES:,} are the most")
        if len(self._incoming) < num_bytes:
            self._incoming = memoryview(bytearray(num_bytes))
        encrypted = self._incoming[:num_bytes]
        self._read(encrypted)
        nonce = self._directions[1] + self._num_received.to_bytes(11, "big")
        try:
            payload = self._cipher.decrypt(nonce, encrypted, head)
            kind = Kind(number)
        except (InvalidTag, ValueError):
            raise ConnectionError("a message is not from the other end, or damaged") from None
        self._num_received += 1
        return kind, payload

    def next_kind(self) -> int | None:
        """The kind of a message that has begun to arrive; None: nothing has. Raises OSError where the connection has
        ended."""
        try:
            begin = self._socket.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            return None
        if not begin:
            raise ConnectionError("the other end has closed the connection")
        return begin[0]

    def has_whole(self, most_bytes: int) -> bool:
        """Whether all of the next message has arrived. Raises OSError where it is of more than so many bytes."""
        found = self._socket.recv(_HEAD.size + most_bytes, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        if len(found) < _HEAD.size:
            return False
        _, num_bytes = _HEAD.unpack_from(found)
        if num_bytes > most_bytes:
            raise ConnectionError(f"a message of {num_bytes:,} bytes between two rounds")
        return len(found) >= _HEAD.size + num_bytes

    def end_sending(self) -> None:
        """The other end receives what was sent, and then that the connection has ended."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)

    def abort(self) -> None:
        """End the connection, also for a thread that waits in `send` or `receive`."""
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.abort()
        self._socket.close()

    def _write(self, head: bytes, encrypted: bytes) -> None:
        """Writes both with one system call, so that the other end wakes once."""
        count = self._socket.sendmsg([head, encrypted])
        if count < len(head) + len(encrypted):
            self._socket.sendall((head + encrypted)[count:])

    def _read(self, missing: memoryview) -> None:
        while missing:
            count = self._socket.recv_into(missing, len(missing), socket.MSG_WAITALL)
            if not count:
                raise ConnectionError("the other end has closed the connection")
            missing = missing[count:]


def dial(address: str, port: int, key: bytes, within_s: float) -> Channel:
    """Connect to a peer that listens there for this one. Raises OSError where it cannot be reached."""
    return greet(socket.create_connection((address, port), timeout=within_s), key, is_dialer=True)


def accept(listening: socket.socket, key: bytes, within_s: float) -> Channel:
    """Wait for the peer that has the key, and then listen no longer. Raises OSError when it does not come in time."""
    deadline = time.monotonic() + within_s
    with listening:
        while True:
            listening.settimeout(max(0.001, deadline - time.monotonic()))
            connection, _ = listening.accept()
            connection.settimeout(within_s)
            with contextlib.suppress(OSError):  # somebody else has found the port
                return greet(connection, key, is_dialer=False)


def greet(connection: socket.socket, key: bytes, is_dialer: bool) -> Channel:
    """Make sure that the other end has the key, within the socket's timeout. The end that was dialed speaks first: so
    nothing arrives at the dialer before it listens. Raises OSError."""
    channel = Channel(connection, key, is_dialer=is_dialer)
    try:
        for sends in (not is_dialer, is_dialer):
            if sends:
                channel.send(Kind.HELLO)
            elif channel.receive()[0] != Kind.HELLO:
                raise ConnectionError("the other end does not greet")
    except BaseException:
        channel.close()
        raise
    connection.settimeout(None)
    return channel
