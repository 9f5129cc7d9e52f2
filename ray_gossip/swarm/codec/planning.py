"""Chooses the plan of each round: its reference parameters, its bits, and its fragment or rank.

It touches no tensor, so the simulated swarm runs it too. docs/protocol.md gives the rules and their reasons.
"""

from __future__ import annotations

import math
from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from ray_gossip.config import GossipConfig
from ray_gossip.config.gossip import RARE_INTERVAL
from ray_gossip.events.causes import Code, cause_codes
from ray_gossip.mixing.bit_budget import (
    ENOUGH_BITS,
    LOW_RANK_BITS,
    MAX_LOW_RANK_BUDGET,
    MOMENT_PARTS,
    BitBudget,
    choose_bits,
    min_bits,
)
from ray_gossip.mixing.pace import Pace
from ray_gossip.mixing.worth import Worth
from ray_gossip.swarm.codec.basis import BasisSource
from ray_gossip.swarm.codec.round_result import MissedRound, RoundResult
from ray_gossip.swarm.protocol.round_decision import CHEAP_BUDGET
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE, MessageFormat, PacePlan, RoundKind, RoundPlan

if TYPE_CHECKING:
    from torch import Tensor

    from ray_gossip.swarm.codec.quantization import BlockLayout
    from ray_gossip.swarm.codec.tiles import TileLayout

COMMON = -1  # in place of an axis, the key of the reference that the whole swarm shares

GOLDEN_RATIO = (5**0.5 - 1) / 2  # its multiples spread the fragments evenly, whatever their sizes
_SLOW_LINK_FACTOR = 4  # equal links differ by less, even on busy cores
_MIN_BYTES = 4096  # sending less saves no time
_NOBODY_THERE = {Code.NO_OTHERS, Code.SCHEDULED_ALONE, Code.CUT_OFF, Code.NO_GROUP, Code.UNREACHABLE, Code.IS_DONE}


@dataclass
class Reference:
    """The parameters from which the members of a group send their differences."""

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


class RoundConditions(NamedTuple):
    """What the training process knows when a round begins."""

    within_s: float = 1.0  # how long an all-reduce may take with `gossip.compression=auto`, if no step waits for it
    pace: Pace = Pace()
    has_second_moments: bool = False
    interval_s: float = 0.0  # between this peer's rounds, by which groupmates know whether they are slow
    is_sampled: bool = True  # the round will be reported in full, so it needs sketches
    allows_low_rank: bool = True  # this peer can compute such rounds, and soon enough


class GroupHistory(NamedTuple):
    """What earlier rounds have left for a peer's next group."""

    num_axes: int  # see `RoundPlanner`
    reference: Reference | None
    own_budget: BitBudget
    group_budget: float | None  # bits for each parameter, as the group agreed in its previous round
    uses_low_rank: bool = False  # follows from that round too


def plan_round(
    gossip: GossipConfig,
    round: int,
    conditions: RoundConditions,
    history: GroupHistory,
    layout: BlockLayout,
) -> RoundPlan:
    """Returns what a peer sends in a round. It has no side effects."""
    interval_s, is_sampled = conditions.interval_s, conditions.is_sampled
    num_parameters, num_stripes, tiles = layout.num_parameters, layout.num_stripes, layout.tiles
    if gossip.is_exact_round(round):
        format = layout.whole_format(32, "exact")._replace(is_sampled=is_sampled)
        return RoundPlan(format, pace=PacePlan(interval_s=interval_s))
    reference, own_turn = history.reference, round // max(1, history.num_axes)
    kind: RoundKind = "lasting" if history.num_axes else "weights" if reference is None else "common"

    num_exact = round // gossip.exact_every if gossip.exact_every else 0  # they must not take one fragment's turns
    turn = round - num_exact if gossip.fragments > 1 else own_turn
    budget, fewest, wanted_bits = _choose_budget(gossip, turn, conditions, history, num_parameters, num_stripes)
    allows_low_rank = kind == "lasting" and conditions.allows_low_rank and _suits_low_rank(gossip, tiles)

    is_low_rank, side = False, 0
    if allows_low_rank and history.uses_low_rank and reference is not None and not reference.num_missing:
        is_low_rank, side = True, reference.basis.side
        bits, first, count = LOW_RANK_BITS, 0, _choose_rank(gossip, budget, tiles)
        share = min(1.0, count * tiles.share_per_rank)
    else:
        bits, share = choose_bits(budget, fewest=fewest) if gossip.is_quantized else (fewest, 1 / gossip.fragments)
        first, count = _choose_fragment(gossip, turn, history, share, num_stripes)
        share = count / num_stripes

    moments = 0, 0
    if conditions.has_second_moments and _sends_second_moments(gossip, share):
        moments = _choose_second_moments(own_turn, bits * share, num_parameters)
    format = MessageFormat(
        kind=kind,
        bits=bits,
        num_rows=tiles.num_rows(side) if is_low_rank else layout.num_rows,
        num_stripes=count,
        first_stripe=first,
        share=share,
        is_low_rank=is_low_rank,
        side=side,
        is_probe=not budget,
        is_sampled=is_sampled,
        second_moments=moments,
    )
    reference_id = NO_REFERENCE if reference is None else reference.id
    return RoundPlan(format, reference_id, pace=PacePlan(wanted_bits, allows_low_rank, interval_s))


