"""Replaces hivemind's handler of streaming RPCs, so that a stream ends with its answer even if requests remain unread.

hivemind reads ahead of the handler, and blocks forever if the handler ends before everything was read. Each failed
round then left streams open, with several megabytes each, until the caller reached its limit of 32 streams and was
refused. hivemind also creates a task per message.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable
from typing import Any

from hivemind.p2p import P2P, P2PContext
from hivemind.p2p.p2p_daemon_bindings.datastructures import StreamInfo
from hivemind.proto.p2pd_pb2 import RPCError

_RETRY_S = 0.1


async def add_stream_handler(
    self: P2P,
    name: str,
    handler: Callable[[AsyncGenerator[Any, None], P2PContext], AsyncGenerator[Any, None]],
    input_protobuf_type: type[Any],
    max_prefetch: int = 5,
    balanced: bool = False,
) -> None:
    """Registers a stream handler, with hivemind's signature. Errors of `handler` are sent to the caller."""

    async def handle_stream(info: StreamInfo, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        context = P2PContext(handle_name=name, local_id=self.peer_id, remote_id=info.peer_id)
        requests = asyncio.Queue[Any](max_prefetch)  # None marks the end of the requests
        reading = asyncio.create_task(_read_requests(reader, requests, input_protobuf_type))
        answering = asyncio.create_task(_write_responses(handler(_iterate_requests(requests), context), writer))
        try:
            await asyncio.wait({reading, answering}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            writer.close()
            await _cancel_and_wait(reading, answering)

    await self.add_binary_stream_handler(name, handle_stream, balanced=balanced)


async def _cancel_and_wait(*tasks: asyncio.Task[None]) -> None:
    """Cancels the tasks until they have ended. Before Python 3.12, `wait_for` can swallow a cancellation."""
    left = set(tasks)
    while left:
        for task in left:
            task.cancel()
        ended, left = await asyncio.wait(left, timeout=_RETRY_S)
        for task in ended:
            _ = task.cancelled() or task.exception()  # marks the exception as retrieved


async def _read_requests(reader: asyncio.StreamReader, requests: asyncio.Queue[Any], kind: type[Any]) -> None:
    """Reads requests until the caller closes the stream, which raises an exception."""
    while True:
        request, _ = await P2P.receive_protobuf(kind, reader)
        await requests.put(request)


async def _iterate_requests(requests: asyncio.Queue[Any]) -> AsyncGenerator[Any, None]:
    while (request := await requests.get()) is not None:
        yield request


async def _write_responses(answers: AsyncGenerator[Any, None], writer: asyncio.StreamWriter) -> None:
    try:
        async with contextlib.aclosing(answers):
            async for answer in answers:
                await P2P.send_protobuf(answer, writer)
    except Exception as error:
        with contextlib.suppress(Exception):  # the stream itself may have failed
            await P2P.send_protobuf(RPCError(message=str(error)), writer)
