"""Measures averaging over far links, on real TCP in network namespaces. It needs Linux, root, `ip` and `tc`.

rate         the share of a link of 50 Mbit/s with a round trip of 100 ms that a pair's all-reduces of 8 MB get. The
             routes have Linux's usual CUBIC. Target: 0.6 in each case
transfers    the same for the download of a model of 64 MB and for its final average, with loss and without BBR
reliability  four peers with default settings, 100,000 parameters and steps of 50 ms, on links that lose 1 to 2 % of
             the packets. Target: 0.95 of the rounds average

python benchmarks/latency.py     about 10 minutes on two cores
python benchmarks/latency.py --only transfers
"""

from __future__ import annotations

import contextlib
import statistics
import sys
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

from support.linked_peers import LinkedPeer
from support.links import Link, Links, why_not
from support.peers import Peer, Summary, call_all, start_peers, train_all
from support.real_peers import RemotePeerGroup
from support.report import conclude, make_parser, print_table

MBIT_PER_S, ROUND_TRIP_S, LOSS = 50.0, 0.1, 0.0005
SMALL_BUFFER_BYTES = round(1e6 * MBIT_PER_S / 8 * ROUND_TRIP_S / 3)  # as Linux's 4 MB are at 1 Gbit/s
FLOAT32_ROUNDS = {"steps": 1, "delay": 0, "compression": "none"}
MIN_SHARE, MIN_AVERAGED = 0.6, 0.95


class FarLink(NamedTuple):
    loss: float = 0.0
    pause_s: float = 0.05  # between two rounds
    send_buffer_bytes: int = 2**22
    allows_bbr: bool = True
    warm_up_s: float = 8.0  # CUBIC begins fast, and needs a minute to show what losses cost


FAR_LINKS = {
    "no loss, no BBR": FarLink(allows_bbr=False),
    "0.05 % loss": FarLink(loss=LOSS, warm_up_s=60.0),
    "0.05 % loss, no BBR": FarLink(loss=LOSS, allows_bbr=False, warm_up_s=60.0),
    "pauses of 3 s": FarLink(pause_s=3.0),
    "small buffer": FarLink(send_buffer_bytes=SMALL_BUFFER_BYTES),
    "small buffer, no BBR": FarLink(send_buffer_bytes=SMALL_BUFFER_BYTES, allows_bbr=False),
}
LOSSY_LINKS = {
    "20 ms, 1 % lost": Link(mbit_per_s=100.0, delay_ms=20.0, loss=0.01),
    "100 ms, 1 % lost": Link(mbit_per_s=100.0, delay_ms=100.0, loss=0.01),
    "250 ms, 2 % lost": Link(mbit_per_s=100.0, delay_ms=250.0, loss=0.02),
}

Figures = tuple[dict[str, Any], list[str]]  # and the missed targets


@contextlib.contextmanager
def start_far_pair(link: FarLink, *, size: int) -> Iterator[tuple[Links, RemotePeerGroup]]:
    with Links(2, Link(delay_ms=1000 * ROUND_TRIP_S / 2, loss=link.loss)) as links:
        links.limit(MBIT_PER_S, burst="25kb")
        links.set_tcp(allows_bbr=link.allows_bbr, send_buffer_bytes=link.send_buffer_bytes)
        with start_peers(partial(LinkedPeer, links.places, size, {"gossip": FLOAT32_ROUNDS}), 2) as peers:
            yield links, peers


def share_of_link(num_bytes: float, seconds: float) -> float:
    return 8e-6 * num_bytes / seconds / MBIT_PER_S


def measure_rate(seconds: float) -> Figures:
    figures: dict[str, dict[str, Any]] = {}
    for name, link in FAR_LINKS.items():
        with start_far_pair(link, size=2_000_000) as (links, peers):
            call_all(peers, Peer.join)
            round_s = link.pause_s + 8 * 8 / MBIT_PER_S / 0.75
            for phase_s in (link.warm_up_s, seconds):  # both peers must take the same number of steps
                phases = call_all(peers, Peer.train, link.pause_s, 10 * phase_s, round(phase_s / round_s))
            controls = Counter(links.list_congestion_controls(links.places[0], min_bytes=2**20))
            call_all(peers, Peer.close)

        reports = Summary(phases).reports
        num_bytes = sum(each.bytes_sent for each in reports if each.outcome == "averaged")
        figures[name] = {
            "share": share_of_link(num_bytes, sum(each.allreduce_s for each in reports)),
            "connections": ", ".join(f"{count} {control}" for control, count in controls.items()),
        }
        print(name, figures[name], flush=True)

    rows = [[name, *each.values()] for name, each in figures.items()]
    print_table("a pair's all-reduces", ["link", "share of the link", "connections that carry data"], rows)
    slow = [f"{name}: {each['share']:.2f} of the link" for name, each in figures.items() if each["share"] < MIN_SHARE]
    return figures, slow


def measure_transfers(_: float) -> Figures:
    size, figures = 16_000_000, {}
    with start_far_pair(FAR_LINKS["0.05 % loss, no BBR"], size=size) as (_links, peers):
        for name, transfer in (("download", Peer.join), ("final average", LinkedPeer.take_final_average)):
            call_all(peers, LinkedPeer.compute)  # so that their models differ
            began_at = time.monotonic()
            call_all(peers, transfer)
            figures[name] = share_of_link(4 * size, time.monotonic() - began_at)
        call_all(peers, Peer.close)

    print_table(
        "transfers, from the call to its return", ["transfer", "share of the link"], [*map(list, figures.items())]
    )
    return figures, [f"{name}: {share:.2f} of the link" for name, share in figures.items() if share < MIN_SHARE]


def measure_reliability(seconds: float) -> Figures:
    num_peers, step_s = 4, 0.05
    figures, failures = {}, []
    for name, link in LOSSY_LINKS.items():
        with (
            Links(num_peers, link) as links,
            start_peers(partial(LinkedPeer, links.places, 100_000, {}), num_peers) as peers,
        ):
            call_all(peers, Peer.join)
            summary = Summary(train_all(peers, step_s, seconds))
            call_all(peers, Peer.close)

        figures[name] = {
            "rounds": len(summary.reports),
            "averaged": summary.averaged,
            "steps_per_round": len(summary.step_s) / max(1, len(summary.reports)),
            "bits": statistics.mode([report.bits for report in summary.reports] or [None]),
            "speed": summary.steps_per_s * step_s,
        }
        if summary.averaged < MIN_AVERAGED:
            failures.append(f"{name}: {summary.averaged:.3f} of the rounds averaged: {summary.causes}")

    header = ["each peer's link", "rounds of all peers", "averaged", "steps for each round", "bits", "speed"]
    print_table(f"{num_peers} peers", header, [[name, *each.values()] for name, each in figures.items()])
    return figures, failures


def main() -> int:
    parts = {"rate": measure_rate, "transfers": measure_transfers, "reliability": measure_reliability}
    parser = make_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=parts, default=[*parts])
    parser.add_argument("--seconds", type=float, default=30.0, help="of measured training on each link")
    options = parser.parse_args()
    if not 5 <= options.seconds <= 200:
        parser.error("--seconds must be from 5 to 200")
    if reason := why_not(LOSSY_LINKS["250 ms, 2 % lost"]):
        parser.error(reason)

    figures, failures = {}, []
    for name in dict.fromkeys(options.only):
        figures[name], missed = parts[name](options.seconds)
        failures += missed
    return conclude(figures, failures)


if __name__ == "__main__":
    sys.exit(main())
