"""Passes the address of a new swarm from its first peer to the other initial peers, through a store of torch."""

from __future__ import annotations

import json
from dataclasses import asdict
from typing import Any, NamedTuple

from torch.distributed import Store  # type: ignore[attr-defined]

from ray_gossip.errors import SwarmError
from ray_gossip.swarm.access.auth_tokens import Secret
from ray_gossip.swarm.access.identity import PeerIdentity, PeerSlot, SwarmSettings


class Invitation(NamedTuple):
    """What an initial peer needs to reach the first one."""

    place: PeerSlot
    multiaddrs: tuple[str, ...]
    secret: Secret | None  # None: the swarm is open, or the user gives each peer the secret


class Invitations:
    """Sends invitations in the first of `num_peers` initial peers, and receives one in each of the others.

    Args:
        sends_secret: whether the secret travels with the address. Whoever can reach the store can read it there, so
            each peer has its own copy and deletes it on receipt.
    """

    def __init__(self, store: Store, *, peer_index: int, num_peers: int, sends_secret: bool) -> None:
        self.peer_index = peer_index
        self.num_peers = num_peers
        self._store = store
        self._sends_secret = sends_secret
        self._has_sent = False

    def send(self, identity: PeerIdentity) -> None:
        """Sends the address of the first peer to the others. In any other peer, it does nothing."""
        secret = identity.secret.to_hex() if identity.secret is not None and self._sends_secret else None
        self._publish_once_if_first_peer(
            {"settings": asdict(identity.swarm_settings), "multiaddrs": identity.multiaddrs, "secret": secret}
        )

    def cancel(self, reason: str) -> None:
        """Tells the others that the first peer has failed, unless it has invited them. Only the first peer acts."""
        self._publish_once_if_first_peer({"error": reason})

    def receive(self) -> Invitation:
        """Returns what the first peer has sent to this one. Waits as long as the store's timeout.

        Raises:
            SwarmError: the first peer has failed.
        """
        key = f"invitation/{self.peer_index}"
        try:
            message = json.loads(self._store.get(key))
            self._store.delete_key(key)
        except RuntimeError as error:  # the store has timed out, or has ended with the first machine's launcher
            raise SwarmError("peer 0 has sent no address: see the output of the machine with rank 0") from error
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
            self._store.set(f"invitation/{index}", json.dumps(message))
