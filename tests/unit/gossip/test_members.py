"""Declarations, and the view that is built from them."""

import pytest
from hivemind.utils import ValueWithExpiration
from hypothesis import given
from hypothesis import strategies as st
from ray_gossip.hive.membership import build_membership_view, parse_declarations

from ray_gossip.mixing.schedule import groups_for_round
from ray_gossip.protocol.consensus_control import SUMMARY_BYTES
from ray_gossip.protocol.members import Member, MembershipView, Roster, rank_model_donors
from tests.unit.dictionary_dht import member, peer_id

pytestmark = pytest.mark.timeout(20)


def test_joining_peer_prefers_donors_with_most_steps():
    """A stalled peer may have only an old model."""
    steps = {"A": 39, "B": 414, "C": 281, "D": 414}
    view = MembershipView(tuple(member(name, index, local_step=steps[name]) for index, name in enumerate(steps)))
    orders = {tuple(rank_model_donors(view, peer_id("D"))) for _ in range(100)}
    assert orders == {tuple(map(peer_id, "BCA")), tuple(map(peer_id, "CBA"))}
    assert {rank_model_donors(view, peer_id("A"))[0] for _ in range(100)} == {peer_id("B"), peer_id("D")}


FIELDS = st.fixed_dictionaries(
    {
        "peer_index": st.integers(0, 10_000),
        "node": st.text(max_size=20),
        "from_round": st.integers(0, 2**40),
        "round": st.integers(-1, 2**40),
        "summary": st.sampled_from([b"", bytes(range(SUMMARY_BYTES))]),
        "stretch": st.sampled_from([1, 2, 4, 8]),
        "left": st.booleans(),
        "has_own_data": st.booleans(),
    }
)


@given(FIELDS)
def test_declaration_round_trips_through_serialization(fields):
    sent = Member(peer_id=peer_id("A"), **fields)
    assert Member.from_wire(sent.peer_id, sent.to_wire()) == sent


def test_only_peers_without_own_data_get_shard():
    present = [member("A", peer_index=2), member("B", peer_index=1, has_own_data=True), member("C", peer_index=0)]
    assert Roster.from_members(present).with_shard == (0, 2)
    assert Roster.from_members(present).present == tuple(sorted(member.peer_index for member in present))


def test_view_prefers_own_current_state_over_stale_dht_entry():
    now = member("own", round=9)
    stale = ValueWithExpiration(member("own", round=3).to_wire(), 1.0)
    view = build_membership_view(parse_declarations(ValueWithExpiration({b"own": stale}, 1.0)), now)
    assert view.members == (now,)


@pytest.mark.parametrize("key", ["round", "from_round"])
def test_member_claiming_round_above_max_round_is_excluded_from_view(key):
    own, other = member("A", 0, round=70), member("B", 1, round=71)
    for ahead in (101, 2**40, 2**53 - 1):
        # one peer can declare any number of members
        liars = [member(f"liar{i}", 10 + i, **{key: ahead}) for i in range(9)]
        view = build_membership_view([(each, 9.0) for each in (own, other, *liars)], own, max_round=100)
        assert view.members == (own, other)
    assert len(build_membership_view([(member("C", 2, **{key: 100}), 9.0)], own, max_round=100).members) == 2
    assert build_membership_view([(member("C", 2, **{key: 2**53 - 1}), 9.0)], own, max_round=2**60).members == (own,)


def test_peer_claiming_to_replace_another_is_ignored_if_swarm_has_no_driver():
    own, liar = member("A", 0), member("B", 0, incarnation=2**52)
    assert build_membership_view([(liar, 9.0)], own, has_driver=False).members == (own,)
    assert len(build_membership_view([(liar, 9.0)], own).members) == 2


@given(st.permutations(["A", "B", "C", "D", "E"]), st.integers(0, 100), st.integers(1, 5))
def test_peers_with_same_view_compute_same_groups(names, round, group_size):
    """This holds for any order of the DHT's answer, and for every peer."""
    declared = {name: member(name, peer_index) for peer_index, name in enumerate("ABCDE")}
    declared["E"] = member("E", 1)  # the replacement of B, which has not expired yet
    entries = {name.encode(): ValueWithExpiration(declared[name].to_wire(), 1.0) for name in names}
    views = [
        build_membership_view(parse_declarations(ValueWithExpiration(entries, 1.0)), own) for own in declared.values()
    ]
    assert len(set(views)) == 1
    members = views[0].members_in_round(round)
    met = groups_for_round("random", round=round, num_members=len(members), group_size=group_size)
    assert sorted(members[i].peer_id for group in met for i in group) == sorted(map(peer_id, "ABCDE"))


def test_view_includes_member_from_first_round_until_it_leaves():
    view = MembershipView((member("A", round=3), member("B", round=4, from_round=5), member("C", round=9, left=True)))
    assert [m.peer_id for m in view.members_in_round(4)] == [peer_id("A")]
    assert [m.peer_id for m in view.members_in_round(5)] == [peer_id("A"), peer_id("B")]
    assert view.present == view.members_in_round(5)
    assert (view.latest_round, MembershipView().latest_round) == (4, -1)
