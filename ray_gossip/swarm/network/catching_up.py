"""Runs `CatchUp` in the event loop, and leaves what it fetches in shared memory for the trainer."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from functools import partial

from torch import Tensor

from ray_gossip.errors import SwarmError
from ray_gossip.events.notifier import Notifier
from ray_gossip.swarm.codec.basis import BasisSource
from ray_gossip.swarm.codec.layouts.stripes import write_blocks
from ray_gossip.swarm.codec.quantization import has_finite_values
from ray_gossip.swarm.link.shared_memory import SharedBuffers
from ray_gossip.swarm.network.downloader import TRANSFER_ERRORS, BadTransferError, Downloader
from ray_gossip.swarm.network.listening import Listener
from ray_gossip.swarm.network.messenger import Messenger
from ray_gossip.swarm.network.state_transfer import ModelDownload
from ray_gossip.swarm.protocol.catching_up import CatchUp, FailedDownload
from ray_gossip.swarm.protocol.membership import Membership
from ray_gossip.swarm.protocol.messages import AnswerInfo, AnswersRequest, OfferRequest
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE, RoundPlan
from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

_POLL_S = 0.02


class CatchUpRunner:
    """The `Transfers` of a real peer.

    Args:
        new_download: prepares the download of a model.
        start_task: runs a coroutine in the event loop, from any thread.

    Attributes:
        storing: is held while an answer is written. Hold it to take the stored ones.
    """

    def __init__(
        self,
        membership: Membership,
        messenger: Messenger,
        listener: Listener,
        memory: SharedBuffers,
        downloader: Downloader,
        *,
        new_download: Callable[[OfferRequest], ModelDownload],
        start_task: Callable[[Coroutine[None, None, None]], Future[None]],
        notifier: Notifier,
    ) -> None:
        self._membership = membership
        self._messenger = messenger
        self.listener = listener
        self._memory = memory
        self.downloader = downloader
        self._new_download = new_download
        self._start_task = start_task
        self.rules = CatchUp(membership, self, notifier)
        self.storing = asyncio.Lock()
        self._task: Future[None] | None = None
        self._running: asyncio.Task[None] | None = None
        self._lacks_room = False

    @property
    def is_active(self) -> bool:
        return self._task is not None

    @property
    def is_current(self) -> bool:
        """Whether the trainer may begin a round once it has the stored answers."""
        return self._task is None or self._task.done() or (self.rules.is_current and not self._lacks_room)

    def start(self, coroutine: Coroutine[None, None, None]) -> None:
        """Runs a coroutine of `rules`. Safe in any thread."""

        async def run() -> None:
            self._running = asyncio.current_task()
            await coroutine

        self.rules.is_current = self._lacks_room = False
        self._task = self._start_task(run())

    async def stop(self) -> None:
        """Returns this peer to its groups."""
        while self._task is not None and not self._task.done():
            if self._running is not None:  # before Python 3.12, `wait_for` can swallow a cancellation
                self._running.cancel()
            await asyncio.sleep(0.001)
        self._task = self._running = None
        self.set_sitting_out(False)

    # ---- the members of `Transfers` -------------------------------------------------------------------------------

    async def list_answers(self, donors: Sequence[str], request: AnswersRequest) -> Sequence[AnswerInfo] | None:
        return await self.downloader.list_answers(donors, request)

    async def fetch_answers(self, donors: Sequence[str], axis: int, answers: Sequence[AnswerInfo]) -> bool:
        logger.info("fetching %d means of axis %d, up to round %d", len(answers), axis, answers[-1].round)
        with suppress_and_log(logger, "download missed means", *TRANSFER_ERRORS):
            async with contextlib.aclosing(self.downloader.fetch_answers(donors, axis, answers)) as arriving:
                async for answer, content in arriving:
                    blocks = self.downloader.layout.split_message(content, answer.plan.format).blocks
                    await self._store(axis, answer, partial(_copy_blocks, blocks))
            return True
        return False

    async def fetch_reference(self, donors: Sequence[str], axis: int) -> int | FailedDownload:
        logger.info("fetching the reference of axis %d", axis)
        try:
            model = await self._new_download(OfferRequest(axis, is_whole=False)).run(donors)
        except SwarmError as error:
            return FailedDownload(str(error))
        if isinstance(model, FailedDownload):
            return model

        # The trainer gets it as an answer that leads from no reference to this one.
        layout, origin = self.downloader.layout, model.origin
        plan = RoundPlan(layout.whole_format(32), origin.reference_id, worth=origin.worth)
        answer = AnswerInfo(NO_REFERENCE, max(0, origin.round), plan)
        basis = BasisSource.unpack(model.basis)
        await self._store(axis, answer, lambda blocks: write_blocks(layout, model.state, 32, out=blocks), basis)
        return origin.reference_id

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def set_sitting_out(self, is_sitting_out: bool) -> None:
        if self._membership.own.is_sitting_out != is_sitting_out:
            self._membership.update(is_sitting_out=is_sitting_out)
            self._messenger.advance()

    async def _store(
        self, axis: int, answer: AnswerInfo, write: Callable[[Tensor], None], basis: BasisSource | None = None
    ) -> None:
        """Lets a function write the blocks of an answer, once the trainer has made room for them."""
        layout, listener = self.downloader.layout, self.listener
        while len(listener.free_bytes) < layout.message_bytes(answer.plan.format):
            self._lacks_room = True
            await asyncio.sleep(_POLL_S)
        self._lacks_room = False

        async with self.storing:
            message = layout.split_message(self._memory.missed_answers[listener.free_bytes.start :], answer.plan.format)
            await asyncio.to_thread(write, message.blocks)
            with self._membership.lock:
                listener.record_fetched_answer(axis, answer, basis)


def _copy_blocks(source: Tensor, target: Tensor) -> None:
    if not has_finite_values(source.numpy()):
        raise BadTransferError("its mean is not finite")
    target.copy_(source)
