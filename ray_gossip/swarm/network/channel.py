"""An encrypted channel between two network processes, for the data of averaging rounds.

Each message is encrypted and authenticated with AES-GCM. The key serves one connection; the two peers exchange it over
libp2p, which has authenticated both. Each direction derives its own key from it, and a new one after at most 64 GiB,
well below the 390 GB that TLS 1.3 allows. A nonce is the number of the message, so none is used twice with one key, and
a message that is changed, repeated or left out ends the channel. The cipher releases the GIL.

To a far peer, the dialer opens further connections to the same port, and `ParallelTcp` joins them into one stream.
"""

from __future__ import annotations

import contextlib
import hmac
import itertools
import select
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from enum import IntEnum

import numpy as np
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ray_gossip.swarm.network.node_memory import GroupmateMemory
from ray_gossip.swarm.network.parallel_tcp import ParallelTcp, ask_for_bbr, is_far, read_tcp_info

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
_TOKEN_BYTES = 16
_DIAL_ROUND_TRIPS = 3  # for further connections; one whose first packet is lost would take a second more

Buffer = bytes | memoryview


class MessageKind(IntEnum):
    HELLO = 0  # proves that the sender has the key. The dialer's has a byte for each further connection
    HEADER = 1  # begins an all-reduce. In a standing group, a small part follows in the same message
    PART = 2  # a chunk of the sender's values
    MEAN = 3  # the mean of a chunk
    VOID = 4  # the sender gives up the all-reduce and the channel, and says why
    PACKET = 5  # of the protocol
    SHARED_PART = 6  # the location of a part in the sender's memory
    SHARED_MEAN = 7  # the same for a mean
    SHARED_HEADER = 8  # a header that the location of its small part follows
    RELEASE = 9  # the sender has copied all shared means, so that their owner may overwrite them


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
        is_far: it is direct, and has a long round trip.
        parallel: carries it, if it has several connections.
        memory: of the other end, if the two can read each other's.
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
        self.is_far = self.is_direct and is_far(connection)
        self.parallel: ParallelTcp | None = None
        self.memory: GroupmateMemory | None = None
        if self.is_direct:
            _set_tcp_options(connection, is_far=self.is_far)

    def fileno(self) -> int:
        """Returns the descriptor, or -1 once this end has closed the channel."""
        return self._socket.fileno()

    def reroute(self, relay: Callable[[socket.socket], socket.socket]) -> None:
        """Hands the connection to `relay`, and uses the socket that it returns. Call it before a poller reads."""
        self._socket = relay(self._socket)

    def add_connections(self, further: Sequence[socket.socket]) -> None:
        """Spreads the channel over these connections too. Both ends call it after their greetings."""
        for connection in further:
            _set_tcp_options(connection, is_far=True)
        self.parallel = ParallelTcp([self._socket, *further])
        self._socket = self.parallel.socket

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
            self.memory = None  # or that of a dead peer would wait for the garbage collector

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


def _set_tcp_options(connection: socket.socket, *, is_far: bool) -> None:
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _KEEPALIVE_S)
    if is_far:
        ask_for_bbr(connection)


def dial(address: str, port: int, key: bytes, within_s: float, max_connections: int = 1) -> Channel:
    """Connects to a peer that is listening for this one. Raises OSError if it cannot be reached."""
    return _greet_as_dialer(socket.create_connection((address, port), timeout=within_s), key, max_connections)


def accept(listening: socket.socket, key: bytes, within_s: float, max_connections: int = 1) -> Channel:
    """Waits for the peer that has the key, and closes the listening socket. Raises OSError on a timeout."""
    deadline = time.monotonic() + within_s
    with listening, contextlib.ExitStack() as on_failure:
        channel = None
        while channel is None:
            connection = _accept_before(listening, deadline)
            with contextlib.suppress(OSError):  # a connection without the key
                channel, num_further = _greet_as_acceptor(connection, key)
        on_failure.callback(channel.close)

        if num_further:
            tokens = _make_tokens(key, max_connections - 1)
            channel.add_connections(_accept_further(listening, tokens, num_further, deadline, on_failure))
        on_failure.pop_all()
    return channel


