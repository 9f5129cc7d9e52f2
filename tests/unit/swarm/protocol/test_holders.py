"""Whose reference a group keeps."""

import itertools

import pytest

from ray_gossip.mixing.worth import Worth
from ray_gossip.swarm.protocol.catching_up import CHEAP_BUDGET, find_holders
from ray_gossip.swarm.protocol.group_formation import Group
from ray_gossip.swarm.protocol.messages import GROUP_ID_BYTES, NO_REFERENCE, RoundPlan


def plan(reference_id, *, age=0, **fields):
    return RoundPlan("lasting", 2, reference_id, 0, 1, 0.25, worth=Worth(age=age, max_lag=64))._replace(**fields)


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
        pytest.param([plan(1, age=100)] * 2 + [plan(2)] + [plan(2, is_listening=True)] * 2, "AB", id="those listen"),
        pytest.param([plan(1, previous_id=2), plan(2), plan(2)], "A", id="only one has the latest answer"),
        pytest.param([plan(1), plan(2), plan(3)], "ABC", id="all differ"),
        pytest.param([plan(1), plan(1), plan(2, asks_to_rebuild=True)], "ABC", id="one cannot catch up"),
        pytest.param([plan(1, bits=32)] * 2 + [plan(2)], "ABC", id="still building"),
        pytest.param([plan(1, bit_budget=CHEAP_BUDGET)] * 2 + [plan(2)], "ABC", id="fast link"),
        pytest.param([plan(each, kind="common") for each in (1, 1, 2)], "ABC", id="groups that change"),
    ],
)
def test_holders_are_the_same_in_any_order_of_the_members(plans, holders):
    for ordered in map(dict, itertools.permutations(zip("ABCDE", plans, strict=False))):
        found = find_holders(Group(bytes(GROUP_ID_BYTES), tuple(ordered), ordered))
        assert {*found.members} == {*found.plans} == {*holders}
