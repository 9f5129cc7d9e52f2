"""Claims to peer indices by concurrent peers."""

import threading
import time
from concurrent.futures import Future
from functools import partial
from types import SimpleNamespace
from unittest import mock

import pytest
from hivemind.utils import ValueWithExpiration
from hypothesis import given, settings
from hypothesis import strategies as st

from ray_gossip.errors import SwarmError
from ray_gossip.swarm.network import peer_indices
from ray_gossip.swarm.network.peer_indices import claim_index, next_unclaimed_index, reserved_index
from ray_gossip.swarm.protocol.members import MAX_PEER_INDEX


def name(peer):
    return b"%03d" % peer


@pytest.fixture(autouse=True, scope="module")
def _claims_spread_at_once():
    with mock.patch.object(peer_indices, "time", SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: None)):
        yield


def answered(result):
    future = Future()
    future.set_result(result)
    return future


def choose_index(own, claims, claim, *, first, pause=lambda: None, within_s=60.0):
    """Claims an index in a fake DHT, which reads with `claims`, and stores with `claim` and then `pause`."""

    def get(key, **_):
        entries = {peer: ValueWithExpiration(index, 0.0) for peer, index in claims().items()}
        return answered(ValueWithExpiration(entries, 0.0))

    def store(key, *, value, **_):
        claim(value)
        return answered(pause())

    dht = SimpleNamespace(peer_id=SimpleNamespace(to_bytes=lambda: own), get=get, store=store)
    return claim_index(dht, SimpleNamespace(run_id="a-run", num_peers=first), within_s=within_s)


def claim_all(peers, start_with, *, first):
    """Runs one claiming thread per peer, and returns the index of each."""
    shared, ended, turn = {name(peer): index for peer, index in start_with.items()}, {}, threading.Condition()
    waiting = set()

    def run(peer):
        def pause():  # returns when all remaining peers have made their claim
            with turn:
                waiting.add(peer)
                turn.notify_all()
                assert turn.wait_for(lambda: peer not in waiting, timeout=10.0)

        ended[peer] = choose_index(
            name(peer), lambda: dict(shared), lambda i: shared.__setitem__(name(peer), i), first=first, pause=pause
        )
        with turn:
            turn.notify_all()

    threads = [threading.Thread(target=run, args=(peer,)) for peer in peers]
    for thread in threads:
        thread.start()
    while any(thread.is_alive() for thread in threads):
        with turn:
            turn.wait_for(lambda: len(waiting) + len(ended) == len(peers), timeout=10.0)
            waiting.clear()
            turn.notify_all()
    return ended


@settings(deadline=None, max_examples=30)
@given(st.lists(st.integers(0, 100), min_size=1, max_size=8, unique=True), st.integers(0, 5))
def test_concurrent_peers_claim_distinct_indices(peers, first):
    ended = claim_all(peers, {200: first + 3}, first=first)
    assert ended.keys() == set(peers)
    assert len({*ended.values(), first + 3}) == len(peers) + 1
    assert min(ended.values()) >= first


@given(st.lists(st.integers(0, 999), min_size=2, max_size=20, unique=True), st.integers(0, 5))
def test_peer_that_loses_every_claim_takes_its_reserved_index(peers, first):
    copier, *honest = map(name, sorted(peers))  # it has the lowest id, so it wins every tie
    claimed = {}

    def claim_and_copy(peer, index):
        claimed.update({peer: index, copier: index})

    ended = [choose_index(peer, lambda: dict(claimed), partial(claim_and_copy, peer), first=first) for peer in honest]
    assert len(set(ended)) == len(honest)
    assert ended == [reserved_index(peer) for peer in honest]
    assert max(ended) <= MAX_PEER_INDEX


def test_index_claim_times_out_if_no_index_is_free(monkeypatch):
    """Another peer has the same reserved index and a lower id."""
    monkeypatch.setattr(peer_indices, "reserved_index", lambda _: MAX_PEER_INDEX)
    claimed = {}
    with pytest.raises(SwarmError, match=r"no peer index was free within 0\.2 s"):
        choose_index(
            b"2",
            lambda: dict(claimed),
            lambda index: claimed.update({b"2": index, b"1": index}),
            first=4,
            within_s=0.2,
        )


def test_claim_of_reserved_index_does_not_exhaust_indices():
    ended = claim_all([1, 2, 3], {8: 4, 9: MAX_PEER_INDEX - 1}, first=4)
    assert sorted(ended.values()) == [5, 6, 7]
    assert next_unclaimed_index([4, 5, 900, reserved_index(b"1")], first=4) == 901


def test_returning_peer_keeps_index_and_new_peer_gets_next_index():
    assert claim_all([7], {7: 4, 8: 5}, first=4) == {7: 4}
    assert claim_all([9], {7: 4, 8: 5}, first=4) == {9: 6}
