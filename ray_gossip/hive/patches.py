"""Defects of hivemind 1.1, fixed.

`ControlClient` reads all answers of the libp2p daemon in one task. An answer that comes in the moment in which its call
is given up (a time-out on a busy machine) finds a cancelled future: the task dies of `InvalidStateError`, unseen, and
from then on the process neither gets an answer nor hears a request, for ever. No subclass of ours can reach it: it is
fixed where hivemind is imported. It also keeps the task of each request that was given up while it was answered, or
that nobody answers, for as long as the process lives.

`use_relay=False` is not heard by libp2p's daemon: `-relay=0` changes none of its defaults, by which each peer relays
streams between strangers, and spends 0.3 s of CPU and 30 MB on a table of the world's networks. A file of settings is
heard.

The daemon dials from the port at which it listens. Two peers that dial each other at once then have one connection that
both have begun (TCP's simultaneous open), in which no handshake succeeds, and neither dials again for 5 s. On one
machine that hardly happens; with 20 ms between the peers it cost up to a sixth of the rounds.

A peer may name a new id in each of its requests to the DHT, or that of another. All are kept: some hundreds of one
peer's crowd out all others, and what is stored goes nowhere.

An answer of the DHT may name any number of nodes near a key: all are read and sorted, at every question. A question may
name one record any number of times: the answer has it as often.

A store of the DHT keeps a line for every time that something is sent to it, until that would have expired: a record
that comes again and again fills the memory. And who sends a peer's last declaration but one once more has the last one
forgotten when that expires. What has expired under a key is kept until somebody asks for that key.

The message of a stream may be as long as its sender says, and take as long: it is kept in memory until it is whole.

An averager that is shut down in the middle of an all-reduce takes the future of that all-reduce for the all-reduce: it
ends with a traceback, and its groupmates hear nothing. With a traceback ends one, too, whose daemon has died.

A part whose group is unknown waits until the next group is complete: it may be of that one. If its group has ended, its
sender waits for a peer that already waits for this sender, in the next round, until the patience of one is over.
"""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import os
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from time import monotonic
from typing import Any, AsyncIterator  # noqa: UP035 - hivemind knows an RPC's stream by this one only
from uuid import UUID

from hivemind.averaging.group_info import GroupInfo
from hivemind.dht.protocol import DHTProtocol
from hivemind.dht.storage import DHTLocalStorage
from hivemind.p2p import P2P, P2PContext, P2PDaemonError, PeerID
from hivemind.p2p.p2p_daemon_bindings.control import ControlClient
from hivemind.proto import averaging_pb2, dht_pb2
from hivemind.utils.asyncio import achain, as_aiter
from hivemind.utils.timed_storage import TimedStorage

from ray_gossip.hive.streams import until_closed

_MOST_BYTES = 2**22  # of a message; a part has 512 KB
_MESSAGE_S = 60.0  # from its first byte to its last
_MOST_FOUND, _MOST_STORED = 64, 1000  # keys of a request to the DHT; a peer of ours has one, and four for a new node
_FEW = 100  # lines of a store that need no clearing
_TIDY_S = 5.0
_MOST_ENDED = 200  # groups that are remembered; of the last one, or the one before, a part may still come


class _AwaitedCalls(dict[UUID, "asyncio.Future[bytes]"]):
    """Calls by id, in which only those are found that still wait for an answer."""

    def __contains__(self, call_id: object) -> bool:
        return super().__contains__(call_id) and not self[call_id].done()  # type: ignore[index]


class _HandlerTasks(dict[UUID, "asyncio.Task[None]"]):
    """Tasks that answer requests, by id of the call; each goes when it is done, however it has ended."""

    def __setitem__(self, call_id: UUID, task: asyncio.Task[None]) -> None:
        super().__setitem__(call_id, task)
        task.add_done_callback(lambda _: self.pop(call_id, None))


def patch_late_answers() -> None:
    """From now on an answer that nobody waits for is passed over, as hivemind meant it to be, and a request that was
    given up is forgotten."""
    if ControlClient.__init__ is not _init:
        ControlClient.__init__ = _init


def patch_daemons() -> None:
    """From now on a daemon that is told to be no relay is none, and each dials from any free port."""
    if P2P._make_process_args is not _arguments:
        P2P._make_process_args = staticmethod(_arguments)


def bound_messages() -> None:
    """From now on a stream ends whose next message is longer than any of hivemind's or ours, or does not end."""
    P2P.receive_raw_data = staticmethod(_receive)


def keep_one_id_of_a_peer() -> None:
    """From now on the DHT knows each peer by one id, its latest, and nobody by that of another."""
    DHTProtocol.update_routing_table = _update_routing_table


def bound_answers() -> None:
    """From now on an answer of the DHT names no more nodes than were asked for, and no record twice."""
    DHTProtocol.get_stub = _get_stub
    DHTProtocol.rpc_find, DHTProtocol.rpc_store = _answer_find, _answer_store


def keep_records_until_they_expire() -> None:
    """From now on a store of the DHT forgets each record when that expires, and the lines of earlier ones before."""
    TimedStorage.store = _store
    DHTLocalStorage.store_subkey = _store_subkey


