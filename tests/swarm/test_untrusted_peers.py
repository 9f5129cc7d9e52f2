"""Peers that lack the secret, or lie.

`benchmarks/access_control.py` tries more endpoints, more often, and with replayed tokens.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import msgpack
from hivemind.dht.protocol import DHTProtocol
from hivemind.dht.routing import DHTID
from hivemind.p2p import P2P, PeerID
from hivemind.proto import averaging_pb2, dht_pb2

from benchmarks.support.real_peers import GossipPeer, RemotePeer, RemotePeerGroup, start_swarm
from ray_gossip.events.records import Notice
from ray_gossip.swarm.access.secret_file import TEXT
from ray_gossip.swarm.link.external_records import pack_record
from ray_gossip.swarm.network.dht import configure_hivemind_logs
from ray_gossip.swarm.network.rpc_endpoints import GossipAverager
from ray_gossip.swarm.protocol.members import SwarmProgress
from ray_gossip.swarm.protocol.messages import ConnectRequest, Packet, Records, packet_to_wire, to_wire
from tests.swarm.swarms import blocking, gossip, let_in, notices, start_daemon
from tests.swarm.test_membership import SIZE

ANSWER_S, NOTICE_S = 10.0, 60.0
RECORD = pack_record(Notice(peer_index=7, wall_time=0.0, text="a stranger was here"))


class Caller:
    """A libp2p node that knows a peer's address, and maybe a secret."""

    def __init__(self, addresses: Sequence[str], secret: str | None) -> None:
        configure_hivemind_logs()
        self._loop = asyncio.new_event_loop()
        self._callee = PeerID.from_base58(addresses[0].rpartition("/")[2])
        self._p2p = self._loop.run_until_complete(start_daemon(initial_peers=list(addresses)))
        if secret is not None:
            let_in(self._p2p, secret)

    def name(self) -> str:
        return str(self._p2p.peer_id.to_base58())

    def try_endpoints(self) -> list[str]:
        """Returns the endpoints that answered."""
        return [
            name for name, endpoint in ENDPOINTS.items() if self._loop.run_until_complete(self._is_let_in(endpoint))
        ]

    async def _is_let_in(self, endpoint: Endpoint) -> bool:
        try:
            return bool(await asyncio.wait_for(endpoint(self._p2p, self._callee), ANSWER_S))
        except Exception:  # libp2p raises various errors for a refusal
            return False


Endpoint = Callable[[P2P, PeerID], Awaitable[Any]]


async def get(p2p: P2P, callee: PeerID) -> Any:
    node = dht_pb2.NodeInfo(node_id=DHTID.generate().to_bytes())
    stub = super(DHTProtocol, DHTProtocol).get_stub(p2p, callee)
    return await stub.rpc_find(dht_pb2.FindRequest(keys=[DHTID.generate("test.seeds").to_bytes()], peer=node))


async def tell(p2p: P2P, callee: PeerID) -> Any:
    stub = GossipAverager.get_stub(p2p, callee, namespace="test")
    return await stub.rpc_tell(averaging_pb2.JoinRequest(gather=msgpack.packb([RECORD]))) is not None


async def packet(p2p: P2P, callee: PeerID) -> Any:
    stub = GossipAverager.get_stub(p2p, callee, namespace="test")
    wire = packet_to_wire(Packet(0, SwarmProgress(), 0, Records(())))
    return await stub.rpc_packet(averaging_pb2.JoinRequest(gather=wire)) is not None


async def download(p2p: P2P, callee: PeerID) -> Any:
    stub = GossipAverager.get_stub(p2p, callee, namespace="test")
    request = ConnectRequest("127.0.0.1", is_for_download=True)
    return await stub.rpc_connect(averaging_pb2.JoinRequest(gather=to_wire(request)))


ENDPOINTS: dict[str, Endpoint] = {"get": get, "packet": packet, "tell": tell, "download": download}


def call_as_stranger(addresses: Sequence[str], secret: str | None) -> tuple[str, list[str]]:
    with RemotePeerGroup([RemotePeer(Caller, addresses, secret)]) as (stranger,):
        stranger.receive()
        return stranger.call(Caller.name), stranger.call(Caller.try_endpoints)


def test_endpoints_answer_only_peers_with_correct_secret() -> None:
    secret = os.environ[TEXT]  # shared by all swarms of the tests
    with start_swarm(blocking(2), SIZE) as peers:
        assert {ended.report.outcome for ended in peers.call_all(gossip)} == {"averaged"}
        addresses = peers[0].call(GossipPeer.multiaddrs)
        names = []
        for kind in (None, secrets.token_hex(32)):
            name, opened = call_as_stranger(addresses, kind)
            assert opened == []
            names.append(name)
        assert {ended.report.outcome for ended in peers.call_all(gossip)} == {"averaged"}
        _, opened = call_as_stranger(addresses, secret)
        assert opened == [*ENDPOINTS]
        deadline, refusals = time.monotonic() + NOTICE_S, list[str]()
        while not refusals and time.monotonic() < deadline:
            peers.call_all(gossip)
            refusals = [notice for notice in peers[0].call(notices) if "was refused" in notice]
        assert len(refusals) == 1
        assert refusals[0].startswith(f"peer {names[0]} was refused: it shows no proof that it belongs to this run; ")
