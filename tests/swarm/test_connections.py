"""Direct connections between groupmates, and the fallback on libp2p streams."""

from __future__ import annotations

import contextlib

import psutil
import pytest

from ray_gossip.addresses import check_free
from ray_gossip.errors import ConfigError
from ray_gossip.testing import GossipPeer, start_swarm
from tests.swarm.swarms import blocking, distance_from_mean, fill, gossip, network_pid

SIZE = 2**20
TOLERANCE = 1e-5


def free_ports(number: int) -> tuple[int, int]:
    """Returns the first and the last of `number` consecutive free ports."""
    for first in range(41_000, 60_000, number):
        with contextlib.suppress(ConfigError):
            for port in range(first, first + number):
                check_free("", f"/ip4/127.0.0.1/tcp/{port}")
            return first, first + number - 1
    raise AssertionError("no port is free")


@pytest.mark.slow
def test_peers_without_a_free_port_average_over_libp2p() -> None:
    first, last = free_ports(3)
    with start_swarm(blocking(3, f"swarm.port_range=[{first}, {last}]"), SIZE) as peers:
        for seeds in ([0, 1, 2], [3, 4, 5]):
            peers.each(fill, seeds)
            assert {ended.report.outcome for ended in peers.all(gossip)} == {"averaged"}
            assert max(peers.all(distance_from_mean, seeds)) < TOLERANCE
        assert peers.all(connections_of) == [0, 0, 0]


def listening_ports(peer: GossipPeer) -> set[int]:
    process = psutil.Process(network_pid(peer))
    return {each.laddr.port for each in process.net_connections("tcp") if each.status == psutil.CONN_LISTEN}


def test_a_peer_keeps_its_connections_and_closes_its_listening_ports() -> None:
    with start_swarm(blocking(3), SIZE) as peers:
        for seeds in ([0, 1, 2], [3, 4, 5], [6, 7, 8]):
            peers.each(fill, seeds)
            assert {ended.report.outcome for ended in peers.all(gossip)} == {"averaged"}
            assert max(peers.all(distance_from_mean, seeds)) < TOLERANCE
        assert peers.all(listening_ports) == [set()] * 3
        assert peers.all(connections_of) == [2, 2, 2]


def connections_of(peer: GossipPeer) -> int:
    """Returns the number of direct connections. The libp2p daemon has its own."""
    process = psutil.Process(network_pid(peer))
    return sum(each.status == psutil.CONN_ESTABLISHED for each in process.net_connections("tcp"))
