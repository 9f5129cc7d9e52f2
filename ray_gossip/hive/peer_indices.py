"""Assigns indices to external peers through claims in the DHT.

No two peers get the same index, not even one after the other, and a peer that returns with the same identity keeps its
index.

If two peers claim the same index, the lower peer id wins. When many join at once, a peer that has lost several claims
takes its reserved index, which is derived from its id and lies far above the consecutive ones.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Iterable
from concurrent.futures import TimeoutError as FutureTimeoutError
from typing import Any

import hivemind
from hivemind.utils import MPFuture, get_dht_time

from ray_gossip.access.identity import SwarmSettings
from ray_gossip.errors import SwarmError
from ray_gossip.hive.swarm_settings import get_dht_record
from ray_gossip.protocol.members import MAX_PEER_INDEX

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
    own = dht.peer_id.to_bytes()
    looked_at = 0.0

    def read_claims() -> dict[bytes, int]:
        nonlocal looked_at
        looked_at = time.monotonic()
        record = get_dht_record(dht, _claims_key(swarm_settings), within_s=max(1.0, deadline - time.monotonic()))
        values = record.value if record is not None and isinstance(record.value, dict) else {}
        return {peer: entry.value for peer, entry in values.items() if _is_valid_claim(peer, entry.value)}

    def claim(index: int) -> None:
        try:
            store_claim(dht, swarm_settings, index).result(timeout=max(1.0, deadline - time.monotonic()))
        except (FutureTimeoutError, TimeoutError):
            raise SwarmError(f"the swarm's DHT did not answer within {within_s:g} s") from None

    def pause() -> None:
        _wait_for_claim_to_spread(deadline, within_s, took_s=time.monotonic() - looked_at)

    return choose_index(own, read_claims, claim, first=swarm_settings.num_peers, pause=pause)


def store_claim(dht: hivemind.DHT, swarm_settings: SwarmSettings, index: int) -> MPFuture[bool]:
    """Claims an index for this peer, or renews its claim."""
    expires = get_dht_time() + _CLAIM_TTL_S
    key = _claims_key(swarm_settings)
    return dht.store(key, subkey=dht.peer_id.to_bytes(), value=index, expiration_time=expires, return_future=True)


def _claims_key(swarm_settings: SwarmSettings) -> str:
    return f"{swarm_settings.run_id}.indices"


def _wait_for_claim_to_spread(deadline: float, within_s: float, *, took_s: float = 0.0) -> None:
    """Waits until other peers can see this peer's claim. Raises SwarmError after the deadline."""
    if time.monotonic() > deadline:
        raise SwarmError(f"no peer index was free within {within_s:g} s: others claim each that this peer claims")
    time.sleep(max(_SETTLE_S, took_s))


def _is_valid_claim(peer: Any, value: Any) -> bool:
    return isinstance(peer, bytes) and type(value) is int and 0 <= value <= MAX_PEER_INDEX


def reserved_index(peer: bytes) -> int:
    """Returns the index, one of five million, for which this peer has priority."""
    return _FIRST_RESERVED + int.from_bytes(hashlib.sha256(peer).digest()[:8], "big") % (
        MAX_PEER_INDEX - _FIRST_RESERVED
    )


def choose_index(
    own: bytes,
    claims: Callable[[], dict[bytes, int]],
    claim: Callable[[int], None],
    *,
    first: int,
    pause: Callable[[], None],
) -> int:
    """Claims indices until no peer with priority claims the same one, and returns that index.

    Args:
        claims: returns the current claims, by peer.
        claim: replaces this peer's claim.
        first: the lowest index that may be claimed.
    """
    known = claims()
    index, num_lost = known.get(own, -1), 0
    while True:
        if index < first:
            index = (
                next_unclaimed_index(known.values(), first=first)
                if num_lost < _MAX_LOST_CLAIMS
                else reserved_index(own)
            )
        claim(index)
        pause()
        known = claims()
        rivals = [peer for peer, claimed in known.items() if claimed == index]
        if own == min([own, *rivals], key=lambda peer: (reserved_index(peer) != index, peer)):
            return index
        index, num_lost = -1, num_lost + 1


def next_unclaimed_index(claimed: Iterable[int], *, first: int) -> int:
    """Returns the index after the highest claim that is not a reserved index."""
    return max([first, *(index + 1 for index in claimed if index < _FIRST_RESERVED)])


def exchange_peer_indices(
    dht: hivemind.DHT, run_id: str, peer_index: int, *, count: int, within_s: float
) -> dict[str, int]:
    """Publishes this peer's index, and returns the index of each peer id once `count` peers have done the same."""
    deadline = time.monotonic() + within_s
    key = f"{run_id}.names"
    expires = get_dht_time() + _CLAIM_TTL_S
    dht.store(key, subkey=dht.peer_id.to_base58(), value=peer_index, expiration_time=expires, return_future=True)
    while True:
        record = get_dht_record(dht, key, within_s=within_s)
        values = record.value if record is not None and isinstance(record.value, dict) else {}
        if len(values) >= count or time.monotonic() > deadline:
            return {str(peer_id): entry.value for peer_id, entry in values.items()}
        time.sleep(0.1)
