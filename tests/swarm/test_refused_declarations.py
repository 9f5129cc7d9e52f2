"""A DHT node that refuses to store anything."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import hivemind
import pytest
from hivemind.dht.protocol import DHTProtocol
from hivemind.p2p import P2PContext
from hivemind.proto import dht_pb2

from ray_gossip import config
from ray_gossip.gossip.identity import Listen
from ray_gossip.secret_file import given
from ray_gossip.testing import GossipPeer, Peers, RemotePeer, start_swarm
from tests.swarm.swarms import start_node
from tests.swarm.test_membership import SIZE, ShortTTLPeer, paced_for

pytestmark = pytest.mark.slow

LATE_S = 0.2  # the others have answered by then


class Refuses:
    """A node that always answers last, with a refusal."""

    def __init__(self, initial_peers: Sequence[str], identity_path: Path) -> None:
        async def refuse(
            protocol: DHTProtocol, request: dht_pb2.StoreRequest, context: P2PContext
        ) -> dht_pb2.StoreResponse:
            await asyncio.sleep(LATE_S)
            return dht_pb2.StoreResponse(store_ok=[False] * len(request.keys), peer=protocol.node_info)

        changed: Any = DHTProtocol
        changed.rpc_store = refuse
        listen = Listen(identity_path=identity_path, secret=given(None))
        self.dht: hivemind.DHT = start_node(initial_peers, listen)


@pytest.mark.parametrize("interval", ["gossip.steps=10", "gossip.seconds=5"])
def test_one_node_that_refuses_declarations_keeps_nobody_out_of_rounds(tmp_path: Path, interval: str) -> None:
    """hivemind reports only the answer of the last node. Earlier declarations expire after three seconds here."""
    options = config.load(None, ["gossip.group_size=2", "swarm.num_peers=2", interval])
    with start_swarm(options, SIZE, build=ShortTTLPeer) as peers:
        node = RemotePeer(Refuses, peers[0].call(GossipPeer.multiaddrs), tmp_path / "identity")
        with Peers([node]):
            node.receive()
            peers.all(paced_for, 4.0, 0.05)
            outcomes = Counter(report.outcome for each in peers.all(paced_for, 11.0, 0.05) for report in each)
    assert outcomes["averaged"] >= 2
    assert outcomes.keys() == {"averaged"}
