"""Chooses and checks the format of a message. It touches no tensor.

The blocks of any message form a table, uint8 [num_rows, num_stripes, block_bytes], which the network process
averages. If the members send different numbers of stripes, it takes the first ones of each. The message's *layout*
says what these blocks stand for:

- Stripes of the parameters always work (`layouts/stripes.py`).
- Low rank (`layouts/low_rank.py`) needs a lasting group with a complete reference, no outer momentum, no masks, and no
  sharded member. Its mean is rounded at random, and leaves no residual.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ray_gossip.config.gossip import GossipConfig
from ray_gossip.mixing.bit_budget import LOW_RANK_BITS, choose_bits
from ray_gossip.swarm.codec.reference import Reference
from ray_gossip.swarm.protocol.round_plan import MessageFormat, RoundKind, RoundPlan

if TYPE_CHECKING:  # the planner must load without torch
    from ray_gossip.swarm.codec.quantization import BlockLayout

GOLDEN_RATIO = (5**0.5 - 1) / 2  # its multiples spread the fragments evenly, whatever their sizes
_MAX_LOW_RANK_BUDGET = 1.25  # bits for each parameter. Above it, a fragment holds most of the model for less work


def allows_low_rank(gossip: GossipConfig, model: BlockLayout) -> bool:
    has_matrices = model.tiles.has_mostly_matrices or gossip.fixed_rank > 0
    return gossip.may_use_low_rank and model.tiles.max_rank > 0 and has_matrices


def wants_low_rank(gossip: GossipConfig, previous: RoundPlan) -> bool:
    """Returns whether a group should use low rank, given the plan on which it has agreed in its previous round.

    Messages of different layouts cannot be averaged, so only what all members know decides.
    """
    if not previous.pace.allows_low_rank:
        return False
    if gossip.fixed_rank:
        return True
    if not previous.pace.bit_budget:  # a probe keeps the layout
        return previous.format.is_low_rank
    return previous.pace.bit_budget < _MAX_LOW_RANK_BUDGET


def choose_low_rank(gossip: GossipConfig, model: BlockLayout, *, budget: float, side: int) -> MessageFormat:
    """Returns the format with the highest rank that fits into `budget` bits for each parameter."""
    tiles = model.tiles
    fitting = round(min(budget, _MAX_LOW_RANK_BUDGET) / LOW_RANK_BITS / tiles.share_per_rank)
    rank = min(tiles.max_rank, gossip.fixed_rank or max(1, fitting))
    share = min(1.0, rank * tiles.share_per_rank)
    return MessageFormat("lasting", LOW_RANK_BITS, tiles.num_rows(side), rank, share=share, is_low_rank=True, side=side)


def choose_stripes(
    gossip: GossipConfig,
    model: BlockLayout,
    *,
    kind: RoundKind,
    budget: float,
    fewest_bits: int,
    turn: int,
    reference: Reference | None,
) -> MessageFormat:
    """Returns the format of the whole model or of a fragment.

    Args:
        budget: bits for each parameter of the model. 0 asks for the smallest message.
        fewest_bits: for each value that is sent.
        turn: counts the rounds of the group.
    """
    bits, share = 32, 1 / gossip.fragments
    if gossip.is_quantized:
        bits, share = choose_bits(budget, fewest=fewest_bits)
    num_stripes = model.num_stripes
    count = max(1, int(share * num_stripes + 1e-6))  # rounded down, to stay within the budget

    # Taking the stripes in order needs a fixed fragment size, and groups that last for a whole cycle. Otherwise a
    # stripe could always fall on the same group or on a lost round, so the golden ratio picks the start.
    if reference is not None and reference.num_missing:
        first, count = reference.next_stripe, min(count, reference.num_missing)
    elif gossip.is_quantized and (not gossip.has_fixed_bits or reference is None):
        first = int(turn * GOLDEN_RATIO % 1 * num_stripes)
    else:
        first = turn * count % num_stripes
    return MessageFormat(kind, bits, model.num_rows, count, first if count < num_stripes else 0, count / num_stripes)


def can_hold(model: BlockLayout, format: MessageFormat) -> bool:
    """Returns whether another peer's format describes a message of this model."""
    if model.message_bytes(format) > model.max_message_bytes(format.bits):
        return False

    if format.is_low_rank:
        has_rows = format.num_rows == model.tiles.num_rows(format.side)
        has_rank = not format.first_stripe and format.num_stripes <= model.tiles.max_rank
        return has_rows and has_rank and format.bits == LOW_RANK_BITS
    if format.share == 1:
        return (format.num_rows, format.num_stripes, format.first_stripe) == (model.num_rows, model.num_stripes, 0)
    return format.num_rows == model.num_rows and format.first_stripe < model.num_stripes > format.num_stripes
