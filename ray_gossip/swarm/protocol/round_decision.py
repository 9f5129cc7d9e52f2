"""Decides what a group does once it has formed: who catches up, whose model is outdated, and what the mean will be.

All members call `decide_round` with the same plans, so they agree without a further message.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from ray_gossip.events.causes import Cause, Causes, Code
from ray_gossip.mixing.worth import Worth, find_best, worth_of_mean
from ray_gossip.swarm.protocol.group_formation import Group, count_back_soon
from ray_gossip.swarm.protocol.round_plan import (
    MAX_SHORT_COUNT,
    NO_REFERENCE,
    ROUND_KINDS,
    GradientPlan,
    MessageFormat,
    PacePlan,
    RoundPlan,
)


class RoundDecision(NamedTuple):
    """What each member does in a round. A member of `group` sends, unless its own plan says that it listens."""

    group: Group  # the members that take part
    plan: RoundPlan  # of the mean. Its reference id is that of the reference which the mean makes, if any
    outdated: Sequence[str] = ()  # senders that have the weight 0, and move all the way to the mean
    catching_up: Sequence[str] = ()  # members that lack the reference of `group`, and are not in it
    obstacle: Causes | None = None  # why nobody averages, beyond the absence of those. None: the group averages


def decide_round(
    formed: Group, *, can_hold: Callable[[MessageFormat], bool], min_size: int = 1, absent: Causes = ()
) -> RoundDecision:
    """Returns the decision of a group. It has no side effects, and does not depend on the order of the members.

    Args:
        can_hold: returns whether a format describes a message of the swarm's model.
        min_size: of a group that must leave out members.
        absent: why scheduled members are not in the group.
    """
    has_one_reference = len({plan.reference_id for plan in formed.plans.values()}) == 1
    group = formed if has_one_reference or _awaits_holders(formed, absent) else _keep_holders(formed)
    catching_up = [member for member in formed.plans if member not in group.plans]
    outdated = _find_outdated(group.plans)
    agreed = _agree_on_plan(group, outdated)
    num_absent = sum([plan.is_absent for plan in group.plans.values()])

    obstacle: Causes | None = None
    if catching_up and len(group.members) < min_size:
        obstacle = ()
    elif num_absent and len(group.members) - num_absent < min_size:
        obstacle = (Cause(Code.NO_GROUP, str(min_size)),)
    elif _count_one_answer_behind(formed, group) >= 2:
        obstacle = ()  # after a split round. The next one waits for them, and a further answer would prolong that
    elif agreed.is_lasting and formed.num_back_soon >= 2:
        obstacle = absent  # they may have met too, and two means would fork the reference
    elif not (has_one_reference or catching_up) and agreed.is_lasting and count_back_soon(absent):
        obstacle = absent  # they may hold one of the references, so nobody must drop its own yet
    elif _awaits_holders(group, absent):
        obstacle = (Cause(Code.CATCHING_UP),)
    elif misfit := _find_misfit(group, agreed.format, can_hold):
        obstacle = (Cause(misfit),)
    return RoundDecision(group, agreed, outdated, catching_up, obstacle)


def _keep_holders(group: Group) -> Group:
    """Returns the members whose reference the group keeps, or the whole group if it should build a new one.

    The reference with the most models that are not outdated wins. A member that lacks only its latest answer counts
    for it, because the others could not take that answer back.
    """
    recoveries = [plan.recovery for plan in group.plans.values()]
    plans = [plan for plan in group.plans.values() if plan.is_lasting and plan.reference_id > NO_REFERENCE]
    is_new_group = 2 * sum(each.has_new_grid for each in recoveries) > len(recoveries)
    if not plans or is_new_group or any(each.asks_to_rebuild for each in recoveries):
        return group

    def supporters(candidate: RoundPlan) -> list[RoundPlan]:
        ids = candidate.reference_id, candidate.recovery.previous_id
        return [plan for plan in plans if plan.reference_id in ids]

    def rank(candidate: RoundPlan) -> tuple[int, ...]:
        current = [plan for plan in supporters(candidate) if not _is_outdated(plan, best_worth)]
        has_current_sender = any(not plan.is_listening for plan in current)
        support = has_current_sender, len(current), len(supporters(candidate))
        return *support, candidate.worth.trained_ms, candidate.worth.age, candidate.reference_id

    best_worth = find_best([plan.worth for plan in plans])
    best = max(plans, key=rank)
    is_building = any(plan.format.bits == 32 and not plan.is_listening for plan in supporters(best))
    if len(supporters(best)) < 2 or is_building:  # a new reference averages while it travels
        return group
    return group.keep_only([each for each, plan in group.plans.items() if plan.reference_id == best.reference_id])


def _count_one_answer_behind(formed: Group, holders: Group) -> int:
    if holders is formed:
        return 0
    previous_ids = {plan.recovery.previous_id for plan in holders.plans.values()} - {NO_REFERENCE}
    return sum(plan.reference_id in previous_ids for each, plan in formed.plans.items() if each not in holders.plans)


def _find_outdated(plans: Mapping[str, RoundPlan]) -> list[str]:
    best = find_best([plan.worth for plan in plans.values()])
    outdated = [member for member, plan in plans.items() if plan.gradients.is_behind or _is_outdated(plan, best)]
    return outdated if len(outdated) < len(plans) else []


def _is_outdated(plan: RoundPlan, best: Worth) -> bool:
    return not plan.is_listening and plan.worth.is_outdated_by(best)  # a listener does not tell its worth


def _agree_on_plan(group: Group, outdated: Sequence[str]) -> RoundPlan:
    plans = [group.plans[member] for member in sorted(group.plans)]
    senders = [plan for plan in plans if not plan.is_listening] or plans
    counted = [plan for member, plan in group.plans.items() if not plan.is_listening and member not in outdated]
    format = _agree_on_format([plan.format for plan in senders], [plan.format for plan in plans])

    reference_id = NO_REFERENCE
    if format.keeps_residual:
        digest = hashlib.blake2b(b"%d " % plans[0].reference_id + group.id, digest_size=7).digest()
        reference_id = int.from_bytes(digest, "big")

    paces = [plan.pace for plan in senders]
    pace = PacePlan(
        bit_budget=min([each.bit_budget for each in paces]),
        allows_low_rank=all(plan.pace.allows_low_rank for plan in plans),
        interval_s=min([each.interval_s for each in paces]),
        waiting_bits=min([each.waiting_bits for each in paces]),
        step=max([each.step for each in paces]),
        interval_steps=max([each.interval_steps for each in paces]),
        step_s=max([each.step_s for each in paces]),
    )
    trained_ms = min(sum([plan.gradients.trained_ms for plan in counted]), MAX_SHORT_COUNT)
    return RoundPlan(
        format,
        reference_id,
        role="sender" if counted else "listener",
        worth=worth_of_mean([plan.worth for plan in counted or plans]),
        pace=pace,
        gradients=GradientPlan(trained_ms=trained_ms),
    )


def _agree_on_format(sent: Sequence[MessageFormat], of_all: Sequence[MessageFormat]) -> MessageFormat:
    """Returns the fewest stripes of any sender, in the fewest bits. Those of a listener limit only stripes."""
    smallest = min(sent, key=lambda each: each.num_stripes)
    if of_all.count(smallest) == len(of_all):
        return smallest

    has_same_moments = all(each.second_moments == smallest.second_moments for each in sent)
    return smallest._replace(
        kind=max({each.kind for each in of_all}, key=ROUND_KINDS.index),  # it is lasting if any is
        bits=min([each.bits for each in (sent if smallest.is_low_rank else of_all)]),
        is_probe=any(each.is_probe for each in sent),
        second_moments=smallest.second_moments if has_same_moments else (0, 0),
    )


def _find_misfit(group: Group, agreed: MessageFormat, can_hold: Callable[[MessageFormat], bool]) -> Code | None:
    """Returns why the members' messages cannot give a mean in the agreed format, if they cannot."""
    plans = group.plans.values()
    has_one_origin = len({(plan.format.kind, plan.reference_id) for plan in plans}) == 1
    has_listener = any(plan.role == "listener" for plan in plans)
    if not has_one_origin or len(plans) != len(group.members) or (has_listener and agreed.kind != "lasting"):
        return Code.NEW_REFERENCE

    sent = {plan.format for plan in plans if not plan.is_listening}
    if len({(each.is_low_rank, each.side) for each in sent}) > 1:
        return Code.OTHER_LAYOUT
    has_agreed_stripes = all(each.first_stripe == agreed.first_stripe or each.share == 1 for each in sent)
    return None if has_agreed_stripes and all(map(can_hold, sent)) else Code.NEW_REFERENCE


def _awaits_holders(group: Group, absent: Causes) -> bool:
    """Returns whether the absent members may have met without these, which all return; see `CatchUp.describe`."""
    return bool(absent) and all(plan.recovery.is_returning for plan in group.plans.values())
