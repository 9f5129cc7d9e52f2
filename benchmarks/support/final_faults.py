"""Seeded final averages with faults, on simulated peers."""

from __future__ import annotations

import itertools
import math
import random
from typing import NamedTuple

from ray_gossip.config.schema import parse

from .light_swarm import Links, SimulatedPeer, Simulation

FAULTS = ("none", "die", "die with machine", "freeze", "restart", "partition")


class FinalRun(NamedTuple):
    fault: str
    num_peers: int
    num_failed: int  # peers that lived, and report that they lack the swarm's model
    num_models: int  # among the peers that report `averaged`
    errors: list[str]


def run_final_average_with_faults(seed: int, *, sizes: tuple[int, ...] = (2, 3, 4, 7, 16, 17, 33, 50)) -> FinalRun:
    """Runs a final average with lost packets, broken all-reduces and one more kind of fault, and checks the result."""
    rng = random.Random(seed)
    num_peers, fault = rng.choice(sizes), FAULTS[seed % len(FAULTS)]
    config = parse({"swarm": {"num_peers": num_peers}, "gossip": {"steps": 1000}})
    links = Links(loss=rng.choice([0.0, 0.01, 0.05]), broken_allreduces=rng.choice([0.0, 0.1, 0.3]))
    simulation = Simulation(config, seed=seed, links=links)
    peers = simulation.start()
    values = [peer.model.value for peer in peers]
    for peer in peers:
        simulation.after(rng.uniform(0.0, 0.3), peer.finish)
    victims = rng.sample(peers, rng.randint(1, max(1, num_peers // 4))) if fault != "none" else []
    victims += peers[:1] if victims and peers[0] not in victims and rng.random() < 0.5 else []  # the root of the tree
    _schedule_fault(simulation, fault, victims, rng)
    has_ended = simulation.run(300.0, until=lambda: all(peer.outcome or peer.is_dead for peer in peers))

    errors = [] if has_ended else ["it did not end"]
    ended = [peer for peer in peers if peer.outcome is not None]
    averaged = [peer for peer in ended if peer.outcome and peer.outcome.outcome == "averaged"]
    models = {peer.model for peer in averaged}
    for model in {peer.model for peer in ended}:
        if not math.isclose(model.value, sum(values[i] for i in model.sources) / len(model.sources), abs_tol=1e-12):
            errors.append("a model is not the mean of its sources")
    if len(models) > 1:
        errors.append("peers that report `averaged` have two models")
    for one, other in itertools.product(averaged, ended):
        if one.model != other.model and not _reports_as_missing(one, other):
            errors.append(f"peer {one.index} does not say that peer {other.index} has another model")
    if fault == "none" and len(averaged) == num_peers and any(len(each.sources) < num_peers for each in models):
        errors.append("the mean lacks a peer")
    return FinalRun(fault, num_peers, len(ended) - len(averaged), len(models), errors)


def _schedule_fault(simulation: Simulation, fault: str, victims: list[SimulatedPeer], rng: random.Random) -> None:
    def strike(victim: SimulatedPeer) -> None:
        if fault == "freeze":
            victim.freeze(rng.choice([0.5, 5.0, 12.0, 30.0]))
        elif fault == "restart":
            victim.restart_network_process()
        else:
            victim.die(with_machine=fault == "die with machine")

    if fault == "partition":
        begins_s = rng.uniform(0.0, 1.5)
        simulation.after(begins_s, lambda: setattr(simulation, "cut_off", {victim.index for victim in victims}))
        simulation.after(begins_s + rng.choice([2.0, 8.0, 13.0, 60.0]), lambda: setattr(simulation, "cut_off", ()))
    else:
        for victim in victims:
            simulation.after(rng.uniform(0.0, 1.5), lambda victim=victim: strike(victim))  # type: ignore[misc]


def _reports_as_missing(peer: SimulatedPeer, other: SimulatedPeer) -> bool:
    assert peer.outcome is not None
    named = {cause.peer_index for cause in peer.outcome.causes} | {member.peer_index for member in peer.vanished}
    return other.index in named
