"""Simulated peers of any speed form their groups, and lose little when one of them is missing."""

import itertools
import os
import random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from benchmarks.support.light_swarm import Links, SimulatedPeer
from ray_gossip.events.causes import Code
from ray_gossip.swarm.protocol.members import Slot
from ray_gossip.swarm.protocol.membership import Membership
from tests.unit.swarm.protocol.swarms import named, rounds_since, start

SEARCH = settings(
    max_examples=int(os.environ.get("RAY_GOSSIP_EXAMPLES", "12")),
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)


def share_averaged(rounds):
    return sum(each.outcome == "averaged" for each in rounds) / len(rounds) if rounds else 1.0


def longest_without_averaging(rounds):
    runs = itertools.groupby(rounds, lambda each: each.outcome == "averaged")
    return max((len(list(run)) for is_averaged, run in runs if not is_averaged), default=0)


@st.composite
def swarms(draw):
    """Draws a swarm whose fastest peer has an interval of 0.3 to 9 s, with others up to ten times slower."""
    fastest_s = draw(st.sampled_from([0.03, 0.1, 0.3]))
    speeds = draw(st.lists(st.sampled_from([1.0, 1.05, 1.3, 2.0, 3.0, 5.0, 10.0]), min_size=1, max_size=7))
    return {
        "step_s": [fastest_s * speed for speed in (1.0, *speeds)],
        "steps": draw(st.sampled_from([10, 30])),
        "group_size": draw(st.sampled_from([2, 4])),
        "schedule": draw(st.sampled_from(["grid", "random", "ring", "all", "local"])),
    }


@pytest.mark.thorough
@SEARCH
@given(swarms())
def test_peers_of_any_speed_average_at_pace_of_fastest_peer(options):
    simulation, peers = start(len(options["step_s"]), **options)
    interval_s = options["steps"] * peers[0].step_s
    simulation.run(40 * interval_s)
    for peer in peers:
        rounds = rounds_since(peer, 0.0)
        assert share_averaged(rounds) >= 0.95, rounds
        assert len(peer.rounds) >= (36 if 2 * max(options["step_s"]) < interval_s else 18)


@pytest.mark.thorough
@SEARCH
@given(swarms(), st.sampled_from(["stall", "freeze", "die", "join"]), st.floats(0.5, 5.0))
def test_averaging_recovers_after_peer_stalls_freezes_dies_or_joins(options, fault, intervals):
    simulation, peers = start(len(options["step_s"]), **options)
    interval_s = options["steps"] * peers[0].step_s
    simulation.run(5.3 * interval_s)
    lasts_s = {"stall": intervals * interval_s, "freeze": 4 * intervals, "die": 15.0, "join": 0.0}[fault]
    if fault == "join":
        SimulatedPeer(simulation, len(peers), peers[0].step_s).join()
    elif fault == "die":
        peers[-1].die()
    else:
        getattr(peers[-1], fault)(lasts_s)
    simulation.run(lasts_s + 2 * max(interval_s, *options["step_s"]) + 8.0)
    over_at = simulation.now
    simulation.run(15 * interval_s)
    for peer in simulation.living if len(simulation.living) > 1 else ():
        assert len([each for each in peer.rounds if each.at_s > over_at]) >= 6
        assert share_averaged(rounds_since(peer, over_at)) >= 0.9, peer.rounds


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
    simulation.run(48.0)  # after new groups, each axis loses a round to its reference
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


def test_quantized_rounds_wait_for_slow_peer_and_run_in_order():
    """Either would cost the group its reference parameters. Nobody listens at this interval."""
    simulation, peers = start(4, step_s=[2.0, 2.0, 2.5, 20.0], steps=2, compression="2bit")
    simulation.run(300.0)
    for peer in peers:
        assert [each.round for each in peer.rounds] == [*range(len(peer.rounds))]
        assert {each.group for each in peer.rounds[1:]} == {(0, 1, 2, 3)}