def _store(self: TimedStorage[Any, Any], key: Any, value: Any, expiration_time: float) -> bool:
    held = self.data.get(key)
    if held is not None and held.expiration_time >= expiration_time:
        return False
    was_stored: bool = _original_store(self, key, value, expiration_time)
    if len(self.expiration_heap) > 2 * len(self.key_to_heap) + _FEW:
        self.expiration_heap = list(self.key_to_heap.values())
        heapq.heapify(self.expiration_heap)
    return was_stored


def _store_subkey(self: DHTLocalStorage, key: Any, subkey: Any, value: bytes, expiration_time: float) -> bool:
    if monotonic() > self.__dict__.get("tidied_at", 0.0) + _TIDY_S:
        self.tidied_at = monotonic()
        for held, _ in list(self.data.values()):
            len(held)  # which takes out of a dictionary what has expired
    was_stored: bool = _original_store_subkey(self, key, subkey, value, expiration_time)
    return was_stored


async def _update_routing_table(self: DHTProtocol, node_id: Any, peer_id: PeerID, responded: bool = True) -> None:
    table = self.routing_table
    if responded and node_id is not None:
        if table.get(node_id=node_id, default=peer_id) != peer_id:
            return
        before = table.get(peer_id=peer_id)
        if before is not None and before != node_id:
            del table[before]
    await _original_update(self, node_id, peer_id, responded)


async def _answer_find(self: DHTProtocol, request: dht_pb2.FindRequest, context: P2PContext) -> dht_pb2.FindResponse:
    if len(request.keys) > _MOST_FOUND or len({*request.keys}) < len(request.keys):
        raise ValueError(f"a question names at most {_MOST_FOUND} records, and each once")
    return await _original_find(self, request, context)


async def _answer_store(self: DHTProtocol, request: dht_pb2.StoreRequest, context: P2PContext) -> dht_pb2.StoreResponse:
    if len(request.keys) > _MOST_STORED:
        raise ValueError(f"{len(request.keys):,} records at once, and {_MOST_STORED:,} are the most")
    return await _original_store_all(self, request, context)


def _get_stub(self: DHTProtocol, peer: PeerID) -> _Asks:
    return _Asks(_original_stub(self, peer), self.bucket_size)


class _Asks:
    """What is asked of one node."""

    def __init__(self, stub: Any, most_nodes: int) -> None:
        self._stub, self._most_nodes = stub, most_nodes

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stub, name)

    async def rpc_find(self, request: dht_pb2.FindRequest, timeout: float) -> dht_pb2.FindResponse:
        response = await self._stub.rpc_find(request, timeout=timeout)
        for result in response.results:
            del result.nearest_node_ids[self._most_nodes :], result.nearest_peer_ids[self._most_nodes :]
        return response


async def _receive(reader: asyncio.StreamReader) -> bytes:
    num_bytes = int.from_bytes(await reader.readexactly(P2P.HEADER_LEN), P2P.BYTEORDER)
    if num_bytes > _MOST_BYTES:
        raise ValueError(f"a message of {num_bytes:,} bytes is announced, and {_MOST_BYTES:,} are the most")
    return await asyncio.wait_for(reader.readexactly(num_bytes), _MESSAGE_S)


class EndsItsRounds:
    """Mix-in for hivemind's averagers: a shutdown cancels the all-reduces that run, and parts for one that has ended
    are refused at once."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self._ended_groups: deque[bytes] = deque(maxlen=_MOST_ENDED)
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
            await until_closed()
            return
        averager: Any = super()
        async for message in averager.rpc_aggregate_part(achain(as_aiter(first), stream), context):
            yield message

    async def _shutdown(self, timeout: float | None) -> None:
        averager: Any = self
        for future in list(averager._running_groups.values()):
            if future.done() and not future.cancelled():
                future.result().finalize(cancel=True)
        with contextlib.suppress(OSError, P2PDaemonError, asyncio.TimeoutError):  # a daemon that is gone calls nobody
            await asyncio.wait_for(averager.remove_p2p_handlers(averager._p2p, namespace=averager.prefix), timeout)


_original_store = TimedStorage.store
_original_store_subkey = DHTLocalStorage.store_subkey
_original_update = DHTProtocol.update_routing_table
_original_stub = DHTProtocol.get_stub
_original_find, _original_store_all = DHTProtocol.rpc_find, DHTProtocol.rpc_store
_original_init = ControlClient.__init__


def _init(self: Any, *args: Any, **options: Any) -> None:
    _original_init(self, *args, **options)
    self._pending_calls, self._handler_tasks = _AwaitedCalls(), _HandlerTasks()


# go-libp2p's. Off, because two peers that dial each other from the ports at which they listen share one connection that
# both began, and fail. That rules out hole punching through home routers.
_SAME_PORT = "LIBP2P_TCP_REUSEPORT"
_NO_RELAY = Path(__file__).with_name("p2pd.json")
_original_arguments = P2P._make_process_args


def _arguments(*words: Any, relay: bool, **options: Any) -> list[str]:
    os.environ.setdefault(_SAME_PORT, "false")  # the daemon is about to be started, with this environment
    settings = {} if relay else {"f": _NO_RELAY}
    found: list[str] = _original_arguments(*words, relay=relay, **settings, **options)
    return found
