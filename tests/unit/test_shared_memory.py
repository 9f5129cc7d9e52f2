"""The client of the network process."""

import gc
from dataclasses import replace
from pathlib import Path

import pytest

from ray_gossip.config import parse
from ray_gossip.errors import SwarmError
from ray_gossip.gossip import network
from ray_gossip.gossip.identity import Listen
from ray_gossip.gossip.round_types import RoundResult
from tests.unit.fake_network import FakeNetwork


def test_the_kept_state_changes_only_when_a_round_is_applied():
    """A checkpoint between the end of a round and its application must get the earlier state."""
    network = FakeNetwork(2, compression="int8")
    network._memory.kept[1][:] = 1.0  # as the network process does at the end of a round
    assert network.kept.tolist() == [0.0, 0.0, 0.0]
    network.applied(replace(RoundResult.interrupted(0, ""), kept_in=1))
    assert network.kept.tolist() == [1.0, 1.0, 1.0]


def num_files():
    return sum(1 for _ in Path("/proc/self/fd").iterdir())


def test_a_network_that_does_not_start_leaves_no_open_file(monkeypatch):
    def fail():
        raise SwarmError("it does not start")

    monkeypatch.setattr(network, "NetworkProcess", fail)
    gc.collect()  # closes files of earlier tests
    before = num_files()
    for _ in range(5):
        with pytest.raises(SwarmError):
            network.Network(parse({}), listen=Listen(), initial_peers=[])
    gc.collect()
    assert num_files() == before
