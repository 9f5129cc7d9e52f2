"""Lets groupmates on one machine read each other's parts and means where they lie, in the peers' shared memory.

Their channel then carries only *locations*. A member maps the other's memory for reading, and never writes to it.

A sender may overwrite its memory while a groupmate still reads, after it has given up a round or has been frozen. So it
first raises the *version* of its memory. A location names the version, and the reader compares the two after reading.

Peers exchange their descriptors over a Unix socket, whose abstract name follows from the key of their channel. Only
processes of one network namespace can reach it, and each end checks that the other is of its user and knows that key.
"""

from __future__ import annotations

import contextlib
import hmac
import logging
import mmap
import os
import socket
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from ray_gossip.swarm.codec.quantization import address_of
from ray_gossip.swarm.link.shared_memory import SharedBuffers, SharedSignals
from ray_gossip.swarm.protocol.messages import MalformedMessageError
from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

_VERSION = struct.Struct("q")
_RANGE = struct.Struct("2Q")  # of a piece, in bytes
_CREDENTIALS = struct.Struct("3I")  # process, user, group
_TOKEN_BYTES = 16
_MAPPED = b"."


class OwnMemory:
    """The memory of this peer, as it offers it to groupmates."""

    def __init__(self, buffers: SharedBuffers) -> None:
        self.file = buffers.file
        self._signals = SharedSignals(buffers.signals)
        self._address = buffers.whole.data_ptr()
        self._num_bytes = len(buffers.whole)

    def locate(self, pieces: Sequence[memoryview]) -> bytes | None:
        """Returns the location of these pieces, or None if one is a copy in private memory."""
        location = _VERSION.pack(self._signals.memory_version)
        for piece in pieces:
            begin = address_of(piece) - self._address
            if not 0 <= begin < self._num_bytes:
                return None
            location += _RANGE.pack(begin, begin + len(piece))
        return location

    def revoke_locations(self) -> None:
        """Call it before anything changes that a groupmate may still read."""
        self._signals.memory_version += 1


class Located(NamedTuple):
    """Pieces in a groupmate's memory."""

    pieces: list[memoryview]
    version: int
    signals: SharedSignals

    @property
    def is_intact(self) -> bool:
        """Whether all that was read of the pieces until now is what their sender has meant."""
        return self.signals.memory_version == self.version


class GroupmateMemory:
    """The memory of a groupmate. It stays mapped, also after that one's death, until no view of it is left."""

    def __init__(self, file: int) -> None:
        self._bytes = memoryview(mmap.mmap(file, 0, prot=mmap.PROT_READ))
        self._signals = SharedSignals.at_start_of(self._bytes)

    def find(self, location: memoryview) -> Located:
        """Returns the pieces, which end with the memory at the latest. Raises MalformedMessageError."""
        if len(location) % _RANGE.size != _VERSION.size:
            raise MalformedMessageError("it is no location")
        pieces = [self._bytes[begin:end] for begin, end in _RANGE.iter_unpack(location[_VERSION.size :])]
        return Located(pieces, _VERSION.unpack_from(location)[0], self._signals)


# ---- the exchange of descriptors -------------------------------------------------------------------------------------


class Handover:
    """One end's exchange of descriptors. Begin it before the channel is dialed, and finish it once that stands.

    The dialer has then sent its token, if it can reach the socket at all. So nobody waits for a peer in a container.
    """

    def __init__(self, key: bytes, *, is_dialer: bool) -> None:
        self._is_dialer = is_dialer
        self._own_token = _derive(key, b"dialer" if is_dialer else b"acceptor")
        self._other_token = _derive(key, b"acceptor" if is_dialer else b"dialer")
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.setblocking(False)
        self._has_begun = False

        name = f"\0ray_gossip.{_derive(key, b'socket').hex()}"
        with suppress_and_log(logger, "begin to share memory", OSError):
            if is_dialer:
                self._socket.connect(name)
                self._socket.send(self._own_token)
            else:
                self._socket.bind(name)
                self._socket.listen()
            self._has_begun = True

    def close(self) -> None:
        self._socket.close()

    def finish(self, own: OwnMemory, *, within_s: float) -> GroupmateMemory | None:
        """Returns the other end's memory, if both ends have mapped each other's."""
        if not self._has_begun:
            return None
        with suppress_and_log(logger, "share memory", OSError):
            connection = self._socket if self._is_dialer else self._accept_dialer()
            with connection:
                connection.settimeout(within_s)
                return self._exchange(connection, own)
        return None

    def _accept_dialer(self) -> socket.socket:
        """Returns the waiting connection that has sent the token. Raises BlockingIOError if there is none."""
        while True:
            connection, _ = self._socket.accept()
            connection.setblocking(False)
            with contextlib.suppress(OSError):
                if hmac.compare_digest(connection.recv(_TOKEN_BYTES), self._other_token):
                    return connection
            connection.close()

    def _exchange(self, connection: socket.socket, own: OwnMemory) -> GroupmateMemory:
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        if _CREDENTIALS.unpack(credentials)[1] != os.geteuid():
            raise PermissionError("the peer belongs to another user")

        # Each end sends its descriptor only after it has seen the other's token.
        if self._is_dialer:
            memory = self._receive_memory(connection)
            self._send_memory(connection, own)
        else:
            self._send_memory(connection, own)
            memory = self._receive_memory(connection)

        connection.send(_MAPPED)
        if connection.recv(len(_MAPPED)) != _MAPPED:
            raise ConnectionError("the peer could not map this one's memory")
        return memory

    def _send_memory(self, connection: socket.socket, own: OwnMemory) -> None:
        with Path(f"/proc/self/fd/{own.file}").open("rb") as read_only:
            socket.send_fds(connection, [self._own_token], [read_only.fileno()])

    def _receive_memory(self, connection: socket.socket) -> GroupmateMemory:
        token, files, _, _ = socket.recv_fds(connection, _TOKEN_BYTES, 1)
        try:
            if not files or not hmac.compare_digest(token, self._other_token):
                raise ConnectionError("the peer has sent no memory")
            return GroupmateMemory(files[0])
        finally:
            for file in files:
                os.close(file)


def _derive(key: bytes, purpose: bytes) -> bytes:
    return hmac.digest(key, b"memory " + purpose, "sha256")[:_TOKEN_BYTES]
