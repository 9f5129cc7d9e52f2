"""Tells whether this peer's script waits in a collective, such as a barrier, that a groupmate has not reached.

All ranks begin the same collectives in the same order, so the rank that has begun more waits for the other. But gloo
also counts messages between two ranks, as in `monitored_barrier`, so the counts can have an offset. Each common round
bounds that offset: when a peer applies the mean, it has begun every collective that a groupmate had passed before that
round. Equal counts at the round's beginning cannot be assumed, because a skipped step shifts it within the script.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from ray_gossip.swarm.protocol.members import Count

NUM_COMPARED_ROUNDS = 4
_NUM_KEPT_ROUNDS = 64


class RoundCounts(NamedTuple):
    """How many collectives a peer had begun when it began a round, and when it applied the mean."""

    round: Count
    before: int
    after: int


class CollectiveHistory:
    """The counts of one peer's latest rounds."""

    def __init__(self) -> None:
        self._rounds = deque[tuple[RoundCounts, tuple[int, ...]]](maxlen=_NUM_KEPT_ROUNDS)

    def record_round(self, counts: RoundCounts, group: tuple[int, ...]) -> None:
        self._rounds.append((counts, group))

    def rounds_with(self, peer_index: int) -> tuple[RoundCounts, ...]:
        return tuple(counts for counts, group in self._rounds if peer_index in group)[-NUM_COMPARED_ROUNDS:]

    def offset_from(self, their_rounds: Sequence[RoundCounts]) -> int:
        """Returns this peer's count minus a groupmate's, at the same place in the script. It is 0 until disproved."""
        own_rounds = {counts.round: counts for counts, _ in self._rounds}
        offset = 0
        for theirs in their_rounds:
            if (own := own_rounds.get(theirs.round)) is not None:
                offset = min(max(offset, own.before - theirs.after), own.after - theirs.before)
        return offset
