"""The engine `gossip`, training side: when a round begins, the snapshot, and applying what came back."""

from __future__ import annotations

import contextlib
import math
import statistics
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass, field, replace

from ray_gossip.config import Config
from ray_gossip.errors import SwarmError
from ray_gossip.gossip.external_peers import pack
from ray_gossip.gossip.final_round import Leaving
from ray_gossip.gossip.identity import PeerIdentity
from ray_gossip.gossip.joining import Guard, Joining
from ray_gossip.gossip.members import Roster, View
from ray_gossip.gossip.network import TIMEOUTS, Interrupted, Network
from ray_gossip.gossip.pace import Pace, Stopwatch, Waiting, clock, resumed
from ray_gossip.gossip.protocols import FinalResult, TrainingState
from ray_gossip.gossip.round_types import RoundResult
from ray_gossip.gossip.snapshot import Snapshot
from ray_gossip.records import Notice, Record, RoundReport

_TIMES = 2.0  # as long as one usually takes
_FIRST_S = 5.0  # before the first one has ended
LOOK_S = 0.5  # how often a peer that waits looks whether it is to stop, or its network process has died


class Patience:
    """H local steps between two rounds stay H where the network is slow; but not for long: an all-reduce may hang.

    Args:
        network: says whether this peer is to stop. Then it waits for none any more.
    """

    def __init__(self, network: Network) -> None:
        self._network, self._recent_s = network, deque[float](maxlen=16)

    def took(self, allreduce_s: float) -> None:
        """An all-reduce has ended."""
        self._recent_s.append(allreduce_s)

    @property
    def seconds(self) -> float:
        """How long to wait for one."""
        if self._network.is_leaving:
            return 0.0
        return _TIMES * statistics.median(self._recent_s) if self._recent_s else _FIRST_S


_MEETING_S = 0.05  # a groupmate that has not come by then is late


@dataclass
class _Pending:
    """The round in flight."""

    round: int
    local_step: int
    result: Future[RoundResult]
    interval_steps: int | None  # local steps since the round before
    blocked_s: float  # how long local steps have stood still for it
    began_at_s: float = field(default_factory=time.monotonic)
    has_late_groupmates: bool = False  # it had not met when the next one was due
    waited_s: float = 0.0  # of its own accord, so that it could apply the mean at once


