"""Carries the parts of a download from a far donor over a direct channel. It runs in the event loop.

libp2p has one connection to each peer, with the host's congestion control, so it rarely fills a far link. A download
begins there all the same, and goes back there if its channel breaks or the donor refuses a part.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable

from ray_gossip.errors import SwarmError
from ray_gossip.swarm.network import sections
from ray_gossip.swarm.network.channel import Channel, MessageKind
from ray_gossip.swarm.protocol.messages import MalformedMessageError, PartRequest, from_wire, to_wire
from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

_IDLE_S = 5.0  # a receiver keeps an unused channel this long, and a donor for `SILENT_S`


class DownloadChannels:
    """The receiver's channels, at most one to each donor.

    Args:
        connect: returns a new channel to a donor, or None if libp2p should carry its parts.
    """

    def __init__(self, connect: Callable[[str], Awaitable[Channel | None]]) -> None:
        self._connect = connect
        self._openings: dict[str, asyncio.Task[None]] = {}  # by donor. One that has failed is not repeated
        self._idle: dict[str, tuple[Channel, asyncio.TimerHandle]] = {}

    def open_soon(self, donor: str) -> None:
        async def open_channel() -> None:
            if (channel := await self._connect(donor)) is not None:
                self._keep(donor, channel)

        if donor not in self._openings:
            self._openings[donor] = asyncio.create_task(open_channel())

    def is_ready(self, donor: str) -> bool:
        return donor in self._idle

    async def fetch(self, donor: str, request: PartRequest) -> AsyncGenerator[bytes, None]:
        """Yields the chunks of a part, and ends early if the channel does. Raises a timeout if the donor is silent."""
        channel, closing = self._idle.pop(donor)
        closing.cancel()
        num_missing = request.end - request.begin
        try:
            channel.send(MessageKind.HEADER, to_wire(request))
            while num_missing > 0 and (chunks := await _receive(channel)):
                for chunk in chunks:
                    num_missing -= len(chunk)
                    yield chunk
        finally:
            if num_missing == 0:
                self._keep(donor, channel)
            else:
                self._close(donor, channel)

    def _keep(self, donor: str, channel: Channel) -> None:
        self._idle[donor] = channel, asyncio.get_running_loop().call_later(_IDLE_S, self._close, donor, channel)

    def _close(self, donor: str, channel: Channel) -> None:
        self._idle.pop(donor, None)
        del self._openings[donor]
        channel.close()


async def serve_parts(channel: Channel, send_part: Callable[[PartRequest], AsyncIterator[bytes]]) -> None:
    """Answers a receiver's requests, until it closes the channel or falls silent."""
    errors = (SwarmError, MalformedMessageError, asyncio.TimeoutError)
    with contextlib.closing(channel), suppress_and_log(logger, "send a part over a direct channel", *errors):
        while requests := await _receive(channel):
            async for chunk in send_part(from_wire(PartRequest, requests[0])):
                channel.send(MessageKind.PART, chunk)
                await _flush(channel)


async def _receive(channel: Channel) -> list[bytes]:
    """Returns the next messages, or none if the channel has ended."""
    loop = asyncio.get_running_loop()
    while True:
        try:
            if messages := channel.receive():
                return [bytes(payload) for _, payload in messages]
        except OSError as error:
            logger.debug("the channel of a download has ended: %r", error)
            return []
        await _wait_for_socket(channel, loop.add_reader, loop.remove_reader)


async def _flush(channel: Channel) -> None:
    loop = asyncio.get_running_loop()
    while channel.unsent:
        bytes_before = channel.bytes_sent
        await _wait_for_socket(channel, loop.add_writer, loop.remove_writer)
        channel.flush()
        if channel.bytes_sent == bytes_before:  # a socket that is ready and takes nothing has ended
            raise SwarmError("the receiver has closed the channel")


async def _wait_for_socket(channel: Channel, watch: Callable[..., None], unwatch: Callable[[int], object]) -> None:
    is_ready = asyncio.Event()
    watch(channel.fileno(), is_ready.set)
    try:
        await asyncio.wait_for(is_ready.wait(), sections.SILENT_S)
    finally:
        unwatch(channel.fileno())
