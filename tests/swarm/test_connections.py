"""Direct connections between groupmates, and the fallback on libp2p streams."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest
from hivemind.p2p import PeerID

from benchmarks.support.real_peers import GossipPeer, RemotePeerGroup, start_swarm
from ray_gossip.errors import ConfigError
from ray_gossip.swarm.network import connections
from ray_gossip.swarm.network.connections import ConnectionPool
from ray_gossip.system.addresses import check_address_free
from tests.swarm.changed import PatchedPeer
from tests.swarm.swarms import blocking, distance_from_mean, fill, gossip, network_pid, wait_until

SIZE = 2**20
TOLERANCE = 1e-5
PATIENT = "gossip.matchmaking_s=30"  # so that a busy machine cannot change the groups


def free_ports(number: int) -> tuple[int, int]:
    """Returns the first and the last of `number` consecutive free ports."""
    for first in range(41_000, 60_000, number):
        with contextlib.suppress(ConfigError):
            for port in range(first, first + number):
                check_address_free("", f"/ip4/127.0.0.1/tcp/{port}")
            return first, first + number - 1
    raise AssertionError("no port is free")


def average(peers: RemotePeerGroup) -> list[tuple[int, ...]]:
    """Runs a round that must give the mean, and returns the indirect peers that each peer reports."""
    seeds = list(range(len(peers)))
    peers.call_with_per_peer_argument(fill, seeds)
    reports = [ended.report for ended in peers.call_all(gossip)]
    assert [(report.outcome, report.cause) for report in reports] == [("averaged", "")] * len(peers)
    assert max(peers.call_all(distance_from_mean, seeds)) < TOLERANCE
    return [report.indirect_peers for report in reports]


def average_until_direct(peers: RemotePeerGroup) -> None:
    """Runs rounds back to back, none of which may fail, until all connections are direct."""
    deadline = time.monotonic() + 90
    while any(average(peers)):
        assert time.monotonic() < deadline
    assert not any(average(peers))
    assert peers.call_all(connections_of) == [len(peers) - 1] * len(peers)


def disconnect_daemons(folder: Path, peer_index: int) -> None:
    """Disconnects the libp2p daemons of a pair after it has met, just before it opens its connection."""
    take = ConnectionPool.connect

    async def disconnect_and_take(self: ConnectionPool, peer_ids: set[str], **options: Any) -> Any:
        (peer_id,) = peer_ids
        (folder / self._own).touch()
        if self._own < peer_id:
            while not (folder / peer_id).exists():
                await asyncio.sleep(0.01)
            await self.p2p._client.disconnect(PeerID.from_base58(peer_id))
        return await take(self, peer_ids, **options)

    ConnectionPool.connect = disconnect_and_take  # type: ignore[method-assign]


def add_firewall(folder: Path, peer_index: int) -> None:
    """Fails this peer's direct dials while the file `blocked-INDEX` exists. They hang while `hangs` exists."""
    dial = connections.dial  # type: ignore[attr-defined]

    def dial_through_firewall(*arguments: Any) -> Any:
        if not (folder / f"blocked-{peer_index}").exists():
            return dial(*arguments)
        while (folder / "hangs").exists():
            (folder / f"hanging-{peer_index}").touch()
            time.sleep(0.05)
        raise TimeoutError

    connections.dial = dial_through_firewall  # type: ignore[attr-defined,assignment]


def test_first_round_uses_direct_connection_without_prior_libp2p_connection(tmp_path: Path) -> None:
    with start_swarm(blocking(2, PATIENT), SIZE, build=partial(PatchedPeer, disconnect_daemons, tmp_path)) as peers:
        assert average(peers) == [(), ()]
        assert peers.call_all(connections_of) == [1, 1]


@pytest.mark.slow
def test_peers_fall_back_to_libp2p_until_direct_port_is_free() -> None:
    first, last = free_ports(4)
    with (
        socket.create_server(("127.0.0.1", last)) as last_port,
        start_swarm(blocking(3, PATIENT, f"swarm.port_range=[{first}, {last}]"), SIZE) as peers,
    ):
        for _ in range(2):
            assert average(peers) == [(1, 2), (0, 2), (0, 1)]
        assert peers.call_all(connections_of) == [0, 0, 0]
        last_port.close()
        average_until_direct(peers)


def test_direct_connection_is_established_despite_one_way_firewall(tmp_path: Path) -> None:
    with start_swarm(blocking(2, PATIENT), SIZE, build=partial(PatchedPeer, add_firewall, tmp_path)) as peers:
        peer_ids = peers.call_all(PatchedPeer.peer_id)
        (tmp_path / f"blocked-{peer_ids.index(min(peer_ids))}").touch()  # the peer that opens the connection
        assert average(peers) == [(1,), (0,)]
        average_until_direct(peers)


@pytest.mark.slow
def test_rounds_do_not_wait_for_direct_connection_retries(tmp_path: Path) -> None:
    with start_swarm(blocking(2, PATIENT), SIZE, build=partial(PatchedPeer, add_firewall, tmp_path)) as peers:
        for index in range(2):
            (tmp_path / f"blocked-{index}").touch()
        assert average(peers) == [(1,), (0,)]
        (tmp_path / "hangs").touch()
        wait_until(lambda: len([*tmp_path.glob("hanging-*")]) == 2)
        for _ in range(3):
            assert average(peers) == [(1,), (0,)]
        for name in ("blocked-0", "blocked-1", "hangs"):
            (tmp_path / name).unlink()
        average_until_direct(peers)


def listening_ports(peer: GossipPeer) -> set[int]:
    process = psutil.Process(network_pid(peer))
    return {each.laddr.port for each in process.net_connections("tcp") if each.status == psutil.CONN_LISTEN}


def test_peers_keep_direct_connections_and_close_listening_ports() -> None:
    with start_swarm(blocking(3), SIZE) as peers:
        for seeds in ([0, 1, 2], [3, 4, 5], [6, 7, 8]):
            peers.call_with_per_peer_argument(fill, seeds)
            assert {ended.report.outcome for ended in peers.call_all(gossip)} == {"averaged"}
            assert max(peers.call_all(distance_from_mean, seeds)) < TOLERANCE
        assert peers.call_all(listening_ports) == [set()] * 3
        assert peers.call_all(connections_of) == [2, 2, 2]


def connections_of(peer: GossipPeer) -> int:
    """Returns the number of direct connections. The libp2p daemon has its own."""
    process = psutil.Process(network_pid(peer))
    return sum(each.status == psutil.CONN_ESTABLISHED for each in process.net_connections("tcp"))
