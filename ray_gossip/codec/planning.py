"""Chooses the plan of each round: its reference parameters, its bits and its fragment.

It touches no tensor, so the simulated swarm runs it too. docs/protocol.md gives the rules and their reasons.
"""

from __future__ import annotations

import hashlib
import math
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from ray_gossip.codec.quantization import MOMENT_PARTS
from ray_gossip.codec.round_result import RoundResult
from ray_gossip.config import GossipConfig
from ray_gossip.events.causes import Code, cause_codes
from ray_gossip.mixing.bit_budget import ENOUGH_BITS, BitBudget, choose_bits, min_bits
from ray_gossip.mixing.pace import Pace
from ray_gossip.mixing.rescaling import OptimizerUpdate, mean_decay_factors, mean_linear_shares
from ray_gossip.protocol.group_formation import Group
from ray_gossip.protocol.messages import NO_REFERENCE, ROUND_KINDS, RoundKind, RoundPlan

if TYPE_CHECKING:
    from torch import Tensor

COMMON = -1  # in place of an axis, the key of the reference that the whole swarm shares
_ALL_AXES = -2  # the key for rounds along all axes, whose reference is this peer's parameters after the previous round

_GOLDEN_RATIO = (5**0.5 - 1) / 2  # its multiples spread the fragments evenly, whatever their sizes
_MIN_BYTES = 4096  # sending less saves no time
_MIXING_EVERY = 31  # one in this many rounds along all axes averages the weights; a prime, so that the axes take turns


@dataclass
class Reference:
    """The parameters from which the members of a group send their differences."""

    id: int  # equal only for equal values
    values: Tensor | None = None  # float32, in the shape of the layout; None while all are 0
    num_missing: int = 0  # stripes that hold no mean yet
    next_stripe: int = 0  # the first of them


class RoundConditions(NamedTuple):
    """What the training process knows when a round begins."""

    within_s: float = 1.0  # how long an all-reduce may take with `gossip.compression=auto`, if no step waits for it
    pace: Pace = Pace()
    update: OptimizerUpdate | None = None  # set if the message is a single optimizer step, which can be rescaled
    has_second_moments: bool = False
    step_s: float = 0.0  # this peer's usual step, by which groupmates know whether they are slow
    is_sampled: bool = True  # the round will be reported in full, so it needs sketches
    is_every_step: bool = False  # `gossip.steps=auto` begins a round after every step, also if no step waits for it


class GroupHistory(NamedTuple):
    """What earlier rounds have left for a peer's next group."""

    num_axes: int  # see `RoundPlanner`
    reference: Reference | None
    own_budget: BitBudget
    group_budget: float | None  # bits for each parameter, as the group agreed in its previous round


