"""A valid request to each RPC endpoint of a peer, for `access_control.py`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import msgpack
from hivemind.dht.protocol import DHTProtocol
from hivemind.dht.routing import DHTID
from hivemind.p2p import P2P, PeerID
from hivemind.proto import averaging_pb2, dht_pb2
from hivemind.utils import MSGPackSerializer, get_dht_time

from ray_gossip.events.records import Notice
from ray_gossip.swarm.link.external_records import pack_record
from ray_gossip.swarm.network.rpc_endpoints import GossipAverager
from ray_gossip.swarm.protocol.members import SwarmProgress
from ray_gossip.swarm.protocol.messages import CallBackRequest, ConnectRequest, Packet, Records, packet_to_wire, to_wire
from support.target_swarm import RUN_ID

Endpoint = Callable[[P2P, PeerID], Awaitable[Any]]
KEY, NODE = DHTID.generate("probe").to_bytes(), dht_pb2.NodeInfo(node_id=DHTID.generate().to_bytes())
EXPIRES = get_dht_time() + 3600  # constant, because a replayed token covers the content
NOTICE = pack_record(Notice(peer_index=100, wall_time=0.0, text="sent by the benchmark"))


def _dht_stub(p2p: P2P, callee: PeerID) -> Any:
    return super(DHTProtocol, DHTProtocol).get_stub(p2p, callee)  # DHTProtocol's own method needs a running node


async def _get(p2p: P2P, callee: PeerID) -> None:
    await _dht_stub(p2p, callee).rpc_find(dht_pb2.FindRequest(keys=[KEY], peer=NODE))


async def _store(p2p: P2P, callee: PeerID) -> None:
    value = MSGPackSerializer.dumps("sent by the benchmark")
    request = dht_pb2.StoreRequest(keys=[KEY], subkeys=[DHTProtocol.IS_REGULAR_VALUE], values=[value], peer=NODE)
    request.expiration_time.append(EXPIRES)
    request.in_cache.append(False)
    await _dht_stub(p2p, callee).rpc_store(request)


def _averager_stub(p2p: P2P, callee: PeerID) -> Any:
    return GossipAverager.get_stub(p2p, callee, namespace=RUN_ID)


async def _packet(p2p: P2P, callee: PeerID) -> None:
    wire = packet_to_wire(Packet(0, SwarmProgress(), 0, Records(())))
    await _averager_stub(p2p, callee).rpc_packet(averaging_pb2.JoinRequest(gather=wire))


async def _tell(p2p: P2P, callee: PeerID) -> None:
    await _averager_stub(p2p, callee).rpc_tell(averaging_pb2.JoinRequest(gather=msgpack.packb([NOTICE])))


async def _join_group(p2p: P2P, callee: PeerID) -> None:
    request = averaging_pb2.JoinRequest(expiration=get_dht_time() + 10)
    await _first(await _averager_stub(p2p, callee).rpc_join_group(request))


async def _connect(p2p: P2P, callee: PeerID) -> None:
    await _averager_stub(p2p, callee).rpc_connect(
        averaging_pb2.JoinRequest(gather=to_wire(ConnectRequest("127.0.0.1")))
    )


async def _call_back(p2p: P2P, callee: PeerID) -> None:
    request = CallBackRequest("nobody", p2p.peer_id.to_base58(), ())
    await _averager_stub(p2p, callee).rpc_call_back(averaging_pb2.JoinRequest(gather=to_wire(request)))


async def _first(answers: AsyncIterator[Any]) -> None:
    async for _ in answers:
        return
    raise EOFError


ENDPOINTS: dict[str, Endpoint] = {
    "get": _get,
    "store": _store,
    "packet": _packet,
    "tell": _tell,
    "join_group": _join_group,
    "connect": _connect,
    "call_back": _call_back,
}
