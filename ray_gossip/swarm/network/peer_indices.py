"""Assigns indices to external peers through claims in the DHT.

No two peers get the same index, not even one after the other, and a peer that returns with the same identity keeps its
index.

If two peers claim the same index, the lower peer id wins. When many join at once, a peer that has lost several claims
takes its reserved index, which is derived from its id and lies far above the consecutive ones.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Iterable
from typing import Any

import hivemind
from hivemind.utils import MPFuture, get_dht_time

from ray_gossip.errors import SwarmError
from ray_gossip.swarm.access.identity import SwarmSettings
from ray_gossip.swarm.network.dht import values_by_subkey, wait_for_dht
from ray_gossip.swarm.protocol.members import MAX_PEER_INDEX

_CLAIM_TTL_S = 7 * 24 * 3600.0  # a claim outlives its peer, because the peer's curves and folder remain
RENEW_CLAIM_S = 24 * 3600.0
_SETTLE_S = 1.0  # simultaneous claims are visible to each other after this time
_MAX_LOST_CLAIMS = 3  # lost claims before the reserved index is taken; so many peers rarely join at once
_FIRST_RESERVED = MAX_PEER_INDEX // 2  # the first reserved index


def claim_index(dht: hivemind.DHT, swarm_settings: SwarmSettings, *, within_s: float) -> int:
    """Returns an index that no other peer has. Takes about a second.

    Raises:
        SwarmError: the DHT does not answer in time.
    """
    deadline = time.monotonic() + within_s
    own, first = dht.peer_id.to_bytes(), swarm_settings.num_peers
    looked_at = time.monotonic()
    claims = _read_claims(dht, swarm_settings, deadline)
    index, num_lost = claims.get(own, -1), 0
    while True:
        if index < first:
            index = (
                next_unclaimed_index(claims.values(), first=first)
                if num_lost < _MAX_LOST_CLAIMS
                else reserved_index(own)
            )
        wait_for_dht(store_claim(dht, swarm_settings, index), within_s=max(1.0, deadline - time.monotonic()))
        if time.monotonic() > deadline:
            raise SwarmError(f"no peer index was free within {within_s:g} s: others claim each that this peer claims")
        time.sleep(max(_SETTLE_S, time.monotonic() - looked_at))  # until other peers can see this claim
        looked_at = time.monotonic()
        claims = _read_claims(dht, swarm_settings, deadline)
        rivals = [peer for peer, claimed in claims.items() if claimed == index]
        if own == min([own, *rivals], key=lambda peer: (reserved_index(peer) != index, peer)):
            return index
        index, num_lost = -1, num_lost + 1


def store_claim(dht: hivemind.DHT, swarm_settings: SwarmSettings, index: int) -> MPFuture[bool]:
    """Claims an index for this peer, or renews its claim."""
    expires = get_dht_time() + _CLAIM_TTL_S
    key = _claims_key(swarm_settings)
    return dht.store(key, subkey=dht.peer_id.to_bytes(), value=index, expiration_time=expires, return_future=True)


def _claims_key(swarm_settings: SwarmSettings) -> str:
    return f"{swarm_settings.run_id}.indices"


def _read_claims(dht: hivemind.DHT, swarm_settings: SwarmSettings, deadline: float) -> dict[bytes, int]:
    lookup = dht.get(_claims_key(swarm_settings), latest=True, return_future=True)
    claims = values_by_subkey(wait_for_dht(lookup, within_s=max(1.0, deadline - time.monotonic())))
    return {peer: index for peer, index in claims.items() if _is_valid_claim(peer, index)}


def _is_valid_claim(peer: Any, value: Any) -> bool:
    return isinstance(peer, bytes) and type(value) is int and 0 <= value <= MAX_PEER_INDEX


def reserved_index(peer: bytes) -> int:
    """Returns the index, one of five million, for which this peer has priority."""
    return _FIRST_RESERVED + int.from_bytes(hashlib.sha256(peer).digest()[:8], "big") % (
        MAX_PEER_INDEX - _FIRST_RESERVED
    )


def next_unclaimed_index(claimed: Iterable[int], *, first: int) -> int:
    """Returns the index after the highest claim that is not a reserved index."""
    return max([first, *(index + 1 for index in claimed if index < _FIRST_RESERVED)])
