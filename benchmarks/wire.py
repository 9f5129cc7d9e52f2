"""Compares blocking rounds of real peers on CPUs with gloo's all-reduce of float32, in the same processes.

    all-reduce   of a round: from when the group is complete until the last mean has arrived
    whole        with quantizing and applying, which a peer with a GPU leaves to its device

The table gives the median seconds of the slowest peer, and a peer's mean processor time in all its processes. Rounds
and gloo's all-reduces take turns. So do the two versions with --baseline, because a machine's speed drifts.

Targets, for four bits: a whole round takes at most gloo's processor time with 1,000 parameters, and at most 1.5 times
that with more. A large all-reduce fills 0.8 of a limited link. A whole round takes at most 1.05 of the baseline's time.

    python benchmarks/wire.py                                    four peers, three sizes
    python benchmarks/wire.py --millions 25 --links 1000         a limited link needs root
    python benchmarks/wire.py --compression 2bit none
    python benchmarks/wire.py --baseline FOLDER                  also with the version of the package in this folder
"""

from __future__ import annotations

import contextlib
import itertools
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil
import torch
from support.links import Link, why_not
from support.machines import run_machines
from support.processes import cpu_seconds, network_processes
from support.report import conclude, make_parser, print_table
from torch import distributed, nn

import ray_gossip

MIN_LINK_SHARE = 0.8
TINY_SIZE, LARGE_SIZE = 1000, 10**7
MAX_TINY_CPU_RATIO, MAX_CPU_RATIO = 1.0, 1.5
MAX_BASELINE_RATIO = 1.05
WARM_UP_ROUNDS = 3


def join(size: int, compression: str) -> tuple[nn.Parameter, ray_gossip.LoopPeer]:
    distributed.init_process_group("gloo")
    model = nn.ParameterList([torch.zeros(size)])
    group_size = distributed.get_world_size()
    gossip = {"group_size": group_size, "steps": 1, "delay": 0, "compression": compression, "allreduce_s": 600}
    return model[0], ray_gossip.join_torchrun(model, peer_per="process", config={"gossip": gossip})[1]


def run_round(peer: ray_gossip.LoopPeer) -> Any:
    (report,) = peer.step()
    if report.outcome != "averaged":
        raise RuntimeError(f"{report.outcome}: {report.cause}")
    return report


@contextlib.contextmanager
def take_turn(own_pipe: str, next_pipe: str) -> Iterator[None]:
    """Waits for a byte from the other swarm, and sends one back afterwards. `run_machines` limits the wait."""
    if distributed.get_rank() == 0:
        with Path(own_pipe).open("rb", buffering=0) as pipe:
            pipe.read(1)
    distributed.barrier()
    yield
    if distributed.get_rank() == 0:
        Path(next_pipe).write_bytes(b".")


def measure_rounds(
    size: int, compression: str, num_rounds: int, pause_s: float, pipes: list[str]
) -> list[dict[str, float]]:
    """Runs in each peer. Returns the figures of each round, and of the all-reduce of gloo that follows it."""
    weights, peer = join(size, compression)
    processes, update = network_processes(), torch.randn(size)

    def timed(call: Callable[[], Any], processes: list[psutil.Process]) -> tuple[Any, float, float]:
        # A network process reads the parts of faster peers before its own round begins, so it counts all the time.
        network_s = cpu_seconds(processes)
        distributed.barrier()
        time.sleep(pause_s)
        own_s, started = time.process_time(), time.monotonic()
        result, seconds, own_s = call(), time.monotonic() - started, time.process_time() - own_s
        distributed.barrier()
        return result, seconds, own_s + cpu_seconds(processes) - network_s

    found = []
    for _ in range(WARM_UP_ROUNDS + num_rounds):
        with take_turn(*pipes):
            weights.data.add_(update)
            report, whole_s, cpu_s = timed(lambda: run_round(peer), processes)
            values = update.clone()
            _, gloo_s, gloo_cpu_s = timed(lambda: distributed.all_reduce(values), [])  # noqa: B023
        own = {
            "allreduce_s": report.allreduce_s,
            "whole_s": whole_s,
            "cpu_s": cpu_s,
            "sent_mb": report.bytes_sent / 1e6,
        }
        found.append(own | {"gloo_s": gloo_s, "gloo_cpu_s": gloo_cpu_s})
    peer.leave(agree=False)
    return found[WARM_UP_ROUNDS:]


