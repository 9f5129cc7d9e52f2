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
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from functools import partial
from typing import TypeVar

import torch
from torch import Tensor

from ray_gossip.swarm.codec.formats import can_hold
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.network.channel import Channel
from ray_gossip.swarm.network.download_channels import MIN_CHUNK_BYTES, BadTransferError, DonorChannel
from ray_gossip.swarm.network.sections import Section
from ray_gossip.swarm.protocol.messages import (
    AnswerInfo,
    AnswerList,
    AnswersRequest,
    DownloadRequest,
    MalformedMessageError,
    PartRequest,
    SectionName,
    from_wire,
)
from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

MAX_DONORS = 16  # each shares its link among its groupmates, so only a whole group fills the receiver's
_MIN_PART_BYTES, _FIRST_PART_BYTES = 2**14, 2**16
_PART_S = 2.0  # a part should take this long, because each costs a round trip
_MAX_REPLY_S = 600.0  # for a donor's copy, or for the end of its round
_MAX_BATCH_BYTES = 2**26  # of answers that are in memory at once, unless one is larger

_Reply = TypeVar("_Reply")


TRANSFER_ERRORS = (ConnectionError, asyncio.TimeoutError, BadTransferError)


class Download:
    """A section that is being filled."""

    def __init__(self, name: SectionName, section: Section, position: AnswersRequest) -> None:
        self.name = name
        self.section = section
        self.position = position
        self.missing = deque([range(section.num_bytes)] if section.num_bytes else [])  # and asked of no donor

    @property
    def num_missing(self) -> int:
        return sum(map(len, self.missing))

    def take_part(self, max_bytes: int, *, num_donors: int) -> range:
        """Returns the next range to ask for. The last ones are short, so that the donors finish together."""
        size = max(_MIN_PART_BYTES, min(max_bytes, self.num_missing // num_donors)) // 4 * 4
        whole = self.missing.popleft()
        if whole[size:]:
            self.missing.appendleft(whole[size:])
        return whole[:size]


class Downloader:
    """Calls the `Donor` of other peers.

    Args:
        connect: returns a new channel to a peer id. It raises ConnectionError.
    """

    def __init__(self, connect: Callable[[str], Awaitable[Channel]], layout: BlockLayout) -> None:
        self._connect = connect
        self.layout = layout
        self._channels: dict[str, DonorChannel] = {}
        self._part_bytes: dict[str, int] = {}  # by donor

    async def ask(self, donor: str, request: DownloadRequest, form: type[_Reply]) -> _Reply:
        """Returns a donor's reply. Raises one of `TRANSFER_ERRORS`."""
        # No outer `wait_for`: before Python 3.12, nested ones can lose a timeout.
        deadline, channel, reply = time.monotonic() + _MAX_REPLY_S, self._channel_to(donor), b""
        async with channel.lock, contextlib.aclosing(channel.call(request)) as messages:
            async for message in messages:
                reply = message  # the last one; the others keep the channel alive
                if time.monotonic() > deadline:
                    raise asyncio.TimeoutError("it has not answered in time")
        try:
            return from_wire(form, reply)
        except MalformedMessageError as error:
            raise BadTransferError(f"its reply is invalid: {error}") from None

    async def release(self, donor: str) -> None:
        """Lets a donor free its copy of the model."""
        async with (channel := self._channel_to(donor)).lock:
            channel.close()

    async def fill(self, download: Download, donors: Sequence[str]) -> None:
        """Fetches all that a download lacks. Raises one of `TRANSFER_ERRORS` once all donors have failed."""
        left = sorted(donors, key=self._has_failed)
        errors: list[Exception] = [BadTransferError("no other peer was found")]

        async def fetch_from(donor: str, num_donors: int) -> None:
            try:
                while download.missing:
                    async with self._channel_to(donor).lock:
                        await self._fetch_part(download, donor, num_donors)
            except TRANSFER_ERRORS as error:
                logger.info("could not download %s from %s: %r", download.name, donor, error)
                left.remove(donor)
                errors.append(error)

        while download.missing and left:
            chosen = [each for each in left if not self._has_failed(each)][:MAX_DONORS] or left[:MAX_DONORS]
            await asyncio.gather(*(fetch_from(donor, len(chosen)) for donor in chosen))
        if download.missing:
            raise errors[-1]

    async def list_answers(self, donors: Sequence[str], request: AnswersRequest) -> Sequence[AnswerInfo] | None:
        """Returns the answers that follow a reference, or None if no donor has them."""
        for donor in sorted(donors, key=self._has_failed):
            with suppress_and_log(logger, f"list the means of {donor}", *TRANSFER_ERRORS):
                (answers,) = await self.ask(donor, request, AnswerList)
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
        if not download.missing:  # others have taken the rest while this donor was busy
            return
        max_bytes, began_at = self._part_bytes.pop(donor, _FIRST_PART_BYTES), time.monotonic()
        part = rest = download.take_part(max_bytes, num_donors=num_donors)
        request, channel = PartRequest(download.name, part.start, part.stop, download.position), self._channel_to(donor)
        try:
            async with contextlib.aclosing(channel.call(request)) as chunks:
                async for chunk in chunks:
                    if not min(len(rest), MIN_CHUNK_BYTES) <= len(chunk) <= len(rest) or not chunk:
                        raise BadTransferError(f"it has sent {len(chunk):,} bytes where {len(rest):,} were due")
                    download.section.write(rest.start, chunk)
                    rest = rest[len(chunk) :]
            if rest:
                raise BadTransferError("the transfer ended early")
        finally:
            if rest:
                download.missing.appendleft(rest)

        self._part_bytes[donor] = max(_FIRST_PART_BYTES, int(len(part) * _PART_S / (time.monotonic() - began_at)))

    def _channel_to(self, donor: str) -> DonorChannel:
        return self._channels.setdefault(donor, DonorChannel(partial(self._connect, donor)))

    def _has_failed(self, donor: str) -> bool:
        """Such a donor is asked last."""
        return self._channel_to(donor).has_failed
