"""Peer indices of those that join a running swarm: claimed in the DHT, so that no two peers have the same, not even one
after the other. A peer that comes back with the same identity keeps its index.

Of two that claim the same, the one with the lower peer id has it. So a member could copy each claim of others: who has
lost several takes the one index that nobody else can have, far away from those that are claimed one after the other.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Iterable
from concurrent.futures import TimeoutError as FutureTimeoutError
from typing import Any

import hivemind
from hivemind.p2p import PeerID
from hivemind.utils import get_dht_time

from ray_gossip.errors import SwarmError
from ray_gossip.gossip.identity import SwarmSettings
from ray_gossip.gossip.members import MOST_INDEX
from ray_gossip.hive.dht_records import SOON_S
from ray_gossip.hive.membership import declarations, members_key
from ray_gossip.hive.swarm_settings import look_up

_HOLDS_S = 7 * 24 * 3600.0  # a claim outlives its peer, whose curves and folder are there still
_GAP = 1000  # between two indices of a swarm
_SETTLE_S = 1.0  # two that claim at the same moment have seen each other's claims by then
_LOST = 3  # claims: that many joining peers seldom come at the same moment
_REFUGES = MOST_INDEX // 2  # the indices from there on


def claim_index(dht: hivemind.DHT, swarm_settings: SwarmSettings, *, within_s: float) -> int:
    """A peer index that is this peer's alone. Takes a second.

    Raises:
        SwarmError: the DHT does not answer in time.
    """
    deadline = time.monotonic() + within_s
    key, own = f"{swarm_settings.run_id}.indices", dht.peer_id.to_bytes()

    # a claim is over after a week, and its peer may be there still
    there = declarations(look_up(dht, members_key(swarm_settings.run_id), within_s=within_s))
    living = {PeerID.from_base58(member.peer_id).to_bytes(): member.peer_index for member, _ in there}

    looked_at = 0.0

    def claims() -> dict[bytes, int]:
        nonlocal looked_at
        looked_at = time.monotonic()
        record = look_up(dht, key, within_s=max(1.0, deadline - time.monotonic()))
        values = record.value if record is not None and isinstance(record.value, dict) else {}
        least = get_dht_time() + SOON_S  # others have more room for what holds for less, and would keep too many
        return living | {
            peer: entry.value
            for peer, entry in values.items()
            if _is_index(peer, entry.value) and entry.expiration_time > least
        }

    def claim(index: int) -> None:
        stored = dht.store(key, subkey=own, value=index, expiration_time=get_dht_time() + _HOLDS_S, return_future=True)
        try:
            stored.result(timeout=max(1.0, deadline - time.monotonic()))
        except (FutureTimeoutError, TimeoutError):
            raise SwarmError(f"the swarm's DHT did not answer within {within_s:g} s") from None

    def pause() -> None:
        _pause(deadline, within_s, took_s=time.monotonic() - looked_at)

    return choose_index(own, claims, claim, first=swarm_settings.num_peers, pause=pause)


def _pause(deadline: float, within_s: float, *, took_s: float = 0.0) -> None:
    """Until others have seen the claim for which this peer has taken so long."""
    if time.monotonic() > deadline:
        raise SwarmError(f"no peer index was free within {within_s:g} s: others claim each that this peer claims")
    time.sleep(max(_SETTLE_S, took_s))


def _is_index(peer: Any, value: Any) -> bool:
    """Whether this is a claim, and one that leaves room for others."""
    return isinstance(peer, bytes) and type(value) is int and 0 <= value <= MOST_INDEX


def refuge(peer: bytes) -> int:
    """The index that is this peer's before all others'. Of five million: two peers with the same are not to be found in
    the seconds that it takes to claim one."""
    return _REFUGES + int.from_bytes(hashlib.sha256(peer).digest()[:8], "big") % (MOST_INDEX - _REFUGES)


def choose_index(
    own: bytes,
    claims: Callable[[], dict[bytes, int]],
    claim: Callable[[int], None],
    *,
    first: int,
    pause: Callable[[], None],
) -> int:
    """Claim an index until no peer that goes before this one claims the same: its own refuge is no other's.

    Args:
        claims: what everybody claims now, by peer.
        claim: claim an index for this peer, instead of an earlier one.
        first: the lowest index that may be claimed.
    """
    known = claims()
    index, num_lost = known.get(own, -1), 0
    while True:
        if index < first:
            index = next_index(known.values(), first=first) if num_lost < _LOST else refuge(own)
        claim(index)
        pause()
        known = claims()
        rivals = [peer for peer, claimed in known.items() if claimed == index]
        if own == min([own, *rivals], key=lambda peer: (refuge(peer) != index, peer)):
            return index
        index, num_lost = -1, num_lost + 1


def next_index(claimed: Iterable[int], *, first: int) -> int:
    """After those that are claimed one after the other, with gaps that peers may leave whose claims are over: one that
    claims the last index of all leaves no room behind it."""
    last = first - 1
    for index in sorted(claimed):
        if index > last + _GAP:
            break
        last = max(last, index)
    return last + 1


def exchange_names(dht: hivemind.DHT, run_id: str, peer_index: int, *, count: int, within_s: float) -> dict[str, int]:
    """Peer ids in this DHT -> peer indices, of so many peers that all ask at the same time."""
    deadline, key = time.monotonic() + within_s, f"{run_id}.names"
    expires = get_dht_time() + _HOLDS_S
    dht.store(key, subkey=dht.peer_id.to_base58(), value=peer_index, expiration_time=expires, return_future=True)
    while True:
        record = look_up(dht, key, within_s=within_s)
        values = record.value if record is not None and isinstance(record.value, dict) else {}
        if len(values) >= count or time.monotonic() > deadline:
            return {str(peer_id): entry.value for peer_id, entry in values.items()}
        time.sleep(0.1)
