"""The interface of a message's *layout*, which says what values of the model its blocks stand for.

The blocks of any message form a table, uint8 [num_rows, num_stripes, block_bytes]. The network process averages that
table without knowing its layout. If the members send different numbers of stripes, it takes the first ones of each.

Stripes of the parameters are the layout that always works. Any other is used only by a lasting group with a complete
reference, whose members are not sharded. To add one, subclass `MessageLayout` and list it in `layouts/__init__.py`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from ray_gossip.config import GossipConfig
from ray_gossip.swarm.codec.basis import BasisSource
from ray_gossip.swarm.codec.reference import Reference
from ray_gossip.swarm.protocol.round_plan import MessageFormat, RoundKind, RoundPlan

if TYPE_CHECKING:  # the planner must load without torch
    from torch import Tensor

    from ray_gossip.swarm.codec.quantization import BlockLayout
    from ray_gossip.swarm.codec.rank_rows import RankRows


class FormatRequest(NamedTuple):
    """What a message may cost, and what the members of its group have in common."""

    kind: RoundKind
    budget: float  # bits for each parameter of the model. 0 asks for the smallest message
    fewest_bits: int  # for each value that is sent
    turn: int  # counts the rounds of the group
    reference: Reference | None


class SentMessage(NamedTuple):
    """What a member needs to move its parameters by an answer."""

    parameters: Sequence[Tensor]
    format: MessageFormat
    blocks: Tensor
    alpha: float
    # Changes a move in place, given its rows and stripes. Outer momentum needs that, and so allows only stripes.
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
        """Returns whether the config and the model allow this layout."""

    @staticmethod
    @abstractmethod
    def is_wanted(gossip: GossipConfig, previous: RoundPlan | None) -> bool:
        """Returns whether a group should use it, given the plan on which it agreed in its previous round."""

    @staticmethod
    @abstractmethod
    def choose_format(gossip: GossipConfig, model: BlockLayout, request: FormatRequest) -> MessageFormat:
        """Returns the size of a message. The planner fills in `layout` and the fields after `side`."""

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
            sent: None if the trainer has missed the round.
        """

    @staticmethod
    @abstractmethod
    def add_to_vector(
        model: BlockLayout, values: Tensor, basis: BasisSource, format: MessageFormat, answer: Tensor
    ) -> BasisSource:
        """Moves a reference that is one vector in host memory, to the same bits as `apply`. Returns its next basis."""
