"""Finds the swarm through hivemind's DHT.

The first few members are *seeds*: they keep their addresses and the swarm settings in the DHT. A peer that knows nobody
asks its initial peers for the members, and then a seed. Seeds also look for each other, which merges swarms that began
apart. So the DHT has as much work with a thousand peers as with five.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import re
import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import hivemind
from hivemind.dht import DHTNode
from hivemind.p2p import PeerID
from hivemind.utils import get_dht_time

from ray_gossip.errors import SwarmError
from ray_gossip.swarm.access.identity import SwarmSettings
from ray_gossip.swarm.link.commands import TOO_LATE
from ray_gossip.swarm.network.dht import values_by_subkey, wait_for_dht
from ray_gossip.swarm.network.messenger import ANSWER_S, Messenger, do_all_refuse
from ray_gossip.swarm.network.peer_indices import RENEW_CLAIM_S, store_claim
from ray_gossip.swarm.protocol.membership import DEAD_S, Membership

_SETTINGS_KEY = "ray_gossip.swarm_settings"  # a DHT serves one swarm
_SETTINGS_TTL_S = 120.0
_POLL_S = 0.2
_RUN_ID = re.compile(r"[\w.-]{1,200}", re.ASCII)  # restricted, because it becomes a folder name
_MAX_CONTACTS = 8  # peers to ask at once, since any of them may be dead
_RENEW_S = _SETTINGS_TTL_S / 3
_SETTLE_S = 3.0  # until a peer acts as a seed; when many start at once, each is among the first for a moment
_CHECK_S = 1.0  # how often a peer checks whether it has become a seed


def read_swarm_settings(dht: hivemind.DHT, *, within_s: float, initial_peers: Sequence[str] = ()) -> SwarmSettings:
    """Returns the settings of this DHT's swarm.

    Raises:
        SwarmError: there are none, the DHT does not answer, or they are from another version.
    """
    deadline, seen_at = time.monotonic() + within_s, time.monotonic()
    addresses = [address.rpartition("/p2p/")[0] for address in initial_peers]
    while True:
        lookup = dht.get(_SETTINGS_KEY, latest=True, return_future=True)
        if (record := wait_for_dht(lookup, within_s=max(_POLL_S, deadline - time.monotonic()))) is not None:
            break
        if time.monotonic() > deadline:
            raise SwarmError(f"no swarm of ray_gossip was found behind this address within {within_s:g} s")
        if not addresses or not asyncio.run(do_all_refuse(addresses)):
            seen_at = time.monotonic()
        elif time.monotonic() > seen_at + DEAD_S:  # a network process restarts sooner
            raise SwarmError(TOO_LATE)
        time.sleep(_POLL_S)
    if (swarm_settings := _parse_swarm_settings(record.value)) is None:
        raise SwarmError("the swarm behind this address speaks another version of ray_gossip: install that version")
    return swarm_settings


def _parse_swarm_settings(wire: Any) -> SwarmSettings | None:
    with contextlib.suppress(TypeError, ValueError, RecursionError):
        match json.loads(wire):
            case [str(run_id), int(num_peers), bool(has_driver), dict(shared), SwarmSettings.protocol] if (
                _RUN_ID.fullmatch(run_id)
            ):
                return SwarmSettings(run_id=run_id, num_peers=num_peers, has_driver=has_driver, shared=shared)
    return None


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
        known = [member.peer_id for member in membership.sample_of_others(_MAX_CONTACTS)]
        self._num_lookups += 1
        # When all peers start at once, a lookup in the DHT for each would take seconds.
        has_answer = await self._sync_with(known or self._initial_peer_ids[:_MAX_CONTACTS])
        if has_answer and (membership.sample_of_others(1) or self._num_lookups <= 2):
            return
        num_syncs = membership.num_syncs
        if await self._contact_seeds():
            await self._messenger.wait_for(lambda: membership.num_syncs > num_syncs, within_s=ANSWER_S)

    async def _sync_with(self, peer_ids: Sequence[str]) -> bool:
        """Asks all these peers for their members, and waits for the first answer. Returns whether one has come."""
        membership = self._membership
        num_syncs = membership.num_syncs
        for peer_id in peer_ids:
            membership.sync_with(peer_id)
        await self._messenger.wait_for_answer(peer_ids, lambda: membership.num_syncs > num_syncs)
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
            elif now >= refreshed_at + _SETTINGS_TTL_S:
                refreshed_at = now
                await self._refresh_routing_table()
            if now >= claimed_at + RENEW_CLAIM_S and membership.own.peer_index >= self._settings.num_peers:
                claimed_at = now
                await store_claim(self._dht, self._settings, membership.own.peer_index)
            await asyncio.sleep(_CHECK_S)

    async def _publish(self) -> None:
        settings = self._settings.to_wire()
        await self._dht.store(_SETTINGS_KEY, settings, get_dht_time() + _SETTINGS_TTL_S, return_future=True)
        await self._dht.store(
            self._key,
            subkey=self._membership.own.peer_id,
            value=list(self._membership.own.addresses),
            expiration_time=get_dht_time() + _SETTINGS_TTL_S,
            return_future=True,
        )

    async def _contact_seeds(self) -> bool:
        """Dials the seeds that this peer does not know, and asks the first for its members. Returns whether it has."""
        seeds = values_by_subkey(await self._dht.get(self._key, latest=True, return_future=True))
        unknown = [
            (peer_id, addresses)
            for peer_id, addresses in random.sample(list(seeds.items()), len(seeds))
            if isinstance(peer_id, str) and isinstance(addresses, list) and {*map(type, addresses)} == {str}
            if peer_id != self._membership.own.peer_id and not self._membership.record_of(peer_id)
        ]

        async def dial(peer_id: str, addresses: Sequence[str]) -> str | None:
            return peer_id if await self._messenger.dial(peer_id, addresses) else None

        dials = [asyncio.create_task(dial(*seed)) for seed in unknown[:_MAX_CONTACTS]]
        try:
            for next_dial in asyncio.as_completed(dials):
                if reached_id := await next_dial:
                    self._membership.sync_with(reached_id)
                    self._messenger.advance()
                    return True
            return False
        finally:
            for each in dials:
                each.cancel()

    async def _refresh_routing_table(self) -> None:
        """Pings the DHT node of a member. hivemind forgets a node that misses one request, and never calls it again."""
        for member in self._membership.sample_of_others(1):
            if await self._messenger.dial(member.peer_id):
                with contextlib.suppress(OSError, asyncio.TimeoutError):  # a dead DHT process is detected elsewhere
                    ping = partial(_ping_node, peer_id=PeerID.from_base58(member.peer_id))
                    await asyncio.wait_for(self._dht.run_coroutine(ping, return_future=True), ANSWER_S)


async def _ping_node(dht: hivemind.DHT, node: DHTNode, *, peer_id: PeerID) -> None:
    """Runs in the DHT process. An answered ping puts each of the two nodes back into the other's routing table."""
    if await node.protocol.call_ping(peer_id) is not None:
        node.blacklist.register_success(peer_id)
