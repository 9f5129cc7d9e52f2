"""Workarounds for defects of hivemind 1.1. Each replacement describes the defect that it fixes.

They patch hivemind when `ray_gossip.swarm.network` is imported, because subclasses cannot reach these places.
"""

from __future__ import annotations

import asyncio
import functools
import os
from pathlib import Path
from typing import Any
from uuid import UUID

from hivemind.dht.protocol import DHTProtocol
from hivemind.p2p import P2P, P2PContext, PeerID
from hivemind.p2p.p2p_daemon_bindings import datastructures
from hivemind.p2p.p2p_daemon_bindings.control import ControlClient
from hivemind.proto import dht_pb2

from ray_gossip.system.patch_targets import check_patch_targets

_MAX_MESSAGE_BYTES = 2**22  # per message; a part has 512 KB
_MESSAGE_S = 60.0  # timeout from the first byte of a message to its last
_MAX_FIND_KEYS, _MAX_STORE_KEYS = 64, 1000  # keys per DHT request; our peers send one, or four to a new node
_MAX_PEER_IDS = 4096
# A setting of go-libp2p to dial from the listening port. Turning it off rules out hole punching through home routers.
_SAME_PORT = "LIBP2P_TCP_REUSEPORT"
_NO_RELAY = Path(__file__).with_name("p2pd.json")

_check_targets = functools.partial(check_patch_targets, tested_with="hivemind==1.1.12")
_check_targets(PeerID, "__init__(self, peer_id_bytes)")
_check_targets(PeerID(b""), "_bytes", "_b58_str")
_check_targets(P2P, "_make_process_args(args, kwargs)", "receive_raw_data(reader)")
_check_targets(
    DHTProtocol,
    "update_routing_table(self, node_id, peer_id, responded)",
    "rpc_find(self, request, context)",
    "rpc_store(self, request, context)",
    "get_stub(self, peer)",
)

_encode_base58 = functools.lru_cache(_MAX_PEER_IDS)(datastructures.base58.b58encode)
_original_update = DHTProtocol.update_routing_table
_original_stub = DHTProtocol.get_stub
_original_find = DHTProtocol.rpc_find
_original_store_all = DHTProtocol.rpc_store
_original_init = ControlClient.__init__
_original_arguments = P2P._make_process_args


def patch_hivemind() -> None:
    ControlClient.__init__ = _patched_control_client_init
    P2P._make_process_args = staticmethod(_patched_make_process_args)
    P2P.receive_raw_data = staticmethod(_patched_receive_raw_data)
    PeerID.__init__ = _patched_peer_id_init
    DHTProtocol.update_routing_table = _patched_update_routing_table
    DHTProtocol.rpc_find = _patched_rpc_find
    DHTProtocol.rpc_store = _patched_rpc_store
    DHTProtocol.get_stub = _patched_get_stub


class _PendingCalls(dict[UUID, "asyncio.Future[bytes]"]):
    """Pending calls by id. `in` finds only those that still wait for an answer."""

    def __contains__(self, call_id: object) -> bool:
        return super().__contains__(call_id) and not self[call_id].done()  # type: ignore[index]


class _HandlerTasks(dict[UUID, "asyncio.Task[None]"]):
    """Request handlers by call id. Each task is removed when it ends, however it ends."""

    def __setitem__(self, call_id: UUID, task: asyncio.Task[None]) -> None:
        super().__setitem__(call_id, task)
        task.add_done_callback(lambda _: self.pop(call_id, None))


def _patched_control_client_init(self: Any, *args: Any, **options: Any) -> None:
    """Makes `ControlClient` ignore answers to cancelled calls, and forget cancelled requests.

    It reads all answers of the libp2p daemon in one task. An answer that arrives just as its call times out finds a
    cancelled future. The task then dies silently of `InvalidStateError`, and the process never receives another answer
    or request. The client also leaks the task of every request that is cancelled or never answered.
    """
    _original_init(self, *args, **options)
    _check_targets(self, "_pending_calls", "_handler_tasks")
    self._pending_calls = _PendingCalls()
    self._handler_tasks = _HandlerTasks()


