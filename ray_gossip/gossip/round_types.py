"""The types that describe one round: its stages, its progress, its result and the ways it ends early."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from ray_gossip.events.causes import MAX_DETAIL_CHARS, Cause, Causes, Code, cause_codes, describe_causes
from ray_gossip.events.records import Outcome, RoundReport
from ray_gossip.gossip.members import Roster

_MAX_FAILED_ATTEMPTS = 3  # allowed for a final round
_MAX_SKIPS = 3  # how often a late peer may skip to a later round


class Stage(NamedTuple):
    """One all-reduce within a round. Most rounds have one stage, exact rounds have several. Stages sort by time."""

    is_final: bool  # final rounds, with all peers in one group, follow all other rounds
    round: int  # final rounds count from 0 again
    position: int = 0  # within the round

    def meeting_key(self, group: Iterable[str]) -> str:
        """Returns the key that identifies the meeting of this group at this stage."""
        return f"{self.is_final:d}.{self.round}.{self.position}:{'.'.join(sorted(group))}"


@dataclass(frozen=True, kw_only=True)
class RoundResult:
    """The result of a round, as the network process reports it. The delta is in shared memory."""

    round: int  # later than the round that was begun if this peer had to catch up
    outcome: Outcome
    causes: Causes
    group: tuple[int, ...]  # peer indices
    matchmaking_s: float
    allreduce_s: float
    bytes_sent: int
    delta_norm: float
    sketch_before: tuple[float, ...]
    sketch_after: tuple[float, ...]
    interval_multiplier: int  # set by consensus control; it applies to the next interval
    is_early: bool  # the peer skipped ahead to this round and was scheduled alone in it
    is_isolated: bool  # the peer has lost sight of all other members, of which there were several
    roster: Roster  # the members in this round, including this peer
    is_diverged: bool = False  # this peer's parameters were not finite before the round
    vanished_peers: tuple[str, ...] = ()  # names of peers whose declaration expired recently although they had not left
    indirect_peers: tuple[int, ...] = ()  # members that this peer reaches only through a libp2p stream
    cpu_time_s: float = 0.0  # CPU time that the network process spent on this round
    averaging_state_index: int = (
        0  # the half of `Memory.averaging_states` that becomes current when this round is applied
    )

    @classmethod
    def from_interruption(cls, round: int, why: str) -> RoundResult:
        """Returns the result of a round during which the network process died. It counts as failed."""
        return cls(
            round=round,
            outcome="failed",
            causes=(Cause(Code.RESTARTS, why[:MAX_DETAIL_CHARS]),),
            group=(),
            matchmaking_s=0.0,
            allreduce_s=0.0,
            bytes_sent=0,
            delta_norm=0.0,
            sketch_before=(),
            sketch_after=(),
            interval_multiplier=1,
            is_early=False,
            is_isolated=False,
            roster=Roster(),
        )

    @property
    def should_repeat_final_round(self) -> bool:
        """Whether to repeat this final round.

        A repeat helps if the round failed, if a groupmate had a different view (the declaration of a dead peer expires
        at slightly different times), or if the others are one final round ahead.
        """
        if self.outcome in ("failed", "partial"):
            return self.round + 1 < _MAX_FAILED_ATTEMPTS
        codes = cause_codes(self.causes)
        return Code.OTHER_VIEW in codes or (self.outcome == "alone" and Code.IS_DONE in codes)

    def to_report(
        self, *, peer_index: int, began_at: int, ended_at: int, interval_steps: int | None, blocked_s: float
    ) -> RoundReport:
        """Returns the report of this round for the driver.

        Args:
            began_at, ended_at: the local steps at which the round began and ended.
            interval_steps: local steps since the previous round began, or None for the first round.
            blocked_s: how long the round blocked local steps.
        """
        return RoundReport(
            peer_index=peer_index,
            wall_time=time.time(),
            round=self.round,
            outcome=self.outcome,
            cause=describe_causes(self.causes),
            causes=self.causes,
            group=self.group,
            local_step=began_at,
            staleness_steps=ended_at - began_at,
            matchmaking_s=self.matchmaking_s,
            allreduce_s=self.allreduce_s,
            blocked_s=blocked_s,
            bytes_sent=self.bytes_sent,
            indirect_peers=self.indirect_peers,
            interval_steps=interval_steps,
            moved=self.delta_norm,
            sketch_before=self.sketch_before,
            sketch_after=self.sketch_after,
        )


class RoundAborted(Exception):
    """The round has ended without averaging."""

    def __init__(self, outcome: Outcome, *causes: Cause) -> None:
        super().__init__(describe_causes(causes))
        self.outcome = outcome
        self.causes = causes


class BehindSwarm(Exception):
    """The round is over for this peer's group, and the swarm is at a later round."""

    def __init__(self, round: int) -> None:
        super().__init__(round)
        self.round = round
        self.cause = Cause(Code.CAME_LATE, str(round))


class RoundState:
    """The mutable state of a round while it runs.

    Args:
        wait_s: how long this peer waits for groupmates that are late.
    """

    def __init__(self, peer_index: int, *, round: int, wait_s: float, is_final: bool = False) -> None:
        self.round = round
        self.wait_s = wait_s
        self.is_final = is_final
        self._num_skips = 0
        self.finished_peer_causes: list[Cause] = []  # members that are left out because they have finished training
        self.due_in_s = 0.0  # after skipping ahead, the peer calls nobody for this long
        self.is_scheduled_alone = False  # the schedule gave this peer no groupmate
        self.group = {peer_index}
        self.causes: list[Cause] = []  # includes missing groupmates of a round that went on without them
        self.matchmaking_s = self.allreduce_s = 0.0

    def skip_to_later_round(self, behind: BehindSwarm, *, interval_s: float, overlap: bool) -> None:
        """Skips to a later round and waits there for the others.

        The peer calls them only after a whole interval. Otherwise a peer that the others do not see would find every
        round over and make them run rounds back to back.

        Args:
            overlap: whether local steps continue meanwhile. If not, the peer ends the round and trains until it is
                called.

        Raises:
            RoundAborted: the peer does not wait for a later round.
        """
        if self._num_skips == _MAX_SKIPS or not overlap:
            raise RoundAborted("alone", behind.cause)
        self._num_skips += 1
        self.round = behind.round
        self.due_in_s = interval_s

    @property
    def has_skipped_ahead_to_solo_round(self) -> bool:
        """Whether this peer skipped ahead to a round in which it is scheduled alone."""
        return self.due_in_s > 0 and self.is_scheduled_alone
