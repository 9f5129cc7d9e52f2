"""Workarounds for defects of hivemind 1.1. Each replacement describes the defect that it fixes.

They patch hivemind when `ray_gossip.swarm.network` is imported, because subclasses cannot reach these places.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Any, AsyncIterator  # noqa: UP035 - hivemind recognizes streaming RPCs by this type
from uuid import UUID

from hivemind.averaging import DecentralizedAverager
from hivemind.averaging.group_info import GroupInfo
from hivemind.dht.protocol import DHTProtocol
from hivemind.p2p import P2P, P2PContext, P2PDaemonError, PeerID
from hivemind.p2p.p2p_daemon_bindings import datastructures
from hivemind.p2p.p2p_daemon_bindings.control import ControlClient
from hivemind.proto import averaging_pb2, dht_pb2
from hivemind.utils.asyncio import achain, as_aiter

from ray_gossip.swarm.network.stream_patch import add_stream_handler
from ray_gossip.system.patch_targets import check_patch_targets

_MAX_MESSAGE_BYTES = 2**22  # per message; a part has 512 KB
_MESSAGE_S = 60.0  # timeout from the first byte of a message to its last
_MAX_FIND_KEYS, _MAX_STORE_KEYS = 64, 1000  # keys per DHT request; our peers send one, or four to a new node
_LINGER_S = 5.0  # a caller that has not closed its stream by then is gone
_MAX_PEER_IDS = 4096
_MAX_ENDED_GROUPS = 200  # ended groups to remember; parts may still arrive for the last two
# A setting of go-libp2p to dial from the listening port. Turning it off rules out hole punching through home routers.
_SAME_PORT = "LIBP2P_TCP_REUSEPORT"
_NO_RELAY = Path(__file__).with_name("p2pd.json")

_check_targets = functools.partial(check_patch_targets, tested_with="hivemind==1.1.12")
_check_targets(DecentralizedAverager, "_register_allreduce_group(self, group_info)", "_shutdown(self, timeout)")
_check_targets(PeerID, "__init__(self, peer_id_bytes)")
_check_targets(PeerID(b""), "_bytes", "_b58_str")
_check_targets(
    P2P,
    "_make_process_args(args, kwargs)",
    "_add_protobuf_stream_handler(self, name, handler, input_protobuf_type, max_prefetch, balanced)",
    "receive_raw_data(reader)",
)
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
    P2P._add_protobuf_stream_handler = add_stream_handler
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


class CleanShutdownMixin:
    """A mix-in for hivemind's averagers: a shutdown cancels running all-reduces, and late parts are refused at once.

    Without it, a shutdown during an all-reduce mistakes the future of the all-reduce for the all-reduce, so it ends
    with a traceback and the groupmates are not told. A shutdown after the daemon has died also ends with a traceback.
    And a part for an ended group waits for the next group, whose members are waiting for its sender, until one side
    times out.
    """

    def __init__(self, *args: Any, **options: Any) -> None:
        self._ended_groups: deque[bytes] = deque(maxlen=_MAX_ENDED_GROUPS)
        super().__init__(*args, **options)

    @contextlib.contextmanager
    def _register_allreduce_group(self, group_info: GroupInfo) -> Iterator[None]:
        averager: Any = super()
        with averager._register_allreduce_group(group_info):
            try:
                yield
            finally:
                self._ended_groups.append(group_info.group_id)

    async def rpc_aggregate_part(
        self, stream: AsyncIterator[averaging_pb2.AveragingData], context: P2PContext
    ) -> AsyncIterator[averaging_pb2.AveragingData]:
        first = await anext(stream)
        if first.group_id in self._ended_groups:
            yield averaging_pb2.AveragingData(code=averaging_pb2.BAD_GROUP_ID)
            # If this side closes the stream, libp2p's daemon drops data in flight in about one of 2,000 streams.
            await asyncio.sleep(_LINGER_S)  # cancelled as soon as the caller closes it
            return
        averager: Any = super()
        async for message in averager.rpc_aggregate_part(achain(as_aiter(first), stream), context):
            yield message

    async def _shutdown(self, timeout: float | None) -> None:
        averager: Any = self
        for future in list(averager._running_groups.values()):
            if future.done() and not future.cancelled():
                future.result().finalize(cancel=True)
        with contextlib.suppress(OSError, P2PDaemonError, asyncio.TimeoutError):  # the daemon may be dead
            await asyncio.wait_for(averager.remove_p2p_handlers(averager._p2p, namespace=averager.prefix), timeout)
