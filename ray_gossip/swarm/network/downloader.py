"""Fetches bytes from several donors at once. It runs in the event loop.

Each donor sends one *part* after another, so fast donors send more, and one that fails costs only the rest of its part.
No transfer has a deadline while its bytes keep arriving.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Sequence
from typing import Any, NamedTuple, TypeVar

import torch
from hivemind.p2p import P2PHandlerError
from hivemind.proto.averaging_pb2 import DownloadData, JoinRequest
from torch import Tensor

from ray_gossip.swarm.codec.layouts import can_hold
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.network import sections
from ray_gossip.swarm.network.download_channels import DownloadChannels
from ray_gossip.swarm.network.messenger import GONE
from ray_gossip.swarm.network.sections import KEEP_ALIVE, MIN_CHUNK_BYTES, Section
from ray_gossip.swarm.protocol.messages import (
    AnswerInfo,
    AnswerList,
    AnswersRequest,
    MalformedMessageError,
    PartRequest,
    SectionName,
    from_wire,
    to_wire,
)
from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

MAX_DONORS = 16  # each shares its link among its groupmates, so only a whole group fills the receiver's
_MIN_PART_BYTES, _FIRST_PART_BYTES = 2**14, 2**16
_PART_S = 1.0  # a part should take this long, because each costs a round trip or two
_FAR_PART_S = 4.0  # the same on the channel to a far donor
_MAX_REPLY_S = 600.0  # for a donor's copy, or for the end of its round
_MAX_BATCH_BYTES = 2**26  # of answers that are in memory at once, unless one is larger

_Reply = TypeVar("_Reply")


class BadTransferError(Exception):
    """What a donor has sent is corrupt or unusable. Another peer may do better."""


TRANSFER_ERRORS = (*GONE, asyncio.TimeoutError, EOFError, BadTransferError)


class Download:
    """A section that is being filled."""

    def __init__(self, name: SectionName, section: Section, position: AnswersRequest) -> None:
        self.name = name
        self.section = section
        self.position = position
        self.missing = deque([range(section.num_bytes)] if section.num_bytes else [])  # and asked of no donor

    def take_part(self, max_bytes: int, *, num_donors: int) -> range:
        """Returns the next range to ask for. The last ones are short, so that the donors finish together."""
        size = max(_MIN_PART_BYTES, min(max_bytes, sum(map(len, self.missing)) // num_donors)) // 4 * 4
        whole = self.missing.popleft()
        if whole[size:]:
            self.missing.appendleft(whole[size:])
        return whole[:size]


class Downloader:
    """Calls the `Donor` of other peers.

    Args:
        stub: returns the RPC stub for a peer id.
        channels: carry the parts from far donors. All else travels over libp2p.
    """

    def __init__(self, stub: Callable[[str], Any], layout: BlockLayout, channels: DownloadChannels) -> None:
        self.stub = stub
        self._channels = channels
        self.layout = layout
        self._part_bytes: dict[str, int] = {}  # by donor
        self._failed = set[str]()  # donors whose latest transfer has failed. They are asked last

    async def ask(self, donor: str, method: str, request: NamedTuple, form: type[_Reply]) -> _Reply:
        """Returns a donor's reply. Raises one of `TRANSFER_ERRORS`."""
        # No outer `wait_for`: before Python 3.12, nested ones can lose a timeout.
        deadline = time.monotonic() + _MAX_REPLY_S
        with self._record_outcome(donor):
            async with self._open_stream(donor, method, request) as stream:
                while (reply := await _next_message(stream)) == KEEP_ALIVE:
                    if time.monotonic() > deadline:
                        raise asyncio.TimeoutError("it has not answered in time")
        if not reply:
            raise BadTransferError("it does not share its model yet")
        try:
            return from_wire(form, reply)
        except MalformedMessageError as error:
            raise BadTransferError(f"its reply is invalid: {error}") from None

    async def fill(self, download: Download, donors: Sequence[str]) -> None:
        """Fetches all that a download lacks. Raises one of `TRANSFER_ERRORS` once all donors have failed."""
        left = sorted(donors, key=self._failed.__contains__)
        errors: list[Exception] = [BadTransferError("no other peer was found")]

        async def fetch_from(donor: str, num_donors: int) -> None:
            try:
                while download.missing:
                    await self._fetch_part(download, donor, num_donors)
            except TRANSFER_ERRORS as error:
                logger.info("could not download %s from %s: %r", download.name, donor, error)
                left.remove(donor)
                errors.append(error)

        while download.missing and left:
            chosen = [each for each in left if each not in self._failed][:MAX_DONORS] or left[:MAX_DONORS]
            await asyncio.gather(*(fetch_from(donor, len(chosen)) for donor in chosen))
        if download.missing:
            raise errors[-1]

    async def list_answers(self, donors: Sequence[str], request: AnswersRequest) -> Sequence[AnswerInfo] | None:
        """Returns the answers that follow a reference, or None if no donor has them."""
        for donor in sorted(donors, key=self._failed.__contains__):
            with suppress_and_log(logger, f"list the means of {donor}", *TRANSFER_ERRORS):
                (answers,) = await self.ask(donor, "rpc_list_answers", request, AnswerList)
                if answers is not None:
                    self._check_answers(answers, request.reference_id)
                    return answers
        return None

    async def fetch_answers(
        self, donors: Sequence[str], axis: int, answers: Sequence[AnswerInfo]
    ) -> AsyncGenerator[tuple[AnswerInfo, Tensor], None]:
        """Yields listed answers with their bytes, in order. Raises one of `TRANSFER_ERRORS`."""
        sizes = [self.layout.message_bytes(each.plan.format) for each in answers]
        count = max(1, _MAX_BATCH_BYTES // max(sizes, default=1))
        for first in range(0, len(answers), count):
            batch = answers[first : first + count]
            contents = [torch.empty(size, dtype=torch.uint8) for size in sizes[first : first + count]]
            position = AnswersRequest(axis, batch[0].reference_id, batch[-1].round, batch[-1].plan.reference_id)
            await self.fill(Download("answers", Section(contents), position), donors)
            for each in zip(batch, contents, strict=True):
                yield each

    def _check_answers(self, answers: Sequence[AnswerInfo], reference_id: int) -> None:
        for answer in answers:
            if answer.reference_id != reference_id or not can_hold(self.layout, answer.plan.format):
                raise BadTransferError("its means do not fit this peer's model")
            reference_id = answer.plan.reference_id

    async def _fetch_part(self, download: Download, donor: str, num_donors: int) -> None:
        max_bytes, began_at = self._part_bytes.pop(donor, _FIRST_PART_BYTES), time.monotonic()
        part = rest = download.take_part(max_bytes, num_donors=num_donors)
        request = PartRequest(download.name, part.start, part.stop, download.position)
        is_far = self._channels.is_ready(donor)
        fetch = self._channels.fetch if is_far else self._fetch_through_daemon
        try:
            with self._record_outcome(donor):
                async with contextlib.aclosing(fetch(donor, request)) as chunks:
                    async for chunk in chunks:
                        if not min(len(rest), MIN_CHUNK_BYTES) <= len(chunk) <= len(rest):
                            raise BadTransferError(f"it has sent {len(chunk):,} bytes where {len(rest):,} were due")
                        download.section.write(rest.start, chunk)
                        rest = rest[len(chunk) :]
        finally:
            if rest:
                download.missing.appendleft(rest)

        bytes_per_s = (len(part) - len(rest)) / (time.monotonic() - began_at)
        fitting_bytes = int(bytes_per_s * (_FAR_PART_S if is_far else _PART_S))
        self._part_bytes[donor] = max(_FIRST_PART_BYTES, fitting_bytes)
        if sum(map(len, download.missing)) > num_donors * self._part_bytes[donor]:  # it takes over a second more
            self._channels.open_soon(donor)

    async def _fetch_through_daemon(self, donor: str, request: PartRequest) -> AsyncGenerator[bytes, None]:
        num_missing = request.end - request.begin
        async with self._open_stream(donor, "rpc_download_part", request) as stream:
            while num_missing > 0:
                chunk = await _next_message(stream)
                num_missing -= len(chunk)
                yield chunk

    @contextlib.asynccontextmanager
    async def _open_stream(
        self, donor: str, method: str, request: NamedTuple
    ) -> AsyncIterator[AsyncIterator[DownloadData]]:
        opening = getattr(self.stub(donor), method)(JoinRequest(gather=to_wire(request)))
        stream = await asyncio.wait_for(opening, sections.SILENT_S)
        try:
            yield stream
        finally:
            if not stream.ag_running:  # a second cancellation has overtaken the first, which will end it
                await stream.aclose()

    @contextlib.contextmanager
    def _record_outcome(self, donor: str) -> Iterator[None]:
        try:
            yield
        except TRANSFER_ERRORS as error:
            if not isinstance(error, P2PHandlerError):  # a refusal comes at once, and costs no time
                self._failed.add(donor)
            raise
        self._failed.discard(donor)


def describe_download_error(error: BaseException) -> str:
    text = str(error) or "it has stopped answering"
    if isinstance(error, P2PHandlerError):
        return text.partition(": ")[2] or text  # drops the prefix that names the callee
    return "could not be reached" if isinstance(error, GONE) else text


async def _next_message(stream: AsyncIterator[DownloadData]) -> bytes:
    try:
        content: bytes = (await asyncio.wait_for(anext(stream), sections.SILENT_S)).metadata
    except StopAsyncIteration:
        raise EOFError("the transfer ended early") from None
    return content
