"""Peers that average gradients in the simulation. They run the real `GradientRounds`."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

from ray_gossip.swarm.codec.planning import agree_on_plan
from ray_gossip.swarm.pacing.host import Wait
from ray_gossip.swarm.protocol.gradient_rounds import Donor, GradientRounds, History
from ray_gossip.swarm.protocol.members import ModelAge
from ray_gossip.swarm.protocol.membership import DEAD_S
from ray_gossip.swarm.protocol.messages import RoundPlan
from ray_gossip.swarm.protocol.rounds import Round, RoundAborted

from .simulation import AllReducePart, Model, SimulatedPeer

_BITS = 8
_REFUSAL_S = 0.05  # until a peer knows that a donor has nothing for it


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
        self._held_mean: Mean | None = None
        self._is_downloading = False
        self._plan = RoundPlan("lasting", _BITS, 0, 0, self._simulation.layout.num_stripes, _BITS)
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
        self.age = ModelAge(steps=self.history.num_gradients)
        self.finish()

    def _begin_training(self) -> None:
        self.history = History(0, 0, 0 if self.own.began_as else -1 - self.index)
        super()._begin_training()

    def after_step(self) -> Iterator[Wait]:
        self._begin_round()
        while self._round is not None or self._is_downloading:
            yield Wait("mean", 1.0)

    def _begin_round(self) -> None:
        self._gradient = Model(self._simulation.rng.random(), frozenset({self.index}))
        plan = self.history.to_plan(self._plan)
        self._run_round(Round(number=self.history.round, wait_s=self._gossip.max_pause_s, plan=plan))

    def _advance_round(self, round: Round) -> None:
        def on_end(result: Model | None) -> None:
            if result is None:
                self._rounds.retry()
            else:
                self._rounds.complete(after)
                self._apply(Mean(result.value, result.sources, self.history, after))

        try:
            group = self._rounds.group()
        except RoundAborted:
            if (donor := self._rounds.donor) is not None and not self._is_downloading:
                self._begin_download(donor)
            return
        if group is not None:
            self._held_mean = None
            after = self.history.extend(agree_on_plan(group, self._plan.num_stripes)[0], group_size=len(group.members))
            self._simulation.join_allreduce(
                self, AllReducePart(group, self._gradient, 1.0, on_end, self._message_bytes)
            )

    def _apply(self, mean: Mean) -> None:
        self.history, self._round = mean.after, None
        self._held_mean = mean if len(mean.group) > 1 else None
        self.means.append(mean)
        self.steps.append((self._simulation.now, mean))
        self.wake()

    def _begin_download(self, donor: Donor) -> None:
        self._is_downloading = True
        other = self._simulation.peers[donor.peer_id]
        assert isinstance(other, GradientPeer)
        if donor.may_hold_mean:
            self._take_mean(other)
        else:
            self._take_model(other)

    def _take_mean(self, donor: GradientPeer) -> None:
        def on_end(is_complete: bool) -> None:
            self._is_downloading = False
            if is_complete and mean is not None and donor._held_mean is mean:  # its next all-reduce overwrites the mean
                self.num_mean_downloads += 1
                self._rounds.skip_to(mean.after)
                self._apply(mean)
            else:
                self._rounds.retry()

        mean = donor._held_mean
        if mean is not None and mean.before == self.history:
            self.download([donor], num_bytes=self._message_bytes, on_end=on_end, label="mean", silent_s=DEAD_S)
        else:
            self.after(_REFUSAL_S, lambda: on_end(False))

    def _take_model(self, donor: GradientPeer) -> None:
        def on_end(is_complete: bool) -> None:
            self._is_downloading = False
            if is_complete and is_in_round and history > self.history:
                self.history = history
                self.means = means
                self.num_model_downloads += 1
            self._begin_round()

        self._round = None
        self._rounds.end()

        history, means = donor.history, [*donor.means]
        is_in_round = donor._round is not None  # only then does it send its history
        self._download_model(donor, on_end)