def test_quantized_rounds_on_a_grid_all_average_although_groups_are_out_of_step():
    simulation, peers = start(8, step_s=[1.0] * 6 + [1.3, 2.0], steps=1, group_size=2, compression="2bit")
    simulation.run(100.0)
    assert {each.outcome for peer in peers for each in peer.rounds} == {"averaged"}


def test_peer_returns_to_quantized_rounds_after_a_pause():
    simulation, peers = start(8, steps=1, group_size=2, compression="2bit")
    simulation.run(20.0)
    peers[3].stall(20.0)
    simulation.run(40.0)
    assert {each.outcome for peer in peers for each in rounds_since(peer, 50.0)} == {"averaged"}


def test_groupmate_whose_process_has_died_is_not_awaited():
    simulation, peers = start(4, steps=8)
    simulation.run(7.0)
    peers[1].die()
    simulation.run(4.0)
    for peer in simulation.living:
        assert (peer.rounds[0].group, named(peer.rounds[0].causes)) == ((0, 2, 3), [(Code.UNREACHABLE, 1)])


def test_frozen_groupmate_is_awaited_for_one_interval_then_half_a_second_per_round():
    simulation, peers = start(4, steps=30, step_s=[0.1] * 4)
    simulation.run(5.0)
    peers[1].freeze(60.0)
    simulation.run(9.0)
    before, first, second, *_ = peers[0].rounds
    assert first.at_s - before.at_s == pytest.approx(6.0, abs=0.3)
    assert named(first.causes) == named(second.causes) == [(Code.SILENT, 1)]
    assert first.group == second.group == (0, 2, 3)
    assert second.at_s - first.at_s < 1.0


def test_busy_groupmate_declines_round_and_is_not_awaited():
    simulation, peers = start(3, steps=50, step_s=[0.1] * 3)
    peers[2].stall(8.0)
    simulation.run(6.0)
    assert [(each.group, named(each.causes)) for each in peers[0].rounds] == [((0, 1), [(Code.BUSY, 2)])]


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


@pytest.mark.parametrize(
    ("gossip", "step_s", "at_s", "lasts_s"),
    [
        ({"steps": 30}, 0.1, 20.0, 2.0),
        ({"steps": 100}, 1.0, 95.0, 30.0),
        ({"seconds": 20.0, "matchmaking_s": 5.0}, 1.0, 99.0, 4.0),
    ],
)
def test_averaging_recovers_after_stall_with_long_intervals(gossip, step_s, at_s, lasts_s):
    simulation, peers = start(2, step_s=[step_s, 1.05 * step_s], **gossip)
    simulation.after(at_s, lambda: peers[1].stall(lasts_s))
    simulation.run(20 * (gossip.get("seconds") or gossip["steps"] * step_s))
    for peer in peers:
        assert longest_without_averaging(peer.rounds) <= 2
        assert len(peer.rounds) >= 17


@pytest.mark.parametrize("step_s", [1.0, 20.0])
def test_peer_that_misses_round_trains_until_next_one_even_without_overlap(step_s):
    """A caller must wait for the end of the other's local step, however long that is, or the two keep missing."""
    simulation, peers = start(2, step_s=[step_s] * 2, seconds=40 * step_s, overlap=False)
    simulation.after(36 * step_s, lambda: peers[1].stall(20.75 * step_s))
    simulation.run(400 * step_s)
    for peer in peers:
        assert peer.local_step >= 400 - 21 * peer.index - 16, "it loses hardly more than the stall"
        assert sum(each.outcome == "averaged" for each in peer.rounds) >= 8
        assert longest_without_averaging(peer.rounds) <= 1


def test_group_of_slow_peers_learns_of_rounds_from_its_neighbours():
    simulation, peers = start(4, step_s=[0.05, 0.05, 0.5, 0.5], steps=40, group_size=2)
    simulation.run(100.0)
    assert sum(each.group == (2, 3) for each in peers[2].rounds) >= 23


def test_exact_round_never_averages_without_a_member():
    simulation, peers = start(4, exact_every=2)
    peers[3].stall(60.0)
    simulation.run(50.0)
    assert {(each.round % 2, each.outcome) for each in peers[0].rounds} == {(0, "averaged"), (1, "alone")}
