"""Reconnects DHT nodes that have lost each other.

A hivemind node forgets any node that leaves one request unanswered. A peer that stalls for a few seconds is forgotten
by all others. When it resumes, its own requests have timed out, so it has forgotten them too, and no node would ever
call the other again. So each peer pings its missing members by peer id.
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

from ray_gossip.errors import ConfigError
from ray_gossip.system.addresses import check_multiaddr

_MAX_VANISHED = 64  # the most recently vanished peers that are remembered
_CALL_S = 15.0  # a node gives up on each ping after 3 s
_DIAL_S = 3.0
_MAX_PEERS = 16  # peers whose addresses are kept, which is enough to find the others
_MAX_ADDRESSES = 16  # addresses per peer; the next daemon gets them all in one argument
_FIND_S = 1  # timeout, because the daemon would search for a peer that has just left
_PINGS_AT_ONCE = 4  # vanished peers that are pinged every few seconds


async def dial_peers(daemon: P2P, addresses: Sequence[str]) -> list[str]:
    """Connects to these multiaddrs, and returns the ids of the peers that were reached."""
    by_peer: dict[str, list[Multiaddr]] = {}
    for address in addresses:
        where, _, peer_id = address.rpartition("/p2p/")
        by_peer.setdefault(peer_id, []).append(Multiaddr(where))

    async def connect(peer_id: str) -> bool:
        with contextlib.suppress(P2PDaemonError, OSError, asyncio.TimeoutError):  # unreachable, at least for now
            await asyncio.wait_for(daemon._client.connect(PeerID.from_base58(peer_id), by_peer[peer_id]), _DIAL_S)
            return True
        return False

    connected = await asyncio.gather(*map(connect, by_peer))
    return [peer_id for peer_id, is_there in zip(by_peer, connected, strict=True) if is_there]


async def listening_addresses(daemon: P2P, peer_ids: Collection[str]) -> list[str]:
    """Returns the listening multiaddrs of a sample of the connected peers among `peer_ids`.

    The connections do not show them, because peers dial from arbitrary ports.
    """
    connected = [each for each in await daemon.list_peers() if each.peer_id.to_base58() in peer_ids]
    found = list[str]()
    for peer in random.sample(connected, min(_MAX_PEERS, len(connected))):
        announced = [
            _dialable_multiaddr(address, peer.peer_id) for address in await _announced_addresses(daemon, peer.peer_id)
        ]
        found += [address for address in announced if address][:_MAX_ADDRESSES]
    return found


def _dialable_multiaddr(address: bytes, peer_id: PeerID) -> str:
    """Returns the full multiaddr, or an empty string if hivemind cannot parse or dial it."""
    with contextlib.suppress(ValueError, LookupError, ConfigError):
        whole = f"{Multiaddr(address)}/p2p/{peer_id}"
        check_multiaddr("", whole, names_peer=True)
        return whole
    return ""


async def _announced_addresses(daemon: P2P, peer_id: PeerID) -> list[bytes]:
    """Returns the addresses that a connected peer has announced. FIND_PEER reads them from the daemon's cache."""
    reader, writer = await daemon._client.control.daemon_connector.open_connection()
    try:
        asked = p2pd_pb2.DHTRequest(type=p2pd_pb2.DHTRequest.FIND_PEER, peer=peer_id.to_bytes(), timeout=_FIND_S)
        await write_pbmsg(writer, p2pd_pb2.Request(type=p2pd_pb2.Request.DHT, dht=asked))
        answer = p2pd_pb2.Response()
        await read_pbmsg_safe(reader, answer)
    finally:
        writer.close()
    return list(answer.dht.peer.addrs)  # empty if the peer has just left


class Reconnector:
    """Pings the members that one peer has lost, so that their DHT nodes learn of each other again."""

    def __init__(self, dht: hivemind.DHT) -> None:
        self._dht = dht
        self._vanished: dict[str, None] = {}  # peer ids, most recent last
        self._ping_task: asyncio.Task[None] | None = None

    def update_vanished_peers(self, *, present: Iterable[str], vanished: Iterable[str]) -> None:
        """Records which peers are present, and which have vanished without leaving."""
        for peer_id in present:
            self._vanished.pop(peer_id, None)
        self._vanished |= dict.fromkeys(vanished)
        for peer_id in list(self._vanished)[:-_MAX_VANISHED]:
            del self._vanished[peer_id]

    def ping_some_vanished_peers(self) -> None:
        """Pings a few vanished peers. They may be back, or this peer may have been the absent one."""
        self.ping_in_background(random.sample(list(self._vanished), min(_PINGS_AT_ONCE, len(self._vanished))))

    def ping_in_background(self, peer_ids: Sequence[str]) -> None:
        """Pings these peers in the background, unless earlier pings are still running."""
        if peer_ids and (self._ping_task is None or self._ping_task.done()):
            self._ping_task = asyncio.create_task(self.ping_and_wait(peer_ids))

    async def ping_and_wait(self, peer_ids: Sequence[str]) -> None:
        """Pings these peers and waits for the result."""
        # A dead DHT process is detected elsewhere, and a stalled one gets another try later.
        with contextlib.suppress(OSError, asyncio.TimeoutError):
            called = self._dht.run_coroutine(partial(_ping_peers, peer_ids=peer_ids), return_future=True)
            await asyncio.wait_for(called, _CALL_S)


async def _ping_peers(dht: hivemind.DHT, node: DHTNode, *, peer_ids: Sequence[str]) -> None:
    """Runs in the DHT process. An answered ping puts each of the two nodes back into the other's routing table."""

    async def ping(peer_id: PeerID) -> None:
        if await node.protocol.call_ping(peer_id) is not None:
            node.blacklist.register_success(peer_id)

    await asyncio.gather(*(ping(PeerID.from_base58(peer_id)) for peer_id in peer_ids))
