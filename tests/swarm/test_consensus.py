"""Consensus control of real peers, compared with their true distance."""

from __future__ import annotations

import time
from collections import defaultdict

import numpy as np
import pytest
import torch
from numpy.typing import NDArray

from benchmarks.support.real_peers import GossipPeer, start_swarm
from ray_gossip.events.records import RoundReport
from ray_gossip.mixing.spread import consensus_distance
from tests.flat_state import add_delta
from tests.swarm.swarms import blocking

pytestmark = pytest.mark.slow

NUM_PEERS, SIZE = 4, 500
NUM_STEPS, STEP_S = 160, 0.005
EARLY = 20  # local steps after which the learning rate falls to a twentieth

Trained = tuple[list[RoundReport], NDArray[np.float32]]


def train(peer: GossipPeer) -> Trained:
    """Takes local steps in a direction of this peer's own. Returns its rounds, and its state after each step."""
    generator = torch.Generator().manual_seed(peer.engine.peer_index)
    own, reports, states = torch.randn(SIZE, generator=generator), [], [torch.ones(SIZE)]
    peer.set_values(states[0])
    for step in range(1, NUM_STEPS + 1):
        time.sleep(STEP_S)
        rate = 0.01 if step <= EARLY else 0.0005
        add_delta(peer.state, rate * (own + torch.randn(SIZE, generator=generator)))
        states.append(peer.get_values())
        reports += peer.engine.after_step(step)
    return reports, torch.stack(states).numpy()


class Course:
    """Trains a swarm on a ring, in which each peer meets one other per round."""

    def __init__(self, *settings: str) -> None:
        fixed = ("gossip.steps=2", "gossip.group_size=2", "gossip.schedule=ring")
        with start_swarm(blocking(NUM_PEERS, *fixed, *settings), SIZE) as peers:
            self.trained: list[Trained] = peers.call_all(train)
        self.bytes_sent = sum(report.bytes_sent for reports, _ in self.trained for report in reports)

    def distances(self) -> list[float]:
        """Returns the true relative distance before each round that all peers began."""
        begun: dict[int, list[NDArray[np.float32]]] = defaultdict(list)
        for reports, states in self.trained:
            for report in reports:
                begun[report.round].append(states[report.local_step])
        whole = [np.array(states) for states in begun.values() if len(states) == NUM_PEERS]
        return [consensus_distance(states) / float(np.linalg.norm(states.mean(axis=0))) for states in whole]


def test_consensus_control_reduces_traffic_and_keeps_distance_below_target() -> None:
    usual = Course()
    target = 2 * max(usual.distances())
    controlled = Course(f"gossip.consensus_target={target}")
    assert max(controlled.distances()) < target
    assert controlled.bytes_sent < 0.75 * usual.bytes_sent
    assert len(controlled.distances()) > 10
