"""The direct connections between groupmates, which carry the data of averaging rounds.

Two peers open a connection when they first average together, and keep it. The peer with the smaller id asks over
libp2p. The other answers with a fresh key and a port on which it listens briefly. If no direct connection is possible
(NAT, firewall, `swarm.port_range` used up), a libp2p stream takes its place.

Both ends of a stream keep dialing in the background, because a firewall may let only one of them through. A connection
that succeeds becomes the stream's *successor*. Each end sends on it from its next all-reduce on, and reads the stream
until that falls silent, so no message is lost in the switch.

Peers of one machine also map each other's memory when they open a direct connection (`node_memory.py`).

A download opens a connection of its own in the same way, but keeps a stream.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import ipaddress
import logging
import os
import random
import secrets
import socket
import time
from collections.abc import Awaitable, Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from hivemind.p2p import P2P, P2PDaemonError, P2PHandlerError, PeerID
from hivemind.proto.averaging_pb2 import NO_CODE, JoinRequest, MessageFromLeader

from ray_gossip.errors import SwarmError
from ray_gossip.swarm.network.channel import KEY_BYTES, Channel, accept, dial, handshake
from ray_gossip.swarm.network.emulated_link import EmulatedLink
from ray_gossip.swarm.network.node_memory import Handover
from ray_gossip.swarm.network.parallel_tcp import MAX_CONNECTIONS, ParallelTcp, count_connections
from ray_gossip.swarm.network.poller import Poller
from ray_gossip.swarm.protocol.messages import (
    ConnectReply,
    ConnectRequest,
    MalformedMessageError,
    from_wire,
    to_wire,
)
from ray_gossip.system.addresses import PortReserver
from ray_gossip.system.linux import machine_id
from ray_gossip.system.log import suppress_and_log

logger = logging.getLogger(__name__)

_DIAL_S = 2.0  # a firewall may drop the attempt silently
CONNECT_S = 10.0  # for the whole setup in a round, and for each of its steps
_MIN_RETRY_S, _MAX_RETRY_S = 1.0, 600.0  # until a direct connection is tried again; the pause doubles each time
_LINGER_S = 60.0  # a replaced stream closes after this silence, because libp2p may drop data in flight then
_DRAIN_POLL_S = 0.005
_ERRORS = (P2PDaemonError, P2PHandlerError, OSError, EOFError, MalformedMessageError, SwarmError, asyncio.TimeoutError)


class ConnectionPool:
    """Opens and closes the connections of one peer. Runs in the event loop of the network process.

    Args:
        p2p: this peer's libp2p client.
        name: the protocol name of the fallback streams, shared by the swarm and used for nothing else.
        stub: returns the RPC stub of a peer.
        ports: the value of `swarm.port_range`.
        private_address: on which this peer listens if it announces another one, as behind a NAT. Otherwise empty.
        group_size: the most peers with which this one averages at once, including itself.
        count_peers: returns the size of the swarm.
        serve_download: gets the id of a peer that downloads, and the channel that it has opened.
        poller: gets the channels.
        emulated_link: if set, all channels pass through it.
    """

    def __init__(
        self,
        p2p: P2P,
        *,
        name: str,
        stub: Callable[[str], Any],
        ports: tuple[int, int] | None,
        private_address: str,
        group_size: int,
        count_peers: Callable[[], int],
        serve_download: Callable[[str, Channel], Awaitable[None]],
        poller: Poller,
        emulated_link: EmulatedLink | None = None,
    ) -> None:
        self.poller = poller
        self.p2p = p2p
        self._own = p2p.peer_id.to_base58()
        self._name = name
        self.stub = stub
        self._ports = ports
        self._private_address = private_address
        self._group_size = group_size
        self._count_peers = count_peers
        self._serve_download = serve_download
        self.emulated_link = emulated_link
        self._loop = asyncio.get_running_loop()
        self._awaited: dict[str, asyncio.Future[None]] = {}  # cancelled when the wait for a peer is over
        self._keys: dict[tuple[str, bool], bytes] = {}  # by the id of the peer that has asked, and `is_for_download`
        self._listening: dict[tuple[str, bool], socket.socket] = {}  # the same
        self._streams: dict[str, Channel] = {}  # by peer id, if the latest connection is a stream, open or not
        self._retries: dict[str, asyncio.Task[None]] = {}  # by the same ids
        self._parallel: dict[str, ParallelTcp] = {}  # by peer id, if the latest channel has several connections
        self._tasks: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        """Starts accepting fallback streams."""
        await self.p2p.add_binary_stream_handler(self._name, self._accept_stream)

    @property
    def indirect_peers(self) -> list[str]:
        """The peers to which the latest connection is a libp2p stream. Safe in any thread."""
        return [*self._streams]

    async def connect(self, peer_ids: Collection[str], *, within_s: float) -> None:
        """Gives the poller a channel to each of these peers that can be reached."""

        async def open_and_add(peer_id: str) -> None:
            with suppress_and_log(logger, f"connect to {peer_id}", *_ERRORS):
                self._add_channel(peer_id, await self._open_channel(peer_id))

        self._awaited = {
            peer_id: self._loop.create_task(open_and_add(peer_id))
            if self._own < peer_id
            else self._loop.create_future()
            for peer_id in peer_ids
            if peer_id not in self.poller.connections
        }
        if self._awaited:
            await asyncio.wait(self._awaited.values(), timeout=within_s)
        while self._awaited:
            self._awaited.popitem()[1].cancel()

    async def connect_for_download(self, peer_id: str) -> Channel:
        """Returns a new channel to the `Donor` of a peer. Raises ConnectionError."""
        try:
            return self._pass_emulated_link(await self._open_channel(peer_id, is_for_download=True))
        except _ERRORS as error:
            raise ConnectionError(error) from None

    async def drain(self, *, within_s: float) -> None:
        """Waits until the kernel has all that was sent. It delivers the last bytes of a process; a thread cannot."""
        deadline = time.monotonic() + within_s
        if self.emulated_link is not None:
            await self.emulated_link.drain(within_s=within_s)

        streams = [each.channel.parallel for each in list(self.poller.connections.values())]
        while any(each is not None and each.has_unsent_bytes for each in streams) and time.monotonic() < deadline:
            await asyncio.sleep(_DRAIN_POLL_S)

    def disconnect(self, peer_id: str) -> None:
        """Closes the connection to a peer. An all-reduce that waits for that peer fails at once."""
        self.poller.disconnect(peer_id)
        self._stop_listening(peer_id, is_for_download=False)
        if peer_id in self._awaited:
            self._awaited[peer_id].cancel()

    def _add_channel(self, peer_id: str, channel: Channel, *, is_successor: bool = False) -> None:
        """Hands a peer's new connection to the poller, and starts or stops the retries of a direct one."""
        if not is_successor:
            self.disconnect(peer_id)  # this also ends the wait for that peer in `connect`
        elif peer_id in self._streams:
            self._close_when_silent(self._streams[peer_id])
        self.poller.add(peer_id, self._pass_emulated_link(channel))
        self._parallel.pop(peer_id, None)
        if channel.parallel is not None:
            self._parallel[peer_id] = channel.parallel
        if not channel.is_direct:
            self._streams[peer_id] = channel
            if peer_id not in self._retries:
                self._retries[peer_id] = asyncio.create_task(self._retry_direct_connection(peer_id))
        elif self._streams.pop(peer_id, None) is not None:
            self._retries.pop(peer_id).cancel()

    def _pass_emulated_link(self, channel: Channel) -> Channel:
        if self.emulated_link is not None:
            channel.reroute(self.emulated_link.relay)
        return channel

    # ---- the dialing side -----------------------------------------------------------------------------------------

    async def _open_channel(self, peer_id: str, *, is_for_download: bool = False) -> Channel:
        """Opens a connection that is needed now, and so must not wait for a direct one that has failed before."""
        request = ConnectRequest("", is_for_download=is_for_download)
        if peer_id not in self._streams and (channel := await self._dial_direct_connection(peer_id, request)):
            return channel

        reply = await self._send_connect_request(peer_id, request)
        *_, writer = await self.p2p.call_binary_stream_handler(PeerID.from_base58(peer_id), self._name)
        writer.transport.pause_reading()  # the channel reads from here on
        writer.write(bytes([is_for_download]))
        return await self._run_in_thread(handshake, await _detach_socket_from_event_loop(writer), reply.key, True)

    async def _dial_direct_connection(self, peer_id: str, request: ConnectRequest) -> Channel | None:
        """Returns a direct connection, or None if the peer cannot listen or cannot be reached."""
        if not (address := await self._peer_ip_address(peer_id)):
            await self._send_connect_request(peer_id, request)  # any request connects the two daemons
            address = await self._peer_ip_address(peer_id)

        request = request._replace(address=address, machine_id=machine_id() if self._may_share_memory(request) else "")
        reply = await self._send_connect_request(peer_id, request)
        if reply.port:
            count = self._limit_connections(peer_id, reply.max_connections)
            with suppress_and_log(logger, f"dial {address} port {reply.port}", OSError):
                handover = Handover(reply.key, is_dialer=True) if request.machine_id and reply.offers_memory else None
                dialing = functools.partial(dial, address, reply.port, reply.key, _DIAL_S, count)
                return await self._run_in_thread(self._open_and_share_memory, dialing, handover)
        return None

    def _may_share_memory(self, request: ConnectRequest) -> bool:
        return self.poller.memory is not None and self.emulated_link is None and not request.is_for_download

    def _open_and_share_memory(self, open_channel: Callable[[], Channel], handover: Handover | None) -> Channel:
        if handover is None or self.poller.memory is None:
            return open_channel()
        with contextlib.closing(handover):
            channel = open_channel()
            channel.memory = handover.finish(self.poller.memory, within_s=CONNECT_S)
        return channel

    def _limit_connections(self, peer_id: str, wanted: int) -> int:
        """Returns 1 if the previous channel to this peer had several connections that did not work."""
        previous = self._parallel.get(peer_id)
        return wanted if previous is None or previous.has_worked else 1

    async def _send_connect_request(self, peer_id: str, request: ConnectRequest) -> ConnectReply:
        answer = await self.stub(peer_id).rpc_connect(JoinRequest(gather=to_wire(request)))
        return from_wire(ConnectReply, b"".join(answer.gathered))

    async def _peer_ip_address(self, peer_id: str) -> str:
        """Returns an IP address at which this peer's daemon is connected to another one, or an empty string."""
        connected = [peer for peer in await self.p2p.list_peers() if peer.peer_id.to_base58() == peer_id]
        multiaddrs = [str(address).strip("/").split("/") for peer in connected for address in peer.addrs]
        addresses = [parts[1] for parts in multiaddrs if parts[0] in ("ip4", "ip6")]
        return random.choice(addresses) if addresses else ""  # a firewall may block only some

    # ---- from a stream to a direct connection ---------------------------------------------------------------------

    async def _retry_direct_connection(self, peer_id: str) -> None:
        """Dials a successor for the stream to this peer, with growing pauses, until a direct connection is in use."""
        pause_s = _MIN_RETRY_S if self._own < peer_id else 1.5 * _MIN_RETRY_S  # the two ends take turns
        while self._retries.get(peer_id) is asyncio.current_task():  # `wait_for` can swallow a cancellation
            await asyncio.sleep(pause_s)
            if peer_id in self.poller.connections:
                with suppress_and_log(logger, "open a direct connection", *_ERRORS):
                    dialing = self._dial_direct_connection(peer_id, ConnectRequest("", is_successor=True))
                    if (channel := await asyncio.wait_for(dialing, CONNECT_S)) is not None:
                        self._add_channel(peer_id, channel, is_successor=True)
            elif pause_s == _MAX_RETRY_S:  # the peer is probably gone
                del self._streams[peer_id], self._retries[peer_id]
            pause_s = min(2 * pause_s, _MAX_RETRY_S)

    def _close_when_silent(self, stream: Channel, bytes_before: int = -1) -> None:
        if (num_bytes := stream.bytes_sent + stream.bytes_received) == bytes_before:
            stream.abort()
        else:
            self._loop.call_later(_LINGER_S, self._close_when_silent, stream, num_bytes)

    # ---- the accepting side ---------------------------------------------------------------------------------------

    async def handle_connect_request(self, request: JoinRequest, peer_id: str) -> MessageFromLeader:
        """Listens on the address at which the caller sees this peer. If that fails, the port is 0."""
        wanted = from_wire(ConnectRequest, request.gather)
        group_size = 2 if wanted.is_for_download else self._group_size
        max_connections = count_connections(group_size=group_size, num_peers=self._count_peers())
        reply = ConnectReply(0, secrets.token_bytes(KEY_BYTES), self._limit_connections(peer_id, max_connections))
        if not wanted.is_successor:
            self._keys[peer_id, wanted.is_for_download] = reply.key

        self._stop_listening(peer_id, is_for_download=wanted.is_for_download)  # a request replaces the earlier one
        with suppress_and_log(logger, f"listen on {wanted.address}", OSError, ValueError, SwarmError):
            listening, ports = self._open_listener(wanted.address)
            self._listening[peer_id, wanted.is_for_download] = listening
            offers_memory = self._may_share_memory(wanted) and wanted.machine_id == machine_id()
            handover = Handover(reply.key, is_dialer=False) if offers_memory else None
            reply = reply._replace(port=listening.getsockname()[1], offers_memory=offers_memory)
            accepting = self._accept_direct_connection(peer_id, listening, ports, wanted, reply, handover)
            task = asyncio.create_task(accepting)
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        return MessageFromLeader(code=NO_CODE, gathered=[to_wire(reply)])

    def _stop_listening(self, peer_id: str, *, is_for_download: bool) -> None:
        if (listening := self._listening.pop((peer_id, is_for_download), None)) is not None:
            with contextlib.suppress(OSError):
                listening.shutdown(socket.SHUT_RDWR)

    def _open_listener(self, address: str) -> tuple[socket.socket, PortReserver]:
        try:
            return self._listen_on(address)
        except (OSError, SwarmError):
            if not self._private_address:
                raise
        return self._listen_on(self._private_address)  # its NAT may forward all ports, as those of clouds do

    def _listen_on(self, address: str) -> tuple[socket.socket, PortReserver]:
        is_v6, ports = ipaddress.ip_address(address).version == 6, PortReserver(self._ports)  # rejects host names
        port = int(ports.reserve_port(f"/ip{6 if is_v6 else 4}/{address}/tcp/0").rpartition("/")[2])
        try:
            family = socket.AF_INET6 if is_v6 else socket.AF_INET
            return socket.create_server((address, port), family=family, backlog=2 * MAX_CONNECTIONS), ports
        except OSError:
            ports.release()
            raise

    async def _accept_direct_connection(
        self,
        peer_id: str,
        listening: socket.socket,
        ports: PortReserver,
        wanted: ConnectRequest,
        reply: ConnectReply,
        handover: Handover | None,
    ) -> None:
        accepting = functools.partial(accept, listening, reply.key, CONNECT_S / 2, reply.max_connections)
        try:
            channel = await self._run_in_thread(self._open_and_share_memory, accepting, handover)
        except OSError:  # the dialer falls back on libp2p
            return
        finally:
            ports.release()
            if is_still_wanted := self._listening.get(purpose := (peer_id, wanted.is_for_download)) is listening:
                del self._listening[purpose]

        if wanted.is_for_download:
            await self._serve_download(peer_id, self._pass_emulated_link(channel))
        elif is_still_wanted:
            self._add_channel(peer_id, channel, is_successor=wanted.is_successor)
        else:  # the dialer has given it up, and the next round would fail on it
            channel.close()

    async def _accept_stream(self, stream: Any, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer_id = stream.peer_id.to_base58()
        (is_for_download,) = map(bool, await asyncio.wait_for(reader.readexactly(1), CONNECT_S))
        connection = await _detach_socket_from_event_loop(writer)
        with suppress_and_log(logger, f"shake hands with {peer_id}", OSError, KeyError):
            key = self._keys.pop((peer_id, is_for_download))
            channel = await self._run_in_thread(handshake, connection, key, False)
            if is_for_download:
                await self._serve_download(peer_id, self._pass_emulated_link(channel))
            else:
                self._add_channel(peer_id, channel)

    async def _run_in_thread(self, function: Callable[..., Channel], *arguments: Any) -> Channel:
        """Gives each handshake a thread of its own. In a bounded pool, all peers could wait for each other."""
        thread = ThreadPoolExecutor(1, "handshake")
        opening = self._loop.run_in_executor(thread, function, *arguments)
        thread.shutdown(wait=False)
        return await opening


async def _detach_socket_from_event_loop(writer: asyncio.StreamWriter) -> socket.socket:
    """Takes the socket of a stream away from the event loop and returns it."""
    connection = socket.socket(fileno=os.dup(writer.get_extra_info("socket").fileno()))
    connection.settimeout(CONNECT_S)  # until both ends have greeted
    writer.close()
    await writer.wait_closed()
    return connection
