"""Compares samples per second with DDP when training keeps every core busy.

The speed of a shared machine drifts by more than the two methods differ. The same four processes therefore train
ResNet-20 in short alternating phases: without communication, with DDP over gloo, and as a swarm with default settings.
Each turn of three phases gives one ratio. The first and last steps of a phase are not timed: peers are a few rounds
apart, so some wait there for those that have stopped. The second table shows where the CPU time of a step goes.

Target: 0.98 of DDP's samples per second.

    python benchmarks/throughput.py
    python benchmarks/throughput.py --turns 20 gossip.group_size=2
"""

from __future__ import annotations

import contextlib
import copy
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

import psutil
import torch
from support.peers import WAIT_S, call_all
from support.processes import cpu_seconds
from support.real_peers import RemotePeer, RemotePeerGroup, peer_processes
from support.report import conclude, make_parser, print_table
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import ray_gossip
from ray_gossip import models
from ray_gossip.config import Config, load

METHODS = ("no communication", "DDP", "ours")
IN_SHAPE, NUM_CLASSES, BATCH_SIZE = (3, 32, 32), 10, 32
WARM_UP_STEPS, LEADING_STEPS, TRAILING_STEPS = 20, 2, 4
MIN_RATIO = 0.98
PARTS = ("training process", "network process", "DHT", "libp2p")


class Worker:
    """One process that can train by each method, each on its own copy of the model."""

    def __init__(self, config: Config, rank: int, store: str, initial_peers: Sequence[str]) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(rank)
        self._config, self._rank, self._store, self._initial_peers = config, rank, store, initial_peers
        network = models.build(config.model, in_shape=IN_SHAPE, num_classes=NUM_CLASSES, seed=0)
        self._models: dict[str, nn.Module] = {method: copy.deepcopy(network) for method in METHODS}
        self._optimizers = {
            method: torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9) for method, model in self._models.items()
        }
        self._peer = ray_gossip.join(self._models["ours"], config=config, initial_peers=initial_peers)

    def multiaddrs(self) -> list[str]:
        return list(self._peer.multiaddrs)

    def start_ddp(self, world_size: int) -> None:
        store = torch.distributed.FileStore(self._store, world_size)  # type: ignore[attr-defined]
        torch.distributed.init_process_group(
            "gloo", store=store, rank=self._rank, world_size=world_size, timeout=timedelta(seconds=WAIT_S)
        )
        self._models["DDP"] = DistributedDataParallel(self._models["DDP"])

    def train(self, method: str, num_steps: int) -> tuple[float, int]:
        """Trains on random images. Returns the seconds of the timed steps, and the rounds that averaged in them."""
        model, optimizer, marks = self._models[method], self._optimizers[method], []
        for _ in range(LEADING_STEPS + num_steps + TRAILING_STEPS):
            marks.append((time.monotonic(), self._peer.rounds["averaged"]))
            inputs, labels = torch.randn(BATCH_SIZE, *IN_SHAPE), torch.randint(NUM_CLASSES, [BATCH_SIZE])
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), labels).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            if method == "ours":
                self._peer.step()
        (began_s, before), (ended_s, after) = marks[LEADING_STEPS], marks[LEADING_STEPS + num_steps]
        return ended_s - began_s, after - before


def cpu_s(processes: Sequence[tuple[str, psutil.Process]]) -> dict[str, float]:
    """Returns the CPU seconds so far, by part."""
    found = dict.fromkeys(PARTS, 0.0)
    for part, process in processes:
        found[part] += cpu_seconds([process])
    return found


def parts_of(pid: int) -> list[tuple[str, psutil.Process]]:
    """Returns the processes of one peer, each with the name of its part."""
    processes = {process.pid: process for process in peer_processes(pid)}

    def part(process: psutil.Process) -> str:
        if process.pid == pid:
            return "training process"
        if process.name() == "p2pd":
            return "libp2p"
        return "DHT" if process.ppid() in processes else "network process"

    return [(part(process), process) for process in processes.values()]


def start_workers(config: Config, num_peers: int, store: str, stack: contextlib.ExitStack) -> RemotePeerGroup:
    workers: list[RemotePeer] = []
    for rank in range(num_peers):
        initial_peers = workers[0].call(Worker.multiaddrs) if workers else []
        workers.append(RemotePeer(Worker, config, rank, store, initial_peers))
        stack.callback(workers[-1].close)
        workers[-1].receive(WAIT_S)
    call_all(workers, Worker.start_ddp, num_peers)
    return RemotePeerGroup(workers)


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("overrides", nargs="*", metavar="KEY=VALUE", help="settings of the swarm")
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--turns", type=int, default=10)
    parser.add_argument("--steps", type=int, default=12, help="timed steps of a phase")
    options = parser.parse_args()
    config = load(None, ["model.name=resnet20", *options.overrides])
    seconds: dict[str, list[float]] = {method: [] for method in METHODS}
    spent: dict[str, Counter[Any]] = {method: Counter() for method in METHODS}
    num_rounds = 0
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        workers = start_workers(config, options.peers, f"{folder}/store", stack)
        for method in METHODS:
            call_all(workers, Worker.train, method, WARM_UP_STEPS if method == "ours" else 0)
        processes = [each for worker in workers for each in parts_of(worker.process.pid or 0)]
        for turn in range(options.turns):
            for method in METHODS[:: 1 if turn % 2 else -1]:
                before = cpu_s(processes)
                own_s, rounds = zip(*call_all(workers, Worker.train, method, options.steps), strict=True)
                num_rounds += sum(rounds)
                seconds[method].append(statistics.harmonic_mean(own_s))
                spent[method].update(cpu_s(processes))
                spent[method].subtract(before)

    num_steps = options.peers * options.steps * options.turns
    all_steps = options.peers * (LEADING_STEPS + options.steps + TRAILING_STEPS) * options.turns
    rates = {method: num_steps * BATCH_SIZE / sum(seconds[method]) for method in METHODS}
    ratios = [ddp / ours for ddp, ours in zip(seconds["DDP"], seconds["ours"], strict=True)]
    ratio, error = statistics.fmean(ratios), statistics.stdev(ratios) / len(ratios) ** 0.5
    print_table(
        f"{options.peers} processes; ours averaged after {num_rounds / num_steps:.0%} of its local steps",
        ["", "samples/s", "relative speed"],
        [[method, rate, rate / rates[METHODS[0]]] for method, rate in rates.items()],
    )
    print_table(
        "CPU ms per local step",
        ["", *PARTS],
        [[method, *(1e3 * spent[method][part] / all_steps for part in PARTS)] for method in METHODS],
    )
    print(
        f"\nours reaches {ratio:.3f} ± {error:.3f} of DDP's samples per second (mean and standard error of the turns)"
    )
    failures = [f"ours reaches {ratio:.3f} of DDP's samples per second"] if ratio < MIN_RATIO else []
    return conclude({"samples_per_s": rates, "of_ddp": ratio, "standard_error": error}, failures)


if __name__ == "__main__":
    sys.exit(main())
