"""The result of a round, as the network process reports it to the training process."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import NamedTuple

from ray_gossip.events.causes import MAX_DETAIL_CHARS, Cause, Causes, Code, describe_causes
from ray_gossip.events.records import Outcome, RoundReport
from ray_gossip.protocol.messages import Encoding


class MissedMean(NamedTuple):
    """A round in which the network process has listened."""

    encoding: Encoding
    offset: int  # of its answer in `SharedBuffers.missed_answers`
    bytes_sent: int


@dataclass(kw_only=True)
class RoundResult:
    """The result of a round, which is filled in while the round runs. The answer is in shared memory."""

    round: int  # later than the round that was begun if this peer had to catch up
    outcome: Outcome
    causes: Causes = ()  # includes groupmates without which the round went on
    group: tuple[int, ...] = ()  # peer indices
    matchmaking_s: float = 0.0
    allreduce_s: float = 0.0
    bytes_sent: int = 0
    delta_norm: float = 0.0
    sketch_before: tuple[float, ...] = ()
    sketch_after: tuple[float, ...] = ()
    sketch_rescaling: tuple[float, ...] = ()
    interval_multiplier: int = 1  # set by consensus control; it applies to the next interval
    is_early: bool = False  # the peer skipped ahead to this round and was scheduled alone in it
    is_isolated: bool = False  # the peer has lost sight of all other members, of which there were several
    is_diverged: bool = False  # this peer's parameters were not finite before the round
    indirect_peers: tuple[int, ...] = ()  # members that this peer reaches only through a libp2p stream
    encoding: Encoding | None = None  # of the mean, if the group has formed
    fragment_share: float | None = None  # of the parameters, if a quantized round has averaged
    missed: tuple[MissedMean, ...] = ()  # since the previous round; they come first, whatever the outcome
    cpu_s: float = 0.0  # of the network process, since the previous round
    rescale_factor: float | None = None  # None for a plain mean
    num_axes: int | None = None  # see `num_lasting_groups`; None if this round does not tell

    @classmethod
    def from_interruption(cls, round: int, why: str) -> RoundResult:
        """Returns the result of a round during which the network process died. It counts as failed."""
        return cls(round=round, outcome="failed", causes=(Cause(Code.RESTARTS, why[:MAX_DETAIL_CHARS]),))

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
            bits=self.encoding.bits if self.encoding and self.fragment_share and self.outcome == "averaged" else None,
            fragment_share=self.fragment_share,
            rescale_factor=self.rescale_factor,
            moved=self.delta_norm,
            sketch_before=self.sketch_before,
            sketch_after=self.sketch_after,
            sketch_rescaling=self.sketch_rescaling,
        )