def plan_round(
    gossip: GossipConfig,
    round: int,
    conditions: RoundConditions,
    history: GroupHistory,
    num_parameters: int,
    num_stripes: int,
) -> RoundPlan:
    """Returns what a peer sends in a round. It has no side effects."""
    pace, reference, num_axes = conditions.pace, history.reference, history.num_axes
    spans_grid = pace.is_rescaled and num_axes > 1
    kind: RoundKind
    # Rounds that span the grid average only updates, so now and then one must average the parameters themselves.
    if (is_exact := gossip.is_exact_round(round)) or (spans_grid and round % _MIXING_EVERY == 0):
        kind = "exact" if is_exact else "weights"
        return RoundPlan(kind, 32, NO_REFERENCE, 0, num_stripes, 32.0, is_sampled=conditions.is_sampled)
    if spans_grid:
        kind = "grid"
    elif num_axes:
        kind = "lasting"
    else:
        kind = "weights" if reference is None else "common"

    # The bits.
    num_exact = round // gossip.exact_every if gossip.exact_every else 0  # they must not take one fragment's turns
    turn = round - num_exact if gossip.fragments > 1 else round // max(1, num_axes)
    is_quantized, is_ready = gossip.is_quantized, reference is not None and not reference.num_missing
    is_auto = is_quantized and gossip.compression == "auto"
    fewest = min_bits(is_lasting=num_axes > 0, has_reference=num_axes > 0 or is_ready)
    budget = wanted = gossip.bits / gossip.fragments
    if is_auto:
        free = min(32.0, 8 * _MIN_BYTES / max(1, num_parameters))
        wanted = history.own_budget.bits(conditions.within_s, turn=turn, fewest=fewest)
        if num_stripes == 1:  # a larger model must be able to probe with one stripe
            wanted = max(wanted, free)
        # Use the budget that the group agreed on last round. A probe (wanted == 0) thus runs once, in the next round.
        budget = wanted if history.group_budget is None else min(history.group_budget, wanted or 32.0)
        if is_ready:  # more bits learn no faster; only building a reference needs all that the link can carry
            budget = min(budget, max(pace.bits or ENOUGH_BITS, free, fewest))
        if pace.bits:  # steps wait for these bits, however long they take
            wanted, budget = max(wanted, pace.bits), max(budget, pace.bits, fewest)
    if is_quantized:
        bits, share = choose_bits(budget, fewest=max(fewest, 2 if is_auto else gossip.bits) if is_ready else 32)
    else:
        bits, share = gossip.bits if is_ready else 32, 1 / gossip.fragments

    # The fragment. Taking the stripes in order needs a fixed fragment size, and groups that last for a whole cycle.
    # Otherwise a stripe could always fall on the same group or on a lost round, so the golden ratio picks the start.
    count = max(1, int(share * num_stripes + 1e-6))  # rounded down, to stay within the budget
    is_spread = is_auto or (is_quantized and (not num_axes or reference is None))
    first = int(turn * _GOLDEN_RATIO % 1 * num_stripes) if is_spread else turn * count % num_stripes
    if reference is not None and reference.num_missing:
        first, count = reference.next_stripe, min(count, reference.num_missing)

    is_swarm_mean = is_ready and count == num_stripes and (spans_grid or num_axes == 1)
    may_listen = kind == "lasting" and gossip.overlap and not gossip.exact_every and gossip.alpha == 1
    may_listen &= pace.bits > 0 or conditions.is_every_step  # a listener's own rounds would shorten a longer interval
    # If each step waits for the mean of the whole swarm, all peers take the same steps from the same parameters.
    update = conditions.update if is_swarm_mean and pace.bits and conditions.update else OptimizerUpdate()
    wants_moments = pace.bits > 0 if gossip.average_second_moments is None else gossip.average_second_moments
    moments = 0, 0
    if conditions.has_second_moments and wants_moments and is_quantized:
        moments_turn = round if spans_grid else round // max(1, num_axes)
        moments = _choose_second_moments(moments_turn, bits * count / num_stripes, num_parameters)
    return RoundPlan(
        kind=kind,
        bits=bits,
        reference_id=NO_REFERENCE if reference is None else reference.id,
        first_stripe=0 if count == num_stripes else first,
        num_stripes=count,
        bit_budget=wanted,
        step_s=conditions.step_s,
        allows_listeners=is_swarm_mean and may_listen,
        is_sampled=conditions.is_sampled,
        second_moments=moments,
        decay_factors=update.decay_factors,
        linear_shares=update.linear_shares,
    )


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

    def __init__(self, gossip: GossipConfig, *, num_stripes: int, num_parameters: int) -> None:
        self._gossip = gossip
        self._num_stripes = num_stripes
        self._num_parameters = num_parameters
        self._budgets = defaultdict[int, BitBudget](BitBudget)  # by axis, or one slow link would slow the whole grid
        self._group_budgets: dict[int, float] = {}  # by axis: what its group has agreed on for its next round
        self._axis = COMMON
        self.num_axes = self.round = 0
        self.references: dict[int, Reference] = {}
        self.plan = RoundPlan("weights", 32, NO_REFERENCE, 0, num_stripes, 32.0)
        self.reference: Reference | None = None

    @property
    def needs_common_reference(self) -> bool:
        return self._gossip.needs_common_reference(self.num_axes)

    @property
    def is_building_reference(self) -> bool:
        """Whether the round in flight sends weights, from which a lasting group builds a new reference."""
        return self.plan.kind == "lasting" and (self.reference is None or self.reference.num_missing > 0)

    def choose(self, round: int, conditions: RoundConditions) -> RoundPlan:
        """Returns the plan of a round, which is in flight from now on."""
        self.round = round
        if conditions.pace.is_rescaled and self.num_axes > 1:  # the references of the axes would grow stale
            self._axis = _ALL_AXES
            self.references = {_ALL_AXES: self.references.get(_ALL_AXES) or Reference(0)}
        else:
            self._axis = self._axis_of_round(round)
            self.references.pop(_ALL_AXES, None)
        axis, reference = self._axis, self.references.get(self._axis)
        history = GroupHistory(self.num_axes, reference, self._budgets[axis], self._group_budgets.get(axis))
        self.plan = plan_round(self._gossip, round, conditions, history, self._num_parameters, self._num_stripes)
        self.reference = None if self.plan.reference_id == NO_REFERENCE else reference
        return self.plan

    def end_round(self, result: RoundResult) -> Reference | None:
        """Records the result of the round in flight. Returns the reference to which its mean must be added, if any."""
        if result.num_axes is not None and self._gossip.has_moving_references:
            self.num_axes = result.num_axes
        axis, agreed, moved = self._axis_of_round(result.round), result.plan, None
        if self._axis == _ALL_AXES:
            if result.outcome == "averaged":
                moved = self.references[_ALL_AXES] = self.reference or Reference(0)
        elif agreed is not None:
            if not self._gossip.is_exact_round(result.round):
                self._record_budget(axis, agreed, result)
            # A member that has not heard yet that the groups change must not cost the others their common reference.
            if Code.NEW_REFERENCE in cause_codes(result.causes) and agreed.is_lasting == (axis != COMMON):
                self.references.pop(axis, None)
            elif result.outcome == "averaged" and agreed.is_lasting:
                self.references.pop(self._axis, None)  # of another axis, if the grid has changed
                if axis != COMMON:
                    moved = self.references[axis] = self._advance_reference(agreed)
            elif result.outcome == "averaged" and agreed.reference_id != NO_REFERENCE and self.needs_common_reference:
                moved = self.references[COMMON] = Reference(agreed.reference_id)
        self.references = {axis: each for axis, each in self.references.items() if axis < self.num_axes}
        self.reference = None
        return moved

    def _record_budget(self, axis: int, agreed: RoundPlan, result: RoundResult) -> None:
        self._group_budgets[axis] = agreed.bit_budget
        if result.outcome == "averaged":
            is_smallest = agreed.num_stripes == 1 and not (agreed.is_lasting and agreed.bits == 32)
            bits = agreed.bits * agreed.num_stripes / self._num_stripes
            self._budgets[axis].record(bits=bits, seconds=result.allreduce_s, is_smallest=is_smallest)

    def _advance_reference(self, agreed: RoundPlan) -> Reference:
        reference = self.reference or Reference(NO_REFERENCE, num_missing=self._num_stripes)
        reference.id = agreed.reference_id
        reference.num_missing = max(0, reference.num_missing - agreed.num_stripes)
        reference.next_stripe = (agreed.first_stripe + agreed.num_stripes) % self._num_stripes
        return reference

    def _axis_of_round(self, round: int) -> int:
        return round // self._gossip.fragments % self.num_axes if self.num_axes else COMMON


