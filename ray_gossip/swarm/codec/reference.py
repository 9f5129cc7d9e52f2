"""The *reference* of a group: the parameters from which its members send their differences."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ray_gossip.mixing.worth import Worth
from ray_gossip.swarm.codec.basis import BasisSource
from ray_gossip.swarm.protocol.round_plan import RoundPlan

if TYPE_CHECKING:
    from torch import Tensor


@dataclass
class Reference:
    """One peer's copy of it. A sharded peer has one in each rank, with that rank's rows."""

    id: int  # equal only for equal values
    values: Tensor | None = None  # float32, in the shape of the layout; None while all are 0
    num_missing: int = 0  # stripes that hold no mean yet
    next_stripe: int = 0  # the first of them
    round: int = -1  # of its latest answer
    worth: Worth = field(default_factory=Worth)  # of the mean of that round
    basis: BasisSource = field(default_factory=BasisSource)

    def record_answer(self, agreed: RoundPlan, round: int) -> None:
        self.id = agreed.reference_id
        self.round = round
        self.worth = agreed.worth
