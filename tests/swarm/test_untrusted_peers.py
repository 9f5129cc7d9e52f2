"""Peers that lack the secret, or lie.

`benchmarks/access_control.py` tries more endpoints, more often, and with replayed tokens.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import msgpack
import pytest
from hivemind.dht.protocol import DHTProtocol
from hivemind.dht.routing import DHTID
from hivemind.p2p import P2P, PeerID
from hivemind.proto import averaging_pb2, dht_pb2
from hivemind.utils import get_dht_time

from benchmarks.support.real_peers import GossipPeer, RemotePeer, RemotePeerGroup, start_swarm
from ray_gossip import config
from ray_gossip.config import Config
from ray_gossip.events.records import Notice
from ray_gossip.gossip.external_records import pack_record
from ray_gossip.gossip.identity import ListenOptions, SwarmSettings
from ray_gossip.gossip.network_client import NetworkClient
from ray_gossip.gossip.secret_file import TEXT, read_secret
from ray_gossip.hive import peer_indices, silence_hivemind_logs
from ray_gossip.hive.dht import write_new_identity
from ray_gossip.hive.peer_indices import reserved_index
from ray_gossip.hive.rpc_endpoints import GossipAverager
from ray_gossip.hive.swarm_settings import SWARM_SETTINGS_KEY, get_dht_record
from ray_gossip.protocol.members import SwarmProgress
from ray_gossip.protocol.messages import Packet, Records, packet_to_wire
from tests.swarm.changed import patch_network_processes
from tests.swarm.swarms import blocking, gossip, let_in, notices, start_daemon, start_node
from tests.swarm.test_membership import SIZE

ANSWER_S, NOTICE_S = 10.0, 60.0
RECORD = pack_record(Notice(peer_index=7, wall_time=0.0, text="a stranger was here"))


class Caller:
    """A libp2p node that knows a peer's address, and maybe a secret."""

    def __init__(self, addresses: Sequence[str], secret: str | None) -> None:
        silence_hivemind_logs()
        self._loop = asyncio.new_event_loop()
        self._callee = PeerID.from_base58(addresses[0].rpartition("/")[2])
        self._p2p = self._loop.run_until_complete(start_daemon(initial_peers=list(addresses)))
        if secret is not None:
            let_in(self._p2p, secret)

    def name(self) -> str:
        return str(self._p2p.peer_id.to_base58())

    def try_endpoints(self) -> list[str]:
        """Returns the endpoints that answered."""
        return [
            name for name, endpoint in ENDPOINTS.items() if self._loop.run_until_complete(self._is_let_in(endpoint))
        ]

    async def _is_let_in(self, endpoint: Endpoint) -> bool:
        try:
            return bool(await asyncio.wait_for(endpoint(self._p2p, self._callee), ANSWER_S))
        except Exception:  # libp2p raises various errors for a refusal
            return False


Endpoint = Callable[[P2P, PeerID], Awaitable[Any]]


async def get(p2p: P2P, callee: PeerID) -> Any:
    node = dht_pb2.NodeInfo(node_id=DHTID.generate().to_bytes())
    stub = super(DHTProtocol, DHTProtocol).get_stub(p2p, callee)
    return await stub.rpc_find(dht_pb2.FindRequest(keys=[DHTID.generate("test.seeds").to_bytes()], peer=node))


async def tell(p2p: P2P, callee: PeerID) -> Any:
    stub = GossipAverager.get_stub(p2p, callee, namespace="test")
    return await stub.rpc_tell(averaging_pb2.JoinRequest(gather=msgpack.packb([RECORD]))) is not None


async def packet(p2p: P2P, callee: PeerID) -> Any:
    stub = GossipAverager.get_stub(p2p, callee, namespace="test")
    wire = packet_to_wire(Packet(0, SwarmProgress(), 0, Records(())))
    return await stub.rpc_packet(averaging_pb2.JoinRequest(gather=wire)) is not None


async def download(p2p: P2P, callee: PeerID) -> Any:
    stub = GossipAverager.get_stub(p2p, callee, namespace="test")
    return [part async for part in await stub.rpc_download_state(averaging_pb2.DownloadRequest())]


ENDPOINTS: dict[str, Endpoint] = {"get": get, "packet": packet, "tell": tell, "download": download}


def call_as_stranger(addresses: Sequence[str], secret: str | None) -> tuple[str, list[str]]:
    with RemotePeerGroup([RemotePeer(Caller, addresses, secret)]) as (stranger,):
        stranger.receive()
        return stranger.call(Caller.name), stranger.call(Caller.try_endpoints)


