"""Transfers a model to a joining peer, in chunks with a checksum.

The order is: the averaged state, the averaging state, the optimizer's state, and last the non-averaged tensors, which
the receiver skips if it has the same.

hivemind serializes everything before it sends the first byte, and allows 2.5 s for that. Here the first message goes
out at once, and the receiver waits as long as chunks keep arriving, however large the model is.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import math
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from time import monotonic
from typing import Any

import torch
from hivemind.p2p import P2PHandlerError
from hivemind.proto import averaging_pb2, runtime_pb2
from torch import Tensor

from ray_gossip.errors import SwarmError
from ray_gossip.state.tensors.tensor_memory import tensor_to_bytes
from ray_gossip.swarm.link.ipc import StateTransfer
from ray_gossip.swarm.network.messenger import GONE
from ray_gossip.swarm.protocol.messages import MalformedMessageError, TensorInfo, TransferHeader, from_wire, to_wire
from ray_gossip.system import usage

logger = logging.getLogger(__name__)

_CHUNK_BYTES = 2**19
_DIGEST_BYTES = 16
_KEEP_ALIVE = b"copies"  # keep-alive message while the donor copies its model
_CURRENT_ATTEMPTS = 3  # donors to ask for a current model before an old one is accepted
_PROGRESS_S = 30.0  # timeout between two chunks
_MAX_COPY_S = 600.0  # timeout for the donor's copy
_MIN_BYTES_PER_S = 20_000.0  # bytes per second; a slower donor is dropped
_QUANTIZED = ("quint8", "qint8", "qint32", "quint4x2", "quint2x4")  # not plain numbers


class BadTransferError(Exception):
    """A donor's model is corrupt or unusable. Another peer may have a better one."""


async def stream_model(model: Future[StateTransfer], *, layout: str) -> AsyncIterator[averaging_pb2.DownloadData]:
    """Yields the messages of a donor.

    While the training process finishes its step and copies the model, it yields keep-alive messages. It yields none
    until the future is running, because the training process may be stopped.
    """
    copied = asyncio.wrap_future(model)
    while not (await asyncio.wait({copied}, timeout=_PROGRESS_S / 6))[0]:
        if model.running():
            yield averaging_pb2.DownloadData(metadata=_KEEP_ALIVE)
    state_transfer = copied.result()
    head = TransferHeader(
        state_transfer.local_step,
        state_transfer.is_current,
        layout,
        state_transfer.state.numel(),
        None if state_transfer.unaveraged_tensors is None else _describe_tensors(state_transfer.unaveraged_tensors),
        _describe_tensors(state_transfer.optimizer_state),
        state_transfer.unaveraged_digest,
        state_transfer.averaging_state.numel(),
        state_transfer.generation,
    )
    yield averaging_pb2.DownloadData(metadata=to_wire(head))
    loop = asyncio.get_running_loop()
    digest = hashlib.blake2b(digest_size=_DIGEST_BYTES)
    for tensors in (
        [state_transfer.state, state_transfer.averaging_state, *state_transfer.optimizer_state.values()],
        [*(state_transfer.unaveraged_tensors or {}).values()],
    ):
        for chunk in _split_into_chunks(tensors):
            payload = await loop.run_in_executor(None, tensor_to_bytes, chunk)
            digest.update(payload)
            yield averaging_pb2.DownloadData(tensor_part=runtime_pb2.Tensor(buffer=payload))
        yield averaging_pb2.DownloadData(metadata=digest.digest())


async def download_model(
    asked: Sequence[str], *, stub: Callable[[str], Any], size: int, layout: str, unaveraged_digest: str = ""
) -> StateTransfer | str:
    """Returns the model of one of these peers, preferably a current one, or the reason why none sent any.

    Args:
        unaveraged_digest: of this peer's non-averaged tensors, which are skipped if the donor's are the same.

    Raises:
        SwarmError: all of the peers average different tensors.
    """
    why = "no other peer was found"
    others = dict[str, SwarmError]()
    tries = [(peer_id, False) for peer_id in asked[:_CURRENT_ATTEMPTS]] if len(asked) > 1 else []
    for peer_id, accepts_stale in [*tries, *((peer_id, True) for peer_id in asked)]:
        try:
            stream = await stub(peer_id).rpc_download_state(averaging_pb2.DownloadRequest())
            async with contextlib.aclosing(stream):
                state_transfer = await receive_model(
                    stream, size=size, layout=layout, unaveraged_digest=unaveraged_digest, accepts_stale=accepts_stale
                )
        except SwarmError as error:
            why, others[peer_id] = str(error), error
            continue
        except (*GONE, asyncio.TimeoutError, EOFError, BadTransferError) as error:
            why = _describe_download_error(error)
            logger.info("could not download the model of %s: %r", peer_id, error)
            continue
        if state_transfer is not None:
            return state_transfer
        why = "it does not share its model yet"
    if others and others.keys() == {*asked}:
        raise next(iter(others.values()))
    return why


def _describe_download_error(error: BaseException) -> str:
    text = str(error) or type(error).__name__
    if isinstance(error, P2PHandlerError):
        return text.partition(": ")[2] or text  # drops the prefix that names the callee
    return "could not be reached" if isinstance(error, GONE) else text


