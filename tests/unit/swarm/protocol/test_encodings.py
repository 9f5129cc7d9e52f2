"""The choice of plans in a simulated swarm whose links have rates."""

import pytest

from benchmarks.support.light_swarm import Links, SimulatedPeer
from ray_gossip.events.causes import Code, cause_codes
from ray_gossip.mixing.bit_budget import MAX_STRIPES
from tests.unit.swarm.protocol.swarms import rounds_since, start

STATE_BYTES = 4 * 11_173_962
STEP_S = 1.0


def links(uncompressed_steps):
    """Returns links on which twice the state takes each peer `uncompressed_steps(index)`."""
    return Links(bytes_per_s=lambda index: 2 * STATE_BYTES / uncompressed_steps(index) / STEP_S)


def sent_bits(ended):
    return ended.plan.bits * ended.plan.num_stripes / MAX_STRIPES


def without_votes(rounds, peers):
    """Leaves out the rounds whose bits a vote for waiting has set. A group agrees on its bits one turn ahead."""
    voted = {each.round + lag for peer in peers for each in peer.rounds if each.has_waited for lag in (0, 1, 2)}
    return [each for each in rounds if each.round not in voted]


@pytest.mark.thorough
def test_each_group_sends_what_its_slowest_link_allows():
    simulation, peers = start(16, steps="auto", group_size=4, links=links(lambda index: 12 if index == 0 else 0.2))
    simulation.run(60)
    assert {sent_bits(each) for each in rounds_since(peers[0], 40)} == {2}
    assert {sent_bits(each) for each in rounds_since(peers[5], 40)} == {4}


@pytest.mark.thorough
def test_very_slow_link_keeps_its_references_when_a_peer_joins():
    simulation, peers = start(7, steps="auto", group_size=4, links=links(lambda index: 200 if index == 6 else 0.2))
    simulation.run(60)
    SimulatedPeer(simulation, 7).join()
    simulation.run(600)
    averaged = [each for each in rounds_since(peers[6], 60) if each.outcome == "averaged"]
    assert len(averaged) > 600 / 8
    assert {each.plan.bits for each in without_votes(averaged, peers)} == {2}
    assert any(7 in each.group for each in averaged[-2:])


@pytest.mark.thorough
def test_very_slow_link_builds_references_in_fragments_and_keeps_averaging():
    simulation, peers = start(8, steps="auto", group_size=4, links=links(lambda index: 200 if index == 0 else 0.2))
    simulation.run(60)
    for peer in peers[1:3]:  # the others form another grid
        peer.die()
    simulation.run(600)
    averaged = [each for each in rounds_since(peers[0], 60) if each.outcome == "averaged"]
    assert len(averaged) > 600 / 8
    assert {each.plan.num_stripes for each in without_votes(averaged, peers) if each.plan.bits == 32} == {1}
    assert averaged[-1].plan.bits == 2
    assert min(peer.local_step for peer in simulation.living) > 600  # the vote does not make them wait for that link


def run_after_death(simulation, victim):
    """Kills a peer, and checks that the others keep their groupmates."""
    victim.die()
    died_at = simulation.now
    before = {peer: {frozenset(each.group) - {victim.index} for each in peer.rounds[-4:]} for peer in simulation.living}
    groupmates = {index for each in victim.rounds[-4:] for index in each.group}
    simulation.run(50)
    for peer, groups in before.items():
        rounds = rounds_since(peer, died_at)
        if peer.index in groupmates:
            # If it died while their group was forming, a part of the group may have averaged without the others.
            interrupted, *rounds = rounds
            assert any({*interrupted.group} - {victim.index} <= group for group in groups)
            # If they were building a reference then, none has a complete one, so they begin again.
            restart = next((each for each in rounds if Code.NEW_REFERENCE in cause_codes(each.causes)), None)
            if restart and restart.plan.bits == 32:
                rounds.remove(restart)
        assert {frozenset(each.group) - {victim.index} for each in rounds} == groups


@pytest.mark.thorough
@pytest.mark.parametrize("num_peers", [36, pytest.param(256, marks=pytest.mark.slow)])
def test_swarm_on_mixed_links_averages_within_budget_through_deaths_and_scale_down(num_peers):
    rates = links(lambda index: 20 if index % 61 == 0 else 5 if index % 7 == 0 else 0.5)
    simulation, peers = start(num_peers, steps="auto", group_size=round(num_peers**0.5), links=rates)
    simulation.run(50)
    run_after_death(simulation, peers[3])
    for peer in peers[3 * num_peers // 4 :]:
        peer.after(0.0, peer.membership.leave)
        peer.after(0.5, peer.die)
    simulation.run(50)
    run_after_death(simulation, peers[9])
    rounds = [each for peer in simulation.living for each in rounds_since(peer, 0)]
    averaged = [each for each in rounds if each.outcome == "averaged"]
    # The first two rounds of each axis measure the links. A group agrees on its budget one turn of the axes ahead, and
    # a member that has just lost a round allows more time.
    budgets_s = {(peer.index, each.round): each.budget_s for peer in peers for each in peer.rounds}
    # So a new group sends what the earlier groups of its members could afford, until it has measured its own links.
    first_rounds = {each.group: each.round for each in sorted(averaged, key=lambda each: -each.round)}
    shares = [
        each.allreduce_s / max(budgets_s.get((index, each.round - lag), 0) for index in each.group for lag in (0, 2))
        for each in without_votes(averaged, peers)
        if each.round >= first_rounds[each.group] + 4
    ]
    print(f"{len(averaged)} of {len(rounds)} rounds averaged, in at most {max(shares):.2f} of their budget")
    assert len(averaged) >= 0.95 * len(rounds)
    assert len(shares) > 500
    assert max(shares) <= 1.0
