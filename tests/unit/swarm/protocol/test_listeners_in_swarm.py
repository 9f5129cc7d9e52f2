"""Listeners in a simulated swarm. Each local step adds 1 to a peer's weight, and rounds average these weights."""

import random
from collections import defaultdict
from statistics import fmean

import pytest

from benchmarks.support.light_swarm import Links
from tests.unit.swarm.protocol.swarms import rounds_since, start

STEP_S = 0.2


def start_grid(slowness, **options):
    return start(len(slowness), step_s=[STEP_S * each for each in slowness], steps="auto", **options)


def listened_axes(peer, num_axes):
    return {each.round % num_axes for each in peer.listened if each.outcome == "averaged"}


@pytest.mark.thorough
@pytest.mark.parametrize("alpha", [1.0, 0.5])
@pytest.mark.parametrize(
    "slowness",
    [[1] * 8 + [5], [1] * 6 + [5] * 3, [1] * 6 + [1.9] * 3, [1, 1, 3.9] * 3],
    ids=["one", "row", "even row", "column"],
)
def test_slow_peers_hold_up_no_group_and_the_swarm_keeps_their_steps(slowness, alpha):
    simulation, peers = start_grid(slowness, group_size=3, alpha=alpha, links=Links())
    simulation.run(200 * STEP_S)
    assert len(rounds_since(peers[0], 0)) > 0.7 * peers[0].local_step
    assert {(each.outcome, len(each.group)) for peer in peers for each in peer.rounds} == {("averaged", 3)}
    weights = [peer.weight for peer in peers]
    assert fmean(weights) == pytest.approx(fmean(peer.local_step for peer in peers), rel=0.03)
    assert max(weights) - min(weights) < 20 / alpha


def test_peer_that_is_late_once_listens():
    simulation, peers = start_grid([1] * 4, group_size=2)
    simulation.run(5.0)
    peers[1].stall(4 * STEP_S)
    simulation.run(5.0)
    assert listened_axes(peers[1], 2) == {0, 1}
    assert {each.outcome for peer in peers for each in peer.rounds} == {"averaged"}


@pytest.mark.thorough
@pytest.mark.parametrize("pause", ["stall", "freeze"])
@pytest.mark.parametrize("gossip", [{}, {"group_size": 2, "alpha": 0.5}, {"compression": "none"}], ids=str)
def test_peer_that_returns_after_half_the_run_sets_nobody_back(pause, gossip):
    simulation, (away, *others) = start_grid([1] * 4, **gossip)
    simulation.run(10.0)
    getattr(away, pause)(40.0)
    simulation.run(70.0)
    for peer in (away, *others):
        assert peer.weight == pytest.approx(others[0].local_step, abs=12), "the plain mean would lose 50 steps"


@pytest.mark.thorough
@pytest.mark.parametrize(
    "seed", [pytest.param(each, marks=[pytest.mark.slow] * (each not in (0, 1, 2, 15))) for each in range(48)]
)
def test_references_never_split_while_listeners_die_hang_and_return(seed):
    rng = random.Random(seed)
    num_peers, group_size, num_axes = [(5, 16, 1), (9, 3, 2), (8, 4, 2), (8, 2, 3)][seed % 4]
    slowness = rng.sample([1] * (num_peers - 3) + [2.5, 5, 7], k=num_peers)
    simulation, peers = start_grid(slowness, group_size=group_size, alpha=rng.choice([1.0, 0.7]), seed=seed)
    slow = [peer for peer in peers if peer.step_s > STEP_S]
    simulation.run(10.0)
    assert set().union(*(listened_axes(peer, num_axes) for peer in slow)) == {*range(num_axes)}

    simulation.links = Links(loss=rng.choice([0, 0.01]), broken_allreduces=rng.choice([0, 0.02]))
    for fault in rng.sample(["die", *["freeze", "stall"] * 3], k=6):
        simulation.run(rng.uniform(0.0, 4.0))  # to any point of a round
        peer = rng.choice(slow + peers[:1])
        if fault == "die":
            peer.die(with_machine=rng.random() < 0.5)
        else:
            getattr(peer, fault)(rng.choice([0.1, 1.0, 4.0, 20.0]))
    simulation.links = Links()
    simulation.run(90.0)

    values_by_id = defaultdict(set)
    for reference_id, value in (each for peer in peers for each in peer.reference_log):
        values_by_id[reference_id].add(value)
    assert {*map(len, values_by_id.values())} == {1}
    for peer in simulation.living:
        assert {(each.outcome, each.causes) for each in rounds_since(peer, simulation.now - 10)} == {("averaged", ())}
