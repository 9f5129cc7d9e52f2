"""Stands in for hivemind's DHT and its libp2p daemon. Calls cross the simulated links. The DHT is one shared table."""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable, Generator
from concurrent.futures import Future
from types import SimpleNamespace
from typing import Any

from hivemind.p2p import P2PContext, P2PDaemonError, P2PHandlerError, PeerID
from hivemind.utils import ValueWithExpiration

from ray_gossip.errors import SwarmError
from ray_gossip.swarm.access.identity import ListenOptions
from ray_gossip.swarm.link.commands import SwarmEntry
from ray_gossip.swarm.network.transport import Transport

from .network import Flow, Host
from .scheduler import SCHEDULER

_PORT = 4001
_CALL_BYTES = 150  # the name of the handler, and libp2p's framing
_KEEPALIVE_S = 40.0  # libp2p closes a connection that has been silent for so long
_START_S = 0.3  # of the two processes
_DIAL_S = 5.0
_DHT_S = 0.01  # of one request


class Directory:
    """What all daemons share.

    Attributes:
        daemons: the latest one of each peer id.
        on_call: is called in the calling thread, with the name of the handler, or the kind of a request to a donor.
    """

    def __init__(self) -> None:
        self.daemons: dict[PeerID, Daemon] = {}
        self.records: dict[str, dict[Any, ValueWithExpiration[Any]]] = {}  # of the DHT, by key and subkey
        self.on_call: Callable[[str], None] = lambda name: None


class SimulatedTransport(Transport):
    """The transport of one simulated network process."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory

    def start(self, key_file: int, listen: ListenOptions, entry: SwarmEntry) -> Dht:
        if os.fstat(key_file).st_size == 0:
            os.write(key_file, b"\x12\x20" + os.urandom(32))
        time.sleep(_START_S)
        self._daemon = daemon = Daemon(self._directory, PeerID(os.pread(key_file, 100, 0)))

        peer_ids = [PeerID.from_base58(address.rpartition("/p2p/")[2]) for address in entry.initial_peers]
        if peer_ids and not daemon.connect_to_any(peer_ids):
            raise SwarmError(f"the DHT did not start from {', '.join(entry.initial_peers)}: nobody answers there")
        return Dht(self._directory, daemon)

    def wait_for_exit(self, *others: int, within_s: float | None = None) -> str:
        threading.Event().wait(within_s)
        return ""

    async def ping(self, daemon: object) -> None:
        pass

    def new_event_loop(self) -> asyncio.AbstractEventLoop:
        self._daemon.loop = loop = asyncio.SelectorEventLoop()
        asyncio.set_event_loop(loop)
        return loop


class Daemon:
    """Stands in for hivemind's `P2P`. It has no streams, because direct connections always succeed."""

    loop: asyncio.AbstractEventLoop

    def __init__(self, directory: Directory, peer_id: PeerID) -> None:
        self.peer_id = peer_id
        self.process = SCHEDULER.running.process
        self.host: Host = self.process.owner
        self.address = f"/ip4/{self.host.ip_address}/tcp/{_PORT}"
        self.handlers: dict[str, Any] = {}
        self.connected: dict[PeerID, Daemon] = {}
        self.calls: dict[_Call, None] = {}  # that it is answering
        self.directory = directory
        self._client = self

        directory.daemons[peer_id] = self.host.listeners[_PORT] = self
        self.process.on_exit.append(self._exit)

    def connect_to_any(self, peer_ids: list[PeerID]) -> bool:
        answered = threading.Event()
        for peer_id in peer_ids:
            _Call(self, peer_id, lambda reply: None if isinstance(reply, Exception) else answered.set())
        return answered.wait(_DIAL_S)

    def _exit(self) -> None:
        del self.host.listeners[_PORT]
        for call in [*self.calls]:
            call.reply(P2PDaemonError("stream reset"))

    # ---- the members of `P2P` -------------------------------------------------------------------------------------

    async def add_protobuf_handler(self, name: str, handler: Any, *_: object, **__: object) -> None:
        self.handlers[name] = handler

    async def add_binary_stream_handler(self, *_: object) -> None:
        pass

    async def call_binary_stream_handler(self, *_: object) -> None:
        raise P2PDaemonError("the simulation has no such streams")

    async def list_peers(self) -> list[Any]:
        others = filter(self._is_connected, self.connected.values())
        return [SimpleNamespace(peer_id=each.peer_id, addrs=[each.address]) for each in others]

    async def connect(self, peer_id: PeerID, addresses: object) -> None:
        if peer_id not in self.connected or not self._is_connected(self.connected[peer_id]):
            await self.call_protobuf_handler(peer_id, "", None, None)

    async def call_protobuf_handler(self, peer_id: PeerID, name: str, request: Any, reply_type: object) -> Any:
        replies = asyncio.Queue[Any]()
        _Call(self, peer_id, lambda reply: self.loop.call_soon_threadsafe(replies.put_nowait, reply), name, request)
        self.directory.on_call(name)
        if isinstance(reply := await replies.get(), Exception):
            raise reply
        return reply

    def _is_connected(self, other: Daemon) -> bool:
        return not other.process.is_dead or not self.host.network.is_linked(self.host, other.host)


