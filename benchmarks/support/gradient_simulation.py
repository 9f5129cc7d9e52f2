"""Peers that average gradients in the simulation. They run the real `GradientRounds`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

from ray_gossip.swarm.codec.planning import agree_on_plan
from ray_gossip.swarm.pacing.host import Wait
from ray_gossip.swarm.protocol.gradient_rounds import GradientRounds
from ray_gossip.swarm.protocol.history import History
from ray_gossip.swarm.protocol.members import ModelAge
from ray_gossip.swarm.protocol.messages import AnswerInfo, AnswersRequest, RoundPlan
from ray_gossip.swarm.protocol.rounds import Round, RoundAborted

from .light_swarm import MODEL_BYTES_PER_PARAMETER, AllReducePart, Model, SimulatedPeer
from .simulated_catching_up import POLL_S, Content

_BITS = 8
_SETUP_S = 10.0  # for which a donor awaits the first gradient after a download


class Mean(NamedTuple):
    value: float
    group: frozenset[int]
    before: History
    after: History


class GradientPeer(SimulatedPeer):
    """Hosts the rounds as `GradientEngine` and `GradientRoundRunner` do. Its model is the list of its means."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.means: list[Mean] = []
        self.steps: list[tuple[float, Mean]] = []  # that it has taken itself, with their times
        self.num_mean_downloads = self.num_model_downloads = 0
        self.history = History(digest=-2 - self.index, majority_size=self._simulation.config.swarm.num_peers)
        self.awaited: dict[str, float] = {}  # see `Donor.awaited_peers`; until when
        self._is_downloading = False
        self._plan = RoundPlan("gradients", _BITS, 0, 0, self._simulation.layout.num_stripes, _BITS)
        self._message_bytes = self._simulation.layout.message_bytes(self._plan)

    @property
    def _rounds(self) -> GradientRounds:
        assert isinstance(self.protocol.rounds, GradientRounds)
        return self.protocol.rounds

    def die(self, *, with_machine: bool = False) -> None:
        super().die(with_machine=with_machine)
        for other in () if with_machine else self._simulation.living:
            other.after(0.01, partial(other.protocol.on_connection_lost, self.peer_id))

    def finish_with_trained_model(self) -> None:
        self.model = Model(sum(mean.value for mean in self.means), frozenset({self.index}))
        self.age = ModelAge(history=self.history.rank)
        self._digest = str(self.history.digest)
        self.finish()

    def _begin_training(self) -> None:
        if self.own.began_as:
            self.history = History(1)
        super()._begin_training()

    def after_step(self) -> Iterator[Wait]:
        while any(self._is_awaited(*each) for each in self.awaited.items()):
            yield Wait("mean", 2 * POLL_S)
        self.awaited.clear()

        self._begin_round()
        while self._round is not None or self._is_downloading:
            yield Wait("mean", 1.0)

    def _is_awaited(self, peer_id: str, until: float) -> bool:
        is_downloading = any(each.peer_id == peer_id for each in self.catch_up.receivers)
        if is_downloading:
            self.awaited[peer_id] = self._simulation.now + _SETUP_S
        return (is_downloading or self._simulation.now < until) and not self._rounds.has_called(peer_id)

    def _begin_round(self) -> None:
        self._gradient = Model(self._simulation.rng.random(), frozenset({self.index}))
        plan = self._plan._replace(reference_id=self.history.digest, history=self.history)
        self._run_round(Round(number=self.history.round, wait_s=self._gossip.max_pause_s, plan=plan))

    def _advance_round(self, round: Round) -> None:
        def on_end(result: Model | None) -> None:
            if result is None:
                self._rounds.retry()
            else:
                self._rounds.complete(after)
                self._apply(Mean(result.value, result.sources, self.history, after), members)

        try:
            group = self._rounds.group()
        except RoundAborted:
            if (donors := self._rounds.donors) is not None and not self._is_downloading:
                self._is_downloading = True
                self.catch_up.run((self._take_mean if donors.may_hold_mean else self._take_model)(donors.peer_ids))
            return
        if group is not None:
            members = group.members
            after = self.history.extend(
                agree_on_plan(group, self._plan.num_stripes)[0].reference_id,
                group_size=len(members),
                num_founders=self._simulation.config.swarm.num_peers,
            )
            self._simulation.join_allreduce(
                self, AllReducePart(group, self._gradient, 1.0, on_end, self._message_bytes)
            )

    def _apply(self, mean: Mean, members: Sequence[str]) -> None:
        self.history, self._round = mean.after, None
        if len(mean.group) > 1:
            answer = AnswerInfo(
                mean.before.digest, mean.before.round, self._plan._replace(reference_id=mean.after.digest)
            )
            self.catch_up.answers.add(0, answer, Content(mean, self._message_bytes), members=members)
        else:
            self.catch_up.answers.restart(0, mean.after.digest)
        self.means.append(mean)
        self.steps.append((self._simulation.now, mean))
        self.wake()

    async def _take_mean(self, donors: Sequence[str]) -> None:
        answers = await self.catch_up.list_answers(donors, AnswersRequest(0, self.history.digest))
        if answers and await self.catch_up.download_answers(donors, answers[:1]):
            mean = self.catch_up.content_of(answers[0]).mean
            self.num_mean_downloads += 1
            self._rounds.skip_to(mean.after)
            self._apply(mean, (self.peer_id, *donors))
        else:
            self._rounds.retry()
        self._is_downloading = False

    async def _take_model(self, donors: Sequence[str]) -> None:
        self._round = None
        self._rounds.end()
        for donor in await self.catch_up.find_donors(donors):
            if await self._take_first_model(donor):
                break
        self._is_downloading = False
        self._begin_round()

    async def _take_first_model(self, donor: SimulatedPeer) -> bool:
        assert isinstance(donor, GradientPeer)
        history, means = donor.history, [*donor.means]
        donor.awaited[self.peer_id] = self._simulation.now + _SETUP_S
        donor.catch_up.answers.keep_for(self.peer_id, 0)
        has_arrived = await self.catch_up.download(
            [donor], MODEL_BYTES_PER_PARAMETER * self._simulation.layout.size, "model"
        )
        if has_arrived and history > self.history:
            self.history = history
            self.means = means
            self.num_model_downloads += 1
        return has_arrived
