"""The result of a round, as the network process reports it to the training process."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.causes import MAX_DETAIL_CHARS, Cause, Causes, Code, cause_codes, describe_causes
from ray_gossip.events.records import Outcome, RoundReport
from ray_gossip.mixing.update_samples import Comparison
from ray_gossip.swarm.protocol.final_average import OUTCOMES_WITH_MEAN
from ray_gossip.swarm.protocol.round_plan import RoundPlan

if TYPE_CHECKING:
    from ray_gossip.swarm.codec.reference import BasisSource


class MissedRound(NamedTuple):
    """A round in which the network process has listened, or whose answer it has fetched."""

    axis: int
    reference_id: int  # before the round. NO_REFERENCE: the answer is a whole reference
    result: RoundResult
    offset: int  # of its answer in `SharedBuffers.missed_answers`, if it has averaged
    basis: BasisSource | None = None  # of a whole reference


@dataclass(slots=True)
class RoundResult:
    """The result of a round, which is filled in while the round runs. The answer is in shared memory."""

    round: int
    outcome: Outcome
    causes: Causes = ()  # includes groupmates without which the round went on
    group: tuple[int, ...] = ()  # peer indices
    matchmaking_s: float = 0.0
    allreduce_s: float = 0.0
    bytes_sent: int = 0
    delta_norm: float = 0.0
    sketch_before: tuple[float, ...] = ()
    sketch_after: tuple[float, ...] = ()
    interval_multiplier: int = 1  # set by consensus control; it applies to the next interval
    is_isolated: bool = False  # the peer has lost sight of all other members, of which there were several
    is_diverged: bool = False  # this peer's parameters were not finite before the round
    indirect_peers: tuple[int, ...] = ()  # members that this peer reaches only through a libp2p stream
    slow_links: tuple[int, ...] = ()  # see `RoundReport`
    fragment_share: float | None = None  # of the parameters, if a quantized round has averaged
    is_overtaken: bool = False  # it did not run: the network process has listened, so the message is out of date
    is_behind: bool = False  # its model was outdated; see `RoundDecision`
    is_absent: bool = False  # see `Role`. A mean then moves only the reference
    is_fetched: bool = False  # this peer has downloaded the answer afterwards
    is_only_sender: bool = False  # all other members have listened
    comparisons: tuple[Comparison, ...] = ()  # of the members' updates, since the trainer's previous round
    num_axes: int | None = None  # see `num_lasting_groups`; None if this round does not tell
    step_states: tuple[bytes, ...] = ()  # of the members of a round with gradients; see `StepState`
    donors: tuple[str, ...] = ()  # the ids of members that wait until this peer has taken their model
    plan: RoundPlan | None = None  # of the mean, if the group has formed

    @classmethod
    def from_interruption(cls, round: int, why: str) -> RoundResult:
        """Returns the result of a round during which the network process died. It counts as failed."""
        return cls(round=round, outcome="failed", causes=(Cause(Code.RESTARTS, why[:MAX_DETAIL_CHARS]),))

    @property
    def needs_new_reference(self) -> bool:
        return bool(self.causes) and Code.NEW_REFERENCE in cause_codes(self.causes)

    def alpha(self, gossip: GossipConfig) -> float:
        """Returns the share of the way that this peer moves to the mean."""
        if self.is_absent:
            return 0.0
        return 1.0 if self.is_behind or gossip.is_exact_round(self.round) else gossip.alpha

    def to_report(
        self,
        *,
        peer_index: int,
        began_at: int,
        ended_at: int,
        interval_steps: int | None,
        blocked_s: float,
        awaited_s: float | None = None,
        gain: float | None = None,
    ) -> RoundReport:
        """Returns the report of this round for the driver.

        Args:
            began_at, ended_at: the local steps at which the round began and ended.
            interval_steps: local steps since the previous round began, or None for the first round.
            blocked_s, awaited_s: see `RoundReport`.
            gain: the mean gain of the latest local step, if it had any.
        """
        # Absent members have passed on means, but their models have met nobody.
        absent = [cause.peer_index for cause in self.causes if cause.code is Code.ABSENT]
        group = (peer_index,) if self.is_absent else tuple([index for index in self.group if index not in absent])
        outcome = "alone" if self.is_absent else self.outcome
        return RoundReport(
            peer_index=peer_index,
            wall_time=time.time(),
            round=self.round,
            outcome=outcome,
            cause=describe_causes(self.causes) if self.causes else "",
            causes=self.causes,
            group=group,
            local_step=began_at,
            staleness_steps=ended_at - began_at,
            matchmaking_s=self.matchmaking_s,
            allreduce_s=self.allreduce_s,
            blocked_s=blocked_s,
            awaited_s=awaited_s,
            bytes_sent=self.bytes_sent,
            indirect_peers=self.indirect_peers,
            slow_links=self.slow_links,
            interval_steps=interval_steps,
            bits=self.plan.format.bits if self.plan and self.fragment_share and outcome == "averaged" else None,
            fragment_share=self.fragment_share,
            low_rank=self.plan.format.rank if self.plan and outcome == "averaged" else None,
            rescale_factor=gain if outcome == "averaged" else None,
            moved=self.delta_norm,
            sketch_before=self.sketch_before,
            sketch_after=self.sketch_after,
        )


@dataclass(frozen=True, kw_only=True)
class FinalResult:
    """The result of the final average, and the reports of rounds that were still in flight before it."""

    reports: Sequence[RoundReport] = ()
    outcome: Outcome
    causes: Causes
    agreed: bool  # all present peers now hold the same parameters
    is_early: bool = False  # the peer has left while others go on with the run
    vanished_peers: tuple[str, ...]  # names of peers that vanished recently without leaving; the mean lacks them
    outdated_peers: Mapping[int, int] = field(default_factory=dict)  # left out, with the steps that each missed
    bytes_sent: int
    sketch: tuple[float, ...]

    @property
    def has_mean(self) -> bool:
        """Whether the peer has applied a mean. It is `partial` if most of the swarm was lost in the final round."""
        return self.outcome in OUTCOMES_WITH_MEAN

    @property
    def cause(self) -> str:
        """`causes` as one line of text."""
        return describe_causes(self.causes)

    @property
    def vanished_peers_warning(self) -> str:
        """A sentence about the `vanished_peers` peers, which may be dead or about to return."""
        return f"the final average lacks {', '.join(self.vanished_peers)}, which vanished before it"
