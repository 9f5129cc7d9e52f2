"""An encrypted channel between two network processes, for the data of averaging rounds.

Each message is encrypted and authenticated with AES-GCM. The key serves one connection; the two peers exchange it over
libp2p, which has authenticated both. Each direction derives its own key from it, and a new one after at most 64 GiB,
well below the 390 GB that TLS 1.3 allows. A nonce is the number of the message, so none is used twice with one key, and
a message that is changed, repeated or left out ends the channel. The cipher releases the GIL.
"""

from __future__ import annotations

import contextlib
import hmac
import itertools
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from enum import IntEnum

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_BYTES = 16
MAX_MESSAGE_BYTES = 2**22  # has room for the largest chunk: 2 MB, plus one row of blocks and two short pieces
_HEAD = struct.Struct("!BI")  # kind, number of encrypted bytes that follow
_HEAD_BYTES = _HEAD.size
_TAG_BYTES = 16  # the authentication tag that encryption adds
OVERHEAD_BYTES = _HEAD_BYTES + _TAG_BYTES
_MESSAGES_PER_KEY = 2**36 // MAX_MESSAGE_BYTES
_NONCE = struct.Struct("!4xQ")
_READ_BYTES = 2**16  # one call reads all short messages that have arrived
_WAKE_BYTES = 2**20  # of a long message; waking for each segment of TCP would cost more than decrypting it
_KEEPALIVE_S = 30  # routers drop idle connections

Buffer = bytes | memoryview


class MessageKind(IntEnum):
    HELLO = 0  # proves that the sender has the key
    HEADER = 1  # begins an all-reduce. In a standing group, a small part follows in the same message
    PART = 2  # a chunk of the sender's values
    MEAN = 3  # the mean of a chunk
    VOID = 4  # the sender gives up the all-reduce and the channel, and says why
    PACKET = 5  # of the protocol


def _ciphers_and_nonces(key: bytes, is_from_dialer: bool) -> Iterator[tuple[AESGCM, bytes]]:
    """Yields what encrypts each message of one direction."""
    while True:
        key = hmac.digest(key, bytes([is_from_dialer]), "sha256")[:KEY_BYTES]
        yield from zip(itertools.repeat(AESGCM(key)), map(_NONCE.pack, range(_MESSAGES_PER_KEY)))