class GossipEngine:
    """Begins a round when one is due, and applies its result. The round itself runs in the network process.

    Args:
        network: opened for the shape of the state.
        data: a digest of the swarm's samples, as this peer has them; empty: it has its own, and the swarm's are dealt
            to the others.
    """

    def __init__(self, config: Config, network: Network, identity: PeerIdentity, *, data: str = "") -> None:
        self.gossip, self.swarm, self.peer_index = config.gossip, config.swarm, identity.peer_index
        self.network = network
        self.pace = Pace(config.gossip, position=0.0)
        self.snapshot = Snapshot(
            network.snapshot, kept=lambda: network.kept, usual_step_s=lambda: self.pace.usual_step_s
        )
        network.hand_over_by(self.snapshot.hand_over)
        self.roster: Roster | None = None  # as two views in a row have it; None: not known
        self.notices = network.notices
        self._swarm_settings, self._latest = identity.swarm_settings, Roster()
        self._is_external = self._has_looked = False
        self._external_records: Future[list[Record]] | None = None
        self._pending: _Pending | None = None
        self._began_at: int | None = None  # local step of the latest round
        self._between_steps, self._patience, self._waiting = Stopwatch(), Patience(network), Waiting()
        self._snapshot_samples = 0
        self._leaving = Leaving(network, self.snapshot, identity.place, final_s=config.swarm.final_s)
        self.rest = self._leaving.rest
        self._joining = Joining(network, self.snapshot, swarm=config.swarm, peer_index=self.peer_index, data=data)
        self.is_late = self._joining.is_late
        self._guard = Guard(self._joining.restore, most=config.train.max_restores, notices=self.notices)

    @property
    def members(self) -> tuple[int, ...] | None:
        """Those to which samples are dealt."""
        return None if self.roster is None else self.roster.takers

    def attach(self, state: TrainingState) -> None:
        """Take the state that is to be averaged, after the model is on its device."""
        self.snapshot.of(state)

    def join(self, *, founders: int, local_step: int = 0, has_taken_over: bool = False) -> View:
        """Enter a swarm that begins: wait until all `founders` are there, at most `swarm.start_s`.

        Args:
            local_step: at which all founders begin; on a clock in steps, the rounds up to there count as done.
            has_taken_over: this peer begins with the model of one that is there: it need not compare its own.
        """
        view = self._joining.found(founders=founders, local_step=local_step, has_taken_over=has_taken_over)
        self._start(resumed(self.gossip, local_step), view)
        return view

    def join_running(self, *, own_step: int | None = None) -> int:
        """Enter a swarm that runs: start from the state of one of its peers, count from a round that is still ahead.

        Args:
            own_step: local step of the swarm's model, as it was a moment ago, which this peer brings along; None: it
                takes over another's.

        Returns:
            The local step at which the swarm is: this peer's count goes on from there, so that it is done with them.

        Raises:
            SwarmError: nobody answers, or nobody shares its state, within `swarm.start_s`.
        """
        entered = self._joining.join_running(own_step=own_step)
        self._is_external = True
        pace = Pace(self.gossip, position=self._position(entered.local_step), round=entered.from_round)
        self._start(pace, entered.view)
        return entered.local_step

    def enter(self, *, founders: int) -> int:
        """Enter a swarm that runs, or is about to begin; start from its state either way.

        Returns:
            The local step at which the swarm is.

        Raises:
            SwarmError: as `join_running`.
        """
        local_step = self._joining.state_of_one_that_has_not_begun()
        if local_step is None:
            return self.join_running()
        self.join(founders=founders, local_step=local_step, has_taken_over=True)
        return local_step

    def after_step(self, local_step: int) -> list[RoundReport]:
        """Tell the engine that a local step is done. Returns the rounds that have ended; mostly none."""
        self.pace.took(self._between_steps.lap())
        self.network.signals.stepped(self.pace.usual_step_s)
        self.network.check()
        self.snapshot.share(local_step)
        reports = []
        if self._pending is not None and self._has_ended(self._pending, local_step):
            reports.append(self._complete(local_step))
        if self._pending is None and self._begins(local_step):
            self._begin(local_step)
            if not self.gossip.overlap or self._ends_at_once():
                reports.append(self._complete(local_step))
        self._between_steps.lap()
        return reports

    def finish(self, local_step: int) -> FinalResult:
        """The final rounds: all peers in one group, until the swarm agrees or `swarm.final_s` is over."""
        reports = self.finish_round(local_step)
        if self._leaving.has_rested:
            self._joining.look_back(local_step)
        self.snapshot.take(local_step)
        if self.gossip.group_size > 1 and not self.snapshot.is_finite:
            self._guard.restore(f"at local step {local_step}, its last, its parameters are not finite")
        return replace(self._leaving.agree(local_step), reports=reports)

    def finish_round(self, local_step: int, *, within_s: float = math.inf) -> list[RoundReport]:
        """The end of the round in flight; none, if it takes longer or there is none."""
        if self._pending is None or (within_s < math.inf and not wait([self._pending.result], timeout=within_s).done):
            return []
        return [self._complete(local_step)]

    def restore(self, local_step: int, why: str) -> list[RoundReport]:
        """Go on with a neighbour's model, because this peer's training has diverged. Raises DivergedError."""
        before = self._guard.count
        reports = self.finish_round(local_step)
        if self._guard.count == before:
            self._guard.restore(why)
        return reports

    def say_goodbye(self) -> None:
        """Stay for a moment, for those with which this peer has just agreed."""
        self._leaving.say_goodbye()

    def tell_driver(self, records: Sequence[Record], *, wait_s: float = 0.0) -> None:
        """Pass on this peer's records, when it is an external peer; wait at most so long until they have arrived."""
        if self._is_external and self._swarm_settings.has_driver and records:
            *_, last = [self.network.call("tell_driver", record=pack(record)) for record in records]
            with contextlib.suppress(*TIMEOUTS, SwarmError):
                last.result(timeout=wait_s)

    def external_records(self) -> list[Record]:
        """What external peers have told this peer up to the last time that this was asked; waits for nothing."""
        records: list[Record] = []
        if self._external_records is not None and self._external_records.done():
            done, self._external_records = self._external_records, None
            with contextlib.suppress(Interrupted):
                records = done.result()
        if self._external_records is None:
            self._external_records = self.network.call("take_external_records")
        return records

    def shutdown(self) -> None:
        """Announce the departure and end the network process."""
        self._leaving.shutdown()

    def _start(self, pace: Pace, view: View) -> None:
        """From here on this peer's pace counts."""
        self.pace, self._snapshot_samples = pace, self.snapshot.state.samples
        self.roster = self._latest = Roster.of(view.present)
        self._between_steps.lap()
        self.network.signals.stepped(0.0)  # who has waited for the others was not busy

    def _position(self, local_step: int) -> float:
        """Where this peer stands: local steps, or seconds."""
        return float(local_step) if self.pace.is_in_steps else time.monotonic()

    def _begins(self, local_step: int) -> bool:
        """A round is due for this peer, or for one that has called it."""
        if self.gossip.group_size == 1:
            return False
        return self.pace.is_due(self._position(local_step)) or self.network.signals.called >= self.pace.round

    def _has_ended(self, pending: _Pending, local_step: int) -> bool:
        """Whether the round in flight has ended. When the next one is due before that, local steps wait for the
        round, so that H local steps stay H where the network is slow; never for groupmates that are late."""
        if self.gossip.is_auto or not self.pace.is_due(self._position(local_step)):
            return bool(pending.result.done())
        while not pending.result.done() and pending.blocked_s < self._patience.seconds:
            started = time.monotonic()
            if not self.network.signals.is_reducing and started - pending.began_at_s > _MEETING_S:
                pending.has_late_groupmates = True
            if pending.has_late_groupmates:
                break
            wait([pending.result], timeout=min(LOOK_S, self._patience.seconds - pending.blocked_s))
            pending.blocked_s += time.monotonic() - started
            self.network.check()
        return bool(pending.result.done())

    def _ends_at_once(self) -> bool:
        """Whether the round that has just begun ends before the next local step, which may wait for it."""
        assert self._pending is not None
        if not self.gossip.is_auto:
            return False
        self._pending.waited_s = self._waiting.wait(
            self._pending.result, usual_step_s=self.pace.usual_step_s, interval_s=self.pace.interval_s
        )
        return self._pending.result.done()

    def _begin(self, local_step: int) -> None:
        called = max(self.network.signals.called, self.network.first_round)
        round = self.pace.begin(self._position(local_step), called=called)
        self.network.signals.begins(round)  # before the wait: others would take this peer for busy
        self.snapshot.state.synchronize()
        started = clock()
        self.snapshot.take(local_step)
        samples = self.snapshot.state.samples
        weight = float(max(1, samples - self._snapshot_samples)) if self.gossip.weight_by_samples else 1.0
        future = self.network.gossip_round(
            round, local_step=local_step, weight=weight, wait_s=self.pace.wait_s, interval_s=self.pace.interval_s
        )
        interval_steps = None if self._began_at is None else local_step - self._began_at
        self._pending = _Pending(round, local_step, future, interval_steps, blocked_s=clock() - started)
        self._began_at = local_step
        self._snapshot_samples = samples

    def _complete(self, local_step: int) -> RoundReport:
        """Wait for the round in flight and apply what it brought."""
        assert self._pending is not None
        pending, started = self._pending, clock()
        try:
            result: RoundResult = self.network.wait(pending.result)
        except Interrupted as died:
            result = RoundResult.interrupted(pending.round, str(died))
            self.network.signals.reduce(begins=False)  # it may have died in an all-reduce
        self._pending = None  # only now: Ctrl-C in a notebook ends the wait, not the round, which reads the snapshot
        if result.outcome == "averaged":
            self.snapshot.state.add_to_state(self.network.delta)
            self.network.applied(result)
        if result.is_diverged:
            self._guard.restore(f"at local step {pending.local_step} its parameters are not finite")
        if result.allreduce_s and result.outcome == "averaged":  # of one that failed, nothing is to be learned
            self._patience.took(result.allreduce_s)
            self._guard.is_sound()
            self._look_for_drift()
        position = self._position(local_step)
        self.pace.end(result.round, stretch=result.stretch, position=position, is_early=result.is_early)
        if result.roster.present:  # else the network process has died, and has seen nobody
            self._note_members(result)
        blocked_s = pending.blocked_s + clock() - started
        self.pace.cost.took(
            blocked_s=blocked_s,
            processor_s=result.processor_s,
            local_step=local_step,
            usual_step_s=self.pace.usual_step_s,
        )
        return result.report(
            peer_index=self.peer_index,
            began_at=pending.local_step,
            ended_at=local_step,
            interval_steps=pending.interval_steps,
            blocked_s=blocked_s + pending.waited_s,
        )

    def _look_for_drift(self) -> None:
        """After the first round: what is not averaged should have stayed as it was."""
        has_looked, self._has_looked = self._has_looked, True
        if not has_looked and (names := self.snapshot.state.drifting()):
            text = (
                f"training changes {', '.join(names)}, which is not averaged: each peer has its own, and the "
                "merged model has the first one's; what is averaged: ray_gossip/training/averaged.py"
            )
            self.notices.append(Notice.now(text))

    def _note_members(self, result: RoundResult) -> None:
        """The members that count, as soon as two views in a row say so: one may have been incomplete. A peer that sees
        nobody where several were has lost them, and leaves the samples as they were dealt."""
        if not result.is_isolated and self.roster is not None:
            views = zip(result.roster, self._latest, self.roster, strict=True)
            self.roster = Roster(*(now if now == before else known for now, before, known in views))
        self._latest = result.roster
