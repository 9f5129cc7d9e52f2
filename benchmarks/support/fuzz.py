"""Malformed requests to each RPC endpoint of a peer, for `malformed.py`."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import msgpack
from hivemind.dht.protocol import DHTProtocol
from hivemind.dht.routing import DHTID
from hivemind.proto import averaging_pb2, dht_pb2
from hivemind.utils import get_dht_time

from ray_gossip.hive.rpc_endpoints import GossipAverager
from ray_gossip.protocol.members import Member, SwarmProgress
from ray_gossip.protocol.messages import (
    NUM_BUCKETS,
    SUMMARY_SKETCH_SIZE,
    ConnectRequest,
    FinalProposal,
    MalformedMessageError,
    Message,
    Note,
    Packet,
    ParameterSummary,
    Ping,
    Proposal,
    Records,
    Stage,
    SyncRequest,
    packet_from_wire,
    packet_to_wire,
)
from support.target_swarm import RUN_ID

Make = Callable[[random.Random], Any]  # returns a random message


def random_value(source: random.Random, depth: int = 3) -> Any:
    """Returns a random value of a random type, often an extreme one."""
    kinds: list[Callable[[], Any]] = [
        lambda: None,
        lambda: source.random() < 0.5,
        lambda: source.choice([0, -1, 2**31, 2**63, 2**64 - 1, -(2**63), source.getrandbits(40)]),
        lambda: source.choice([0.0, float("nan"), float("inf"), -1e300, source.gauss(0, 1e6)]),
        lambda: source.choice(["", "x" * source.randrange(5000), "\x1b[2J", "\u0000", "../../etc/passwd"]),
        lambda: source.randbytes(source.randrange(2000)),
    ]
    if depth:
        kinds += [
            lambda: [random_value(source, depth - 1) for _ in range(source.randrange(5))],
            lambda: {str(i): random_value(source, depth - 1) for i in range(source.randrange(4))},
        ]
    return source.choice(kinds)()


def mutate(source: random.Random, valid: Any) -> list[Any]:
    """Returns these fields, some of them replaced, added or cut off. Nested fields are mutated in the same way."""

    def replacement(field: Any) -> Any:
        if source.random() < 0.2:
            return random_value(source)
        return mutate(source, field) if isinstance(field, (tuple, list)) and source.random() < 0.7 else field

    fields = [*map(replacement, valid)]
    if source.random() < 0.1:
        return [*fields[: source.randrange(len(fields) + 1)], random_value(source)]
    return fields


def mutations_of(*valid: Any) -> Make:
    """Returns a maker of mutations of these messages."""

    def make(source: random.Random) -> bytes:
        packed: bytes = msgpack.packb(mutate(source, source.choice(valid)))
        return packed[: source.randrange(len(packed))] if source.random() < 0.1 else packed

    return make


def packed(source: random.Random) -> bytes:
    wire: bytes = msgpack.packb(random_value(source))
    return wire


def contents(source: random.Random, mutated: Make) -> bytes:
    made: bytes = source.choice([lambda each: each.randbytes(each.randrange(3000)), packed, mutated])(source)
    return made


MEMBER = Member("invented", 100, addresses=("/ip4/127.0.0.1/tcp/0",))
MESSAGES: list[Message] = [
    Records((MEMBER,)),
    SyncRequest(bytes(4 * NUM_BUCKETS), MEMBER),
    Ping("invented", "another"),
    Proposal(Stage(10**6), (1, 2)),
    FinalProposal(1, 2, wants_answer=True),
    ParameterSummary(3, bytes(4 * (1 + SUMMARY_SKETCH_SIZE))),
    Note(b"note"),
]
ALTERED = mutations_of(*(msgpack.unpackb(packet_to_wire(Packet(0, SwarmProgress(), 0, each))) for each in MESSAGES))
CONNECTING = mutations_of(ConnectRequest("127.0.0.1"))
RECORD = mutations_of([b"\x81\xa5event\xa8Progress", b"\x80"])


def altered_packet(source: random.Random) -> bytes:
    """Returns an altered packet without a valid record of a member. That would be a lie, which peers believe."""
    while True:
        wire: bytes = ALTERED(source)
        try:
            message = packet_from_wire(wire).message
        except MalformedMessageError:
            return wire
        match message:
            case Records(members=(_, *_)) | SyncRequest(sender=Member()):
                continue
        return wire


def join_request(mutated: Make) -> Make:
    def make(source: random.Random) -> Any:
        return averaging_pb2.JoinRequest(
            schema_hash=source.randbytes(source.randrange(64)),
            expiration=source.choice([0.0, -1.0, float("nan"), float("inf"), get_dht_time() + 5]),
            gather=contents(source, mutated),
            group_key="".join(source.choices("abc:.-\u00fc", k=source.randrange(200))),
        )

    return make


def find(source: random.Random) -> Any:
    keys = [source.randbytes(source.choice([0, 1, 20, 20, 20, 500])) for _ in range(source.randrange(20))]
    return dht_pb2.FindRequest(keys=keys, peer=dht_pb2.NodeInfo(node_id=source.randbytes(source.choice([0, 20, 99]))))


def store(source: random.Random) -> Any:
    count = source.randrange(4)
    key = source.choice([f"{RUN_ID}.seeds", "ray_gossip.swarm_settings", f"{RUN_ID}.indices", "another"])
    value = contents(source, altered_packet)
    request = dht_pb2.StoreRequest(
        keys=[DHTID.generate(source=key).to_bytes()] * count,
        subkeys=[source.choice([b"", msgpack.packb(source.randbytes(34)), source.randbytes(9)])] * count,
        values=[value] * count,
        peer=dht_pb2.NodeInfo(node_id=source.randbytes(20)),
    )
    request.expiration_time.extend([source.choice([get_dht_time() + 60, float("nan"), float("inf"), -1.0])] * count)
    request.in_cache.extend([source.random() < 0.5] * source.choice([count, count + 1]))
    return request


def ping(source: random.Random) -> Any:
    return dht_pb2.PingRequest(
        peer=dht_pb2.NodeInfo(node_id=source.randbytes(source.choice([0, 20, 1000]))), validate=source.random() < 0.5
    )


CALLS: dict[str, tuple[str, Make]] = {
    "ping": (DHTProtocol._get_handle_name(None, "rpc_ping"), ping),
    "find": (DHTProtocol._get_handle_name(None, "rpc_find"), find),
    "store": (DHTProtocol._get_handle_name(None, "rpc_store"), store),
    "packet": (GossipAverager._get_handle_name(RUN_ID, "rpc_packet"), join_request(altered_packet)),
    "connect": (GossipAverager._get_handle_name(RUN_ID, "rpc_connect"), join_request(CONNECTING)),
    "tell": (GossipAverager._get_handle_name(RUN_ID, "rpc_tell"), join_request(RECORD)),
}
STREAMS: dict[str, tuple[str, Make]] = {
    "join_group": (GossipAverager._get_handle_name(RUN_ID, "rpc_join_group"), join_request(altered_packet)),
    "download": (
        GossipAverager._get_handle_name(RUN_ID, "rpc_download_state"),
        lambda source: averaging_pb2.DownloadRequest(),
    ),
}
