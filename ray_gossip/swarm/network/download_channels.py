"""Carries the requests of a download to a donor, and its replies, on a channel of their own. It runs in the event loop.

A request is a `HEADER`. Its reply is any number of `PART`s, and then a `VOID` that is empty or holds a refusal.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import get_args

from ray_gossip.errors import RayGossipError, to_masked_printable_line
from ray_gossip.swarm.network.channel import Channel, MessageKind
from ray_gossip.swarm.protocol.messages import DownloadRequest, MalformedMessageError, from_wire, to_wire
from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

KEEP_ALIVE = b"waits"  # a donor sends it until its reply is ready
SILENT_S = 15.0  # either side gives up a reply after so long without a message
MIN_CHUNK_BYTES = 2**13  # on any link, so many arrive in that time. Fewer do not keep a transfer alive

_REQUEST_KINDS: tuple[type[DownloadRequest], ...] = get_args(DownloadRequest)
_MAX_REFUSAL_BYTES = 1000


class BadTransferError(Exception):
    """A donor has refused a request, or its reply is unusable. Another peer may do better."""


class DonorChannel:
    """The receiver's end. It connects when it is needed, and carries one request at a time.

    Attributes:
        has_failed: the donor was gone or silent at the latest request.
    """

    def __init__(self, connect: Callable[[], Awaitable[Channel]]) -> None:
        self._connect = connect
        self._channel: Channel | None = None
        self._closing: asyncio.TimerHandle | None = None
        self.lock = asyncio.Lock()
        self.has_failed = False

    async def call(self, request: DownloadRequest) -> AsyncGenerator[bytes, None]:
        """Yields the messages of the reply. Hold `lock`. Raises BadTransferError, ConnectionError or a timeout."""
        if self._closing is not None:
            self._closing.cancel()
        has_ended = False
        try:
            if (channel := self._channel) is None:
                channel = self._channel = await asyncio.wait_for(self._connect(), SILENT_S)
            await _send(channel, MessageKind.HEADER, bytes([_REQUEST_KINDS.index(type(request))]) + to_wire(request))
            while not has_ended:
                for kind, payload in await _receive(channel, within_s=SILENT_S):
                    if kind != MessageKind.VOID:
                        yield bytes(payload)
                        continue
                    has_ended, self.has_failed = True, False
                    if refusal := bytes(payload[:_MAX_REFUSAL_BYTES]).decode(errors="replace"):
                        raise BadTransferError(to_masked_printable_line(refusal))
        except (ConnectionError, asyncio.TimeoutError):
            self.has_failed = True
            raise
        finally:
            self._closing = asyncio.get_running_loop().call_later(1.5 * SILENT_S, self.close)  # before the donor does
            if not has_ended:  # the rest of this reply would precede the next
                self.close()

    def close(self) -> None:
        """Makes the donor free its copy of the model. Hold `lock`."""
        if self._channel is not None:
            self._channel.close()
            self._channel = None


async def answer_requests(channel: Channel, reply: Callable[[DownloadRequest], AsyncGenerator[bytes, None]]) -> None:
    """Runs the donor's end, until the receiver closes the channel or either side falls silent."""
    errors = (ConnectionError, asyncio.TimeoutError, MalformedMessageError, IndexError)
    with contextlib.closing(channel), suppress_and_log(logger, "serve a download any further", *errors):
        while True:
            _, wire = (await _receive(channel, within_s=2 * SILENT_S))[0]
            request: DownloadRequest = from_wire(_REQUEST_KINDS[wire[0]], bytes(wire[1:]))
            try:
                async with contextlib.aclosing(reply(request)) as messages:
                    while message := await asyncio.wait_for(anext(messages, b""), SILENT_S):
                        await _send(channel, MessageKind.PART, message)
            except RayGossipError as refusal:
                message = (str(refusal) or type(refusal).__name__).encode(errors="replace")
            await _send(channel, MessageKind.VOID, message)


async def _receive(channel: Channel, *, within_s: float) -> list[tuple[int, memoryview]]:
    loop = asyncio.get_running_loop()
    while True:
        await _wait_for_socket(channel, loop.add_reader, loop.remove_reader, within_s)
        try:
            if messages := channel.receive():
                return messages
        except OSError as error:
            raise ConnectionError(error) from None


async def _send(channel: Channel, kind: MessageKind, payload: bytes) -> None:
    loop = asyncio.get_running_loop()
    channel.send(kind, payload)
    while channel.unsent:
        bytes_before = channel.bytes_sent
        await _wait_for_socket(channel, loop.add_writer, loop.remove_writer, 2 * SILENT_S)
        channel.flush()
        if channel.bytes_sent == bytes_before:  # a socket that is ready and takes nothing has ended
            raise ConnectionError("the other end has closed the channel")


async def _wait_for_socket(
    channel: Channel, watch: Callable[..., None], unwatch: Callable[[int], object], within_s: float
) -> None:
    is_ready = asyncio.Event()
    watch(channel.fileno(), is_ready.set)
    try:
        await asyncio.wait_for(is_ready.wait(), within_s)
    finally:
        unwatch(channel.fileno())