def measure_in_turns(packages: list[Path | None], num_peers: int, **options: Any) -> list[list[Any]]:
    """Starts a swarm for each version at once. Returns the results of `measure_rounds` in each swarm."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        pipes = [f"{folder}/{index}" for index in range(len(packages))]
        for pipe in pipes:
            os.mkfifo(pipe)
            stack.callback(os.close, os.open(pipe, os.O_RDWR))  # so that it keeps a byte until its reader comes
        Path(pipes[0]).write_bytes(b".")

        def run_swarm(package: Path | None, *own_and_next: str) -> list[Any]:
            return run_machines(measure_rounds, num_peers, package=package, pipes=own_and_next, **options)

        with ThreadPoolExecutor() as threads:
            return [*threads.map(run_swarm, packages, pipes, [*pipes[1:], pipes[0]])]


def summarize(peers: list[list[dict[str, float]]], mbit_per_s: float) -> dict[str, float]:
    def over_peers(name: str) -> Callable[[Any], float]:
        return statistics.fmean if "cpu" in name or name == "sent_mb" else max

    found = {
        name: statistics.median(over_peers(name)([own[name] for own in round]) for round in zip(*peers, strict=True))
        for name in peers[0][0]
    }
    link_share = 8 * found["sent_mb"] / found["allreduce_s"] / mbit_per_s if mbit_per_s else 0.0
    return found | {"link_share": link_share, "cpu_ratio": found["cpu_s"] / found["gloo_cpu_s"]}


def find_missed_targets(
    size: int, mbit_per_s: float, ours: dict[str, float], baseline: dict[str, float] | None = None
) -> Iterator[str]:
    if ours["cpu_ratio"] > (MAX_TINY_CPU_RATIO if size <= TINY_SIZE else MAX_CPU_RATIO):
        yield f"a round of {size:,} parameters takes {ours['cpu_ratio']:.2f} times gloo's processor time"
    if mbit_per_s and size >= LARGE_SIZE and ours["link_share"] < MIN_LINK_SHARE:
        yield f"an all-reduce fills {ours['link_share']:.2f} of {mbit_per_s:g} Mbit/s"
    if baseline and (ratio := ours["whole_s"] / baseline["whole_s"]) > MAX_BASELINE_RATIO:
        yield f"a round of {size:,} parameters takes {ratio:.2f} times the baseline's time"


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--millions", type=float, nargs="+", default=[0.001, 0.11, 25.0], help="of parameters")
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--rounds", type=int, help="default: 400, or 20 of a large model")
    parser.add_argument("--pause_s", type=float, default=0.0, help="before each, which cools the caches as a step does")
    parser.add_argument("--compression", nargs="+", default=["4bit"])
    parser.add_argument("--links", type=float, nargs="*", default=[0], help="Mbit/s; 0 means no limit")
    parser.add_argument("--baseline", type=Path, metavar="FOLDER")
    options = parser.parse_args()
    if any(options.links) and (problem := why_not(Link(max(options.links)))):
        parser.error(problem)

    from ray_gossip.swarm.codec.kernel_cache import CACHE  # a baseline's peers import this file too

    CACHE.wait()
    versions = {"ours": None} | ({"baseline": options.baseline} if options.baseline else {})
    rows, failures = [], list[str]()
    for millions, mbit_per_s, compression in itertools.product(options.millions, options.links, options.compression):
        size = round(1e6 * millions)
        setting = {"mbit_per_s": mbit_per_s, "size": size, "compression": compression}
        num_rounds = options.rounds or (20 if size >= LARGE_SIZE else 400)
        swarms = measure_in_turns(
            [*versions.values()], options.peers, num_rounds=num_rounds, pause_s=options.pause_s, **setting
        )
        found = [summarize(peers, mbit_per_s) for peers in swarms]
        rows += [{"version": version, **setting, **each} for version, each in zip(versions, found, strict=True)]
        if compression == "4bit":
            failures += find_missed_targets(size, mbit_per_s, *found)

    columns = ["all-reduce s", "whole s", "CPU s", "MB sent", "gloo s", "its CPU s", "of the link", "CPU / gloo's"]
    print_table(
        f"a round in a group of {options.peers}",
        ["", "Mbit/s", "parameters", "", *columns],
        [[*row.values()] for row in rows],
    )
    return conclude({"rounds": rows}, failures)


if __name__ == "__main__":
    sys.exit(main())
