"""The part of a peer that talks to the swarm. In a peer of several processes, only rank 0 has it."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from ray_gossip.config import Config
from ray_gossip.gossip.absence import rejoin_if_absent
from ray_gossip.gossip.engine import GossipEngine
from ray_gossip.gossip.network import Network
from ray_gossip.gossip.protocols import Engine, FinalResult, StateShape
from ray_gossip.loop.output import Screen
from ray_gossip.loop.sampler_coordinator import SamplerCoordinator
from ray_gossip.loop.session import Session
from ray_gossip.records import Outcome, PeerDone, RoundReport
from ray_gossip.training.averaged import ModelState
from ray_gossip.training.drift import DriftCheck


class Status(NamedTuple):
    """What every rank of a peer knows about its swarm."""

    present: tuple[int, ...]  # indices of the peers that were there in the latest rounds
    sharing_data: tuple[int, ...] | None  # indices of the peers that shard the swarm's data set; None: not known
    rounds: Counter[Outcome]  # that have ended
    bytes_sent: int
    num_sampled: int  # indices that the peer's samplers have yielded


class Speaker:
    """Runs the engine of a peer, and passes what happens to the driver or to standard error.

    Args:
        network: has joined the DHT, and is not open yet.
        session: None for a script that has called `join` by itself.
        node: peers with the same node share a machine.
        data: a digest of the swarm's data set. Empty if the loop brings its own data.
    """

    def __init__(
        self,
        config: Config,
        network: Network,
        averaged: ModelState,
        *,
        session: Session | None,
        node: str,
        data: str = "",
    ) -> None:
        network.open(StateShape.of(averaged), node=node, data=data)
        self.network, self._session = network, session
        self.output: Session | Screen = session or Screen(config, network.identity.peer_index)
        self.gossip = GossipEngine(config, network, network.identity, data=data)
        self.engine: Engine = self.gossip
        if config.engine == "hivemind":
            from ray_gossip.hive.optimizer_engine import HivemindEngine

            self.engine = HivemindEngine(config, self.gossip, network.identity)
        self.samplers: SamplerCoordinator | None = None  # once the loop has a sampler
        self.drift: DriftCheck | None = None  # once the peer has the swarm's model
        self._rounds, self._bytes_sent = Counter[Outcome](), 0

    def status(self) -> Status:
        roster = self.gossip.roster
        return Status(
            present=roster.present if roster is not None else (self.gossip.peer_index,),
            sharing_data=self.engine.members,
            rounds=self._rounds,
            bytes_sent=self._bytes_sent,
            num_sampled=self.samplers.num_given if self.samplers is not None else 0,
        )

    def after_step(self, local_step: int) -> tuple[int, list[RoundReport]]:
        """Begins a round if one is due, and applies the result of one that has ended.

        Returns:
            The local step at which the peer goes on, which is the swarm's after a long absence, and the rounds that
            have ended.

        Raises:
            Stopped: the driver has asked the loop to end.
        """
        if self._session is not None:
            self._session.check()
            if self._session.is_report_due():
                self._report_progress(self._session)
        if self.samplers is not None:
            self.samplers.exchange()
        reports = self.engine.after_step(local_step)
        local_step = rejoin_if_absent(self.engine, local_step, reports)
        self.pass_on(reports)
        self.warn_of_drift(only_if_due=True)
        # The sketches are for the driver: a loop that keeps its reports would keep 16 KB of each.
        return local_step, [replace(report, sketch_before=(), sketch_after=()) for report in reports]

    def restore(self, local_step: int, why: str) -> None:
        """Takes over the model of another peer, because this one has diverged. Raises DivergedError."""
        self.pass_on(self.engine.restore(local_step, why))

    def finish_round(self, local_step: int, *, within_s: float = math.inf) -> None:
        """Waits for the round in flight and applies its result. For after the last local step."""
        if self._session is not None:
            self._report_progress(self._session)
        self.pass_on(self.engine.finish_round(local_step, within_s=within_s))

    def wait_for_others(self, local_step: int) -> None:
        """Waits until the driver says that all its peers are done, and saves this peer when it saves them.

        Raises:
            Stopped: the driver has asked the loop to end.
        """
        if (session := self._session) is None:
            return
        session.put(PeerDone(peer_index=session.peer_index, wall_time=time.time(), local_step=local_step))
        session.last_step = local_step
        for _ in self.engine.rest(local_step, session.may_finish):
            self.pass_on()
            session.put(*self.engine.external_records())
            session.checkpoint_again()
        self.pass_on()
        session.checkpoint_again()

    def finish(self, local_step: int) -> FinalResult:
        """Runs the final round, in which all peers average."""
        self.warn_of_drift()
        final = self.engine.finish(local_step)
        self._bytes_sent += final.bytes_sent
        self.pass_on(final.reports)
        return final

    def pass_on(self, reports: Sequence[RoundReport] = ()) -> None:
        """Counts these rounds, and passes them and the engine's notices to the output."""
        self._rounds.update(report.outcome for report in reports)
        self._bytes_sent += sum(report.bytes_sent for report in reports)
        self.output.rounds(reports, self.gossip.roster)
        while self.engine.notices:
            self.output.notice(self.engine.notices.pop(0))

    def warn_of_drift(self, *, only_if_due: bool = False) -> None:
        """Warns of tensors that training has changed although they are not averaged."""
        if self.drift is not None:
            for text in self.drift.check_if_due() if only_if_due else self.drift.check():
                self.output.say(text)

    def _report_progress(self, session: Session) -> None:
        session.report_progress()
        session.put(*self.engine.external_records())
