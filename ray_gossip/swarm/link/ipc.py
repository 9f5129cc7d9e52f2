"""Messages between a training process and its network process: pickled values, open files, models."""

from __future__ import annotations

import contextlib
import os
import pickle
import select
import socket
import struct
import threading
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.protocol.members import BUILT_GENERATION
from ray_gossip.swarm.protocol.messages import ModelOrigin, from_wire, to_wire
from ray_gossip.system.forking.launcher import socket_peer_credentials
from ray_gossip.system.linux import create_memfd

_HEAD = struct.Struct("!Q")  # payload bytes
_MAX_FILES = 3


@dataclass(frozen=True, kw_only=True)
class StateTransfer:
    """A copy of a peer's model, as a joining peer receives it."""

    local_step: int
    state: Tensor  # [state_size] float32
    # The tensors that are not averaged; see `split_sparse_tensors`. None if the receiver has the same, or the donor has
    # no memory to copy them.
    unaveraged_tensors: Mapping[str, Tensor] | None = field(default_factory=dict)
    unaveraged_digest: str = ""  # see `unaveraged_tensors_digest`
    optimizer_state: Mapping[str, Tensor] = field(default_factory=dict)  # see `optimizer_state.py`
    averaging_state: Mapping[str, Tensor] = field(default_factory=dict)  # see `averaging_state.py`
    donors: tuple[str, ...] = ()  # the ids of the peers that have offered it. The first has given its own parts
    is_current: bool = True  # False if the donor's trainer has stalled and this is its last snapshot
    generation: int = BUILT_GENERATION
    origin: ModelOrigin = field(default_factory=ModelOrigin)
    basis: Tensor = field(default_factory=BasisSource().pack)  # if the parameters are a reference


class FailedDownload(NamedTuple):
    """The result of a download for which no donor has sent a model. A later one may succeed."""

    reason: str
    num_bytes: int = 0  # that had arrived


class Request(NamedTuple):
    """The client calls a command."""

    number: int
    command: str
    arguments: dict[str, Any]


class Reply(NamedTuple):
    """The server answers a request. A model comes as a file, not as `value`."""

    number: int
    value: Any = None
    error: Exception | None = None


class ExitMessage(NamedTuple):
    """The server gives the reason why it exits."""

    why: str


class SentNote(NamedTuple):
    """The client sends a message to the training process of another peer. A reply would double the cost."""

    receiver: str  # peer id
    payload: bytes


class ReceivedNote(NamedTuple):
    """The server delivers a message from the training process of another peer."""

    sender: str  # peer id
    payload: bytes


class ModelRequest(NamedTuple):
    """The server asks for this peer's model, for another peer. It has at most one open request."""

    axis: int | None = None  # see `OfferRequest`
    is_whole: bool = True
    is_reference_in_use: bool = False  # by another download, so the trainer must not replace it


class MessageSocket:
    """One end of a connected Unix stream socket. Any thread may send, but only one may receive."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._send_lock = threading.Lock()

    @property
    def remote_credentials(self) -> tuple[int, int]:
        """Process id and user id of the other side."""
        return socket_peer_credentials(self._socket)

    @property
    def is_congested(self) -> bool:
        """Whether unread messages fill a quarter of the socket's buffer, from which on Linux calls it not writable."""
        poll = select.poll()
        poll.register(self._socket, select.POLLOUT)
        return not poll.poll(0)

    def send(self, message: Any, *files: int) -> None:
        """Sends a message. Blocks while the other side does not read.

        Args:
            files: descriptors, of which the other side gets copies.

        Raises:
            OSError: the other side is gone.
        """
        payload = pickle.dumps(message, protocol=5)
        head = _HEAD.pack(len(payload))
        with self._send_lock:
            if not files:
                self._socket.sendall(head + payload)  # in one call, so that the other side wakes once
            else:
                socket.send_fds(self._socket, [head], files)  # a message this short is sent atomically
                self._socket.sendall(payload)

    def receive(self) -> tuple[Any, list[int]]:
        """Returns the next message and its attached file descriptors.

        Raises:
            EOFError: the other side is gone.
            TimeoutError: the socket's timeout has expired.
        """
        try:
            head, files, _, _ = socket.recv_fds(self._socket, _HEAD.size, _MAX_FILES)
            (size,) = _HEAD.unpack(head + self._read_exactly(_HEAD.size - len(head)))
            message = pickle.loads(self._read_exactly(size))  # noqa: S301 - both ends have checked that the user is the same
        except TimeoutError:
            raise
        except OSError:
            raise EOFError from None
        return message, files

    def close(self) -> None:
        """Closes the connection, even if other processes have inherited this socket."""
        with contextlib.suppress(OSError):  # already closed
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()

    def _read_exactly(self, size: int) -> bytes:
        whole = bytearray(size)
        view = memoryview(whole)
        while view:
            count = self._socket.recv_into(view)
            if not count:
                raise EOFError
            view = view[count:]
        return bytes(whole)


def save_to_memfd(state_transfer: StateTransfer) -> int:
    """Writes a model to a memory file and returns its descriptor, which the caller must close."""
    file = create_memfd("ray_gossip model")
    try:
        with os.fdopen(os.dup(file), "wb") as stream:
            torch.save(vars(state_transfer) | {"origin": to_wire(state_transfer.origin).hex()}, stream)
    except BaseException:
        os.close(file)
        raise
    return file


def load_from_memfd(file: int, *, is_read_only: bool = False) -> StateTransfer:
    """Reads a model from a memory file, and closes the descriptor.

    Args:
        is_read_only: map the file instead of copying it. The caller must neither change nor keep the tensors.
    """
    if not is_read_only:  # with mmap, one tensor kept by an optimizer would hold the whole file in memory
        with os.fdopen(file, "rb") as stream:
            stream.seek(0)
            return _to_state_transfer(torch.load(stream, weights_only=True))
    try:
        return _to_state_transfer(torch.load(f"/proc/self/fd/{file}", weights_only=True, mmap=True))
    finally:
        os.close(file)


def _to_state_transfer(fields: dict[str, Any]) -> StateTransfer:
    """`weights_only` admits no class of ours, so the origin is stored as text."""
    origin = from_wire(ModelOrigin, bytes.fromhex(fields.pop("origin")))
    return StateTransfer(**fields, origin=origin)
