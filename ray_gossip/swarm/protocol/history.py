"""The *history* of a model that averaged gradients have trained. Of two histories, the greater one wins.

Each round makes a history greater, so a peer that has only missed rounds loses. After a partition, the side with more
members must win, although a smaller side waits less for its link and takes more steps. So the rounds of a *majority*
count first: of more than half of the previous majority. If no side has one, the largest group wins.
"""

from __future__ import annotations

from typing import NamedTuple

from ray_gossip.swarm.protocol.members import Count


class History(NamedTuple):
    """Identifies the means that a model has received."""

    num_majority_rounds: Count = 0
    largest_minority: Count = 0  # of the groups since the latest of those rounds
    num_minority_rounds: Count = 0  # of more than half of that largest group, in case it is all that is left
    round: Count = 0  # the next one
    digest: int = 0  # of the groups of all rounds
    majority_size: Count = 0  # of the latest majority

    @property
    def rank(self) -> tuple[int, ...]:
        """The part that says how much a history is worth."""
        return self.num_majority_rounds, self.largest_minority, self.num_minority_rounds, self.round

    def extend(self, digest: int, *, group_size: int, num_founders: int = 0) -> History:
        """Returns the history after a round. Before the first majority, the founders count as the previous one."""
        longer = self._replace(round=self.round + 1, digest=digest)
        if 2 * group_size <= (self.majority_size or num_founders):
            return longer._replace(
                largest_minority=max(self.largest_minority, group_size),
                num_minority_rounds=self.num_minority_rounds + (2 * group_size > self.largest_minority),
            )
        return longer._replace(
            num_majority_rounds=self.num_majority_rounds + 1, largest_minority=0, majority_size=group_size
        )
