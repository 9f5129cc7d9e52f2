"""A group of real peers, one of which sends wrong values."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest
import torch

from benchmarks.support.real_peers import GossipPeer, RemotePeerGroup, start_swarm
from ray_gossip.events.causes import Code
from tests.swarm.swarms import blocking, fill, values_of

SIZE, BAD = 5003, 2
FIRST = random.randrange(20_000, 30_000)
PORTS = (FIRST, FIRST + 5)


def spoil(peer: GossipPeer) -> None:
    peer.set_values(1e6 * peer.get_values())


@pytest.fixture(scope="module", params=["clip", pytest.param("trimmed", marks=pytest.mark.slow)])
def peers(request: pytest.FixtureRequest) -> Iterator[RemotePeerGroup]:
    words = ("gossip.group_size=4", f"gossip.robust={request.param}", f"swarm.port_range={[*PORTS]}")
    with start_swarm(blocking(4, *words), SIZE) as peers:
        yield peers


def test_each_peer_gets_distinct_port_in_narrow_range(peers: RemotePeerGroup) -> None:
    ports = [int(address.split("/")[4]) for each in peers.call_all(GossipPeer.multiaddrs) for address in each]
    assert len({*ports}) == len(ports) == 4
    assert all(PORTS[0] <= port <= PORTS[1] for port in ports)


def test_outlier_peer_is_reported_and_barely_affects_others(peers: RemotePeerGroup) -> None:
    for index, peer in enumerate(peers):
        peer.call(fill, index)
    peers[BAD].call(spoil)
    reports = peers.call_all(GossipPeer.run_round)
    assert [report.outcome for report in reports] == ["averaged"] * 4
    assert {report.cause for report in reports} == {f"peer-{BAD:02d} {Code.FAR_OUT}"}
    honest = torch.stack([values_of(index, SIZE) for index in range(4) if index != BAD])
    for index in range(4):
        if index != BAD:
            moved = peers[index].call(GossipPeer.get_values) - honest.mean(dim=0)
            assert float(torch.linalg.vector_norm(moved)) < float(torch.linalg.vector_norm(honest[0]))
            assert torch.allclose(
                peers[index].call(GossipPeer.get_values), peers[0].call(GossipPeer.get_values), atol=1e-5
            )


def test_group_too_small_for_robust_mean_does_not_average(peers: RemotePeerGroup) -> None:
    for index in (1, BAD):
        peers[index].call(GossipPeer.shutdown)
    reports = RemotePeerGroup([peers[0], peers[3]]).call_all(GossipPeer.run_round)
    assert [report.outcome for report in reports] == ["alone"] * 2
    assert all(Code.TOO_FEW in report.cause for report in reports)
