"""The interface of a message's *layout*, which says what values of the model its blocks stand for.

The blocks of any message form a table, uint8 [num_rows, num_stripes, block_bytes], which the network process
averages. If the members send different numbers of stripes, it takes the first ones of each.

Stripes of the parameters are the layout that always works. To add another, subclass `MessageLayout` and list it in
`layouts/__init__.py`. Rounds treat all others alike:

- They need a lasting group with a complete reference, no outer momentum, no masks, and no sharded member. A group
  leaves them for a while if their arithmetic takes too much of a step.
- They have four bits for each value (`LOW_RANK_BITS`). Their mean is rounded at random, and leaves no residual.
- They count as a whole round for the gain, and an outdated model takes the reference instead of waiting for them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from ray_gossip.config import GossipConfig
from ray_gossip.swarm.codec.reference import BasisSource, Reference
from ray_gossip.swarm.protocol.round_plan import MessageFormat, RoundKind, RoundPlan

if TYPE_CHECKING:  # the planner must load without torch
    from torch import Tensor

    from ray_gossip.swarm.codec.quantization import BlockLayout
    from ray_gossip.swarm.codec.rank_rows import RankRows


class FormatRequest(NamedTuple):
    """What a message may cost, and what the members of its group have in common."""

    kind: RoundKind
    budget: float  # bits for each parameter of the model. More makes the round late; 0 asks for the smallest
    fewest_bits: int  # for each value that is sent
    turn: int  # counts the rounds of the group, including exact ones
    reference: Reference | None


class SentMessage(NamedTuple):
    """What a member needs to move its parameters by an answer."""

    parameters: Sequence[Tensor]
    format: MessageFormat
    blocks: Tensor
    alpha: float
    # Changes a move in place, given its rows and stripes. Only stripes get it, for outer momentum.
    adjust: Callable[[Tensor, tuple[slice, slice]], None] | None = None


class MessageLayout(ABC):
    """The static methods choose and check a format. An instance does the arithmetic on one device.

    Parameters are float32 vectors on that device, which `RankRows` reads and changes. Blocks are in host memory.
    Only the creation of an instance may wait for the device.
    """

    def __init__(self, rows: RankRows) -> None:
        self._rows = rows

    @staticmethod
    @abstractmethod
    def is_allowed(gossip: GossipConfig, model: BlockLayout) -> bool:
        """Returns whether the config and the model allow this layout. Four bits need `gossip.is_quantized`."""

    @staticmethod
    @abstractmethod
    def is_wanted(gossip: GossipConfig, previous: RoundPlan | None) -> bool:
        """Returns whether a group should use it, given the plan on which it agreed in its previous round."""

    @staticmethod
    @abstractmethod
    def choose_format(gossip: GossipConfig, model: BlockLayout, request: FormatRequest) -> MessageFormat:
        """Returns the kind, the bits, the size, the share and the `side` of a message. The planner fills in the rest.

        Members must choose the same rows and `side`, but may choose different numbers of stripes.
        """

    @staticmethod
    @abstractmethod
    def is_valid(model: BlockLayout, format: MessageFormat) -> bool:
        """Returns whether `choose_format` could have chosen another peer's format."""

    @abstractmethod
    def encode(
        self, parameters: Sequence[Tensor], reference: Reference | None, format: MessageFormat, round: int, out: Tensor
    ) -> list[Tensor]:
        """Writes the blocks of the difference from the reference.

        Returns:
            Numbers that are finite only if all parameters are, including those that it has not sent.
        """

    @abstractmethod
    def apply(
        self, answer: Tensor, agreed: MessageFormat, reference: Reference | None, sent: SentMessage | None
    ) -> None:
        """Adds the blocks of an answer to the reference, and the answer minus `sent.blocks` to the parameters.

        Args:
            reference: None if the round does not move it.
            sent: None if the trainer has missed the round. Its blocks may have more stripes than the answer.
        """

    @staticmethod
    @abstractmethod
    def add_to_vector(
        model: BlockLayout, values: Tensor, basis: BasisSource, format: MessageFormat, answer: Tensor
    ) -> BasisSource:
        """Moves a reference to the same bits as `apply`. Here it is one vector in host memory, without padding.

        Returns:
            The reference's next basis, which is `basis` itself unless the layout uses one.
        """
