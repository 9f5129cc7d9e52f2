"""Passes the address and the secret of a new swarm from its first peer to the others, through a store of torch.

The store has no password and no encryption. So each peer publishes a new public key there, and the first peer encrypts
that peer's invitation for it, with HPKE (RFC 9180). Nothing authenticates these keys: the exchange protects against
those who read the store or its traffic, but not against those who write to it.
"""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import Any, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from torch.distributed import Store  # type: ignore[attr-defined]

from ray_gossip.errors import SwarmError
from ray_gossip.swarm.access.auth_tokens import Secret
from ray_gossip.swarm.access.identity import PeerIdentity, PeerSlot, SwarmSettings

_CIPHER = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_128_GCM)


class Invitation(NamedTuple):
    """What an initial peer needs to reach the first one."""

    place: PeerSlot
    multiaddrs: tuple[str, ...]
    secret: Secret | None  # None: the swarm is open, or the user gives each peer the secret


class Invitations:
    """Sends invitations in the first of `num_peers` initial peers, and receives one in each of the others.

    Attributes:
        sends_secret: whether the secret travels with the address.
    """

    def __init__(self, store: Store, *, peer_index: int, num_peers: int) -> None:
        self.peer_index = peer_index
        self.num_peers = num_peers
        self.sends_secret = True
        self._store = store
        self._private_key = X25519PrivateKey.generate()
        self._has_sent = False

    def request(self) -> None:
        """Publishes the key for this peer's invitation. Call it early in one process of each peer: `send` waits."""
        if self.peer_index > 0:
            public_key = self._private_key.public_key().public_bytes_raw()
            self._store.set(f"public_key/{self.peer_index}", public_key.hex())

    def send(self, identity: PeerIdentity) -> None:
        """Sends the address of the first peer to the others. In any other peer, it does nothing."""
        secret = identity.secret.to_hex() if identity.secret is not None and self.sends_secret else None
        self._publish_once_if_first_peer(
            {"settings": asdict(identity.swarm_settings), "multiaddrs": identity.multiaddrs, "secret": secret}
        )

    def cancel(self, reason: str) -> None:
        """Tells the others that the first peer has failed, unless it has invited them. Only the first peer acts."""
        self._publish_once_if_first_peer({"error": reason})

    def receive(self) -> Invitation:
        """Returns what the first peer has sent to this one. Waits as long as the store's timeout.

        Raises:
            SwarmError: the first peer has failed, or another process has replaced this one's key.
        """
        try:
            encrypted = self._take_from_store(f"invitation/{self.peer_index}")
        except RuntimeError as error:  # the store has timed out, or has ended with the first machine's launcher
            raise SwarmError("peer 0 has sent no address: see the output of the machine with rank 0") from error

        try:
            message = json.loads(_CIPHER.decrypt(encrypted, self._private_key))
        except InvalidTag:
            raise SwarmError(
                "peer 0 has encrypted its address for another process: give each job a store of its own, such as "
                "another MASTER_PORT"
            ) from None
        if "error" in message:
            raise SwarmError(f"peer 0 could not start the swarm: {message['error']}")
        place = PeerSlot(SwarmSettings(**message["settings"]), self.peer_index)
        secret = None if message["secret"] is None else Secret.parse(message["secret"])
        return Invitation(place, tuple(message["multiaddrs"]), secret)

    def _publish_once_if_first_peer(self, message: dict[str, Any]) -> None:
        if self.peer_index > 0 or self._has_sent:
            return
        self._has_sent = True
        for index in range(1, self.num_peers):
            public_key = X25519PublicKey.from_public_bytes(self._take_from_store(f"public_key/{index}"))
            self._store.set(f"invitation/{index}", _CIPHER.encrypt(json.dumps(message).encode(), public_key).hex())

    def _take_from_store(self, name: str) -> bytes:
        """Waits for a value and deletes it, because the store may outlast a restart of the job."""
        value = self._store.get(name)
        self._store.delete_key(name)
        return bytes.fromhex(value.decode())
