"""Hosts the real `CatchUp` and `AnswerLog` in the simulation. Only their transfers are imitated."""

from __future__ import annotations

import types
from collections.abc import Callable, Coroutine, Generator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from ray_gossip.swarm.network.downloader import MAX_DONORS
from ray_gossip.swarm.network.sections import SILENT_S
from ray_gossip.swarm.protocol.answer_log import AnswerLog
from ray_gossip.swarm.protocol.catching_up import CatchUp
from ray_gossip.swarm.protocol.messages import NO_REFERENCE, AnswerInfo, AnswersRequest

if TYPE_CHECKING:
    from .light_swarm import SimulatedPeer, Simulation

POLL_S = 0.1
_BRIEF_S = 2.0  # see `Donor`


@dataclass(frozen=True)
class Content:
    """Stands for the bytes of an answer."""

    mean: Any
    num_bytes: int

    def __len__(self) -> int:
        return self.num_bytes


class Offer(NamedTuple):
    """A donor's weight or reference."""

    value: float
    age: int
    reference_id: int = NO_REFERENCE
    round: int = -1


@types.coroutine
def _suspend(start: Callable[[Callable[[Any], None]], object]) -> Generator[Any, Any, Any]:
    """Calls `start` with a function that resumes the coroutine, and returns that function's argument."""
    return (yield start)


class SimulatedCatchUp:
    """The `Transfers` of a simulated peer, and its side as a donor."""

    def __init__(self, simulation: Simulation, peer: SimulatedPeer) -> None:
        self._simulation = simulation
        self._peer = peer
        self._layout = layout = simulation.layout
        num_arrays = 3 if simulation.config.gossip.averages_gradients else 1
        self.answers = AnswerLog[Content](
            download_bytes=num_arrays * 4 * layout.size, max_bytes=max(2**26, 12 * layout.size)
        )
        self.rules = CatchUp(peer.membership, self, peer.notifier)
        self.task: Coroutine[Any, Any, None] | None = None  # of `rules`, until the trainer has all that it fetched
        self.num_fetched_answers = self.num_fetched_references = 0
        self.receivers: list[SimulatedPeer] = []  # that download from this peer
        self._contents: dict[int, Content] = {}  # of the latest list, by the id of the reference that each leads to

    @property
    def is_current(self) -> bool:
        return self.task is None or self.task.cr_frame is None or self.rules.is_current  # type: ignore[attr-defined]

    def start(self, task: Coroutine[Any, Any, None]) -> None:
        self.task = task
        self.rules.is_current = False
        self._peer.has_listened = True
        self.run(task)

    def stop(self) -> None:
        if self.task is not None:
            self.task.close()
        self.task = None
        self.set_sitting_out(False)

    def run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine on the simulated clock, until it returns or is closed."""

        def resume(value: Any = None) -> None:
            if coroutine.cr_frame is not None:  # type: ignore[attr-defined]
                try:
                    start = coroutine.send(value)
                except StopIteration:
                    return
                start(resume)

        self._peer.after(0.0, resume)

    def reaches(self, donor: SimulatedPeer) -> bool:
        return donor.is_running and self._simulation.is_linked(self._peer, donor)

    async def find_donors(self, peer_ids: Sequence[str]) -> list[SimulatedPeer]:
        """Returns those that answer. If the first is silent, that costs its deadline."""
        donors = [self._simulation.peers[each] for each in peer_ids]
        deadline = self._simulation.now + SILENT_S
        await self.sleep(2 * self._simulation.links.delay_s[1])
        while (
            donors
            and not (self.reaches(donors[0]) or donors[0].refuses_connections)
            and self._simulation.now < deadline
        ):
            await self.sleep(5 * POLL_S)
        return [*filter(self.reaches, donors)]

    async def download(self, donors: Sequence[SimulatedPeer], num_bytes: float, label: str) -> bool:
        """Fetches a part from each of the first donors. Returns whether all has arrived."""

        def start(resume: Callable[[bool], None]) -> None:
            def on_end(transfer: Any) -> None:
                for donor in donors:
                    donor.catch_up.receivers.remove(peer)
                    donor.after(_BRIEF_S, donor.catch_up.publish_donation)
                peer.after(2 * simulation.links.delay_s[1], lambda: resume(transfer.is_complete))

            for donor in donors:
                donor.catch_up.receivers.append(peer)
                donor.after(_BRIEF_S, donor.catch_up.publish_donation)
            options: dict[str, Any] = {"num_bytes": num_bytes, "silent_s": SILENT_S, "label": label}
            peer.downloads.append(simulation.transfers.download(peer, donors=donors, on_end=on_end, **options))

        simulation, peer, donors = self._simulation, self._peer, donors[:MAX_DONORS]
        return bool(donors) and bool(await _suspend(start))

    def publish_donation(self) -> None:
        if self._peer.own.is_donating != bool(self.receivers) and not self._peer.own.left:
            self._peer.membership.update(is_donating=bool(self.receivers))

    def content_of(self, answer: AnswerInfo) -> Content:
        return self._contents[answer.plan.reference_id]

    async def download_answers(self, donors: Sequence[str], answers: Sequence[AnswerInfo]) -> bool:
        num_bytes = sum(len(self.content_of(each)) for each in answers)
        self.num_fetched_answers += len(answers)
        return await self.download(await self.find_donors(donors), num_bytes, "means")

    # ---- the members of `Transfers` -------------------------------------------------------------------------------

    async def list_answers(self, donors: Sequence[str], request: AnswersRequest) -> Sequence[AnswerInfo] | None:
        for donor in await self.find_donors(donors):
            while self.reaches(donor) and donor.protocol.rounds.is_running(request.after_round):
                await self.sleep(POLL_S / 4)
            log = donor.catch_up.answers
            if self.reaches(donor) and (found := log.answers_since(request.axis, request.reference_id)) is not None:
                log.keep_for(self._peer.peer_id, request.axis, num_latest=len(found))
                self._contents = {answer.plan.reference_id: content for answer, content in found}
                return [answer for answer, _ in found]
        return None

    async def fetch_answers(self, donors: Sequence[str], axis: int, answers: Sequence[AnswerInfo]) -> bool:
        has_arrived = await self.download_answers(donors, answers)
        for answer in answers if has_arrived else ():
            self._peer.store_fetched_answer(axis, answer, self.content_of(answer).mean)
        return has_arrived

    async def fetch_reference(self, donors: Sequence[str], axis: int) -> int | str:
        found = await self.find_donors(donors)
        offers = {donor: offer for donor in found if (offer := donor.offer_reference(self._peer, axis))}
        if not await self.download([*offers], 4 * self._layout.size, "reference"):
            return "no donor has sent it"

        offer = max(offers.values(), key=lambda each: each.round)
        plan = self._layout.whole_plan(32)._replace(reference_id=offer.reference_id, age=offer.age)
        self._peer.store_fetched_answer(axis, AnswerInfo(NO_REFERENCE, max(0, offer.round), plan), offer.value)
        self.num_fetched_references += 1
        return offer.reference_id

    async def sleep(self, seconds: float) -> None:
        await _suspend(lambda resume: self._peer.after(seconds, lambda: resume(None)))

    def set_sitting_out(self, is_sitting_out: bool) -> None:
        if self._peer.own.is_sitting_out != is_sitting_out:
            self._peer.membership.update(is_sitting_out=is_sitting_out)