def axis_of_round(gossip: GossipConfig, round: int, num_axes: int) -> int:
    return round // gossip.fragments % num_axes if num_axes else COMMON


def _choose_budget(
    gossip: GossipConfig,
    turn: int,
    conditions: RoundConditions,
    history: GroupHistory,
    num_parameters: int,
    num_stripes: int,
) -> tuple[float, int, float]:
    """Returns the bits to send for each parameter, the fewest bits of a value, and `PacePlan.bit_budget`."""
    is_ready = history.reference is not None and not history.reference.num_missing
    fewest = min_bits(is_lasting=history.num_axes > 0, has_reference=history.num_axes > 0 or is_ready)
    fixed = gossip.bits / gossip.fragments
    if not gossip.is_quantized:
        return fixed, gossip.bits if is_ready else 32, fixed
    if gossip.has_fixed_bits:
        return fixed, max(fewest, gossip.bits) if is_ready else 32, fixed

    free = min(32.0, 8 * _MIN_BYTES / max(1, num_parameters))
    wanted = history.own_budget.bits(conditions.within_s, turn=turn, fewest=fewest)
    if num_stripes == 1:  # a larger model must be able to probe with one stripe
        wanted = max(wanted, free)

    # Use the budget that the group agreed on last round. A probe (wanted == 0) thus runs once, in the next round.
    budget = wanted if history.group_budget is None else history.group_budget
    if not history.uses_low_rank:  # ranks are so fine that one would always differ, and the others would send twice
        budget = min(budget, wanted or history.own_budget.bits(conditions.within_s, turn=None, fewest=fewest))
    waiting_bits = conditions.pace.bits
    if is_ready:  # more bits learn no faster; only building a reference needs all that the link can carry
        budget = min(budget, max(waiting_bits or ENOUGH_BITS, free, fewest))
    if waiting_bits and is_ready:  # steps wait for these bits, however long they take, but not for a new reference
        wanted, budget = max(wanted, waiting_bits), max(budget, waiting_bits, fewest)
    return budget, fewest if is_ready else 32, wanted


def _suits_low_rank(gossip: GossipConfig, tiles: TileLayout) -> bool:
    if not tiles.max_rank or not gossip.may_use_low_rank:
        return False
    return tiles.has_mostly_matrices or gossip.fixed_rank > 0


def _choose_rank(gossip: GossipConfig, budget: float, tiles: TileLayout) -> int:
    fitting = round(min(budget, MAX_LOW_RANK_BUDGET) / LOW_RANK_BITS / tiles.share_per_rank)
    return min(tiles.max_rank, gossip.fixed_rank or max(1, fitting))


