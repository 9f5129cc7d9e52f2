"""Real peers of one machine map each other's memory, and get the bits that TCP gives."""

from functools import partial
from pathlib import Path

import pytest
import torch

from benchmarks.support.real_peers import GossipPeer, start_swarm
from ray_gossip.swarm.network import connections
from tests.swarm.changed import PatchedPeer
from tests.swarm.swarms import blocking, gossip, network_pid, values_of, wait_until

NUM_PEERS, NUM_ROUNDS = 3, 3


def move_to_machine(machines, _, peer_index):
    connections.machine_id = lambda: machines[peer_index]


def take_step(peer):
    peer.state.values += values_of(10 * peer.step + peer.engine.peer_index, len(peer.state.values))


def count_mapped_groupmates(peer):
    mappings = Path(f"/proc/{network_pid(peer)}/maps").read_text().splitlines()
    return sum(" r--s " in each and "/memfd:ray_gossip" in each for each in mappings)


def train(machines, size, *overrides):
    """Returns the peers' weights, and how many groupmates each has mapped."""
    build = partial(PatchedPeer, partial(move_to_machine, machines), None)
    with start_swarm(blocking(NUM_PEERS, "gossip.compression=4bit", *overrides), size, build=build) as peers:
        for _ in range(NUM_ROUNDS):
            peers.call_all(take_step)
            assert {each.report.group for each in peers.call_all(gossip)} == {(0, 1, 2)}
        return torch.stack(peers.call_all(GossipPeer.get_values)), peers.call_all(count_mapped_groupmates)


@pytest.mark.parametrize("size", [2_000_000, pytest.param(20_000, marks=pytest.mark.slow)])
def test_shared_memory_tcp_and_a_mixed_group_give_the_same_weights(size):
    (over_tcp, mixed, shared), counts = zip(*(train(each, size) for each in ("abc", "aab", "aaa")), strict=True)
    assert counts == ([0, 0, 0], [1, 1, 0], [2, 2, 2])
    assert torch.equal(over_tcp, mixed)
    assert torch.equal(over_tcp, shared)


@pytest.mark.slow
def test_emulated_links_carry_all_bytes():
    assert train("aaa", 20_000, "emulate.mbit_per_s=1000")[1] == [0, 0, 0]


@pytest.mark.slow
def test_memory_of_a_dead_groupmate_is_unmapped():
    with start_swarm(blocking(2), 2_000_000) as peers:
        peers.call_all(gossip)
        assert peers[0].call(count_mapped_groupmates) == 1
        peers[1].close()
        wait_until(lambda: peers[0].call(count_mapped_groupmates) == 0, 10.0)
