"""Nodes of the DHT that have lost each other, and how they find each other again.

hivemind's node forgets a node that lets one request go unanswered. A peer that stands still for some seconds is
forgotten by all others, and when it goes on, its own requests have timed out: it has forgotten all of them. None of
them would ever call another again. So a node calls those by name that its peer misses.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Collection, Iterable, Sequence
from functools import partial

import hivemind
from hivemind.dht import DHTNode
from hivemind.p2p import P2P, P2PDaemonError, PeerID
from hivemind.p2p.p2p_daemon_bindings.utils import read_pbmsg_safe, write_pbmsg
from hivemind.proto import p2pd_pb2
from hivemind.utils.multiaddr import Multiaddr

from ray_gossip.addresses import check_multiaddr
from ray_gossip.errors import ConfigError

_KEPT = 64  # of those that vanished, the latest
_CALL_S = 15.0  # a node gives up on each of them after 3 s
_DIAL_S = 3.0
_NEAR = 16  # peers whose addresses are kept: enough to find the others by
_MOST_TOLD = 16  # addresses of one peer: the next daemon gets all in one argument
_FIND_S = 1  # for one that has gone meanwhile: the daemon would search for it
_AT_ONCE = 4  # of them that are called every few seconds, for as long as they are missed


async def dial(daemon: P2P, addresses: Sequence[str]) -> list[str]:
    """Connect to those of these multiaddrs that can be reached; returns their peer ids."""
    by_peer: dict[str, list[Multiaddr]] = {}
    for address in addresses:
        where, _, peer_id = address.rpartition("/p2p/")
        by_peer.setdefault(peer_id, []).append(Multiaddr(where))

    async def connect(peer_id: str) -> bool:
        with contextlib.suppress(P2PDaemonError, OSError, asyncio.TimeoutError):  # nobody is there, or not yet
            await asyncio.wait_for(daemon._client.connect(PeerID.from_base58(peer_id), by_peer[peer_id]), _DIAL_S)
            return True
        return False

    connected = await asyncio.gather(*map(connect, by_peer))
    return [peer_id for peer_id, is_there in zip(by_peer, connected, strict=True) if is_there]


async def where_listen(daemon: P2P, peer_ids: Collection[str]) -> list[str]:
    """Multiaddrs at which those of these peers listen to which the daemon is connected, of at most _NEAR of them. Their
    connections do not tell: who has dialled has done so from any port."""
    connected = [each for each in await daemon.list_peers() if each.peer_id.to_base58() in peer_ids]
    found = list[str]()
    for peer in random.sample(connected, min(_NEAR, len(connected))):
        told = [_whole(address, peer.peer_id) for address in await _told_by(daemon, peer.peer_id)]
        found += [address for address in told if address][:_MOST_TOLD]
    return found


def _whole(address: bytes, peer_id: PeerID) -> str:
    """Empty: hivemind cannot read or dial it. A member may announce whatever the daemon knows, which is more."""
    with contextlib.suppress(ValueError, LookupError, ConfigError):
        whole = f"{Multiaddr(address)}/p2p/{peer_id}"
        check_multiaddr("", whole, names_peer=True)
        return whole
    return ""


async def _told_by(daemon: P2P, peer_id: PeerID) -> list[bytes]:
    """What a connected peer has said of where it listens. The daemon has it in its address book, and is asked as for a
    peer that it would have to look for."""
    reader, writer = await daemon._client.control.daemon_connector.open_connection()
    try:
        asked = p2pd_pb2.DHTRequest(type=p2pd_pb2.DHTRequest.FIND_PEER, peer=peer_id.to_bytes(), timeout=_FIND_S)
        await write_pbmsg(writer, p2pd_pb2.Request(type=p2pd_pb2.Request.DHT, dht=asked))
        answer = p2pd_pb2.Response()
        await read_pbmsg_safe(reader, answer)
    finally:
        writer.close()
    return list(answer.dht.peer.addrs)  # none: it has gone meanwhile


class Reunion:
    """The members that one peer misses."""

    def __init__(self, dht: hivemind.DHT) -> None:
        self._dht = dht
        self._vanished: dict[str, None] = {}  # peer ids, the latest at the end
        self._calling: asyncio.Task[None] | None = None

    def note(self, *, present: Iterable[str], vanished: Iterable[str]) -> None:
        """Peer ids of those that are there, and of those whose declaration has expired without a goodbye."""
        for peer_id in present:
            self._vanished.pop(peer_id, None)
        self._vanished |= dict.fromkeys(vanished)
        for peer_id in list(self._vanished)[:-_KEPT]:
            del self._vanished[peer_id]

    def call_some(self) -> None:
        """A few of those that have vanished: they may be back, or it was this peer that was away."""
        self.call(random.sample(list(self._vanished), min(_AT_ONCE, len(self._vanished))))

    def call(self, peer_ids: Sequence[str]) -> None:
        """In the background, unless it is calling already."""
        if peer_ids and (self._calling is None or self._calling.done()):
            self._calling = asyncio.create_task(self.meet(peer_ids))

    async def meet(self, peer_ids: Sequence[str]) -> None:
        """Call these by name."""
        # the DHT process is gone, which its peer hears elsewhere, or stands still: then the next call counts
        with contextlib.suppress(OSError, asyncio.TimeoutError):
            called = self._dht.run_coroutine(partial(_call_by_name, peer_ids=peer_ids), return_future=True)
            await asyncio.wait_for(called, _CALL_S)


async def _call_by_name(dht: hivemind.DHT, node: DHTNode, *, peer_ids: Sequence[str]) -> None:
    """In the DHT process: a node that answers is in this node's routing table again, and this node in that one's."""

    async def call(peer_id: PeerID) -> None:
        if await node.protocol.call_ping(peer_id) is not None:
            node.blacklist.register_success(peer_id)

    await asyncio.gather(*(call(PeerID.from_base58(peer_id)) for peer_id in peer_ids))
