"""The direct connections between groupmates, which carry the data of averaging rounds.

Two peers open a connection when they first average together, and keep it. The peer with the smaller id asks over
libp2p. The other answers with a fresh key and a port on which it listens briefly. If no direct connection is possible
(NAT, firewall, `swarm.port_range` used up), a libp2p stream takes its place.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import secrets
import socket
import time
from collections.abc import Callable, Collection
from concurrent.futures import Executor
from typing import Any

from hivemind.p2p import P2P, P2PDaemonError, P2PHandlerError, PeerID
from hivemind.proto.averaging_pb2 import NO_CODE, JoinRequest, MessageFromLeader

from ray_gossip.addresses import Ports
from ray_gossip.causes import Cause, Code
from ray_gossip.errors import SwarmError
from ray_gossip.gossip.messages import (
    AllReduceHeader,
    ConnectReply,
    ConnectRequest,
    Malformed,
    Ready,
    Verdict,
    from_wire,
    to_wire,
)
from ray_gossip.hive.channel import KEY_BYTES, Channel, Kind, accept, dial, greet

_DIAL_S = 2.0  # a firewall may drop the attempt silently
_CONNECT_S = 10.0  # for the whole setup
_RETRY_S = 600.0  # until a failed direct connection is tried again
_MAX_CONTROL_BYTES = 200  # of a message between two rounds
_REREAD_S = 0.02  # pause before reading on when a message is incomplete
_MAX_IDLE = 256  # connections to keep; with random groups, each peer eventually meets all others
_ERRORS = (P2PDaemonError, P2PHandlerError, OSError, EOFError, Malformed, SwarmError, asyncio.TimeoutError)


class Connections:
    """Opens, keeps and closes the connections of one peer. Runs in the event loop of the network process.

    Args:
        p2p: this peer's libp2p client.
        name: the protocol name of the fallback streams, shared by the swarm and used for nothing else.
        stub: returns the RPC stub of a peer.
        ports: the value of `swarm.port_range`.
        threads: run the blocking parts of opening a connection.
        hear: called with each message of a connected peer between rounds, and with None when its connection is lost.
    """

    def __init__(
        self,
        p2p: P2P,
        *,
        name: str,
        stub: Callable[[str], Any],
        ports: tuple[int, int] | None,
        threads: Executor,
        hear: Callable[[str, Ready | None], None],
    ) -> None:
        self._hear = hear
        self._p2p, self._own, self._name, self._stub = p2p, p2p.peer_id.to_base58(), name, stub
        self._ports, self._threads, self._loop = ports, threads, asyncio.get_running_loop()
        self._idle: dict[str, Channel] = {}  # by peer id, most recently used last
        self._awaited: dict[str, asyncio.Future[Channel]] = {}
        self._keys: dict[str, bytes] = {}  # by the id of the peer that asked to connect
        self._listening: dict[str, socket.socket] = {}  # by the same id, until that peer connects
        self._unreachable: dict[str, float] = {}  # peers behind a firewall, and when that was found
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_expecting = False

    async def start(self) -> None:
        """Starts accepting fallback streams."""
        await self._p2p.add_binary_stream_handler(self._name, self._take_stream)

    def expect(self, is_expected: bool) -> None:
        """Sets whether groupmates may begin an all-reduce before this peer knows that its group is complete.

        If not, those that do are told that this peer has ended the round.
        """
        self._is_expecting = is_expected
        if not is_expected:
            for peer_id, channel in list(self._idle.items()):
                if channel.begun is not None:
                    self._lose(peer_id, Code.HAD_ENDED)

    def is_open(self, peer_id: str) -> bool:
        """Returns whether an idle connection to this peer is open, as far as is known."""
        return peer_id in self._idle

    def retransmit_s(self, peer_id: str) -> float:
        """Returns how long a lost packet delays a message to a connected peer."""
        return self._idle[peer_id].retransmit_s

    def tell(self, peer_id: str, message: Ready) -> None:
        """Sends a message to a connected peer between rounds. A lost connection is reported to `hear`."""
        if peer_id in self._idle:
            try:
                self._idle[peer_id].send(Kind.READY, to_wire(message))
            except OSError:
                self._lose(peer_id)

    async def take(self, peer_ids: Collection[str], group_id: bytes) -> dict[str, Channel]:
        """Returns channels to these peers for one all-reduce. Unreachable peers are left out."""
        found = await asyncio.gather(*(self._take(peer_id, group_id) for peer_id in peer_ids))
        return {peer_id: channel for peer_id, channel in zip(peer_ids, found, strict=True) if channel is not None}

    def give_back(self, peer_id: str, channel: Channel) -> None:
        """Keeps a channel for later rounds. It must have no unread data."""
        if peer_id in self._idle:
            self._forget(peer_id).close()
        self._idle[peer_id] = channel
        self._listen_to(peer_id, channel)
        if len(self._idle) > _MAX_IDLE:
            self._forget(next(iter(self._idle))).close()

    def close(self) -> None:
        for peer_id in list(self._idle):
            self._forget(peer_id).close()

    def _forget(self, peer_id: str) -> Channel:
        channel = self._idle.pop(peer_id)
        self._loop.remove_reader(channel.fileno())
        os.set_blocking(channel.fileno(), True)  # libuv leaves it non-blocking
        return channel

    def _on_readable(self, peer_id: str) -> None:
        """Handles an event on an idle channel: a message, the beginning of an all-reduce, or the end of the stream."""
        channel = self._idle[peer_id]
        try:
            message = _read(channel)
        except (OSError, Malformed):
            self._lose(peer_id)
            return
        if isinstance(message, Ready):
            self._hear(peer_id, message)
        elif channel.begun is not None and not self._is_expecting:
            self._lose(peer_id, Code.HAD_ENDED)
        else:  # the all-reduce reads what follows, or the message is still incomplete
            self._loop.remove_reader(channel.fileno())
            if channel.begun is None:
                self._loop.call_later(_REREAD_S, self._listen_to, peer_id, channel)

    def _listen_to(self, peer_id: str, channel: Channel) -> None:
        if self._idle.get(peer_id) is channel:
            self._loop.add_reader(channel.fileno(), self._on_readable, peer_id)

    def _lose(self, peer_id: str, why: Code | None = None) -> None:
        """Closes a connection, and sends the other end the reason if there is one."""
        self._end(self._forget(peer_id), why)
        self._hear(peer_id, None)

    def _end(self, channel: Channel, why: Code | None) -> None:
        if why is not None:
            with contextlib.suppress(OSError):  # the other end may have closed it
                channel.send(Kind.VOID, to_wire(Verdict(self._own, Cause(why))))
        channel.close()

    async def _take(self, peer_id: str, group_id: bytes) -> Channel | None:
        if peer_id in self._idle:
            channel = self._forget(peer_id)
            with contextlib.suppress(OSError, Malformed):
                while channel.begun is None and (message := _read(channel)) is not None:
                    if message.group == group_id and not message.is_ready:
                        raise ConnectionError("the peer is no longer ready")
                if channel.begun is None or channel.begun.group_id == group_id:
                    return channel
            self._end(channel, Code.HAD_ENDED)
        with contextlib.suppress(*_ERRORS):
            if self._own < peer_id:
                return await asyncio.wait_for(self._open(peer_id), _CONNECT_S)
            self._awaited[peer_id] = self._loop.create_future()
            try:
                return await asyncio.wait_for(self._awaited[peer_id], _CONNECT_S)
            finally:
                del self._awaited[peer_id]
        return None

    # ---- the dialing side -----------------------------------------------------------------------------------------

    async def _open(self, peer_id: str) -> Channel:
        address = ""
        if time.monotonic() - self._unreachable.get(peer_id, -_RETRY_S) >= _RETRY_S:
            address = await self._address_of(peer_id)
        answer = await self._stub(peer_id).rpc_connect(JoinRequest(gather=to_wire(ConnectRequest(address))))
        message = from_wire(ConnectReply, b"".join(answer.gathered))
        if message.port:
            with contextlib.suppress(OSError):
                return await self._run(dial, address, message.port, message.key, _DIAL_S)
        self._unreachable[peer_id] = time.monotonic()
        *_, writer = await self._p2p.call_binary_stream_handler(PeerID.from_base58(peer_id), self._name)
        writer.transport.pause_reading()  # the channel reads from here on
        writer.write(b"\0")  # the first write carries the token
        return await self._run(greet, await _detached(writer), message.key, True)

    async def _address_of(self, peer_id: str) -> str:
        """Returns the IP address at which this peer sees another one, or an empty string."""
        for peer in await self._p2p.list_peers():
            if peer.peer_id.to_base58() == peer_id:
                for address in peer.addrs:
                    kind, _, rest = str(address).strip("/").partition("/")
                    if kind in ("ip4", "ip6"):
                        return rest.partition("/")[0]
        return ""

    # ---- the accepting side ---------------------------------------------------------------------------------------

    async def answer_connect(self, request: JoinRequest, peer_id: str) -> MessageFromLeader:
        """Listens on the address at which the caller sees this peer. Behind a NAT that fails, and the port is 0."""
        address, key = from_wire(ConnectRequest, request.gather).address, secrets.token_bytes(KEY_BYTES)
        self._keys[peer_id], port = key, 0
        if (before := self._listening.pop(peer_id, None)) is not None:  # a repeated request replaces the earlier one
            with contextlib.suppress(OSError):
                before.shutdown(socket.SHUT_RDWR)
        with contextlib.suppress(OSError, ValueError, SwarmError):
            listening, ports = self._listen(address)
            port, self._listening[peer_id] = listening.getsockname()[1], listening
            task = asyncio.create_task(self._accept(peer_id, listening, ports, key))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return MessageFromLeader(code=NO_CODE, gathered=[to_wire(ConnectReply(port, key))])

    def _listen(self, address: str) -> tuple[socket.socket, Ports]:
        is_v6, ports = ipaddress.ip_address(address).version == 6, Ports(self._ports)  # rejects host names
        port = int(ports.take(f"/ip{6 if is_v6 else 4}/{address}/tcp/0").rpartition("/")[2])
        try:
            family = socket.AF_INET6 if is_v6 else socket.AF_INET
            return socket.create_server((address, port), family=family, backlog=4), ports
        except OSError:
            ports.release()
            raise

    async def _accept(self, peer_id: str, listening: socket.socket, ports: Ports, key: bytes) -> None:
        try:
            with contextlib.suppress(OSError):
                self._arrive(peer_id, await self._run(accept, listening, key, _CONNECT_S / 2))
        finally:
            ports.release()
            if self._listening.get(peer_id) is listening:
                del self._listening[peer_id]

    async def _take_stream(self, stream: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer_id = stream.peer_id.to_base58()
        await asyncio.wait_for(reader.readexactly(1), _CONNECT_S)
        connection = await _detached(writer)
        with contextlib.suppress(OSError, KeyError):
            self._arrive(peer_id, await self._run(greet, connection, self._keys.pop(peer_id), False))

    def _arrive(self, peer_id: str, channel: Channel) -> None:
        awaited = self._awaited.get(peer_id)
        if awaited is not None and not awaited.done():
            awaited.set_result(channel)
        else:
            self.give_back(peer_id, channel)

    async def _run(self, function: Callable[..., Channel], *arguments: Any) -> Channel:
        return await self._loop.run_in_executor(self._threads, function, *arguments)


def _read(channel: Channel) -> Ready | None:
    """Returns the next `Ready` message if it is complete. The header of an all-reduce goes to `channel.begun`.

    Raises:
        OSError: the channel has ended, or is about to.
        Malformed: the message is invalid.
    """
    kind = channel.next_kind()
    if kind not in (None, Kind.READY, Kind.BEGIN):
        raise ConnectionError("unexpected message between two rounds")
    if kind is None or not channel.has_whole(_MAX_CONTROL_BYTES):
        return None
    _, payload = channel.receive()
    if kind == Kind.READY:
        return from_wire(Ready, payload)
    channel.begun = from_wire(AllReduceHeader, payload)
    return None


async def _detached(writer: asyncio.StreamWriter) -> socket.socket:
    """Takes the socket of a stream away from the event loop and returns it."""
    connection = socket.socket(fileno=os.dup(writer.get_extra_info("socket").fileno()))
    connection.settimeout(_CONNECT_S)  # until both ends have greeted
    writer.close()
    await writer.wait_closed()
    return connection
