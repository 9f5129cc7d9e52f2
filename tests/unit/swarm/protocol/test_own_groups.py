"""`gossip.groups` in a simulated swarm, whose peers die, are replaced and join."""

import random

import pytest

from benchmarks.support.light_swarm import Links, SimulatedPeer
from tests.unit.swarm.protocol.swarms import rounds_since, start

STAR = [[[0, 1]], [[0, 2]], [[0, 3]], [[0, 4]]]
TWO_SITES = [[[0, 1, 2], [3, 4, 5]], [[0, 1, 2], [3, 4, 5]], [[2, 3]]]
CUBE = [[[peer, peer + bit] for peer in range(8) if not peer & bit] for bit in (1, 2, 4)]


def ring(num_peers):
    return [[[peer, (peer + 1) % num_peers] for peer in range(first, num_peers, 2)] for first in (0, 1)]


def reached_from(peer, groups):
    reached = {peer}
    while more := {each for group in groups if reached & {*group} for each in group} - reached:
        reached |= more
    return reached


def draw_groups(rng, num_peers):
    while True:
        rounds = []
        for _ in range(rng.randint(1, 8)):
            peers, size = rng.sample(range(num_peers), rng.randint(2, num_peers)), rng.randint(2, 4)
            rounds.append([peers[first : first + size] for first in range(0, len(peers), size)])
        if len(reached_from(0, [group for groups in rounds for group in groups])) == num_peers:
            return rounds


@pytest.mark.parametrize("gossip", [{}, {"compression": "none"}, {"fragments": 2}], ids=str)
def test_peers_meet_as_listed_and_sit_out_the_other_rounds(gossip):
    simulation, peers = start(6, groups=TWO_SITES, **gossip)
    simulation.run(60.0)
    for peer in peers:
        assert len(peer.rounds) > 12
        for ended in peer.rounds:
            listed = TWO_SITES[ended.round // gossip.get("fragments", 1) % 3]
            assert [*ended.group] == next((group for group in listed if peer.index in group), [peer.index])


@pytest.mark.thorough
@pytest.mark.search(0, 1, 2, 3, 4)  # one for each kind of groups
def test_swarm_stays_connected_while_peers_die_and_join(seed):
    rng = random.Random(seed)
    num_peers, groups = [(5, STAR), (6, TWO_SITES), (8, CUBE), (10, ring(10)), (7, draw_groups(rng, 7))][seed % 5]
    simulation, _ = start(num_peers, groups=groups, seed=seed, links=Links(), steps=rng.choice([1, 2, 4]))
    for number, fault in enumerate(rng.sample(["die", "replace", "join"] * 3, k=5), start=1):
        simulation.run(rng.uniform(2.0, 15.0))
        victim = rng.choice(simulation.living)
        if fault == "join":
            SimulatedPeer(simulation, len(simulation.peers)).join()
        else:
            victim.die(with_machine=rng.random() < 0.5)
        if fault == "replace":
            SimulatedPeer(simulation, victim.index, incarnation=number).join()
    simulation.run(120.0)

    living = simulation.living
    recent = [each for peer in living for each in rounds_since(peer, simulation.now - 40.0)]
    assert {(each.outcome, each.causes) for each in recent} == {("averaged", ())}
    assert reached_from(living[0].index, {each.group for each in recent}) == {peer.index for peer in living}

    for peer in living:
        peer.finish()
    assert simulation.run(120.0, until=lambda: all(peer.outcome for peer in living))
    assert {peer.model.sources for peer in living} == {frozenset(peer.index for peer in living)}
