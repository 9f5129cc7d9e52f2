"""A member that has the secret and tries to lock out joining peers."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from pathlib import Path

import pytest
from hivemind.p2p import PeerID
from hivemind.utils import get_dht_time

from ray_gossip import config
from ray_gossip.config import Config
from ray_gossip.gossip.identity import Listen, SwarmSettings
from ray_gossip.gossip.network import Network
from ray_gossip.hive import indices
from ray_gossip.hive.dht_records import make_identity
from ray_gossip.hive.indices import reserved_index
from ray_gossip.hive.swarm_settings import SWARM_SETTINGS_KEY, look_up
from ray_gossip.secret_file import given
from ray_gossip.testing import GossipPeer, Peers, RemotePeer, start_swarm
from tests.swarm.changed import patch_network_processes
from tests.swarm.swarms import start_node
from tests.swarm.test_membership import SIZE

pytestmark = pytest.mark.slow

WEEK_S = 7 * 24 * 3600.0
PUBLIC_KEY = slice(36, 68)  # in an Ed25519 key as libp2p writes it; a peer id ends with it


class Liar:
    """Stores the settings of another run, and copies every claim to a peer index."""

    def __init__(self, initial_peers: Sequence[str], identity_path: Path, config: Config) -> None:
        while not identity_path.exists() or identity_path.read_bytes()[PUBLIC_KEY] >= b"\x00\x10":
            make_identity(identity_path)  # a low peer id wins ties
        listen = Listen(identity_path=identity_path, secret=given(None))
        self.dht = start_node(initial_peers, listen, may_be_taken=False)
        self.own, self.num_copied = self.dht.peer_id.to_bytes(), 0
        other = SwarmSettings.of(config, run_id="another-run", has_driver=True)
        for value in ("no swarm settings at all", other.to_wire()):
            assert self.store(SWARM_SETTINGS_KEY, value, WEEK_S)
        threading.Thread(target=self.copy_claims, daemon=True).start()

    def store(self, key: str, value: object, holds_s: float) -> bool:
        expires = get_dht_time() + holds_s
        return bool(self.dht.store(key, subkey=self.own, value=value, expiration_time=expires))

    def copy_claims(self) -> None:
        while True:
            record = look_up(self.dht, "test.indices", within_s=10.0)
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
        patch_network_processes(lambda: setattr(indices, "_SETTLE_S", 4.0))  # gives the liar time to copy each claim
        self.network = Network(options, listen=Listen(secret=given(None)), initial_peers=initial_peers, place=None)

    def place(self) -> tuple[str, int, int]:
        """Returns the run id, the peer index, and this peer's reserved index."""
        identity = self.network.identity
        own_index = reserved_index(PeerID.from_base58(identity.peer_id).to_bytes())
        return identity.place.swarm_settings.run_id, identity.peer_index, own_index


def test_a_lying_member_cannot_lock_out_a_joining_peer(tmp_path: Path) -> None:
    options = config.load(None, ["gossip.group_size=2", "swarm.num_peers=2"])
    with start_swarm(options, SIZE) as starters:
        addresses = starters[0].call(GossipPeer.multiaddrs)
        with Peers([RemotePeer(Liar, addresses, tmp_path / "identity", options)]) as (liar,):
            liar.receive()
            with Peers([RemotePeer(JoiningPeer, addresses, options)]) as (joining_peer,):
                joining_peer.receive()
                run_id, peer_index, own_index = joining_peer.call(JoiningPeer.place)
            assert liar.call(Liar.copied) >= 3
    assert run_id == "test"
    assert peer_index == own_index
