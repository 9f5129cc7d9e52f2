"""The *history* of a model that averaged gradients have trained. Of two histories, the one of greater worth wins.

Each round adds to the worth (`mixing/worth.py`), so a peer that has only missed rounds loses too.
"""

from __future__ import annotations

from typing import NamedTuple

from ray_gossip.mixing.worth import Worth
from ray_gossip.swarm.protocol.members import Count


class History(NamedTuple):
    """Identifies the means that a model has received."""

    trained_ms: Count = 0
    round: Count = 0  # the next one
    digest: int = 0  # of the groups of all rounds

    @property
    def worth(self) -> Worth:
        """Models of different histories are never averaged, so each has parted from all others, and none may lag."""
        return Worth(self.trained_ms, age=self.round, parted_at_ms=self.trained_ms, max_lag=0)

    def extend(self, digest: int, *, trained_ms: int) -> History:
        """Returns the history after a round, for which its members have trained so long together."""
        return History(self.trained_ms + max(1, trained_ms), self.round + 1, digest)