async def receive_model(
    messages: AsyncIterator[averaging_pb2.DownloadData],
    *,
    size: int,
    layout: str,
    unaveraged_digest: str = "",
    accepts_stale: bool = False,
) -> StateTransfer | None:
    """Reads a model from a donor's messages. Returns None if the donor shares none.

    Args:
        accepts_stale: accept the last snapshot of a stalled donor.

    Raises:
        SwarmError: the donor averages different tensors.
        BadTransferError: the model is old, is corrupt, or cannot be held.
        EOFError: the stream ended early.
        asyncio.TimeoutError: the donor is silent or too slow.
    """
    try:
        head = await _skip_keep_alives(messages)
    except StopAsyncIteration:
        return None
    try:
        offered = from_wire(TransferHeader, head.metadata)
    except MalformedMessageError as error:
        raise BadTransferError(f"the header of its model is invalid: {error}") from None
    if (offered.num_elements, offered.layout) != (size, layout):
        theirs = offered.num_elements
        other = f"{theirs:,} elements, this peer has {size:,}" if theirs != size else "other tensors"
        raise SwarmError(
            f"the swarm averages {other}: use the same model, with the same parts frozen and the same extra_tensors"
        )
    if not (offered.is_current or accepts_stale):
        raise BadTransferError(f"its training has stalled at local step {offered.local_step}")
    is_known = bool(unaveraged_digest) and offered.unaveraged_digest == unaveraged_digest
    coming = () if is_known else offered.unaveraged_tensors
    if coming is None:
        raise BadTransferError(
            "its machine has no memory left for a copy of its frozen tensors, which differ from this peer's"
        )
    _check_dtypes_and_free_memory(
        [*offered.optimizer_state, *coming], more_bytes=4 * (size + offered.averaging_state_size)
    )
    state = torch.empty(size, dtype=torch.float32)
    averaging_state = torch.empty(offered.averaging_state_size, dtype=torch.float32)
    optimizer_state = _allocate_tensors(offered.optimizer_state)
    unaveraged = _allocate_tensors(coming)
    digest = hashlib.blake2b(digest_size=_DIGEST_BYTES)
    began = monotonic()
    num_bytes = 0
    sections = [[state, averaging_state, *optimizer_state.values()]]  # a checksum follows each
    if not is_known:
        sections.append([*unaveraged.values()])
    for tensors in sections:
        for chunk in _split_into_chunks(tensors):
            payload = bytearray((await _wait_for_next_message(messages)).tensor_part.buffer)
            if len(payload) != chunk.nbytes:
                raise BadTransferError(f"a part of its model has {len(payload)} bytes, not {chunk.nbytes}")
            num_bytes += len(payload)
            if monotonic() - began > _PROGRESS_S + num_bytes / _MIN_BYTES_PER_S:
                raise asyncio.TimeoutError("its model arrives too slowly")
            digest.update(payload)
            chunk.copy_(torch.frombuffer(payload, dtype=chunk.dtype))
        if (await _wait_for_next_message(messages)).metadata != digest.digest():
            raise BadTransferError("the checksum of its model does not match")
    return StateTransfer(
        local_step=offered.local_step,
        state=state,
        unaveraged_tensors=None if is_known else unaveraged,
        optimizer_state=optimizer_state,
        averaging_state=averaging_state,
        layout=layout,
        is_current=offered.is_current,
        generation=offered.generation,
    )


async def _skip_keep_alives(
    messages: AsyncIterator[averaging_pb2.DownloadData],
) -> averaging_pb2.DownloadData:
    began = monotonic()  # no outer `wait_for`: before Python 3.12, nested ones can lose a timeout
    while (message := await asyncio.wait_for(anext(messages), _PROGRESS_S)).metadata == _KEEP_ALIVE:
        if monotonic() - began > _MAX_COPY_S:
            raise asyncio.TimeoutError("it has not copied its model in time")
    return message


async def _wait_for_next_message(messages: AsyncIterator[averaging_pb2.DownloadData]) -> averaging_pb2.DownloadData:
    try:
        return await asyncio.wait_for(anext(messages), _PROGRESS_S)
    except StopAsyncIteration:
        raise EOFError("the transfer ended early") from None


def _describe_tensors(tensors: Mapping[str, Tensor]) -> tuple[TensorInfo, ...]:
    return tuple(
        TensorInfo(name, str(each.dtype).removeprefix("torch."), tuple(each.shape)) for name, each in tensors.items()
    )


def _check_dtypes_and_free_memory(described: Sequence[TensorInfo], *, more_bytes: int) -> None:
    """Raises BadTransferError if the announced tensors have unknown types or do not fit into memory."""
    num_bytes = more_bytes
    for each in described:
        dtype = getattr(torch, each.dtype, None)
        if not isinstance(dtype, torch.dtype) or each.dtype in _QUANTIZED:
            raise BadTransferError("its model has tensors of an unsupported type")
        num_bytes += math.prod(each.shape) * dtype.itemsize
    if num_bytes > (room := usage.free_and_total_memory()[0]):
        raise BadTransferError(f"its model takes {num_bytes:,} bytes, and this machine has {room:,} left")


def _allocate_tensors(described: Sequence[TensorInfo]) -> dict[str, Tensor]:
    return {each.name: torch.empty(each.shape, dtype=getattr(torch, each.dtype)) for each in described}


def _split_into_chunks(tensors: Sequence[Tensor]) -> Iterator[Tensor]:
    """Yields the chunks of these tensors, in order. Those of a contiguous tensor are views."""
    for tensor in tensors:
        if tensor.numel():
            yield from tensor.reshape(-1).split(max(1, _CHUNK_BYTES // tensor.element_size()))