def agree_on_plan(group: Group, num_stripes: int) -> tuple[RoundPlan, bool]:
    """Returns the plan of a group's mean, and whether the messages of all its members fit together.

    The mean has the fewest bits and the smallest fragment of any member. Its reference id is that of the reference
    which the mean makes, if any.
    """
    plans = [group.plans[member] for member in sorted(group.plans)]
    kinds, bits, ids, firsts, counts, budgets, steps_s, allow, listen, _, moments, *_ = zip(*plans, strict=True)
    smallest = plans[counts.index(min(counts))]
    fits = len(plans) == len(group.members) and len({*kinds}) == len({*ids}) == 1 and not all(listen)
    fits &= kinds[0] == "lasting" or not any(listen)
    for first, count in {*zip(firsts, counts, strict=True)}:
        fits &= first < num_stripes >= count and first == (0 if count == num_stripes else smallest.first_stripe)
    kind, reference_id = max(kinds, key=ROUND_KINDS.index), NO_REFERENCE  # it is lasting if any is
    if kind == "lasting":
        reference_id = int.from_bytes(hashlib.blake2b(b"%d " % ids[0] + group.id, digest_size=7).digest(), "big")
    elif kind == "grid":  # each member has its own
        reference_id = 0
    update = _mean_update(plans)
    agreed = RoundPlan(
        kind=kind,
        bits=min(bits),
        reference_id=reference_id,
        first_stripe=smallest.first_stripe,
        num_stripes=smallest.num_stripes,
        bit_budget=min(budgets),
        step_s=max(steps_s),
        allows_listeners=all(allow),
        second_moments=moments[0] if len({*moments}) == 1 else (0, 0),
        decay_factors=update.decay_factors,
        linear_shares=update.linear_shares,
    )
    return agreed, fits


def _mean_update(plans: list[RoundPlan]) -> OptimizerUpdate:
    """Returns the combined update of the members, or an empty update unless all ask for the rescaled mean."""
    count = len(plans[0].linear_shares)
    if not count or {(len(each.decay_factors), len(each.linear_shares)) for each in plans} != {(4 * count, count)}:
        return OptimizerUpdate()
    if not (updates := [OptimizerUpdate(*each[-2:]) for each in plans if not each.is_listening]):
        return OptimizerUpdate()
    shares = mean_linear_shares(tuple([each.linear_shares for each in updates]))
    return OptimizerUpdate(mean_decay_factors(updates, len(plans) - len(updates)), shares)
