"""The layouts that a message can have. Each implements `MessageLayout`."""

from __future__ import annotations

from torch import Tensor

from ray_gossip.mixing.bit_budget import LOW_RANK_BITS
from ray_gossip.swarm.codec.layouts.low_rank import LowRankLayout
from ray_gossip.swarm.codec.layouts.stripes import StripeLayout
from ray_gossip.swarm.codec.message_layout import MessageLayout
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.reference import BasisSource
from ray_gossip.swarm.protocol.round_plan import MessageFormat

# `MessageFormat.layout` is a position here. A group uses the last layout that it wants and that all members allow.
LAYOUTS: tuple[type[MessageLayout], ...] = (StripeLayout, LowRankLayout)


def can_hold(model: BlockLayout, format: MessageFormat) -> bool:
    """Returns whether another peer's format describes a message of this model."""
    is_valid = format.layout < len(LAYOUTS) and LAYOUTS[format.layout].is_valid(model, format)
    is_valid &= format.is_striped or format.bits == LOW_RANK_BITS
    return is_valid and model.message_bytes(format) <= model.max_message_bytes(format.bits)


def add_answer(
    model: BlockLayout, values: Tensor, basis: BasisSource, format: MessageFormat, answer: Tensor
) -> BasisSource:
    """Calls `MessageLayout.add_to_vector` with the blocks of an answer, uint8."""
    return LAYOUTS[format.layout].add_to_vector(
        model, values, basis, format, model.split_message(answer, format).blocks
    )
