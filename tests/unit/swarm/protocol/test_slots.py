"""Slots and the tree: both change little when a member comes or goes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ray_gossip.swarm.protocol.members import MAX_PEER_INDEX, Member, Slot, member_order
from ray_gossip.swarm.protocol.slots import assign_slots, keep_grid
from ray_gossip.swarm.protocol.tree import tree_neighbours

INDICES = st.lists(st.integers(0, 70) | st.integers(0, MAX_PEER_INDEX), min_size=1, max_size=70)


def members_with(indices):
    """Two members may have the same index."""
    return [Member(f"peer {position:03d}", index) for position, index in enumerate(sorted(indices))]


def claiming(slots):
    """Returns the members after each has recorded its slot."""
    claims = [member._replace(slot=Slot(at, len(slots))) for at, member in enumerate(slots) if member]
    return sorted(claims, key=member_order)


def ids(slots):
    return [member and member.peer_id for member in slots]


@given(INDICES, st.integers(1, 80), st.data())
def test_each_member_gets_one_slot_and_few_slots_are_empty(indices, num_initial_peers, data):
    claims = st.none() | st.builds(Slot, st.integers(0, 80), st.integers(0, 80) | st.just(2**52))
    members = [member._replace(slot=data.draw(claims)) for member in members_with(indices)]
    slots = assign_slots(members, num_initial_peers=num_initial_peers)
    assert sorted(filter(None, slots)) == sorted(members)
    assert slots.count(None) <= len(members) // 8


def test_survivors_keep_their_slots_when_ten_percent_of_peers_are_lost():
    members = members_with(range(100))
    slots = assign_slots([member for member in members if member.peer_index % 10], num_initial_peers=100)
    assert slots == [member if member.peer_index % 10 else None for member in members]


@given(INDICES, st.integers(1, 80), st.data())
def test_slots_stay_the_same_while_the_claims_spread(indices, num_initial_peers, data):
    members = members_with(indices)
    slots = assign_slots(members, num_initial_peers=num_initial_peers)
    view = [data.draw(st.sampled_from(records)) for records in zip(members, claiming(slots), strict=True)]
    assert ids(assign_slots(view, num_initial_peers=num_initial_peers)) == ids(slots)


@given(INDICES, st.integers(1, 80))
def test_no_death_moves_another_member_while_few_slots_are_empty(indices, num_initial_peers):
    slots = assign_slots(members_with(indices), num_initial_peers=num_initial_peers)
    members = claiming(slots)
    for dead in members if slots.count(None) < (len(members) - 1) // 8 else ():
        after = assign_slots([each for each in members if each != dead], num_initial_peers=num_initial_peers)
        assert ids(after) == [None if each == dead.peer_id else each for each in ids(slots)]


def test_peer_that_comes_and_goes_changes_number_of_slots_only_once():
    *members, guest = claiming(assign_slots(members_with(range(49)), num_initial_peers=48))
    assert len(assign_slots(members, num_initial_peers=48)) == guest.slot.num_slots == 52


def test_peer_that_returns_from_a_partition_displaces_nobody():
    members = members_with(range(20))
    members[7] = members[7]._replace(slot=Slot(0, 13))
    assert assign_slots(members, num_initial_peers=20) == members


@pytest.mark.parametrize(
    ("indices", "expected"),
    [
        ([0, 2, 3], [0, None, 2, 3, None]),
        ([0, 2, 3, 4], [0, 4, 2, 3, None]),
        ([0, 1, 2, 3, 9], [0, 1, 2, 3, 9]),
        ([2, 3], None),
        (range(6), None),
    ],
)
def test_grid_of_quantized_rounds_outlasts_one_loss_and_a_quarter_more_members(indices, expected):
    kept = keep_grid(members_with(indices), num_initial_peers=4, group_size=2)
    assert (kept and [member and member.peer_index for member in kept[0]]) == expected


def test_external_peer_fills_an_empty_slot():
    *members, external = members_with([*range(100), 5_000_123])
    slots = assign_slots([*members[:40], *members[41:], external], num_initial_peers=100)
    assert slots == [*members[:40], external, *members[41:]]


@given(INDICES, st.sampled_from([2, 4, 16]))
def test_neighbours_form_a_spanning_tree(indices, arity):
    members = members_with(indices)
    neighbours = {member: tree_neighbours(member, members, arity=arity) for member in members}
    assert all(member in neighbours[other] for member in members for other in neighbours[member])
    assert sum(map(len, neighbours.values())) == 2 * (len(members) - 1)
    reached = [members[0]]
    for member in reached:
        reached += [other for other in neighbours[member] if other not in reached]
    assert len(reached) == len(members)
