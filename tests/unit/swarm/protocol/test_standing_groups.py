"""Groups that form from the headers of their all-reduce, in a simulated swarm."""

import random
from collections import defaultdict

import pytest

from benchmarks.support.light_swarm import Links, SimulatedPeer
from ray_gossip.swarm.protocol.messages import Proposal
from tests.unit.swarm.protocol.swarms import rounds_since, start


def count_proposal_packets(simulation, seconds):
    packets, send = [], simulation.send
    simulation.send = lambda *arguments: (packets.append(arguments[-1]), send(*arguments))
    simulation.run(seconds)
    simulation.send = send
    return sum(isinstance(each.message, Proposal) for each in packets)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("num_peers", "schedule", "stands"), [(4, "grid", True), (16, "grid", True), (8, "random", False)]
)
def test_lasting_groups_form_without_packets(num_peers, schedule, stands):
    simulation, peers = start(num_peers, steps=1, group_size=4, schedule=schedule)
    simulation.run(5.0)
    began = simulation.now
    assert (count_proposal_packets(simulation, 12.0) == 0) == (simulation.num_headers > 0) == stands
    assert [each.outcome for each in rounds_since(peers[0], began)][:10] == ["averaged"] * 10


def disturb(simulation, rng):
    peer = rng.choice(simulation.living)
    match rng.choice(["die", "hang", "join", "partition"]):
        case "die" if sum(each.is_training for each in simulation.living) > 3:
            peer.die(with_machine=rng.random() < 0.5)
        case "hang":
            peer.freeze(rng.choice([0.03, 0.3, 3.0, 15.0]))
        case "join":
            SimulatedPeer(simulation, len(simulation.peers)).join()
        case "partition":
            simulation.cut_off = {peer.index}
            simulation.after(rng.choice([0.05, 2.0]), lambda: setattr(simulation, "cut_off", ()))


@pytest.mark.thorough
@pytest.mark.search(0, 1, 2, 3)
def test_members_agree_and_recover_whenever_faults_strike(seed):
    rng = random.Random(seed)
    num_peers, group_size = rng.choice([(4, 16), (6, 16), (9, 3)])
    links = Links(loss=rng.choice([0, 0.01]), broken_allreduces=rng.choice([0, 0.02]))
    simulation, _ = start(num_peers, links=links, seed=seed, steps=1, group_size=group_size)
    for _ in range(8):
        simulation.run(rng.uniform(0.0, 3.0))  # to any point of a round
        disturb(simulation, rng)
    simulation.links = Links()
    simulation.run(45.0)

    means = defaultdict(set)
    for peer in simulation.peers.values():
        numbers = [each.round for each in peer.rounds]
        assert numbers == sorted({*numbers})
        for each in (each for each in peer.rounds if each.outcome == "averaged"):
            for member in each.group:
                means[each.round, member].add(each.group)
    assert {*map(len, means.values())} == {1}, "a member is in two different means of one round"
    for peer in simulation.living:
        assert {(each.outcome, each.causes) for each in rounds_since(peer, simulation.now - 3)} == {("averaged", ())}
        assert group_size == 3 or count_proposal_packets(simulation, 2.0) == 0, (
            f"{seed}: the group does not stand again"
        )