class _Call:
    """A request and its reply. Without a name, it only connects the two daemons."""

    def __init__(
        self, caller: Daemon, peer_id: PeerID, on_reply: Callable[[Any], object], name: str = "", request: Any = None
    ) -> None:
        self._caller = caller
        self._peer_id = peer_id
        self._on_reply = on_reply
        self._name = name
        self._request = request
        self._callee = caller.directory.daemons[peer_id]
        self._task: asyncio.Task[None] | None = None

        self._requests = Flow(caller.host, self._callee.host, give_up_s=_KEEPALIVE_S)
        self._replies = Flow(self._callee.host, caller.host, give_up_s=_KEEPALIVE_S)
        self._requests.send(_CALL_BYTES + (request.ByteSize() if request else 0), self._arrive)

    def reply(self, reply: Any) -> None:
        def arrive() -> None:
            if not self._caller.process.is_dead:
                self._on_reply(reply)

        self._replies.send(reply.ByteSize() if hasattr(reply, "ByteSize") else 0, arrive)

    def _arrive(self) -> None:
        caller = self._caller
        self._callee = callee = caller.directory.daemons[self._peer_id]
        if callee.process.is_dead:
            self.reply(P2PDaemonError("connection refused"))
            return

        caller.connected[callee.peer_id], callee.connected[caller.peer_id] = callee, caller
        if not self._name:
            self.reply(True)
        elif self._name not in callee.handlers:
            self.reply(P2PDaemonError("protocols not supported"))
        else:
            callee.calls[self] = None
            callee.loop.call_soon_threadsafe(self._start_handler)

    def _start_handler(self) -> None:
        self._task = asyncio.create_task(self._run_handler())

    async def _run_handler(self) -> None:
        callee = self._callee
        context = P2PContext(self._name, callee.peer_id, self._caller.peer_id)
        try:
            self.reply(await callee.handlers[self._name](self._request, context))
        except (SwarmError, KeyError) as error:  # any other error is a bug, and asyncio prints it
            self.reply(P2PHandlerError(f"Failed to call handler `{self._name}` at {callee.peer_id}: {error}"))
        finally:
            del callee.calls[self]


class _Answer(Future[Any]):
    """Stands in for hivemind's `MPFuture`, which a coroutine can await too."""

    def __init__(self, value: Any) -> None:
        super().__init__()
        self.set_result(value)

    def __await__(self) -> Generator[Any, None, Any]:
        yield from asyncio.sleep(_DHT_S).__await__()
        return self.result()


class Dht:
    """Stands in for hivemind's `DHT`."""

    def __init__(self, directory: Directory, daemon: Daemon) -> None:
        self.peer_id = daemon.peer_id
        self._records = directory.records
        self._daemon = daemon

    def get_visible_maddrs(self) -> list[str]:
        return [f"{self._daemon.address}/p2p/{self.peer_id}"]

    async def replicate_p2p(self) -> Daemon:
        return self._daemon

    def run_coroutine(self, *_: object, **__: object) -> _Answer:
        return _Answer(None)

    def store(self, key: str, value: Any, expiration_time: float, subkey: Any = None, **_: object) -> _Answer:
        self._records.setdefault(key, {})[subkey] = ValueWithExpiration(value, expiration_time)
        return _Answer(True)

    def get(self, key: str, **_: object) -> _Answer:
        entries = self._records.get(key, {})
        entries = {subkey: entry for subkey, entry in entries.items() if entry.expiration_time > time.time()}
        if None in entries or not entries:
            return _Answer(entries.get(None))
        return _Answer(ValueWithExpiration(entries, 0.0))