def _patched_make_process_args(*words: Any, relay: bool, **options: Any) -> list[str]:
    """Makes `use_relay=False` effective, and makes daemons dial from a free port.

    The daemon ignores `-relay=0`, so each peer relays streams between strangers, and spends 0.3 s of CPU and 30 MB on a
    table of the world's networks. It does obey a settings file.

    By default it also dials from its listening port. Two peers that dial each other at once then get a single
    connection (TCP simultaneous open) whose handshake fails, and neither retries for 5 s. That is rare on one machine,
    but cost up to a sixth of the rounds at a latency of 20 ms.
    """
    os.environ.setdefault(_SAME_PORT, "false")  # the daemon is about to start and inherits this
    settings = {} if relay else {"f": _NO_RELAY}
    found: list[str] = _original_arguments(*words, relay=relay, **settings, **options)
    return found


def _patched_peer_id_init(self: Any, peer_id_bytes: bytes) -> None:
    """Encodes each peer id once. hivemind does that in Python for every request, and for every peer that it lists."""
    self._bytes = peer_id_bytes
    self._b58_str = _encode_base58(peer_id_bytes).decode()


async def _patched_update_routing_table(
    self: DHTProtocol, node_id: Any, peer_id: PeerID, responded: bool = True
) -> None:
    """Makes the DHT keep only the latest node id of each peer, and reject the id of another peer.

    A peer can name a new id in each request, and hivemind keeps them all. A few hundred of them crowd out all other
    nodes, so that records are stored nowhere.
    """
    table = self.routing_table
    if responded and node_id is not None:
        if table.get(node_id=node_id, default=peer_id) != peer_id:
            return
        before = table.get(peer_id=peer_id)
        if before is not None and before != node_id:
            del table[before]
    await _original_update(self, node_id, peer_id, responded)


async def _patched_rpc_find(
    self: DHTProtocol, request: dht_pb2.FindRequest, context: P2PContext
) -> dht_pb2.FindResponse:
    """Limits the size of a request. hivemind returns a record as often as a request names it."""
    if len(request.keys) > _MAX_FIND_KEYS or len({*request.keys}) < len(request.keys):
        raise ValueError(f"a request may name at most {_MAX_FIND_KEYS} keys, each only once")
    return await _original_find(self, request, context)


async def _patched_rpc_store(
    self: DHTProtocol, request: dht_pb2.StoreRequest, context: P2PContext
) -> dht_pb2.StoreResponse:
    if len(request.keys) > _MAX_STORE_KEYS:
        raise ValueError(f"{len(request.keys):,} records in one request exceed the limit of {_MAX_STORE_KEYS:,}")
    return await _original_store_all(self, request, context)


def _patched_get_stub(self: DHTProtocol, peer: PeerID) -> _LimitedStub:
    return _LimitedStub(_original_stub(self, peer), self.bucket_size)


class _LimitedStub:
    """Truncates the node lists in the answers of a DHT node. hivemind reads and sorts any number of nodes."""

    def __init__(self, stub: Any, max_nodes: int) -> None:
        self._stub = stub
        self._max_nodes = max_nodes

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stub, name)

    async def rpc_find(self, request: dht_pb2.FindRequest, timeout: float) -> dht_pb2.FindResponse:
        response = await self._stub.rpc_find(request, timeout=timeout)
        for result in response.results:
            del result.nearest_node_ids[self._max_nodes :], result.nearest_peer_ids[self._max_nodes :]
        return response


async def _patched_receive_raw_data(reader: asyncio.StreamReader) -> bytes:
    """Ends a stream whose next message is too long or too slow. hivemind buffers any length for any time."""
    num_bytes = int.from_bytes(await reader.readexactly(P2P.HEADER_LEN), P2P.BYTEORDER)
    if num_bytes > _MAX_MESSAGE_BYTES:
        raise ValueError(f"a message of {num_bytes:,} bytes exceeds the limit of {_MAX_MESSAGE_BYTES:,}")
    return await asyncio.wait_for(reader.readexactly(num_bytes), _MESSAGE_S)