def handshake(connection: socket.socket, key: bytes, is_dialer: bool) -> Channel:
    """Makes a libp2p stream a channel, if the other end proves within the socket's timeout that it has the key."""
    return _greet_as_dialer(connection, key, 1) if is_dialer else _greet_as_acceptor(connection, key)[0]


def _greet_as_acceptor(connection: socket.socket, key: bytes) -> tuple[Channel, int]:
    """Returns the channel, and the number of further connections that the dialer has opened.

    This end sends first, so that no data reaches the dialer before it has taken over the socket.
    """
    channel = Channel(connection, key, is_dialer=False)
    with contextlib.ExitStack() as on_failure:
        on_failure.callback(channel.close)
        channel.send(MessageKind.HELLO)
        num_further = len(_receive_greeting(channel))
        connection.setblocking(False)
        on_failure.pop_all()
    return channel, num_further


def _greet_as_dialer(connection: socket.socket, key: bytes, max_connections: int) -> Channel:
    channel = Channel(connection, key, is_dialer=True)
    with contextlib.ExitStack() as on_failure:
        on_failure.callback(channel.close)
        _receive_greeting(channel)

        further = []
        if channel.is_far:
            further = _dial_further(connection, _make_tokens(key, max_connections - 1), on_failure)
        channel.send(MessageKind.HELLO, bytes(len(further)))
        connection.setblocking(False)
        if further:
            channel.add_connections(further)
        on_failure.pop_all()
    return channel


def _receive_greeting(channel: Channel) -> memoryview:
    while not (messages := channel.receive(_HEAD_BYTES)):  # it must not read beyond the greeting
        pass
    kind, payload = messages[0]
    if kind != MessageKind.HELLO:
        raise ConnectionError("the other end sent no greeting")
    return payload


def _make_tokens(key: bytes, count: int) -> list[bytes]:
    """Returns the first bytes of each further connection, which show that it belongs to the channel."""
    return [hmac.digest(key, b"connection %d" % index, "sha256")[:_TOKEN_BYTES] for index in range(count)]


def _dial_further(first: socket.socket, tokens: list[bytes], on_failure: contextlib.ExitStack) -> list[socket.socket]:
    """Opens a connection for each token at once, and returns those that succeed in time."""
    dialing, poll = {}, select.poll()
    for _ in tokens:
        connection = on_failure.enter_context(socket.socket(first.family))
        connection.setblocking(False)
        connection.connect_ex(first.getpeername())
        dialing[connection.fileno()] = connection
        poll.register(connection, select.POLLOUT)

    further = []
    deadline = time.monotonic() + _DIAL_ROUND_TRIPS * read_tcp_info(first).round_trip_s
    while dialing and (left_s := deadline - time.monotonic()) > 0:
        for file, mask in poll.poll(1000 * left_s):
            poll.unregister(file)
            if mask == select.POLLOUT:
                further.append(dialing.pop(file))
                further[-1].sendall(tokens.pop())

    for connection in dialing.values():
        connection.close()
    return further


def _accept_further(
    listening: socket.socket, tokens: list[bytes], count: int, deadline: float, on_failure: contextlib.ExitStack
) -> list[socket.socket]:
    further: list[socket.socket] = []
    while len(further) < count:
        connection = on_failure.enter_context(_accept_before(listening, deadline))
        token = b""
        with contextlib.suppress(OSError):
            token = connection.recv(_TOKEN_BYTES)  # so few bytes travel in one packet
        if token in tokens:
            tokens.remove(token)
            further.append(connection)
        else:
            connection.close()
    return further


def _accept_before(listening: socket.socket, deadline: float) -> socket.socket:
    """Returns the next connection, with a timeout of the time that was left."""
    left_s = max(0.001, deadline - time.monotonic())
    listening.settimeout(left_s)
    connection, _ = listening.accept()
    connection.settimeout(left_s)
    return connection
