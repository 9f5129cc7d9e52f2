"""Gives this peer's model and its recent answers to peers that are behind. It runs in the event loop.

A peer first asks for an *offer*: a copy of the model, which a header describes. It then asks for ranges of its bytes.
Donors copy their reference in different rounds, so each adds the answers up to the one that the peer has chosen.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.errors import SwarmError
from ray_gossip.swarm.codec.host_vector import add_answer
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.link.ipc import ModelRequest, StateTransfer
from ray_gossip.swarm.network import download_channels
from ray_gossip.swarm.network.channel import Channel
from ray_gossip.swarm.network.download_channels import KEEP_ALIVE, MIN_CHUNK_BYTES, answer_requests
from ray_gossip.swarm.network.sections import Section, split_into_sections
from ray_gossip.swarm.protocol.answer_log import AnswerLog
from ray_gossip.swarm.protocol.messages import (
    MAX_LISTED_ANSWERS,
    AnswerInfo,
    AnswerList,
    AnswersRequest,
    DownloadRequest,
    OfferRequest,
    PartRequest,
    SectionName,
    TensorInfo,
    TransferHeader,
    to_wire,
)
from ray_gossip.swarm.protocol.peer import PeerProtocol
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE
from ray_gossip.system.usage import check_memory_for_copy

_MAX_CHUNK_BYTES = 2**19
_CHUNKS_PER_PART = 16
_POLL_S = 0.005
_BRIEF_S = 2.0  # a shorter transfer is not worth news to the whole swarm
_MAX_SETUP_S = 60.0  # for which rounds of gradients wait for a joining peer after its download

Answer = NDArray[np.uint8]


class _Copy(NamedTuple):
    """One copy of the model. Peers that ask at the same time share it."""

    header: TransferHeader
    sections: Mapping[SectionName, Section]
    model: StateTransfer


@dataclass(eq=False)
class _Receiver:
    """A peer that downloads from this one, through one channel."""

    peer_id: str
    began_at: float = 0.0
    sent_at: float = 0.0  # its latest chunk
    active_until: float = 0.0  # infinite while it waits for a copy or holds one
    copy: _Copy | None = None
    later_reference: tuple[int, asyncio.Task[Section]] | None = None  # its id, and the copy plus the answers up to it
    is_awaited: bool = False  # see `Donor.awaited_peers`


class Donor:
    """Answers the requests of `Downloader`.

    Args:
        layout_digest: of the tensors that this peer averages.
        request_model: asks the training process for a copy. The future runs once that has begun to make it.
    """

    def __init__(
        self,
        protocol: PeerProtocol,
        answers: AnswerLog[Answer],
        layout: BlockLayout,
        *,
        layout_digest: str,
        request_model: Callable[[ModelRequest], Future[StateTransfer]],
    ) -> None:
        self._protocol = protocol
        self._lock = protocol.membership.lock  # it also guards the answers
        self.answers = answers
        self._layout = layout
        self._layout_digest = layout_digest
        self._request_model = request_model

        self._receivers: list[_Receiver] = []
        self._copying: dict[OfferRequest, asyncio.Task[_Copy]] = {}
        self._one_copy = asyncio.Lock()
        self._requested = Future[StateTransfer]()

    @property
    def awaited_peers(self) -> list[str]:
        """The peers whose download a further round of gradients would make useless. Safe in any thread."""
        return [each.peer_id for each in [*self._receivers] if each.is_awaited and each.active_until > time.monotonic()]

    @property
    def is_donating(self) -> bool:
        """See `Member`."""
        return any(each.began_at + _BRIEF_S < time.monotonic() < each.active_until for each in self._receivers)

    def stop_awaiting(self) -> None:
        """Call it when those peers have come to the rounds. Safe in any thread."""
        for each in [*self._receivers]:
            if each.is_awaited and each.active_until < math.inf:
                each.active_until = 0.0

    async def serve(self, peer_id: str, channel: Channel) -> None:
        """Answers the requests of a peer, and keeps a copy for it until the channel ends."""
        self._receivers.append(receiver := _Receiver(peer_id))
        try:
            await answer_requests(channel, partial(self._reply, receiver))
        finally:
            # Waiting for its first gradient is worth as much time as a second download takes.
            setup_s = min(receiver.sent_at - receiver.began_at, _MAX_SETUP_S) if receiver.is_awaited else 0.0
            receiver.copy = receiver.later_reference = None
            receiver.active_until = receiver.sent_at + setup_s
            asyncio.get_running_loop().call_later(max(0.0, setup_s), self._receivers.remove, receiver)

    def _reply(self, receiver: _Receiver, request: DownloadRequest) -> AsyncGenerator[bytes, None]:
        if isinstance(request, OfferRequest):
            return self._offer(receiver, request)
        if isinstance(request, AnswersRequest):
            return self._list_answers(receiver, request)
        return self._send_part(receiver, request)

    # ---- offers ---------------------------------------------------------------------------------------------------

    async def _offer(self, receiver: _Receiver, request: OfferRequest) -> AsyncGenerator[bytes, None]:
        """Yields keep-alive messages until the model is copied, and then its header."""
        receiver.copy = receiver.later_reference = None
        receiver.began_at, receiver.active_until, receiver.is_awaited = time.monotonic(), math.inf, True
        if request.axis is not None:
            with self._lock:
                self.answers.keep_for(receiver.peer_id, request.axis)
        try:
            copying = self._begin_copy(request)
            async for _ in _ticks_until(copying):
                if self._requested.running() or self._requested.done():  # or the training process may be stopped
                    yield KEEP_ALIVE
            receiver.copy = copying.result()
        finally:
            receiver.active_until = math.inf if receiver.copy else 0.0
        receiver.is_awaited = receiver.copy.header.origin.history is not None
        yield to_wire(receiver.copy.header)

    def _begin_copy(self, request: OfferRequest) -> asyncio.Task[_Copy]:
        def forget(task: asyncio.Task[_Copy]) -> None:
            del self._copying[request]
            _ = task.cancelled() or task.exception()  # marks it as retrieved, in case all receivers have gone

        if request not in self._copying:
            self._copying[request] = asyncio.create_task(self._copy_model(request))
            self._copying[request].add_done_callback(forget)
        return self._copying[request]

    async def _copy_model(self, request: OfferRequest) -> _Copy:
        async with self._one_copy:
            is_reference_in_use = any(each.copy for each in self._receivers)
            self._requested = self._request_model(ModelRequest(request.axis, request.is_whole, is_reference_in_use))
            model = await asyncio.wrap_future(self._requested)
            self._requested = Future()  # or it would keep the copy alive
            self._requested.set_running_or_notify_cancel()

        groupmates: Sequence[str] = ()
        if request.axis is not None and model.origin.reference_id != NO_REFERENCE:
            with self._lock:
                if self.answers.answers_since(request.axis, model.origin.reference_id) is None:
                    if 0 <= model.origin.round < self.answers.latest_round(request.axis):
                        raise SwarmError("its training is too far behind its group")
                    self.answers.restart(request.axis, model.origin.reference_id)
                groupmates = self.answers.latest_members(request.axis)
        return await asyncio.to_thread(self._describe, model, groupmates)

    def _describe(self, model: StateTransfer, groupmates: Sequence[str]) -> _Copy:
        parts = split_into_sections(model, self._layout.num_parameters)
        header = TransferHeader(
            local_step=model.local_step,
            is_current=model.is_current,
            layout=self._layout_digest,
            num_elements=model.state.numel(),
            unaveraged_tensors=None if model.unaveraged_tensors is None else _outline(model.unaveraged_tensors),
            optimizer_state=_outline(model.optimizer_state),
            averaging_state=_outline(model.averaging_state),
            unaveraged_digest=model.unaveraged_digest,
            digests={name: section.digest() for name, section in parts.items()},
            generation=model.generation,
            origin=model.origin,
            groupmates=tuple(groupmates),
            basis_bytes=len(model.basis),
        )
        return _Copy(header, parts, model)

    # ---- answers and parts ----------------------------------------------------------------------------------------

    async def _list_answers(self, receiver: _Receiver, request: AnswersRequest) -> AsyncGenerator[bytes, None]:
        async for _ in _ticks_until(self._end_of_round(request.after_round)):
            yield KEEP_ALIVE

        found = self._find_answers(receiver.peer_id, request)
        listed = None if found is None else tuple(answer for answer, _ in found[:MAX_LISTED_ANSWERS])
        yield to_wire(AnswerList(listed))

    async def _send_part(self, receiver: _Receiver, request: PartRequest) -> AsyncGenerator[bytes, None]:
        """Yields a range of bytes in chunks. Raises SwarmError if this peer does not have them."""
        await self._end_of_round(request.position.after_round)
        section = await self._find_section(receiver, request)
        size = min(max(MIN_CHUNK_BYTES, (request.end - request.begin) // _CHUNKS_PER_PART), _MAX_CHUNK_BYTES) // 4 * 4
        for begin in range(request.begin, request.end, size):
            receiver.sent_at = now = time.monotonic()
            if receiver.active_until < now:
                receiver.began_at = now
            receiver.active_until = max(receiver.active_until, now + _BRIEF_S)
            if not (chunk := await asyncio.to_thread(section.read, begin, min(request.end, begin + size))):
                raise SwarmError("it was asked for more bytes than it has")
            yield chunk

    async def _end_of_round(self, round: int) -> None:
        while self._protocol.rounds.is_running(round):
            await asyncio.sleep(_POLL_S)

    def _find_answers(self, peer_id: str, request: AnswersRequest) -> list[tuple[AnswerInfo, Answer]] | None:
        with self._lock:
            found = self.answers.answers_since(request.axis, request.reference_id)
            if found is None:
                return None
            self.answers.keep_for(peer_id, request.axis, num_latest=len(found))
        return found if request.last_id == NO_REFERENCE else _answers_up_to(request.last_id, found)

    async def _find_section(self, receiver: _Receiver, request: PartRequest) -> Section:
        if request.section == "answers":
            if not (found := self._find_answers(receiver.peer_id, request.position)):
                raise SwarmError("it no longer has these means")
            return Section(torch.from_numpy(content) for _, content in found)

        if receiver.copy is None:
            raise SwarmError("it no longer has the copy of its model")
        section, own_id = receiver.copy.sections[request.section], receiver.copy.header.origin.reference_id
        if request.section != "parameters" or request.position.reference_id in (own_id, NO_REFERENCE):
            return section

        wanted_id = request.position.reference_id
        if receiver.later_reference is None or receiver.later_reference[0] != wanted_id:
            with self._lock:
                later = self.answers.answers_since(request.position.axis, own_id) or []
            if not (missing := _answers_up_to(wanted_id, later)):
                raise SwarmError("it has other reference parameters")
            adding = asyncio.to_thread(self._add_answers, receiver.copy.model, missing)
            receiver.later_reference = wanted_id, asyncio.create_task(adding)
        return await asyncio.shield(receiver.later_reference[1])

    def _add_answers(self, model: StateTransfer, answers: Sequence[tuple[AnswerInfo, Answer]]) -> Section:
        """Returns the parameters of a later reference. Only stripes could be added to a range alone."""
        values, basis = model.state[: self._layout.num_parameters], BasisSource.unpack(model.basis)
        check_memory_for_copy(values.nbytes)
        values = values.clone()
        for answer, content in answers:
            basis = add_answer(self._layout, values, basis, answer.plan.format, torch.from_numpy(content))
        return Section([values, basis.pack()])


def _answers_up_to(
    reference_id: int, answers: list[tuple[AnswerInfo, Answer]]
) -> list[tuple[AnswerInfo, Answer]] | None:
    ids = [answer.plan.reference_id for answer, _ in answers]
    return answers[: 1 + ids.index(reference_id)] if reference_id in ids else None


async def _ticks_until(work: Awaitable[Any]) -> AsyncIterator[None]:
    """Yields whenever a keep-alive message is due."""
    future = asyncio.ensure_future(work)
    while not (await asyncio.wait({future}, timeout=download_channels.SILENT_S / 6))[0]:
        yield


def _outline(tensors: Mapping[str, Tensor]) -> tuple[TensorInfo, ...]:
    return tuple(
        TensorInfo(name, str(each.dtype).removeprefix("torch."), tuple(each.shape)) for name, each in tensors.items()
    )
