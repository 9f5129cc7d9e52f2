"""Rounds that carry gradients, with faults at drawn moments of the simulation."""

import itertools

import pytest

from benchmarks.support.gradient_simulation import GradientPeer
from benchmarks.support.light_swarm import Links, Simulation
from ray_gossip import config
from ray_gossip.swarm.protocol.membership import DEAD_S

STEP_S = 0.05  # about as long as a round, so that half of the faults hit one
pytestmark = pytest.mark.parametrize(
    "seed", [1, 3, *(pytest.param(n, marks=pytest.mark.slow) for n in (2, *range(4, 31)))]
)


def start(seed, *, num_peers=None, max_pause_s=600, quorum=2, **links):
    gossip = {"average": "gradients", "max_pause_s": max_pause_s, "min_group_size": quorum}
    settings = config.parse({"gossip": gossip, "swarm": {"num_peers": num_peers or 2 + seed % 5}})
    simulation = Simulation(settings, seed=seed, links=Links(**links), num_parameters=64)
    simulation.peer_class = GradientPeer
    peers = simulation.start(lambda index: STEP_S * simulation.rng.uniform(0.5, 1.5))
    simulation.run(simulation.rng.uniform(1, 2))
    simulation.rng.shuffle(peers)
    return simulation, peers


def longest_pause_s(peers):
    return max(later - earlier for peer in peers for (earlier, _), (later, _) in itertools.pairwise(peer.steps))


def assert_one_model(simulation):
    """All live peers train together, on the same means, of which none was applied twice."""
    peers = simulation.living
    length = min(len(peer.means) for peer in peers)
    assert max(len(peer.means) for peer in peers) <= length + 1
    for peer in peers:
        assert peer.means[:length] == peers[0].means[:length]
        assert [mean.before.round for mean in peer.means] == [*range(len(peer.means))]
        assert peer.means[-1].group == {each.index for each in peers}
        assert peer.steps[-1][0] > simulation.now - 1


def test_healthy_rounds_need_only_their_headers(seed):
    simulation, _ = start(seed, parses=True)
    before = simulation.num_packets - simulation.num_headers
    simulation.run(3)
    assert_one_model(simulation)
    assert simulation.num_packets - simulation.num_headers - before < 10


def test_others_pause_briefly_after_a_kill(seed):
    simulation, (victim, *others) = start(seed)
    victim.die()
    simulation.run(15)
    assert_one_model(simulation)
    assert longest_pause_s(others) < 2
    assert not any(peer.num_model_downloads for peer in others)


def test_silent_machine_is_awaited_until_it_counts_as_dead(seed):
    simulation, (victim, *others) = start(seed)
    victim.die(with_machine=True)
    simulation.run(25)
    assert_one_model(simulation)
    assert longest_pause_s(others) < 2 * DEAD_S


def test_short_freeze_costs_no_gradient(seed):
    simulation, peers = start(seed)
    peers[0].freeze(simulation.rng.uniform(1, 8))
    simulation.run(12)
    assert_one_model(simulation)
    assert all(len(mean.group) == len(peers) for peer in peers for _, mean in peer.steps)


@pytest.mark.parametrize("fault", ["freeze", "stall"])
def test_peer_takes_the_model_after_a_long_pause_and_never_steps_alone(seed, fault):
    simulation, (victim, *others) = start(seed, max_pause_s=15)
    getattr(victim, fault)(25)
    simulation.run(32)
    assert_one_model(simulation)
    assert victim.num_model_downloads >= 1
    assert all(len(mean.group) > 1 for _, mean in victim.steps)
    assert not any(peer.num_model_downloads for peer in others)


def test_replacement_and_new_peers_take_the_model(seed):
    simulation, (victim, *others) = start(seed)
    victim.die()
    for index, incarnation in [(victim.index, 1), (10, 0), (11, 0)]:
        simulation.run(simulation.rng.uniform(0, 1))
        GradientPeer(simulation, index, STEP_S, incarnation=incarnation).join()
    simulation.run(15)
    assert_one_model(simulation)
    assert not any(peer.num_model_downloads for peer in others)


def test_members_of_a_split_round_get_its_mean_from_the_others(seed):
    simulation, peers = start(seed, broken_allreduces=0.3, loss=0.03)
    simulation.run(20)
    simulation.links = Links()
    simulation.run(7)
    assert_one_model(simulation)
    assert sum(peer.num_mean_downloads for peer in peers) > 0
    assert not any(peer.num_model_downloads for peer in peers)
    assert all(len(mean.group) == len(peers) for mean in peers[0].means)


@pytest.mark.thorough
def test_healed_partition_ends_with_the_model_that_has_more_members(seed):
    simulation, peers = start(seed, num_peers=7)
    smaller, larger = peers[: 1 + seed % 2], peers[1 + seed % 2 :]
    simulation.cut_off = {peer.index for peer in smaller}
    for peer in larger:
        peer.step_s *= 10
    simulation.run(30)
    assert smaller[0].means[-1].group == simulation.cut_off
    kept = [*larger[0].means]

    simulation.cut_off = ()
    simulation.run(20)
    assert_one_model(simulation)
    assert smaller[0].means[: len(kept)] == kept


@pytest.mark.thorough
def test_side_below_the_quorum_takes_no_step_until_the_partition_heals(seed):
    simulation, peers = start(seed, num_peers=5, quorum=3 + seed % 2)
    simulation.cut_off = {peer.index for peer in peers[:2]}
    simulation.run(30)
    simulation.cut_off = ()
    simulation.run(20)
    assert_one_model(simulation)
    assert min(len(mean.group) for peer in peers for _, mean in peer.steps) in ((4, 5) if seed % 2 else (3,))


def test_peer_replays_a_few_missed_means_instead_of_taking_a_model(seed):
    simulation, (victim, *others) = start(seed, num_peers=4, max_pause_s=5)
    for peer in others:
        peer.step_s = 1.0
    victim.stall(10)
    simulation.run(20)
    assert victim.means[-1].group == {0, 1, 2, 3}
    assert victim.num_mean_downloads == sum(victim.index not in mean.group for mean in victim.means) > 1
    assert not victim.num_model_downloads


def test_any_sequence_of_faults_ends_with_one_model(seed):
    simulation, _ = start(seed, num_peers=5, broken_allreduces=0.1, loss=0.02)
    rng = simulation.rng
    for number in range(10):
        peer = rng.choice(simulation.living)
        match rng.choice(["die", "freeze", "join", "cut", "heal"]):
            case "die" if sum(each.index < 5 for each in simulation.living) > 3:
                peer.die(with_machine=rng.random() < 0.3)
            case "freeze":
                peer.freeze(rng.uniform(0, 20))
            case "join":
                GradientPeer(simulation, 10 + number, STEP_S).join()
            case "cut":
                simulation.cut_off = {each.index for each in rng.sample(simulation.living, 2)}
            case "heal":
                simulation.cut_off = ()
        simulation.run(rng.choice([0.3, 10]) * rng.random())
    simulation.cut_off, simulation.links = (), Links()
    simulation.run(50)
    assert_one_model(simulation)
