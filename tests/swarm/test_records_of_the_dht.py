"""Real DHT nodes: invalid, oversized and forged records, commands to the DHT process, and clocks that differ."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import hivemind
import psutil
import pytest
from hivemind.dht.node import DHTNode
from hivemind.dht.routing import DHTID
from hivemind.utils import MSGPackSerializer, get_dht_time

from ray_gossip.gossip.identity import Listen
from ray_gossip.hive import stop_dht
from ray_gossip.testing import RemotePeer
from tests.swarm.swarms import start_node

pytestmark = pytest.mark.slow

KEY, BAD = "run.members", b"a bad one"
LONG = "run.long"
READABLE, LONG_S = b"\x01", 3600.0
BAD_ONES = {
    "rubbish": (b"\xc1", 60.0),
    "an object of hivemind's": (b"\xd4\x40\x00", 60.0),
    "half": (b"\x92\x01", 60.0),
    "for ever": (READABLE, 1e9),
    "beyond time": (READABLE, math.inf),
}


class Node:
    """A bare DHT node."""

    def __init__(self, initial_peers: Sequence[str], identity_path: Path | None = None) -> None:
        self.dht = start_node(initial_peers, Listen(identity_path=identity_path))

    def name(self) -> bytes:
        return bytes(self.dht.peer_id.to_bytes())

    def addresses(self) -> list[str]:
        return [str(address) for address in self.dht.get_visible_maddrs()]

    def store(self, round: int = 3) -> bool:
        expires = get_dht_time() + 60
        return bool(self.dht.store(KEY, subkey=self.name(), value={"round": round}, expiration_time=expires))

    def store_long(self, num_bytes: int) -> bool:
        expires = get_dht_time() + 60
        return bool(self.dht.store(LONG, subkey=self.name(), value=bytes(num_bytes), expiration_time=expires))

    def read(self) -> dict[Any, Any]:
        found = self.dht.get(KEY, latest=True)
        assert found is not None
        return {subkey: entry.value for subkey, entry in found.value.items()}

    def spoil(self, value: bytes, subkey: bytes | None = BAD, holds_s: float = LONG_S) -> bool:
        """Asks all nodes to store these raw bytes, bypassing this node's validators."""
        return bool(self.dht.run_coroutine(partial(_spoil, value=value, subkey=subkey, holds_s=holds_s)))

    def flood(self, num_records: int) -> int:
        """Asks all nodes to store `num_records` records of 50 KB, each under its own subkey."""
        return int(self.dht.run_coroutine(partial(_flood, num_records=num_records)))

    def megabytes(self) -> float:
        return float(psutil.Process(self.dht.pid).memory_info().rss / 2**20)

    def stop(self) -> None:
        stop_dht(self.dht)


async def _spoil(dht: hivemind.DHT, node: DHTNode, *, value: bytes, subkey: bytes | None, holds_s: float) -> bool:
    protocol, key = node.protocol, DHTID.generate(source=KEY)
    answers = [
        await protocol.call_store(peer, [key], [value], get_dht_time() + holds_s, subkeys=[subkey])
        for peer in protocol.routing_table.peer_id_to_uid
    ]
    assert answers
    return any(answer is None or any(answer) for answer in answers)


async def _flood(dht: hivemind.DHT, node: DHTNode, *, num_records: int) -> int:
    """Returns the number of records that were stored."""
    protocol, key, value = node.protocol, DHTID.generate(source=KEY), MSGPackSerializer.dumps(bytes(50_000))
    stored = 0
    for begin in range(0, num_records, 50):
        subkeys = [b"%d" % number for number in range(begin, begin + 50)]
        expires = [get_dht_time() + 60.0] * 50
        for peer in protocol.routing_table.peer_id_to_uid:
            answer = await protocol.call_store(peer, [key] * 50, [value] * 50, expires, subkeys=subkeys)
            stored += sum(answer or ())
    return stored


@contextmanager
def nodes(*identities: Path | None) -> Iterator[list[RemotePeer]]:
    """Starts one node per identity. The first one has stored its record."""
    started: list[RemotePeer] = []
    try:
        for identity in identities:
            started.append(RemotePeer(Node, started[0].call(Node.addresses) if started else (), identity))
            started[-1].receive()
        assert started[0].call(Node.store)
        yield started
        for node in reversed(started):
            node.call(Node.stop)
    finally:
        for node in started:
            node.close()


def test_unreadable_and_endless_records_are_not_stored_and_do_not_hide_others() -> None:
    with nodes(None, None) as (first, second):
        for name, (value, holds_s) in BAD_ONES.items():
            assert second.call(Node.spoil, value, BAD, holds_s) is False, name
        assert second.call(Node.spoil, READABLE) is True, "a valid record is stored in the same way"
        assert first.call(Node.read) == second.call(Node.read) == {first.call(Node.name): {"round": 3}, BAD: 1}


def test_a_command_larger_than_the_pipe_buffer_is_answered() -> None:
    """Unpatched, hivemind reads the first 64 KB, takes the rest for another command, and never answers."""
    with nodes(None, None) as (first, second):
        assert first.call(Node.store_long, 60_000)
        for _ in range(3):
            first.call(Node.store_long, 200_000)  # more than `ReadableRecords` accepts
            assert first.call(Node.store)
        assert second.call(Node.read) == {first.call(Node.name): {"round": 3}}


def test_a_flood_of_records_takes_bounded_memory_and_members_can_still_renew() -> None:
    with nodes(None, None) as (first, second):
        before = first.call(Node.megabytes)
        stored = second.call(Node.flood, 3000)
        assert 1000 < stored < 2000
        assert first.call(Node.megabytes) - before < 120, "of 150 MB that were sent, twice 64 may be kept"
        assert first.call(Node.store)


def test_nobody_stores_in_the_name_of_another_or_for_all(tmp_path: Path) -> None:
    with nodes(tmp_path / "one", tmp_path / "other") as (first, second):
        for name in (first.call(Node.name), None, second.call(Node.name)):  # the last one is unsigned
            assert second.call(Node.spoil, READABLE, name) is False
        assert second.call(Node.store)
        both = {each.call(Node.name): {"round": 3} for each in (first, second)}
        assert first.call(Node.read) == second.call(Node.read) == both
