"""Chooses the plan of each round: its reference, its bit budget, and the layout of its message.

It touches no tensor, so `ray-gossip plan` runs it too. docs/protocol.md gives the rules and their reasons.
"""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from ray_gossip.config.gossip import RARE_INTERVAL, GossipConfig
from ray_gossip.events.causes import Code, cause_codes
from ray_gossip.mixing.bit_budget import (
    ENOUGH_BITS,
    MOMENT_PARTS,
    BitBudget,
    min_bits,
)
from ray_gossip.mixing.schedule import NO_AXIS, axis_of_round, count_meetings
from ray_gossip.swarm.codec.formats import allows_low_rank, choose_low_rank, choose_stripes, wants_low_rank
from ray_gossip.swarm.codec.reference import BasisSource, Reference
from ray_gossip.swarm.codec.round_result import MissedRound, RoundResult
from ray_gossip.swarm.protocol.round_plan import (
    NO_REFERENCE,
    PacePlan,
    RoundKind,
    RoundPlan,
)

if TYPE_CHECKING:
    from ray_gossip.swarm.codec.quantization import BlockLayout

_MIN_BYTES = 4096  # sending less saves no time
_NOBODY_THERE = {Code.NO_OTHERS, Code.SCHEDULED_ALONE, Code.CUT_OFF, Code.NO_GROUP, Code.UNREACHABLE, Code.IS_DONE}


class RoundConditions(NamedTuple):
    """What the training process knows when a round begins."""

    within_s: float = 1.0  # how long an all-reduce may take with `gossip.compression=auto`, if no step waits for it
    waiting_bits: int = 0  # see `PacePlan`
    has_second_moments: bool = False
    interval_s: float = 0.0  # between this peer's rounds, by which groupmates know whether they are slow
    is_sampled: bool = True  # the round will be reported in full, so it needs sketches
    needs_stripes: bool = False  # this peer cannot compute low rank


