"""Measures averaging with default settings over links that delay and lose packets.

Four peers average 100,000 parameters, and a local step sleeps for 50 ms, as if it waited for a GPU. The links are
emulated in network namespaces, which needs Linux, root, `ip` and `tc`. Target: 0.95 of the rounds average.

    python benchmarks/latency.py     about 3 minutes on two cores
"""

from __future__ import annotations

import statistics
import sys
from collections.abc import Sequence
from functools import partial

import torch
from support.links import Link, Links, Place, why_not
from support.peers import Peer, Summary, call_all, start_peers, train_all
from support.real_peers import VectorState
from support.report import conclude, make_parser, print_table

from ray_gossip.config import parse
from ray_gossip.swarm.access.identity import ListenOptions

NUM_PEERS, SIZE, STEP_S = 4, 100_000, 0.05
LINKS = {
    "20 ms, 1 % lost": Link(mbit_per_s=100.0, delay_ms=20.0, loss=0.01),
    "100 ms, 1 % lost": Link(mbit_per_s=100.0, delay_ms=100.0, loss=0.01),
    "250 ms, 2 % lost": Link(mbit_per_s=100.0, delay_ms=250.0, loss=0.02),
}
MIN_AVERAGED = 0.95


class LinkedPeer(Peer):
    """A peer in a network namespace."""

    def __init__(self, places: Sequence[Place], peer_index: int, initial_peers: Sequence[str]) -> None:
        place = places[peer_index]
        place.enter()
        super().__init__(peer_index, initial_peers)
        self._state = VectorState(torch.zeros(SIZE))
        listen = ListenOptions(host_maddrs=(f"/ip4/{place.ip_address}/tcp/0",))
        config = parse({"swarm": {"num_peers": NUM_PEERS}})
        self.connect(config, "latency", self._state, SIZE, listen=listen, node=place.namespace)

    def compute(self) -> None:
        self._state.values += 1e-3 * torch.randn(SIZE)


def measure(link: Link, seconds: float) -> Summary:
    with Links(NUM_PEERS, link) as links, start_peers(partial(LinkedPeer, links.places), NUM_PEERS) as peers:
        call_all(peers, Peer.join)
        phases = train_all(peers, STEP_S, seconds)
        call_all(peers, Peer.close)
    return Summary(phases)


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=30.0, help="training time on each link")
    options = parser.parse_args()
    if reason := why_not(LINKS["250 ms, 2 % lost"]):
        parser.error(reason)
    figures, failures = {}, []
    for name, link in LINKS.items():
        summary = measure(link, options.seconds)
        figures[name] = {
            "rounds": len(summary.reports),
            "averaged": summary.averaged,
            "steps_per_round": len(summary.step_s) / max(1, len(summary.reports)),
            "bits": statistics.mode([report.bits for report in summary.reports] or [None]),
            "speed": summary.steps_per_s * STEP_S,
        }
        if summary.averaged < MIN_AVERAGED:
            failures.append(f"{name}: {summary.averaged:.3f} of the rounds averaged: {summary.causes}")
    header = ["each peer's link", "rounds of all peers", "averaged", "steps for each round", "bits", "speed"]
    print_table(f"{NUM_PEERS} peers", header, [[name, *each.values()] for name, each in figures.items()])
    return conclude(figures, failures)


if __name__ == "__main__":
    sys.exit(main())
