"""Finds the swarm through hivemind's DHT.

The first few members are *seeds*: they keep their addresses and the swarm settings in the DHT. A peer that knows nobody
asks its initial peers for the members, and then a seed. Seeds also look for each other, which merges swarms that began
apart. So the DHT has as much work with a thousand peers as with five.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections.abc import Sequence
from functools import partial

import hivemind
from hivemind.dht import DHTNode
from hivemind.p2p import PeerID
from hivemind.utils import get_dht_time

from ray_gossip.access.identity import SwarmSettings
from ray_gossip.hive.messenger import ANSWER_S, Messenger
from ray_gossip.hive.peer_indices import RENEW_CLAIM_S, store_claim
from ray_gossip.hive.swarm_settings import SETTINGS_TTL_S, SWARM_SETTINGS_KEY
from ray_gossip.protocol.membership import Membership

_MAX_CONTACTS = 8  # seeds to try; peers that start together may all be seeds for a moment
_RENEW_S = SETTINGS_TTL_S / 3
_SETTLE_S = 3.0  # until a peer acts as a seed; when many start at once, each is among the first for a moment
_CHECK_S = 1.0  # how often a peer checks whether it has become a seed


class Discovery:
    """One peer's use of the DHT.

    Args:
        initial_peers: the multiaddrs through which it has joined the DHT.
    """

    def __init__(
        self,
        dht: hivemind.DHT,
        swarm_settings: SwarmSettings,
        membership: Membership,
        messenger: Messenger,
        *,
        initial_peers: Sequence[str],
    ) -> None:
        self._dht = dht
        self._settings = swarm_settings
        self._membership = membership
        self._messenger = messenger
        self._initial_peer_ids = list({address.rpartition("/p2p/")[2]: None for address in initial_peers})
        self._num_lookups = 0
        self._key = f"{swarm_settings.run_id}.seeds"

    async def find_members(self) -> None:
        """Gets the current members from a member or a seed, if any answers within a few seconds."""
        membership = self._membership
        known = [member.peer_id for member in membership.sample_of_others(1)]
        self._num_lookups += 1
        # When all peers start at once, a lookup in the DHT for each would take seconds.
        has_answer = await self._sync_with(known or self._initial_peer_ids[:2])
        if has_answer and (membership.sample_of_others(1) or self._num_lookups <= 2):
            return
        num_syncs = membership.num_syncs
        if await self._contact_seeds():
            await self._messenger.wait_for(lambda: membership.num_syncs > num_syncs, within_s=ANSWER_S)

    async def _sync_with(self, peer_ids: Sequence[str]) -> bool:
        """Returns whether one of these peers has sent its members."""
        membership = self._membership
        num_syncs = membership.num_syncs
        for peer_id in peer_ids:
            membership.sync_with(peer_id)
        await self._messenger.flush(within_s=ANSWER_S)
        if any(map(self._messenger.was_reached, peer_ids)):
            await self._messenger.wait_for(lambda: membership.num_syncs > num_syncs, within_s=ANSWER_S)
        return membership.num_syncs > num_syncs

    async def run(self) -> None:
        """Does this member's share of the work in the DHT. Never returns."""
        membership = self._membership
        pause_s = _SETTLE_S  # short at first, while peers may still begin apart
        publish_at = time.monotonic() + (_SETTLE_S if self._initial_peer_ids else 0.0)
        claimed_at = refreshed_at = time.monotonic()
        while not membership.own.left:
            now = time.monotonic()
            if now >= publish_at and membership.is_seed:
                await self._refresh_routing_table()
                await self._publish()
                await self._contact_seeds()
                publish_at = now + pause_s
                pause_s = min(3 * pause_s, _RENEW_S)
            elif now >= refreshed_at + SETTINGS_TTL_S:
                refreshed_at = now
                await self._refresh_routing_table()
            if now >= claimed_at + RENEW_CLAIM_S and membership.own.peer_index >= self._settings.num_peers:
                claimed_at = now
                await store_claim(self._dht, self._settings, membership.own.peer_index)
            await asyncio.sleep(_CHECK_S)

    async def _publish(self) -> None:
        settings = self._settings.to_wire()
        await self._dht.store(SWARM_SETTINGS_KEY, settings, get_dht_time() + SETTINGS_TTL_S, return_future=True)
        await self._dht.store(
            self._key,
            subkey=self._membership.own.peer_id,
            value=list(self._membership.own.addresses),
            expiration_time=get_dht_time() + SETTINGS_TTL_S,
            return_future=True,
        )

    async def _contact_seeds(self) -> bool:
        """Asks one seed that this peer does not know for its members. Returns whether it has reached any."""
        record = await self._dht.get(self._key, latest=True, return_future=True)
        entries = record.value if record is not None and isinstance(record.value, dict) else {}
        unknown = [
            (peer_id, entry.value)
            for peer_id, entry in random.sample(list(entries.items()), len(entries))
            if isinstance(peer_id, str) and isinstance(entry.value, list) and all(map(_is_text, entry.value))
            if entry.value and peer_id != self._membership.own.peer_id and not self._membership.record_of(peer_id)
        ]
        for peer_id, addresses in unknown[:_MAX_CONTACTS]:
            if await self._messenger.dial(peer_id, addresses):
                self._membership.sync_with(peer_id)
                self._messenger.advance()
                return True
        return False

    async def _refresh_routing_table(self) -> None:
        """Pings the DHT node of a member. hivemind forgets a node that misses one request, and never calls it again."""
        for member in self._membership.sample_of_others(1):
            if await self._messenger.dial(member.peer_id):
                with contextlib.suppress(OSError, asyncio.TimeoutError):  # a dead DHT process is detected elsewhere
                    ping = partial(_ping_node, peer_id=PeerID.from_base58(member.peer_id))
                    await asyncio.wait_for(self._dht.run_coroutine(ping, return_future=True), ANSWER_S)


def _is_text(value: object) -> bool:
    return isinstance(value, str)


async def _ping_node(dht: hivemind.DHT, node: DHTNode, *, peer_id: PeerID) -> None:
    """Runs in the DHT process. An answered ping puts each of the two nodes back into the other's routing table."""
    if await node.protocol.call_ping(peer_id) is not None:
        node.blacklist.register_success(peer_id)
