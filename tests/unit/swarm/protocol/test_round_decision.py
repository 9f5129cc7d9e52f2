"""What a group decides from the plans of its members."""

import itertools

import pytest

from ray_gossip.events.causes import Cause, Code
from ray_gossip.mixing.worth import Worth
from ray_gossip.swarm.protocol.group_formation import Group
from ray_gossip.swarm.protocol.messages import GROUP_ID_BYTES
from ray_gossip.swarm.protocol.round_decision import decide_round
from ray_gossip.swarm.protocol.round_plan import NO_REFERENCE
from tests.unit.members import LASTING_PLAN, change_plan


def plan(reference_id, *, age=0, max_lag=64, **fields):
    usual = {"reference_id": reference_id, "bits": 2, "bit_budget": 0.25, "worth": Worth(age=age, max_lag=max_lag)}
    return change_plan(LASTING_PLAN, **usual | fields)


def decide(plans, *, can_hold=lambda format: True, **options):
    """Names the members A, B and so on. Checks that their order does not matter."""
    groups = map(dict, itertools.permutations(zip("ABCDE", plans, strict=False)))
    first, *others = (
        decide_round(Group(bytes(GROUP_ID_BYTES), tuple(each), each), can_hold=can_hold, **options) for each in groups
    )
    for each in others:
        assert (each.plan, each.obstacle) == (first.plan, first.obstacle)
        assert ({*each.outdated}, {*each.catching_up}) == ({*first.outdated}, {*first.catching_up})
    return first


@pytest.mark.parametrize(
    ("plans", "holders"),
    [
        pytest.param([plan(1)] * 3, "ABC", id="healthy"),
        pytest.param([plan(1), plan(1), plan(NO_REFERENCE, bits=32)], "AB", id="a new peer"),
        pytest.param([plan(1)] * 2 + [plan(NO_REFERENCE, bits=32)] * 3, "AB", id="most are new"),
        pytest.param([plan(1)] * 3 + [plan(2, age=10)] * 2, "ABC", id="the larger side"),
        pytest.param([plan(1, age=10)] * 2 + [plan(2)] * 2, "AB", id="the further of equal sides"),
        pytest.param([plan(1)] * 2 + [plan(2)] * 2, "CD", id="a tie"),
        pytest.param([plan(1, age=100)] * 2 + [plan(2)] * 3, "AB", id="most are outdated"),
        pytest.param([plan(1, age=100)] * 2 + [plan(2)] + [plan(2, role="listener")] * 2, "AB", id="those listen"),
        pytest.param([plan(1, previous_id=2), plan(2), plan(2)], "A", id="only one has the latest answer"),
        pytest.param([plan(1), plan(2), plan(3)], "ABC", id="all differ"),
        pytest.param([plan(1), plan(1), plan(2, asks_to_rebuild=True)], "ABC", id="one cannot catch up"),
        pytest.param([plan(1, bits=32)] * 2 + [plan(2)], "ABC", id="still building"),
        pytest.param([plan(1, bit_budget=32)] * 2 + [plan(2)], "AB", id="fast link"),
        pytest.param([plan(each, kind="weights") for each in (1, 1, 2)], "ABC", id="groups that change"),
    ],
)
def test_members_without_the_best_reference_catch_up(plans, holders):
    decision = decide(plans)
    assert {*decision.group.members} == {*decision.group.plans} == {*holders}
    assert sorted([*holders, *decision.catching_up]) == [*"ABCDE"[: len(plans)]]


def test_each_member_is_outdated_by_its_own_limit():
    decision = decide([plan(1, age=164, max_lag=0), plan(1, age=100), plan(1, age=100, max_lag=63)])
    assert (decision.outdated, decision.plan.worth.age, decision.obstacle) == (["C"], 164, None)


@pytest.mark.parametrize(("are_behind", "outdated", "trained_ms"), [((False, True), ["B"], 5), ((True, True), [], 10)])
def test_gradients_of_a_replaced_model_count_only_if_there_are_no_others(are_behind, outdated, trained_ms):
    decision = decide([plan(1, kind="gradients", trained_ms=5, is_behind=each) for each in are_behind])
    assert (decision.outdated, decision.plan.gradients.trained_ms) == (outdated, trained_ms)


def test_group_agrees_on_what_all_can_afford():
    first = plan(1, bits=8, num_stripes=2, share=0.5, step=5, interval_steps=4, step_s=0.1, interval_s=0.4)
    second = plan(1, bits=16, num_stripes=4, step=7, interval_steps=2, step_s=0.3, interval_s=0.3)
    agreed = decide([first, second, plan(1, bits=4, role="listener")]).plan
    assert agreed.format == first.format._replace(bits=4)
    assert agreed.pace == first.pace._replace(step=7, step_s=0.3, interval_s=0.3)


MET, SILENT = (Cause(Code.HAS_MET, peer_index=2),), (Cause(Code.SILENT, peer_index=2),)
NEW_REFERENCE = (Cause(Code.NEW_REFERENCE),)


@pytest.mark.parametrize(
    ("plans", "options", "obstacle"),
    [
        pytest.param([plan(1), plan(1)], {"absent": MET}, None, id="one reference"),
        pytest.param([plan(1), plan(2)], {"absent": MET}, MET, id="an absent member may hold one"),
        pytest.param([plan(1), plan(2)], {"absent": SILENT}, NEW_REFERENCE, id="all differ"),
        pytest.param([plan(1), plan(1), plan(2)], {"min_size": 2}, None, id="enough holders"),
        pytest.param([plan(1), plan(1), plan(2)], {"min_size": 3}, (), id="too few holders"),
        pytest.param([plan(1, is_returning=True)] * 2, {"absent": MET}, (Cause(Code.CATCHING_UP),), id="some return"),
        pytest.param([plan(1, is_returning=True)] * 2, {}, None, id="all return"),
        pytest.param([plan(1), plan(1, is_low_rank=True)], {}, (Cause(Code.OTHER_LAYOUT),), id="two layouts"),
        pytest.param([plan(1, share=0.5, first_stripe=each) for each in (0, 1)], {}, NEW_REFERENCE, id="two fragments"),
        pytest.param([plan(1)] * 2, {"can_hold": lambda format: False}, NEW_REFERENCE, id="another model"),
    ],
)
def test_obstacle_says_why_nobody_averages(plans, options, obstacle):
    assert decide(plans, **options).obstacle == obstacle


def test_group_takes_the_bit_budget_of_its_slowest_link():
    assert decide([plan(1, bit_budget=each) for each in (4, 0.25, 32)]).plan.pace.bit_budget == 0.25


@pytest.mark.parametrize(
    ("kind", "num_back_soon", "averages"), [("lasting", 1, True), ("lasting", 2, False), ("weights", 2, True)]
)
def test_lasting_group_does_not_average_without_two_live_members(kind, num_back_soon, averages):
    group = Group(bytes(GROUP_ID_BYTES), tuple("AB"), dict.fromkeys("AB", plan(1, kind=kind)), num_back_soon)
    assert (decide_round(group, can_hold=lambda format: True).obstacle is None) == averages


@pytest.mark.parametrize(("others", "averages"), [([2], True), ([2, 2], False), ([3, 3], True)])
def test_group_does_not_average_while_two_members_lack_only_its_latest_answer(others, averages):
    decision = decide([plan(1, previous_id=2)] * 3 + [*map(plan, others)])
    assert ({*decision.group.members}, decision.obstacle is None) == ({*"ABC"}, averages)