def _choose_fragment(
    gossip: GossipConfig, turn: int, history: GroupHistory, share: float, num_stripes: int
) -> tuple[int, int]:
    """Returns the first stripe, and the number of stripes.

    Taking the stripes in order needs a fixed fragment size, and groups that last for a whole cycle. Otherwise a stripe
    could always fall on the same group or on a lost round, so the golden ratio picks the start.
    """
    reference = history.reference
    count = max(1, int(share * num_stripes + 1e-6))  # rounded down, to stay within the budget
    if reference is not None and reference.num_missing:
        first, count = reference.next_stripe, min(count, reference.num_missing)
    elif gossip.is_quantized and (not gossip.has_fixed_bits or not history.num_axes or reference is None):
        first = int(turn * GOLDEN_RATIO % 1 * num_stripes)
    else:
        first = turn * count % num_stripes
    return 0 if count == num_stripes else first, count


def _sends_second_moments(gossip: GossipConfig, share: float) -> bool:
    """Returns whether a round that sends this share of the parameters also sends second moments."""
    if gossip.average_second_moments is not None:
        return gossip.is_quantized and gossip.average_second_moments
    # Otherwise each moment's turn would come so rarely that the bytes are better spent on the parameters.
    return gossip.is_quantized and gossip.has_frequent_rounds and share > 1 / RARE_INTERVAL


def _choose_second_moments(turn: int, bits: float, num_parameters: int) -> tuple[int, int]:
    """Returns the range of second moments to send, about a fifth of the round's bytes. Similar `bits` give the same."""
    num_parts = MOMENT_PARTS * 2 ** round(math.log2(ENOUGH_BITS / min(ENOUGH_BITS, bits)))
    part = turn % num_parts
    return num_parameters * part // num_parts, num_parameters * (part + 1) // num_parts


