"""Clocks that differ."""

from __future__ import annotations

import re
import time
from collections.abc import Sequence

import hivemind.dht.protocol
import pytest

from ray_gossip.errors import SwarmError
from ray_gossip.gossip.identity import Listen
from ray_gossip.hive import stop_dht
from ray_gossip.testing import Peers, RemotePeer
from tests.swarm.swarms import start_node
from tests.swarm.test_records_of_the_dht import Node, nodes

pytestmark = pytest.mark.slow


class SkewedNode:
    """Tries to join the DHT with a clock that is `ahead_s` ahead."""

    def __init__(self, initial_peers: Sequence[str], ahead_s: float) -> None:
        hivemind.dht.protocol.get_dht_time = lambda: time.time() + ahead_s
        self._error = ""
        try:
            stop_dht(start_node(initial_peers, Listen()))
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
def test_a_wrong_clock_is_reported_in_one_line(ahead_s: float, line: str) -> None:
    with nodes(None) as (first,), Peers([RemotePeer(SkewedNode, first.call(Node.addresses), ahead_s)]) as (late,):
        late.receive()
        error = late.call(SkewedNode.error)
    assert re.fullmatch(f".*the clock of this machine {line}" if line else "", error), error
