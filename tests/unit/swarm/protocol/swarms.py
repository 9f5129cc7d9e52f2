"""Starts swarms on the light host, which runs only the state machines of the protocol."""

from benchmarks.support.light_swarm import Links, Simulation
from ray_gossip.config.schema import parse
from ray_gossip.events.causes import Code, cause_codes


def start(num_peers, *, links=None, seed=0, swarm=None, **gossip):
    """Returns a simulation whose peers train, and these peers. By default they average every four steps of 1 s."""
    gossip = {"steps": 4} | gossip
    config = parse({"swarm": {"num_peers": num_peers, **(swarm or {})}, "gossip": gossip})
    simulation = Simulation(config, seed=seed, links=links or Links(parses=num_peers <= 8))
    return simulation, simulation.start()


def present(peer):
    """Returns the indices of the members that a peer holds present."""
    return [member.peer_index for member in peer.membership.view.present]


def rounds_since(peer, at_s):
    """Returns the later rounds in which the peer was not scheduled alone."""
    return [each for each in peer.rounds if each.at_s > at_s and Code.SCHEDULED_ALONE not in cause_codes(each.causes)]


def named(causes):
    return [(cause.code, cause.peer_index) for cause in causes]
