"""Brings a peer that lacks its group's reference up to date, while the others keep that reference and go on averaging.

    a round finds other references ──► the members with the most common one average; each of the others
        ├─ lacks a few answers ──► replays them, while the next round waits for it
        └─ lacks more ──► *sits out* the rounds ──► downloads the reference, if the answers are gone
                                                └─► replays answers until it gains no more, and returns

A joining peer has downloaded a reference as its model, and begins with the last step. A peer that fails again and again
asks its group to build a new reference, which needs nothing but rounds. What arrives is stored in shared memory for the
trainer, like the answers to which the peer has listened.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from concurrent.futures import Future
from functools import partial

from torch import Tensor

from ray_gossip.errors import SwarmError
from ray_gossip.events.notifier import Notifier
from ray_gossip.swarm.codec.host_vector import write_blocks
from ray_gossip.swarm.codec.quantization import has_finite_values
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.link.ipc import FailedDownload
from ray_gossip.swarm.link.shared_memory import SharedBuffers
from ray_gossip.swarm.network.download_channels import BadTransferError
from ray_gossip.swarm.network.downloader import TRANSFER_ERRORS, Downloader
from ray_gossip.swarm.network.listening import Listener
from ray_gossip.swarm.network.messenger import Messenger
from ray_gossip.swarm.network.state_transfer import ModelDownload
from ray_gossip.swarm.protocol.answer_log import FEW_ANSWERS
from ray_gossip.swarm.protocol.membership import DEAD_S, Membership
from ray_gossip.swarm.protocol.messages import AnswerInfo, AnswersRequest, OfferRequest
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE, RecoveryPlan, RoundPlan
from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

_MAX_DOWNLOADS, _MAX_ATTEMPTS = 2, 8  # without a round in between
_CURRENT_ANSWERS = 3  # on each axis; about so many are new by the time that the previous ones have arrived
_MAX_IDLE_PASSES, _GAINING = 2, 0.9  # passes in which the missing answers have not fallen below this share
_RETURNING_ROUNDS = 32  # after these, its donors may be gone
_ANSWERS_POLL_S, _ROOM_POLL_S = 0.1, 0.02


class CatchUp:
    """Decides what one peer fetches, and fetches it in the event loop.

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
        self._notifier = notifier
        self.storing = asyncio.Lock()
        self._task: Future[None] | None = None
        self._running: asyncio.Task[None] | None = None

        self._lacks_room = False
        self._is_following = False  # it fetches the answers as they come, until the trainer is ready for a round
        self._asks_to_rebuild = False
        self._problem = ""
        self._returning_rounds = 0  # that are left
        self._followed_at = -math.inf

        # By axis:
        self._reference_ids: dict[int, int] = {}  # after the answers that have arrived
        self._donors: dict[int, Sequence[str]] = {}
        # The same, since this peer's latest mean along that axis:
        self._num_attempts = Counter[int]()
        self._num_downloads = Counter[int]()
        self._followed = set[int]()

    @property
    def is_active(self) -> bool:
        return self._task is not None

    @property
    def is_current(self) -> bool:
        """Whether the trainer may begin a round once it has the stored answers."""
        return self._task is None or self._task.done() or (self._is_following and not self._lacks_room)

    def start(self, coroutine: Coroutine[None, None, None]) -> None:
        """Runs `after_round` or `after_download`. Safe in any thread."""

        async def run() -> None:
            self._running = asyncio.current_task()
            await coroutine

        self._is_following = self._lacks_room = False
        self._task = self._start_task(run())

    async def stop(self) -> None:
        """Returns this peer to its groups."""
        while self._task is not None and not self._task.done():
            if self._running is not None:  # before Python 3.12, `wait_for` can swallow a cancellation
                self._running.cancel()
            await asyncio.sleep(0.001)
        self._task = self._running = None
        self._set_sitting_out(False)

    def describe(self, previous_id: int) -> RecoveryPlan:
        """Returns this peer's state for the plan of its next round.

        Peers that return together may come to a round that the others run without them. If they averaged with each
        other then, they would lose the group's reference again.
        """
        is_returning = bool(self._followed) and self._returning_rounds > 0
        self._returning_rounds -= is_returning
        return RecoveryPlan(previous_id, self._asks_to_rebuild, is_returning=is_returning)

    def record_mean(self, axis: int, members: Sequence[str]) -> None:
        """Records a round in which this peer has had its group's reference."""
        self._donors[axis] = members
        self._followed.discard(axis)
        self._num_downloads.pop(axis, 0)
        if self._num_attempts.pop(axis, 0):
            self._asks_to_rebuild = False

    # ---- what to fetch --------------------------------------------------------------------------------------------

    async def after_round(self, round: int, axis: int, holders: Sequence[str], reference_ids: Sequence[int]) -> None:
        """Gets the reference that `holders` have after a round."""
        self._reference_ids = dict(enumerate(reference_ids))
        self._donors[axis] = holders
        self._num_attempts[axis] += 1
        answers = await self._list_answers(axis, after_round=round)

        # The group waits for a peer that cannot gain on it, but not for one that was cut off again.
        has_just_followed = axis in self._followed and self._membership.clock() < self._followed_at + DEAD_S
        has_no_way = answers is None and self._num_downloads[axis] >= _MAX_DOWNLOADS
        if has_no_way or self._num_attempts[axis] > _MAX_ATTEMPTS:
            self._give_up()
        elif answers is not None and (len(answers) <= FEW_ANSWERS or has_just_followed):
            await self._replay(axis, answers)
        else:
            await self._sit_out(axis, answers)

    async def after_download(self, axis: int, reference_id: int, donors: Sequence[str]) -> None:
        """Follows the reference that a joining peer has got as its model."""
        self._reference_ids = {axis: reference_id}
        self._donors[axis] = donors
        self._set_sitting_out(True)
        await self._follow()

    async def _sit_out(self, axis: int, answers: Sequence[AnswerInfo] | None) -> None:
        self._set_sitting_out(True)
        missing = "their latest mean" if answers is None else f"the means of {len(answers)} rounds"
        text = f"its groupmates average without it until it has downloaded {missing}"
        self._notifier.say_once("catching_up", text, about=answers is None)

        # Asking also makes the other groups keep their answers meanwhile.
        lacking = [axis] if answers is None else []
        for other in sorted(self._reference_ids.keys() - {axis}):
            if await self._list_answers(other) is None and self._live_donors(other):
                lacking.append(other)

        for each in lacking:
            self._num_downloads[each] += 1
            arrived = await self._fetch_reference(self._live_donors(each), each)
            if isinstance(arrived, FailedDownload):
                self._problem = arrived.reason
            else:
                self._reference_ids[each] = arrived
        await self._follow()

    async def _follow(self) -> None:
        """Replays the answers of all axes, until it is cancelled or the donors have none that fit."""
        fewest, num_idle_passes = math.inf, 0
        while self._reference_ids and self._membership.own.is_training:
            num_answers = 0
            for axis in [*self._reference_ids]:
                answers = await self._list_answers(axis)
                if answers and len(answers) > 2 * max(fewest, FEW_ANSWERS) and self._is_following:
                    self._is_following, fewest = False, math.inf  # it has waited for its trainer
                if answers is not None and await self._replay(axis, answers):
                    num_answers += len(answers)
                    self._followed.add(axis)
                    self._followed_at = self._membership.clock()
                    self._returning_rounds = _RETURNING_ROUNDS
                else:  # the next round along this axis decides
                    del self._reference_ids[axis]

            # If its link is too slow to gain on the others, they must wait for the rest.
            num_idle_passes = 0 if num_answers < _GAINING * fewest else num_idle_passes + 1
            fewest = min(fewest, num_answers)
            is_near = num_answers <= _CURRENT_ANSWERS * len(self._reference_ids)
            self._is_following = is_near or num_idle_passes >= _MAX_IDLE_PASSES
            if self._is_following:
                await asyncio.sleep(_ANSWERS_POLL_S)

    async def _list_answers(self, axis: int, *, after_round: int = -1) -> Sequence[AnswerInfo] | None:
        if self._reference_ids[axis] == NO_REFERENCE:
            return None
        request = AnswersRequest(axis, self._reference_ids[axis], after_round)
        return await self.downloader.list_answers(self._live_donors(axis), request)

    async def _replay(self, axis: int, answers: Sequence[AnswerInfo]) -> bool:
        if not answers:
            return True

        members = [each.peer_id for each in self._membership.view.present if each.peer_index in answers[-1].group]
        self._donors[axis] = members or self._donors[axis]
        self._reference_ids[axis] = answers[-1].plan.reference_id
        return await self._fetch_answers(self._live_donors(axis), axis, answers)

    def _live_donors(self, axis: int) -> list[str]:
        membership = self._membership
        others = [each for each in self._donors.get(axis, ()) if each != membership.own.peer_id]
        return sorted(filter(membership.is_present, others), key=membership.is_silent)

    def _give_up(self) -> None:
        self._asks_to_rebuild = True
        why, self._problem = self._problem or "its link is too slow for their means", ""
        text = (
            f"it cannot catch up with its groupmates, so they mix less until they have new reference parameters: {why}"
        )
        self._notifier.say_once("catching_up", text, about=why)

    # ---- transfers ------------------------------------------------------------------------------------------------

    async def _fetch_answers(self, donors: Sequence[str], axis: int, answers: Sequence[AnswerInfo]) -> bool:
        """Returns whether all have arrived."""
        logger.info("fetching %d means of axis %d, up to round %d", len(answers), axis, answers[-1].round)
        with suppress_and_log(logger, "download missed means", *TRANSFER_ERRORS):
            async with contextlib.aclosing(self.downloader.fetch_answers(donors, axis, answers)) as arriving:
                async for answer, content in arriving:
                    blocks = self.downloader.layout.split_message(content, answer.plan.format).blocks
                    await self._store(axis, answer, partial(_copy_blocks, blocks))
            return True
        return False

    async def _fetch_reference(self, donors: Sequence[str], axis: int) -> int | FailedDownload:
        """Returns the id of the reference that has arrived."""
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

    def _set_sitting_out(self, is_sitting_out: bool) -> None:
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
            await asyncio.sleep(_ROOM_POLL_S)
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
