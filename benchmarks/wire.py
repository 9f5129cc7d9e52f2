"""Compares blocking rounds of real peers on CPUs with gloo's all-reduce of float32, in the same processes.

    all-reduce   of a round: from when the group is complete until the last mean has arrived
    whole        with quantizing and applying, which a peer with a GPU leaves to its device

The table gives the median seconds of the slowest peer, and a peer's mean CPU seconds in all its processes. A second
table gives the cost of a tiny round.

Targets: an all-reduce of 4 bits takes less time than gloo's, and fills 0.8 of a limited link. A tiny round costs a peer
3 ms of CPU time.

    python benchmarks/wire.py                        25 million parameters, four peers; the limited link needs root
    python benchmarks/wire.py --links 0 --compression 2bit none
    python benchmarks/wire.py --baseline FOLDER      also with the version of the package that is in this folder
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
import torch
from support.machines import run_machines
from support.processes import cpu_seconds, network_processes
from support.report import conclude, make_parser, print_table
from torch import distributed, nn

import ray_gossip

MIN_LINK_SHARE, MAX_TINY_CPU_S = 0.8, 0.003
TINY_SIZE, TINY_ROUNDS = 25_000, 500
WARM_UP_ROUNDS = 3


def join(size: int, compression: str) -> tuple[nn.Parameter, ray_gossip.LoopPeer]:
    distributed.init_process_group("gloo")
    model = nn.ParameterList([torch.zeros(size)])
    group_size = distributed.get_world_size()
    gossip = {"group_size": group_size, "steps": 1, "overlap": False, "compression": compression, "allreduce_s": 600}
    return model[0], ray_gossip.join_torchrun(model, peer_per="process", config={"gossip": gossip})[1]


def run_round(peer: ray_gossip.LoopPeer) -> Any:
    (report,) = peer.step()
    if report.outcome != "averaged":
        raise RuntimeError(f"{report.outcome}: {report.cause}")
    return report


def measure_rounds(size: int, compression: str, num_rounds: int) -> list[dict[str, float]]:
    """Runs in each peer. Returns the figures of each round, and of the all-reduce of gloo that follows it."""
    weights, peer = join(size, compression)
    processes, update = [psutil.Process(), *network_processes()], torch.randn(size)

    def timed(call: Callable[[], Any]) -> tuple[Any, float, float]:
        distributed.barrier()
        cpu_s, started = cpu_seconds(processes), time.monotonic()
        return call(), time.monotonic() - started, cpu_seconds(processes) - cpu_s

    found = []
    for _ in range(WARM_UP_ROUNDS + num_rounds):
        weights.data.add_(update)
        report, whole_s, cpu_s = timed(lambda: run_round(peer))
        values = update.clone()
        _, gloo_s, gloo_cpu_s = timed(lambda: distributed.all_reduce(values))  # noqa: B023
        own = {
            "allreduce_s": report.allreduce_s,
            "whole_s": whole_s,
            "cpu_s": cpu_s,
            "sent_mb": report.bytes_sent / 1e6,
        }
        found.append(own | {"gloo_s": gloo_s, "gloo_cpu_s": gloo_cpu_s})
    peer.leave(agree=False)
    return found[WARM_UP_ROUNDS:]


def measure_tiny_rounds() -> dict[str, float]:
    """Runs in each peer. Returns the mean cost of a round."""
    weights, peer = join(TINY_SIZE, "auto")
    update, processes = torch.randn(TINY_SIZE), network_processes()
    for num_rounds in (50, TINY_ROUNDS):
        own_s, network_s, started = time.process_time(), cpu_seconds(processes), time.monotonic()
        for _ in range(num_rounds):
            weights.data.add_(update)
            run_round(peer)
    own_s, network_s = time.process_time() - own_s, cpu_seconds(processes) - network_s
    found = {"s": time.monotonic() - started, "cpu_s": own_s + network_s, "network_cpu_s": network_s}
    peer.leave(agree=False)
    return {name: seconds / TINY_ROUNDS for name, seconds in found.items()}


def summarize(peers: list[list[dict[str, float]]], mbit_per_s: float) -> dict[str, float]:
    def over_peers(name: str) -> Callable[[Any], float]:
        return statistics.fmean if "cpu" in name or name == "sent_mb" else max

    found = {
        name: statistics.median(over_peers(name)([own[name] for own in round]) for round in zip(*peers, strict=True))
        for name in peers[0][0]
    }
    return found | {"link_share": 8 * found["sent_mb"] / found["allreduce_s"] / mbit_per_s if mbit_per_s else 0.0}


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--millions", type=float, default=25.0, help="of parameters")
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--compression", nargs="+", default=["4bit"])
    parser.add_argument("--links", type=float, nargs="*", default=[0, 1000], help="Mbit/s; 0 means no limit")
    parser.add_argument("--baseline", type=Path, metavar="FOLDER")
    options = parser.parse_args()
    versions = {"ours": None} | ({"baseline": options.baseline} if options.baseline else {})
    rows, tiny, failures = [], {}, []
    for version, package in versions.items():
        for mbit_per_s in options.links:
            for compression in options.compression:
                sizes = {"size": int(1e6 * options.millions), "compression": compression, "num_rounds": options.rounds}
                peers = run_machines(measure_rounds, options.peers, mbit_per_s=mbit_per_s, package=package, **sizes)
                found = summarize(peers, mbit_per_s)
                rows.append({"version": version, "mbit_per_s": mbit_per_s, "compression": compression, **found})
                if version == "ours" and compression == "4bit":
                    if found["allreduce_s"] >= found["gloo_s"]:
                        failures.append(f"at {mbit_per_s:g} Mbit/s, an all-reduce takes longer than gloo's")
                    if mbit_per_s and found["link_share"] < MIN_LINK_SHARE:
                        failures.append(f"an all-reduce fills {found['link_share']:.2f} of {mbit_per_s:g} Mbit/s")
        peers = run_machines(measure_tiny_rounds, 2, package=package)
        tiny[version] = {name: statistics.fmean(own[name] for own in peers) for name in peers[0]}
    print_table(
        f"a round of {options.millions:g} million parameters in a group of {options.peers}",
        ["", "Mbit/s", "", "all-reduce s", "whole s", "CPU s", "MB sent", "gloo s", "its CPU s", "of the link"],
        [[*row.values()] for row in rows],
    )
    print_table(
        f"a whole round of {TINY_SIZE:,} parameters in a pair",
        ["", "ms", "CPU ms per peer", "in its network process"],
        [[version, *(1e3 * each for each in found.values())] for version, found in tiny.items()],
    )
    if tiny["ours"]["cpu_s"] > MAX_TINY_CPU_S:
        failures.append(f"a tiny round costs a peer {1e3 * tiny['ours']['cpu_s']:.1f} ms")
    return conclude({"rounds": rows, "tiny": tiny}, failures)


if __name__ == "__main__":
    sys.exit(main())
