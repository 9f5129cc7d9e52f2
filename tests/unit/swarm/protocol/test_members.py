"""The records of members, and the view that is built from them."""

from hypothesis import given
from hypothesis import strategies as st

from ray_gossip.swarm.protocol.members import MembershipView, Roster, SwarmProgress
from ray_gossip.swarm.protocol.messages import Packet, Records
from ray_gossip.swarm.protocol.rounds import Round
from tests.unit.members import WEIGHTS_PLAN, joined_peer, member


def receive_news(peer, *records):
    peer.receive("sender", Packet(0, SwarmProgress(), 0, Records(records)))


def peer_ids(members):
    return "".join(each.peer_id for each in members)


def scheduled_group(peer, number):
    round = Round(number=number, wait_s=1.0, plan=WEIGHTS_PLAN)
    peer.rounds.begin(round)
    (group,) = round.stages
    return peer_ids(group)


def test_only_peers_without_own_data_get_shard():
    present = [member("A", 2, data="digest"), member("B", 1), member("C", 0, data="digest")]
    assert Roster.from_members(present) == Roster(present=(0, 1, 2), with_shard=(0, 2))


def test_view_separates_members_that_train_have_finished_or_have_left():
    view = MembershipView((member("A", 0), member("B", 1, is_done=True), member("C", 2, status="left")))
    assert (peer_ids(view.training), peer_ids(view.present)) == ("A", "AB")


def test_member_is_scheduled_from_its_first_round_until_it_leaves():
    peer = joined_peer(member("A", 0), member("B", 1, from_round=5), member("C", 2, status="left"))
    assert [scheduled_group(peer, number) for number in (4, 5)] == ["A", "AB"]


@given(st.permutations(range(5)), st.integers(0, 100), st.integers(2, 5))
def test_peers_with_same_members_compute_same_groups(order, number, group_size):
    """This holds for any order in which they have learned of the members."""
    members = [member(name, index) for name, index in zip("ABCDE", (0, 1, 2, 3, 1), strict=True)]
    groups = set()
    for own in members:
        others = [members[position] for position in order if members[position] != own]
        groups.add(scheduled_group(joined_peer(own, *others, schedule="random", group_size=group_size), number))
    assert sorted("".join(groups)) == [*"ABCDE"]


def test_replacement_displaces_its_predecessor_from_view():
    replaced, replacement, other = member("A", 0), member("B", 0, incarnation=1), member("C", 1)
    peer = joined_peer(other, replaced)
    receive_news(peer, replacement)
    receive_news(peer, replaced._replace(version=9))
    assert peer_ids(peer.membership.view.members) == "BC"


def test_peer_learns_that_it_was_replaced():
    peer = joined_peer(member("A", 0), member("C", 1))
    assert not peer.membership.is_replaced
    receive_news(peer, member("B", 0, incarnation=1))
    assert peer.membership.is_replaced


def test_view_leaves_out_members_that_have_finished():
    members = member("A", 0), member("B", 1), member("C", 2)
    finished = member("D", 3, max_pause_s=9.0, is_done=True)
    view = MembershipView((*members, finished))
    assert (view.has_equal_steps, view.find_training(3)) == (False, None)
    assert view.training_in_round(-1) == members
    assert len(MembershipView((*members, finished._replace(status="left", last_round=4))).training_in_round(4)) == 4