class Channel:
    """One end of a channel. Any thread may send, and one may receive. After the handshake, neither blocks.

    Args:
        connection: a connected stream socket. The channel takes ownership.
        is_dialer: true on the end that opened the connection, and false on the other.

    Attributes:
        unsent: encrypted messages that the socket has not taken yet. They stay here if the connection is lost.
        on_backlog: is called when `unsent` fills or empties, with whether to call `flush` once the socket has room.
    """

    def __init__(self, connection: socket.socket, key: bytes, *, is_dialer: bool) -> None:
        self._socket = connection
        self._sending = _ciphers_and_nonces(key, is_dialer)
        self._receiving = _ciphers_and_nonces(key, not is_dialer)
        self._lock = threading.RLock()  # for sending and closing
        self.unsent = deque[memoryview]()
        self.on_backlog: Callable[[bool], None] = lambda has_backlog: None
        self._has_backlog = False
        self._partial_head = b""
        self._partial_message = self._missing = memoryview(b"")  # `_missing` views the part still to be received
        self.bytes_sent = self.bytes_received = 0
        self.is_direct = connection.family != socket.AF_UNIX  # a libp2p stream is a socket to the local daemon
        if self.is_direct:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)

    def fileno(self) -> int:
        """Returns the descriptor, or -1 once this end has closed the channel."""
        return self._socket.fileno()

    def reroute(self, relay: Callable[[socket.socket], socket.socket]) -> None:
        """Hands the connection to `relay`, and uses the socket that it returns. Call it before a poller reads."""
        self._socket = relay(self._socket)

    def send(self, kind: MessageKind, payload: Buffer = b"") -> int:
        """Sends at most MAX_MESSAGE_BYTES, and returns their size on the wire. Only `receive` reports a loss."""
        num_bytes = len(payload) + _TAG_BYTES
        message = _allocate(_HEAD_BYTES + num_bytes)
        message[:_HEAD_BYTES] = head = _HEAD.pack(kind, num_bytes)
        with self._lock:
            cipher, nonce = next(self._sending)
            cipher.encrypt_into(nonce, payload, head, message[_HEAD_BYTES:])
            self.unsent.append(message)
            self.flush()
        return len(message)

    def flush(self) -> None:
        """Writes as much as the socket takes."""
        with self._lock:
            while self.unsent:
                try:
                    count = self._socket.send(self.unsent[0])
                except OSError:  # it is full, or `receive` will raise after the other end's last messages
                    break
                self.bytes_sent += count
                if count < len(self.unsent[0]):
                    self.unsent[0] = self.unsent[0][count:]
                    break
                self.unsent.popleft()
            if self._has_backlog != bool(self.unsent) and self.fileno() >= 0:
                self._has_backlog = not self._has_backlog
                self.on_backlog(self._has_backlog)

    def receive(self, read_bytes: int = _READ_BYTES) -> list[tuple[int, memoryview]]:
        """Reads once, and returns the kind and the payload of each message that is complete then.

        Raises:
            OSError: the connection is lost, or a message fails authentication.
        """
        try:
            if self._missing:
                count, wire = self._socket.recv_into(self._missing), self._partial_message
            else:
                read = self._socket.recv(read_bytes)
                count, wire = len(read), memoryview(self._partial_head + read)
        except BlockingIOError:
            return []
        if not count:
            raise ConnectionError("the other end has closed the connection")
        self.bytes_received += count
        if self._missing:
            self._wait_for(self._missing[count:])
        return [] if self._missing else self._decrypt(wire)

    def abort(self) -> None:
        """Shuts the connection down, so that `receive` raises at both ends."""
        with self._lock, contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        with self._lock:
            self.abort()
            self._socket.close()

    def _decrypt(self, wire: memoryview) -> list[tuple[int, memoryview]]:
        messages = []
        while len(wire) >= _HEAD_BYTES:
            kind, num_bytes = _HEAD.unpack_from(wire)
            if not _TAG_BYTES <= num_bytes <= MAX_MESSAGE_BYTES + _TAG_BYTES:
                raise ConnectionError(f"a message of {num_bytes:,} bytes exceeds the limit of {MAX_MESSAGE_BYTES:,}")
            end = _HEAD_BYTES + num_bytes
            if len(wire) < end:
                self._partial_message = _allocate(end)
                self._partial_message[: len(wire)] = wire
                self._wait_for(self._partial_message[len(wire) :])
            else:
                cipher, nonce = next(self._receiving)
                payload = _allocate(num_bytes - _TAG_BYTES)
                try:
                    cipher.decrypt_into(nonce, wire[_HEAD_BYTES:end], wire[:_HEAD_BYTES], payload)
                except InvalidTag:
                    raise ConnectionError("a message failed authentication") from None
                messages.append((kind, payload))
            wire = wire[end:]
        self._partial_head = bytes(wire)
        return messages

    def _wait_for(self, missing: memoryview) -> None:
        self._missing = missing
        if not missing:
            self._partial_message = self._missing = memoryview(b"")  # frees the memory
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, min(len(missing), _WAKE_BYTES) or 1)


def _allocate(num_bytes: int) -> memoryview:
    """Returns new memory. numpy takes longer to call, but does not fill it with zeros."""
    return memoryview(bytearray(num_bytes)) if num_bytes < _READ_BYTES else np.empty(num_bytes, np.uint8).data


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
                continue
            while not (messages := channel.receive(_HEAD_BYTES)):  # it must not read beyond the greeting
                pass
            if messages[0][0] != MessageKind.HELLO:
                raise ConnectionError("the other end sent no greeting")
    except BaseException:
        channel.close()
        raise
    connection.setblocking(False)
    return channel
