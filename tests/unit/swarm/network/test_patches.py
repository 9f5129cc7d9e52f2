"""The workarounds for defects of hivemind, and the limits on DHT requests and streams."""

import asyncio
from types import SimpleNamespace
from uuid import uuid4

import pytest
from hivemind.dht.protocol import DHTProtocol
from hivemind.dht.routing import DHTID, RoutingTable
from hivemind.p2p import P2P, PeerID
from hivemind.p2p.p2p_daemon_bindings.control import ControlClient
from hivemind.p2p.p2p_daemon_bindings.utils import write_unsigned_varint
from hivemind.proto import averaging_pb2, dht_pb2, p2pd_pb2

from ray_gossip.swarm.network import patches
from tests.unit.asynchronous import asynchronous


class Pipe:
    """A stream writer that feeds a reader."""

    def __init__(self):
        self.reader = asyncio.StreamReader()

    def write(self, data):
        self.reader.feed_data(data)

    async def drain(self):
        pass


async def say(pipe, call_id, **said):
    """Sends a message as libp2p's daemon does."""
    payload = p2pd_pb2.PersistentConnectionResponse(callId=call_id.bytes, **said).SerializeToString()
    await write_unsigned_varint(pipe, len(payload))
    pipe.write(payload)


def never_started():
    client = ControlClient(None, _initialized_with_create=True)
    client._read_task = client._write_task = None
    return client


@asynchronous
async def test_response_to_cancelled_call_does_not_kill_reader_task():
    client, pipe, given_up, waiting = never_started(), Pipe(), uuid4(), uuid4()
    for call_id in (given_up, waiting):
        client._pending_calls[call_id] = asyncio.get_running_loop().create_future()
    client._pending_calls[given_up].cancel()
    for call_id in (given_up, waiting):
        await say(pipe, call_id, callUnaryResponse=p2pd_pb2.CallUnaryResponse(response=b"answer"))
    pipe.reader.feed_eof()
    await client._read_from_persistent_conn(pipe.reader)
    assert client._pending_calls[waiting].result() == b"answer"


@asynchronous
async def test_cancelled_request_leaves_no_handler_task():
    client, pipe, call_id, begun = never_started(), Pipe(), uuid4(), asyncio.Event()

    async def answers(data, peer_id):
        begun.set()
        return await asyncio.Future()

    client.unary_handlers["ask"] = answers
    reading = asyncio.create_task(client._read_from_persistent_conn(pipe.reader))
    await say(pipe, call_id, requestHandling=p2pd_pb2.CallUnaryRequest(peer=b"peer", proto="ask", data=b""))
    await begun.wait()
    (task,) = client._handler_tasks.values()
    await say(pipe, call_id, cancel=p2pd_pb2.Cancel())
    await asyncio.wait({task})
    pipe.reader.feed_eof()
    await reading
    assert not client._handler_tasks


class Protocol:
    """The part of `DHTProtocol` that holds the routing table."""

    def __init__(self):
        self.routing_table, self.storage = RoutingTable(DHTID.generate(), 20, 5), {}

    async def call_ping(self, peer_id):
        pass

    def neighbours(self):
        return {peer for _, peer in self.routing_table.get_nearest_neighbors(DHTID.generate(), k=5)}


@asynchronous
async def test_peer_with_many_node_ids_cannot_fill_routing_table():
    protocol, others = Protocol(), [PeerID(bytes([number]) * 34) for number in range(4)]
    for peer_id in others + [PeerID(b"stranger" * 4)] * 5000:
        await DHTProtocol.update_routing_table(protocol, DHTID.generate(), peer_id)
    await asyncio.sleep(0)
    for _ in range(100):
        assert {*others} < protocol.neighbours()


@asynchronous
async def test_routing_table_accepts_new_id_of_restarted_peer_and_rejects_stolen_id():
    protocol, peer, thief = Protocol(), PeerID(b"a" * 34), PeerID(b"b" * 34)
    old, new = DHTID.generate(), DHTID.generate()
    for node_id, peer_id in ((old, peer), (new, peer), (new, thief)):
        await DHTProtocol.update_routing_table(protocol, node_id, peer_id)
    assert protocol.routing_table.get(peer_id=peer) == new
    assert protocol.routing_table.get(node_id=new) == peer
    assert protocol.routing_table.get(node_id=old) is None
    await DHTProtocol.update_routing_table(protocol, new, peer, responded=False)  # it has stopped answering
    await DHTProtocol.update_routing_table(protocol, None, thief, responded=False)
    assert protocol.neighbours() == set()


@asynchronous
async def test_find_response_with_too_many_nodes_is_truncated():
    key, names = DHTID.generate(), [(DHTID.generate(), PeerID(b"%d" % number)) for number in range(200)]
    nodes, peers = zip(*((node.to_bytes(), peer.to_bytes()) for node, peer in names), strict=True)
    many = dht_pb2.FindResult(type=dht_pb2.NOT_FOUND, nearest_node_ids=nodes, nearest_peer_ids=peers)

    async def rpc_find(request, timeout):
        return dht_pb2.FindResponse(results=[many])

    asking = SimpleNamespace(rpc_semaphore=asyncio.Semaphore(), wait_timeout=3.0, node_info=dht_pb2.NodeInfo())
    asking.get_stub = lambda peer: patches._LimitedStub(SimpleNamespace(rpc_find=rpc_find), 20)
    assert await DHTProtocol.call_find(asking, PeerID(b"other"), [key]) == {key: (None, dict(names[:20]))}


@asynchronous
async def test_oversized_stream_message_is_rejected():
    whole, endless = asyncio.StreamReader(), asyncio.StreamReader()
    whole.feed_data(P2P.MESSAGE_MARKER + (4).to_bytes(P2P.HEADER_LEN, P2P.BYTEORDER) + b"\x12\x02ab")
    message, _ = await P2P.receive_protobuf(averaging_pb2.JoinRequest, whole)
    assert message.ByteSize() == 4
    endless.feed_data(P2P.MESSAGE_MARKER + (2**40).to_bytes(P2P.HEADER_LEN, P2P.BYTEORDER) + b"x" * 1000)
    with pytest.raises(ValueError, match="1,099,511,627,776 bytes exceeds"):
        await asyncio.wait_for(P2P.receive_protobuf(averaging_pb2.JoinRequest, endless), 5.0)


@pytest.mark.parametrize(("num_keys", "times"), [(65, 1), (2, 2), (1, 20_000)])
def test_find_request_with_too_many_or_repeated_keys_is_rejected(num_keys, times):
    request = dht_pb2.FindRequest(keys=[b"%d" % number for number in range(num_keys)] * times)
    with pytest.raises(ValueError, match="once"):
        asyncio.run(DHTProtocol.rpc_find(None, request, None))


def test_store_request_with_too_many_records_is_rejected():
    with pytest.raises(ValueError, match="1,000"):
        asyncio.run(DHTProtocol.rpc_store(None, dht_pb2.StoreRequest(keys=[b"1"] * 1001), None))


@asynchronous
async def test_receiving_incomplete_message_times_out(monkeypatch):
    monkeypatch.setattr(patches, "_MESSAGE_S", 0.1)
    reader = asyncio.StreamReader()
    reader.feed_data((1000).to_bytes(8, "big") + b"not all of it")
    with pytest.raises(asyncio.TimeoutError):
        await patches._patched_receive_raw_data(reader)
