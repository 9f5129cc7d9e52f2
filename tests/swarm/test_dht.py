"""Real DHT nodes: invalid and oversized records, commands to the DHT process, and clocks that differ."""

from __future__ import annotations

import math
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import hivemind
import hivemind.dht.protocol
import pytest
from hivemind.dht import DHTNode
from hivemind.dht.routing import DHTID
from hivemind.utils import get_dht_time

from benchmarks.support.real_peers import RemotePeer, RemotePeerGroup
from ray_gossip.errors import SwarmError
from ray_gossip.swarm.access.identity import ListenOptions
from ray_gossip.swarm.network.dht import stop_dht
from tests.swarm.swarms import start_node

pytestmark = pytest.mark.slow

KEY, BAD = "run.seeds", b"a bad one"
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

    def __init__(self, initial_peers: Sequence[str]) -> None:
        self.dht = start_node(initial_peers, ListenOptions())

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


@contextmanager
def nodes(num_nodes: int) -> Iterator[list[RemotePeer]]:
    """Starts the nodes. The first one has stored its record."""
    started: list[RemotePeer] = []
    try:
        for _ in range(num_nodes):
            started.append(RemotePeer(Node, started[0].call(Node.addresses) if started else ()))
            started[-1].receive()
        assert started[0].call(Node.store)
        yield started
        for node in reversed(started):
            node.call(Node.stop)
    finally:
        for node in started:
            node.close()


def test_dht_rejects_malformed_and_long_lived_records_and_keeps_valid_ones() -> None:
    with nodes(2) as (first, second):
        for name, (value, holds_s) in BAD_ONES.items():
            assert second.call(Node.spoil, value, BAD, holds_s) is False, name
        assert second.call(Node.spoil, READABLE) is True, "a valid record is stored in the same way"
        assert first.call(Node.read) == second.call(Node.read) == {first.call(Node.name): {"round": 3}, BAD: 1}


def test_dht_answers_command_larger_than_pipe_buffer() -> None:
    """Unpatched, hivemind reads the first 64 KB, takes the rest for another command, and never answers."""
    with nodes(2) as (first, second):
        assert first.call(Node.store_long, 60_000)
        for _ in range(3):
            first.call(Node.store_long, 200_000)  # more than `FormatValidator` accepts
            assert first.call(Node.store)
        assert second.call(Node.read) == {first.call(Node.name): {"round": 3}}


# Clocks that differ. hivemind's DHT allows 3 s.


class SkewedNode:
    """Tries to join the DHT with a clock that is `ahead_s` ahead."""

    def __init__(self, initial_peers: Sequence[str], ahead_s: float) -> None:
        hivemind.dht.protocol.get_dht_time = lambda: time.time() + ahead_s
        self._error = ""
        try:
            stop_dht(start_node(initial_peers, ListenOptions()))
        except SwarmError as error:
            self._error = str(error)

    def error(self) -> str:
        return self._error


@pytest.mark.parametrize(
    ("ahead_s", "line"),
    [
        (10.0, r"is (9\.9|10\.\d) s ahead of that of the swarm, and may differ by 3 s: set both by NTP"),
        (-60.0, r"is (59\.9|60\.\d) s behind that of the swarm, and may differ by 3 s: set both by NTP"),
        (2.0, ""),
    ],
)
def test_excessive_clock_skew_is_reported_in_one_line(ahead_s: float, line: str) -> None:
    with (
        nodes(1) as (first,),
        RemotePeerGroup([RemotePeer(SkewedNode, first.call(Node.addresses), ahead_s)]) as (late,),
    ):
        late.receive()
        error = late.call(SkewedNode.error)
    assert re.fullmatch(f".*the clock of this machine {line}" if line else "", error), error


def test_port_of_another_peer_is_reported_in_one_line() -> None:
    with nodes(1) as (first,):
        addresses = first.call(Node.addresses)
        taken = addresses[0].partition("/p2p/")[0]
        with pytest.raises(SwarmError, match=f"^the DHT did not start on {taken}: that port is in use; give each peer"):
            start_node(addresses, ListenOptions((taken,)))
