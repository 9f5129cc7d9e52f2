"""The *reference* of a group: the parameters from which its members send their differences, and its next basis."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from ray_gossip.mixing.worth import Worth
from ray_gossip.swarm.protocol.messages import BASIS_HEADER, BasisHeader
from ray_gossip.swarm.protocol.round_plan import RoundPlan

if TYPE_CHECKING:
    import torch
    from torch import Tensor


class BasisSource(NamedTuple):
    """A reference's latest low-rank answer. It costs far less memory than the bases that follow from it."""

    side: int = 0  # of the next round
    num_directions: int = 0  # that all rounds so far have sent. It selects the noise, and the stripes of the vectors
    blocks: Tensor | None = None  # uint8 [rows of the tiles, rank, block_bytes]; None before the first round

    def to(self, device: torch.device) -> BasisSource:
        return self if self.blocks is None else self._replace(blocks=self.blocks.to(device))

    def pack(self) -> Tensor:
        """Returns a vector of bytes in host memory, which is empty before the first round. It waits for the device."""
        import torch  # not at the top: the planner must load without it

        if self.blocks is None:
            return torch.empty(0, dtype=torch.uint8, device="cpu")
        num_rows, rank, width = self.blocks.shape
        header = bytearray(BASIS_HEADER.pack(BasisHeader(self.num_directions, self.side, (num_rows, rank, width))))
        return torch.cat([torch.frombuffer(header, dtype=torch.uint8), self.blocks.cpu().view(-1)])

    @classmethod
    def unpack(cls, packed: Tensor) -> BasisSource:
        """Is the reverse of `pack`. Raises ValueError for other bytes."""
        if not len(packed):
            return cls()

        header, blocks = BASIS_HEADER.unpack(packed.numpy().data)
        if not blocks or len(blocks) != math.prod(header.shape):
            raise ValueError("its basis is malformed")
        return cls(header.side, header.num_directions, packed[BASIS_HEADER.size :].view(header.shape))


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