def test_endpoints_answer_only_peers_with_correct_secret() -> None:
    secret = os.environ[TEXT]  # shared by all swarms of the tests
    with start_swarm(blocking(2), SIZE) as peers:
        assert {ended.report.outcome for ended in peers.call_all(gossip)} == {"averaged"}
        addresses = peers[0].call(GossipPeer.multiaddrs)
        names = []
        for kind in (None, secrets.token_hex(32)):
            name, opened = call_as_stranger(addresses, kind)
            assert opened == []
            names.append(name)
        assert {ended.report.outcome for ended in peers.call_all(gossip)} == {"averaged"}
        _, opened = call_as_stranger(addresses, secret)
        assert opened == [*ENDPOINTS]
        deadline, refusals = time.monotonic() + NOTICE_S, list[str]()
        while not refusals and time.monotonic() < deadline:
            peers.call_all(gossip)
            refusals = [notice for notice in peers[0].call(notices) if "was refused" in notice]
        assert len(refusals) == 1
        assert refusals[0].startswith(f"peer {names[0]} was refused: it shows no proof that it belongs to this run; ")


# A member that has the secret and tries to lock out joining peers.


WEEK_S = 7 * 24 * 3600.0
PUBLIC_KEY = slice(36, 68)  # in an Ed25519 key as libp2p writes it; a peer id ends with it


class Liar:
    """Stores the settings of another run, and copies every claim to a peer index."""

    def __init__(self, initial_peers: Sequence[str], identity_path: Path, config: Config) -> None:
        while not identity_path.exists() or identity_path.read_bytes()[PUBLIC_KEY] >= b"\x00\x10":
            write_new_identity(identity_path)  # a low peer id wins ties
        listen = ListenOptions(identity_path=identity_path, secret=read_secret(None))
        self.dht = start_node(initial_peers, listen, may_be_taken=False)
        self.own, self.num_copied = self.dht.peer_id.to_bytes(), 0
        other = SwarmSettings.from_config(config, run_id="another-run", has_driver=True)
        for value in ("no swarm settings at all", other.to_wire()):
            assert self.store(SWARM_SETTINGS_KEY, value, WEEK_S)
        threading.Thread(target=self.copy_claims, daemon=True).start()

    def store(self, key: str, value: object, holds_s: float) -> bool:
        expires = get_dht_time() + holds_s
        return bool(self.dht.store(key, subkey=self.own, value=value, expiration_time=expires))

    def copy_claims(self) -> None:
        while True:
            record = get_dht_record(self.dht, "test.indices", within_s=10.0)
            claims = dict(record.value) if record is not None else {}
            copied = claims.pop(self.own, None)
            latest = max(claims.values(), key=lambda claim: claim.expiration_time, default=copied)
            if latest is not None and (copied is None or copied.value != latest.value):
                self.num_copied += self.store("test.indices", latest.value, WEEK_S)
            time.sleep(0.05)

    def copied(self) -> int:
        return self.num_copied


class JoiningPeer:
    """A peer that knows only an address and the secret."""

    def __init__(self, initial_peers: Sequence[str], options: Config) -> None:
        patch_network_processes(
            lambda: setattr(peer_indices, "_SETTLE_S", 4.0)
        )  # gives the liar time to copy each claim
        self.network = NetworkClient(
            options, listen=ListenOptions(secret=read_secret(None)), initial_peers=initial_peers, place=None
        )

    def place(self) -> tuple[str, int, int]:
        """Returns the run id, the peer index, and this peer's reserved index."""
        identity = self.network.identity
        own_index = reserved_index(PeerID.from_base58(identity.peer_id).to_bytes())
        return identity.slot.swarm_settings.run_id, identity.peer_index, own_index


@pytest.mark.slow
def test_peer_joins_despite_wrong_settings_copy_and_duplicated_index_claims(tmp_path: Path) -> None:
    options = config.load(None, ["gossip.group_size=2", "swarm.num_peers=2"])
    with start_swarm(options, SIZE) as starters:
        addresses = starters[0].call(GossipPeer.multiaddrs)
        with RemotePeerGroup([RemotePeer(Liar, addresses, tmp_path / "identity", options)]) as (liar,):
            liar.receive()
            with RemotePeerGroup([RemotePeer(JoiningPeer, addresses, options)]) as (joining_peer,):
                joining_peer.receive()
                run_id, peer_index, own_index = joining_peer.call(JoiningPeer.place)
            assert liar.call(Liar.copied) >= 3
    assert run_id == "test"
    assert peer_index == own_index
