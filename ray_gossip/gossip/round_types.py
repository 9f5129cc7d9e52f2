"""The values of one round: its result, and how it ends early."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from ray_gossip.causes import MOST_LETTERS, Cause, Causes, Code, codes_of, describe
from ray_gossip.gossip.members import Roster
from ray_gossip.records import Outcome, RoundReport

_FAILED_ATTEMPTS = 3  # at a final round
_MOVES = 3  # a peer that finds its round over moves on to a later one at most so often


class Stage(NamedTuple):
    """One all-reduce of a swarm: most rounds have one, exact rounds several. Later ones are greater."""

    is_final: bool  # final rounds, of everybody in one group, come after all others
    round: int  # final ones count from 0 again
    position: int = 0  # in its round

    def key_of(self, group: Iterable[str]) -> str:
        """Names the meeting of a group at this stage."""
        return f"{self.is_final:d}.{self.round}.{self.position}:{'.'.join(sorted(group))}"


@dataclass(frozen=True, kw_only=True)
class RoundResult:
    """What the network process says about a round. The delta, if any, is in shared memory."""

    round: int  # in which this peer took part: a later one than it began, if that was over
    outcome: Outcome
    causes: Causes
    group: tuple[int, ...]  # peer indices
    matchmaking_s: float
    allreduce_s: float
    bytes_sent: int
    moved: float
    sketch_before: tuple[float, ...]
    sketch_after: tuple[float, ...]
    stretch: int  # consensus control: how many intervals to let pass until the next round
    is_early: bool  # it was alone by schedule in a round to which it had moved on before the others
    is_isolated: bool  # it sees nobody where several were
    roster: Roster  # of this round, this peer included
    is_diverged: bool = False  # this peer's parameters, before it, are not finite
    silent: tuple[str, ...] = ()  # names of those whose declaration has expired lately, without a goodbye
    processor_s: float = 0.0  # of the network process, for this round
    kept_in: int = 0  # which half of `Memory.kept` holds what counts in later rounds, if this one is applied

    @classmethod
    def interrupted(cls, round: int, why: str) -> RoundResult:
        """Of a round whose end nobody can tell, because the network process has died: as if it had failed."""
        return cls(
            round=round,
            outcome="failed",
            causes=(Cause(Code.RESTARTS, why[:MOST_LETTERS]),),
            group=(),
            matchmaking_s=0.0,
            allreduce_s=0.0,
            bytes_sent=0,
            moved=0.0,
            sketch_before=(),
            sketch_after=(),
            stretch=1,
            is_early=False,
            is_isolated=False,
            roster=Roster(),
        )

    @property
    def is_worth_another(self) -> bool:
        """Whether a final round after this final one may agree better: it failed, or met somebody that counted other
        members (a dead peer expires for one a moment earlier than for the other), or that is a final round ahead."""
        if self.outcome in ("failed", "partial"):
            return self.round + 1 < _FAILED_ATTEMPTS
        codes = codes_of(self.causes)
        return Code.OTHER_VIEW in codes or (self.outcome == "alone" and Code.IS_DONE in codes)

    def report(
        self, *, peer_index: int, began_at: int, ended_at: int, interval_steps: int | None, blocked_s: float
    ) -> RoundReport:
        """What the training process tells of it.

        Args:
            began_at, ended_at: its local steps.
            interval_steps: local steps since it began the round before; None: there was none.
            blocked_s: how long local steps stood still for it.
        """
        return RoundReport(
            peer_index=peer_index,
            wall_time=time.time(),
            round=self.round,
            outcome=self.outcome,
            cause=describe(self.causes),
            causes=self.causes,
            group=self.group,
            local_step=began_at,
            staleness_steps=ended_at - began_at,
            matchmaking_s=self.matchmaking_s,
            allreduce_s=self.allreduce_s,
            blocked_s=blocked_s,
            bytes_sent=self.bytes_sent,
            interval_steps=interval_steps,
            moved=self.moved,
            sketch_before=self.sketch_before,
            sketch_after=self.sketch_after,
        )


class NoRound(Exception):
    """This round has ended without averaging, with this outcome and these causes."""

    def __init__(self, outcome: Outcome, *causes: Cause) -> None:
        super().__init__(describe(causes))
        self.outcome, self.causes = outcome, causes


class Behind(Exception):
    """This round is over, or its group has gone on; the swarm is at a later one."""

    def __init__(self, round: int) -> None:
        super().__init__(round)
        self.round, self.cause = round, Cause(Code.CAME_LATE, str(round))


class RoundSoFar:
    """What has become of one round so far.

    Args:
        wait_s: how long this peer waits for groupmates that are late.
    """

    def __init__(self, peer_index: int, *, round: int, wait_s: float, is_final: bool = False) -> None:
        self.round, self.wait_s, self.is_final = round, wait_s, is_final
        self._moves = 0
        self.resting: list[Cause] = []  # members that are left out because they are done
        self.due_in_s = 0.0  # until then it calls nobody to the round to which it has moved on
        self.is_lone = False  # by schedule
        self.group = {peer_index}
        self.causes: list[Cause] = []  # also of groupmates that were missing, although the round went on
        self.matchmaking_s = self.allreduce_s = 0.0

    def move_on(self, behind: Behind, *, interval_s: float, overlap: bool) -> None:
        """This round is over: wait for the others at a later one, and call them to it when they leave it out. After a
        whole interval: one that finds every round over, because the others do not see it, would drive them on.

        Args:
            overlap: local steps go on meanwhile. Else they would stand still for as long: the others will call.

        Raises:
            NoRound: it waits for no later one.
        """
        if self._moves == _MOVES or not overlap:
            raise NoRound("alone", behind.cause)
        self._moves += 1
        self.round, self.due_in_s = behind.round, interval_s

    @property
    def is_early(self) -> bool:
        """It has moved on to this round before the others, and waits for nobody when it is alone by schedule."""
        return self.due_in_s > 0 and self.is_lone
