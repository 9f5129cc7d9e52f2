"""Simulated peers form their groups, and lose little when one of them is missing."""

import random

import pytest

from benchmarks.support.light_swarm import Links
from ray_gossip.events.causes import Code
from ray_gossip.swarm.protocol.members import Slot
from ray_gossip.swarm.protocol.membership import Membership
from tests.unit.swarm.protocol.swarms import named, start


def share_averaged(rounds):
    return sum(each.outcome == "averaged" for each in rounds) / len(rounds) if rounds else 1.0


@pytest.mark.thorough
@pytest.mark.parametrize("schedule", ["grid", "random"])
def test_lost_peer_disturbs_only_its_own_group(schedule):
    def groups(victim):
        simulation, peers = start(32, group_size=4, schedule=schedule)
        if victim is not None:
            peers[victim].die()
        simulation.run(40.0)
        return {(each.round, each.group) for peer in peers for each in peer.rounds if 0 <= each.round < 8}

    assert groups(13) == {(round, tuple(index for index in group if index != 13)) for round, group in groups(None)}


def lasting_groups(simulation):
    """Lets the swarm settle, and returns each peer's groups on the axes of the grid."""
    simulation.run(48.0)
    return {peer.index: {frozenset(each.group) for each in peer.rounds[-3:]} for peer in simulation.living}


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("num_peers", "num_left", "group_size"), [(64, 48, 8), (40, 24, 4), (24, 24, 16)], ids=["8 x 6", "3 axes", "6 x 4"]
)
def test_death_regroups_only_groups_of_dead_peer_also_after_scale_down(num_peers, num_left, group_size):
    simulation, peers = start(num_peers, group_size=group_size, compression="2bit")
    rng = random.Random(0)
    for peer in rng.sample(peers, num_peers - num_left):
        peer.die()
    before = lasting_groups(simulation)
    for dead in rng.sample(simulation.living, 2):
        dead.die()
        after = lasting_groups(simulation)
        assert after == {index: {group - {dead.index} for group in before[index]} for index in after}
        before = after


def test_new_network_process_keeps_slot_of_its_predecessor():
    simulation, peers = start(16, group_size=4)
    for peer in peers[:4]:
        peer.die()
    simulation.run(40.0)
    old = peers[-1].membership
    new = Membership(old.own._replace(slot=None), clock=old.clock, rng=simulation.rng)
    new.join(known=old.view.members)
    assert new.own.slot == old.own.slot == Slot(3, 12)


@pytest.mark.parametrize(("compression", "groups_last"), [("2bit", True), ("none", False)])
def test_quantized_rounds_keep_their_groups_on_incomplete_grid(compression, groups_last):
    simulation, peers = start(11, group_size=4, compression=compression)
    simulation.run(40.0)
    assert {each.outcome for peer in peers for each in peer.rounds} == {"averaged"}
    assert all(len({each.group for each in peer.rounds}) == 2 for peer in peers) == groups_last


def test_groupmate_whose_process_has_died_is_not_awaited():
    simulation, peers = start(4, steps=8)
    simulation.run(7.0)
    peers[1].die()
    simulation.run(4.0)
    for peer in simulation.living:
        assert (peer.rounds[0].group, named(peer.rounds[0].causes)) == ((0, 2, 3), [(Code.UNREACHABLE, 1)])


def test_group_below_min_group_size_does_not_average():
    simulation, peers = start(4, min_group_size=3)
    peers[1].die()
    peers[3].die()
    simulation.run(7.0)
    for peer in simulation.living:
        (ended,) = peer.rounds
        assert ended.outcome == "alone"
        assert named(ended.causes) == [(Code.NO_GROUP, None), (Code.UNREACHABLE, 1), (Code.UNREACHABLE, 3)]


def test_rounds_average_although_a_tenth_of_packets_is_lost():
    simulation, peers = start(8, group_size=4, links=Links(loss=0.1, parses=True))
    simulation.run(200.0)
    assert all(len(peer.rounds) >= 45 and share_averaged(peer.rounds) >= 0.95 for peer in peers)


def test_peer_declared_dead_does_not_make_rounds_more_frequent():
    simulation, peers = start(4, group_size=2)
    simulation.cut_off = {3}
    simulation.run(60.0)
    simulation.cut_off = ()
    simulation.run(60.0)
    assert all(len(peer.rounds) <= 32 for peer in peers)


def test_exact_round_never_averages_without_a_member():
    simulation, peers = start(4, exact_every=2)
    peers[3].is_training = False
    simulation.run(50.0)
    assert {(each.round % 2, each.outcome) for each in peers[0].rounds} == {(0, "averaged"), (1, "alone")}