class RoundPlanner:
    """Keeps what one peer's groups have agreed on, and chooses the plans that follow from it.

    Attributes:
        num_axes: the number of lasting groups in which this peer meets in turn. 0: its groups keep changing.
        references: by the axis of the grid, or COMMON.
        round, plan, reference: of the round in flight.
    """

    def __init__(self, gossip: GossipConfig, layout: BlockLayout) -> None:
        self._gossip = gossip
        self._layout = layout
        self.num_parameters = layout.num_parameters
        self._budgets = defaultdict[int, BitBudget](BitBudget)  # by axis, or one slow link would slow the whole grid
        self._group_budgets: dict[int, float] = {}  # by axis: what its group has agreed on for its next round
        self._uses_low_rank: dict[int, bool] = {}  # the same
        self._lone_axes = set[int]()  # along which the latest round has found no live groupmate
        self._axis = COMMON
        self.num_axes = self.round = 0
        self.references: dict[int, Reference] = {}
        self.plan = RoundPlan(layout.whole_format(32, "weights"))
        self.reference: Reference | None = None

    @property
    def needs_common_reference(self) -> bool:
        return self._gossip.needs_common_reference(self.num_axes)

    @property
    def is_building_reference(self) -> bool:
        """Whether the round in flight sends weights, from which a lasting group builds a new reference."""
        return self.plan.is_lasting and (self.reference is None or self.reference.num_missing > 0)

    @property
    def reference_ids(self) -> tuple[int, ...]:
        """By axis, the id of the reference if that is complete, or else NO_REFERENCE."""
        references = map(self.references.get, range(self.num_axes))
        return tuple([NO_REFERENCE if each is None or each.num_missing else each.id for each in references])

    def complete_reference(self, axis: int) -> Reference | None:
        reference = self.references.get(axis)
        return None if reference is None or reference.num_missing else reference

    def was_alone(self, axis: int) -> bool:
        return axis in self._lone_axes

    def can_rebuild_cheaply(self, axis: int) -> bool:
        return self._group_budgets.get(axis, 0.0) >= CHEAP_BUDGET

    def is_link_too_slow_to_wait(self, round: int, *, bits: int, step_s: float) -> bool:
        """Returns whether the group of a round is, or may be, far slower than those on which the vote rests."""
        axis = axis_of_round(self._gossip, round, self.num_axes)
        if self.num_axes <= 1 or self.was_alone(axis) or self._gossip.is_exact_round(round):
            return False
        if (own_s := self._budgets[axis].seconds_per_bit) is None:
            return True

        fastest_s = min(each.seconds_per_bit or math.inf for each in self._budgets.values())
        return own_s > _SLOW_LINK_FACTOR * fastest_s and bits * own_s > step_s

    def choose(self, round: int, conditions: RoundConditions) -> RoundPlan:
        """Returns the plan of a round, which is in flight from now on."""
        self.round = round
        self._axis = axis_of_round(self._gossip, round, self.num_axes)
        axis, reference = self._axis, self.references.get(self._axis)
        uses_low_rank = self._uses_low_rank.get(axis, self._gossip.fixed_rank > 0)
        history = GroupHistory(
            self.num_axes, reference, self._budgets[axis], self._group_budgets.get(axis), uses_low_rank
        )
        self.plan = plan_round(self._gossip, round, conditions, history, self._layout)
        self.reference = None if self.plan.reference_id == NO_REFERENCE else reference
        return self.plan

    def end_round(self, result: RoundResult) -> Reference | None:
        """Records the result of the round in flight. Returns the reference to which its mean must be added, if any."""
        if result.num_axes is not None and self._gossip.has_moving_references:
            self.num_axes = result.num_axes
        axis, agreed, moved = axis_of_round(self._gossip, result.round, self.num_axes), result.plan, None
        self._lone_axes.discard(axis)
        if agreed is None and cause_codes(result.causes) <= _NOBODY_THERE:
            self._lone_axes.add(axis)

        if agreed is not None:
            if not self._gossip.is_exact_round(result.round):
                self._record_budget(axis, agreed, result)
            # A member that has not heard yet that the groups change must not cost the others their common reference.
            if result.needs_new_reference and agreed.is_lasting == (axis != COMMON):
                self.references.pop(axis, None)
            elif result.outcome == "averaged" and agreed.is_lasting:
                self.references.pop(self._axis, None)  # of another axis, if the grid has changed
                if axis != COMMON:
                    moved = self.references[axis] = self._advance_reference(agreed, result.round)
            elif result.outcome == "averaged" and agreed.reference_id != NO_REFERENCE and self.needs_common_reference:
                moved = self.references[COMMON] = Reference(agreed.reference_id)
        self.references = {axis: each for axis, each in self.references.items() if axis < self.num_axes}
        self.reference = None
        return moved

    def end_missed_round(self, missed: MissedRound) -> Reference | None:
        """Records a round that the trainer has missed. Returns the reference to which to add its mean, if any."""
        reference, result = self.references.get(missed.axis), missed.result
        if missed.reference_id == NO_REFERENCE and result.outcome == "averaged" and result.plan is not None:
            self.references[missed.axis] = reference = Reference(NO_REFERENCE, basis=missed.basis or BasisSource())
            reference.record_answer(result.plan, result.round)
            return reference

        if reference is None or reference.id != missed.reference_id or result.plan is None:
            return None
        if result.needs_new_reference:
            del self.references[missed.axis]
        if result.outcome != "averaged":
            return None
        self._record_budget(missed.axis, result.plan, result)
        reference.record_answer(result.plan, result.round)
        return reference

    def _record_budget(self, axis: int, agreed: RoundPlan, result: RoundResult) -> None:
        self._group_budgets[axis] = agreed.pace.bit_budget
        # Messages of both layouts cannot be averaged, so only what all members know decides. A probe keeps the layout.
        is_slow = agreed.pace.bit_budget < MAX_LOW_RANK_BUDGET if agreed.pace.bit_budget else agreed.format.is_low_rank
        self._uses_low_rank[axis] = agreed.pace.allows_low_rank and (is_slow or self._gossip.fixed_rank > 0)
        if result.outcome == "averaged" and not result.is_fetched:
            is_smallest = agreed.format.num_stripes == 1 and not (agreed.is_lasting and agreed.format.bits == 32)
            self._budgets[axis].record(
                bits=agreed.format.bits_per_parameter, seconds=result.allreduce_s, is_smallest=is_smallest
            )

    def _advance_reference(self, agreed: RoundPlan, round: int) -> Reference:
        reference = self.reference or Reference(NO_REFERENCE, num_missing=self._layout.num_stripes)
        reference.record_answer(agreed, round)
        reference.num_missing = max(0, reference.num_missing - agreed.format.num_stripes)
        reference.next_stripe = (agreed.format.first_stripe + agreed.format.num_stripes) % self._layout.num_stripes
        return reference