def _count_free_bits(model: BlockLayout) -> float:
    """Returns the bits for each parameter that a round may always send."""
    return min(32.0, 8 * _MIN_BYTES / max(1, model.num_parameters))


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
        references: by axis.
        round, plan, reference: of the round in flight.
    """

    def __init__(self, gossip: GossipConfig, model: BlockLayout) -> None:
        self._gossip = gossip
        self._model = model
        self._allows_low_rank = allows_low_rank(gossip, model) and gossip.outer == "none"
        self.num_parameters = model.num_parameters
        self._budgets = defaultdict[int, BitBudget](BitBudget)  # by axis, or one slow link would slow the whole grid
        self._group_paces: dict[int, PacePlan] = {}  # by axis: what its group has agreed on for its next round
        self._wants_low_rank = defaultdict[int, bool](lambda: gossip.fixed_rank > 0)  # the same
        self._lone_axes = set[int]()  # along which the latest round has found no live groupmate
        self._axis = NO_AXIS
        self.num_axes = self.round = 0
        self.references: dict[int, Reference] = {}
        self.plan = RoundPlan(model.whole_format(32, "weights"))
        self.reference: Reference | None = None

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

    def agreed_waiting_bits(self, round: int) -> int:
        """Returns the `PacePlan.waiting_bits` on which the group of a round has agreed in its previous one."""
        return self._group_paces.get(axis_of_round(self._gossip, round, self.num_axes), PacePlan()).waiting_bits

    def predict_allreduce_s(self, waiting_bits: int) -> float:
        """Returns how long the slowest group of this peer would need for a round for which steps wait.

        The slowest counts, because it makes this peer late for its other groups.
        """
        fewest = min_bits(is_lasting=self.num_axes > 0)
        bits = None if self._gossip.has_fixed_bits else max(waiting_bits, fewest, _count_free_bits(self._model))
        axes = [axis for axis in range(self.num_axes) if axis not in self._lone_axes] or [NO_AXIS]
        return max(self._budgets[axis].predict_s(bits) for axis in axes)

    def choose(self, round: int, conditions: RoundConditions) -> RoundPlan:
        """Returns the plan of a round, which is in flight from now on."""
        self.round = round
        self._axis = axis_of_round(self._gossip, round, self.num_axes)
        reference = self.references.get(self._axis)
        if self._gossip.is_exact_round(round):
            format = self._model.whole_format(32, "exact")._replace(is_sampled=conditions.is_sampled)
            self.plan = RoundPlan(format, pace=PacePlan(interval_s=conditions.interval_s))
        else:
            self.plan = self._plan_round(round, conditions, reference)
        self.reference = None if self.plan.reference_id == NO_REFERENCE else reference
        return self.plan

    def _plan_round(self, round: int, conditions: RoundConditions, reference: Reference | None) -> RoundPlan:
        gossip, model, axis = self._gossip, self._model, self._axis
        kind: RoundKind = "lasting" if self.num_axes else "weights"
        own_turn = count_meetings(gossip, round, self.num_axes)
        num_exact = round // gossip.exact_every if gossip.exact_every else 0  # they must not take a fragment's turns
        turn = round - num_exact if gossip.fragments > 1 else own_turn

        budget, fewest, wanted_bits = self._choose_budget(turn, conditions)

        may_use_low_rank = self._allows_low_rank and kind == "lasting" and not conditions.needs_stripes
        complete = self.complete_reference(axis)
        if may_use_low_rank and self._wants_low_rank[axis] and complete is not None:
            format = choose_low_rank(gossip, model, budget=budget, side=complete.basis.side)
        else:
            format = choose_stripes(
                gossip, model, kind=kind, budget=budget, fewest_bits=fewest, turn=turn, reference=reference
            )

        moments = 0, 0
        if conditions.has_second_moments and _sends_second_moments(gossip, format.share):
            moments = _choose_second_moments(own_turn, format.bits_per_parameter, model.num_parameters)
        return RoundPlan(
            format._replace(is_probe=not budget, is_sampled=conditions.is_sampled, second_moments=moments),
            NO_REFERENCE if reference is None else reference.id,
            pace=PacePlan(bit_budget=wanted_bits, allows_low_rank=may_use_low_rank, interval_s=conditions.interval_s),
        )

    def _choose_budget(self, turn: int, conditions: RoundConditions) -> tuple[float, int, float]:
        """Returns the bits to send for each parameter, the fewest bits of a value, and `PacePlan.bit_budget`."""
        gossip, axis, own = self._gossip, self._axis, self._budgets[self._axis]
        is_ready = not self.num_axes or self.complete_reference(axis) is not None  # no reference is being built
        fewest = min_bits(is_lasting=self.num_axes > 0)
        if gossip.has_fixed_bits:
            fixed = gossip.bits / gossip.fragments
            return fixed, max(fewest, gossip.bits) if is_ready else 32, fixed

        within_s = conditions.within_s
        if not is_ready and gossip.schedule == "local" and axis > 0:  # or these rare rounds would hardly mix for long
            within_s *= gossip.cross_every * (self.num_axes - 1)

        free = _count_free_bits(self._model)
        wanted = own.bits(within_s, turn=turn, fewest=fewest)
        if self._model.num_stripes == 1:  # a larger model must be able to probe with one stripe
            wanted = max(wanted, free)

        # Use the budget that the group agreed on last round. A probe (wanted == 0) thus runs once, in the next round.
        budget = self._group_paces[axis].bit_budget if axis in self._group_paces else wanted
        if not self._wants_low_rank[axis]:  # with finer sizes, one would always differ, and the others send twice
            budget = min(budget, wanted or own.bits(within_s, turn=None, fewest=fewest))

        waiting_bits = conditions.waiting_bits
        if is_ready:  # more bits learn no faster; only building a reference needs all that the link can carry
            budget = min(budget, max(waiting_bits or ENOUGH_BITS, free, fewest))
        if waiting_bits and is_ready:  # steps wait for these bits, however long they take, but not for a new reference
            wanted, budget = max(wanted, waiting_bits), max(budget, waiting_bits, fewest)
        return budget, fewest if is_ready else 32, wanted

    def end_round(self, result: RoundResult) -> Reference | None:
        """Records the result of the round in flight. Returns the reference to which its mean must be added, if any."""
        if result.num_axes is not None and self._gossip.is_quantized:
            self.num_axes = result.num_axes
        axis, agreed, moved = axis_of_round(self._gossip, result.round, self.num_axes), result.plan, None
        self._lone_axes.discard(axis)
        if agreed is None and cause_codes(result.causes) <= _NOBODY_THERE:
            self._lone_axes.add(axis)

        if agreed is not None:
            if not self._gossip.is_exact_round(result.round):
                self._record_budget(axis, agreed, result)
            if agreed.is_lasting and result.needs_new_reference:
                self.references.pop(axis, None)
                self._group_paces.pop(axis, None)  # that budget was for updates, and would build a reference slowly
            elif agreed.is_lasting and result.outcome == "averaged":
                self.references.pop(self._axis, None)  # of another axis, if the grid has changed
                if axis != NO_AXIS:
                    moved = self.references[axis] = self._advance_reference(agreed, result.round)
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
        self._group_paces[axis] = agreed.pace
        self._wants_low_rank[axis] = wants_low_rank(self._gossip, agreed)
        if result.outcome == "averaged" and not result.is_fetched:
            is_smallest = agreed.format.num_stripes == 1 and not (agreed.is_lasting and agreed.format.bits == 32)
            self._budgets[axis].record(
                bits=agreed.format.bits_per_parameter, seconds=result.allreduce_s, is_smallest=is_smallest
            )

    def _advance_reference(self, agreed: RoundPlan, round: int) -> Reference:
        reference = self.reference or Reference(NO_REFERENCE, num_missing=self._model.num_stripes)
        reference.record_answer(agreed, round)
        reference.num_missing = max(0, reference.num_missing - agreed.format.num_stripes)
        reference.next_stripe = (agreed.format.first_stripe + agreed.format.num_stripes) % self._model.num_stripes
        return reference
