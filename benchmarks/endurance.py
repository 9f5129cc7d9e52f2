"""Checks that a swarm runs for many rounds without a failed round and without leaking memory, files or threads.

Six peers average 2 MB in groups of three, in a blocking round after each local step of 1 ms. The memory (PSS), the
open files and the threads of all their processes are sampled eight times. Caches fill during the first half of the run.
Growth in the second half counts as a leak.

`--kills` instead kills network processes, DHT processes and libp2p daemons, one every 6 s, while the peers train.
Targets: each peer averages again within 10 s, no local step waits for that, and the training processes do not grow.

    python benchmarks/endurance.py                800 rounds: a minute on two cores
    python benchmarks/endurance.py --rounds 9999  with 200 rounds or fewer, the caches are still filling
    python benchmarks/endurance.py --kills 200    about 20 minutes
"""

from __future__ import annotations

import math
import os
import signal
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import psutil
import torch
from support.peers import WAIT_S, Peer, Phase, ReusablePeer, Summary, call_all, start_peers, train_all
from support.processes import pss_megabytes
from support.real_peers import VectorState
from support.report import conclude, make_parser, print_table

from ray_gossip.config.schema import Config, parse
from ray_gossip.events.records import RoundReport
from ray_gossip.system.usage import count_cores

NUM_PEERS, SIZE, STEP_S = 6, 500_000, 0.001
NUM_SAMPLES = 8
MAX_GROWTH, MAX_GROWTH_MB = 0.05, 4.0  # the megabytes allow for the allocator's noise
MAX_MORE_FILES = 4
MAX_OTHER_THREADS = 10  # of a process, besides one for each core
HELPERS = ("network", "DHT", "p2pd")
PROCESSES = ("training", *HELPERS)
KILL_EVERY_S, KILL_STEP_S, KILL_INTERVAL_STEPS = 6.0, 0.05, 20
MAX_RECOVERY_S, MAX_STEP_S = 10.0, 1.0


class Usage(NamedTuple):
    """The resources that one process holds."""

    megabytes: float
    open_files: int
    threads: int


Sample = list[dict[str, Usage]]  # for each peer, by process


class VectorPeer(ReusablePeer):
    """A peer whose model is one vector."""

    def open(self, config: Config) -> None:
        state = VectorState(torch.randn(SIZE, generator=torch.Generator().manual_seed(self.peer_index)))
        self.connect(config, "endurance", state, SIZE)
        if config.gossip.equal_steps:
            self.engine.set_share("fixed", is_starting=True)
        self.join()

    def usage(self) -> dict[str, Usage]:
        pids = {"training": os.getpid(), **self.helper_pids()}
        processes = {name: psutil.Process(pid) for name, pid in pids.items()}
        return {
            name: Usage(pss_megabytes(each), each.num_fds(), each.num_threads()) for name, each in processes.items()
        }

    def helper_pids(self) -> dict[str, int]:
        """Returns the ids of the network process and its children. Waits if they are being replaced."""
        self.network.wait_for_restart(MAX_RECOVERY_S)
        network = psutil.Process(self.network.pid)
        children = sorted(network.children(recursive=True), key=lambda process: process.name() == "p2pd")
        return dict(zip(HELPERS, [process.pid for process in (network, *children)], strict=True))


def mean_megabytes(sample: Sample, name: str) -> float:
    return statistics.fmean(peer[name].megabytes for peer in sample)


def leaks(samples: Sequence[Sample], names: Sequence[str]) -> Iterator[str]:
    """Describes each process that grew between the middle and the end of the run."""
    for index, (early, late) in enumerate(zip(samples[(len(samples) - 1) // 2], samples[-1], strict=True)):
        for name in names:
            before, after, process = early[name], late[name], f"the {name} process of peer {index}"
            if after.megabytes - before.megabytes > max(MAX_GROWTH_MB, MAX_GROWTH * before.megabytes):
                yield f"{process} grew from {before.megabytes:.1f} to {after.megabytes:.1f} MB"
            if after.open_files - before.open_files > MAX_MORE_FILES:
                yield f"{process} grew from {before.open_files} to {after.open_files} open files"
            if name == "network" and after.threads > count_cores() + MAX_OTHER_THREADS:
                yield f"{process} has {after.threads} threads"


def run_rounds(num_rounds: int) -> int:
    """Runs consecutive rounds. Returns the exit code."""
    # Without equal steps, a peer that is two rounds late skips one, and its last round of a phase would find nobody.
    gossip = {"group_size": 3, "steps": 1, "delay": 0, "schedule": "random", "equal_steps": True}
    phases: list[Phase] = []
    samples: dict[int, Sample] = {}  # by the number of rounds so far
    with start_peers(VectorPeer, NUM_PEERS) as peers:
        call_all(peers, VectorPeer.open, parse({"swarm": {"num_peers": NUM_PEERS}, "gossip": gossip}))
        started, done = time.monotonic(), 0
        for until in sorted({math.ceil(num_rounds * (n + 1) / NUM_SAMPLES) for n in range(NUM_SAMPLES)}):
            phases += call_all(peers, Peer.train, STEP_S, math.inf, until - done, wait_s=WAIT_S + until - done)
            done = until
            samples[done] = call_all(peers, VectorPeer.usage)
        seconds = time.monotonic() - started
    megabytes = {name: [mean_megabytes(sample, name) for sample in samples.values()] for name in PROCESSES}
    open_files = [sum(each.open_files for peer in sample for each in peer.values()) for sample in samples.values()]
    threads = [sum(each.threads for peer in sample for each in peer.values()) for sample in samples.values()]
    print_table(
        f"{NUM_PEERS} peers, mean MB per process",
        ["rounds", *PROCESSES, "open files in total", "threads in total"],
        list(zip(samples, *megabytes.values(), open_files, threads, strict=True)),
    )
    summary = Summary(phases)
    print(f"\n{num_rounds} rounds in {seconds:.1f} s: {summary.outcomes} {summary.causes or ''}")
    failures = list(leaks([*samples.values()], PROCESSES))
    if summary.outcomes != {"averaged": num_rounds * NUM_PEERS}:
        failures.append(f"expected {num_rounds * NUM_PEERS} averaged rounds over all peers, got {summary.outcomes}")
    figures = {"rounds": num_rounds, "peers": NUM_PEERS, "outcomes": summary.outcomes, "round_s": seconds / num_rounds}
    return conclude({**figures, "megabytes": megabytes, "open_files": open_files, "threads": threads}, failures)


def recovery_s(reports: Sequence[RoundReport], killed_at: float) -> float:
    """Returns the seconds from a kill to the end of the first averaged round that started after it."""
    for report in reports:
        if report.outcome == "averaged" and report.wall_time - report.matchmaking_s - report.allreduce_s > killed_at:
            return report.wall_time - killed_at
    return math.inf


def run_kills(num_kills: int) -> int:
    """Kills one helper process after another. Returns the exit code."""
    config = parse({"swarm": {"num_peers": NUM_PEERS}, "gossip": {"steps": KILL_INTERVAL_STEPS}})
    kills: list[tuple[float, int, str]] = []  # wall time, peer index, process
    phases: list[Phase] = []
    samples: dict[int, Sample] = {}  # by the number of kills so far
    seen_pids: set[int] = set()
    with start_peers(VectorPeer, NUM_PEERS) as peers:
        call_all(peers, VectorPeer.open, config)
        train_all(peers, KILL_STEP_S, KILL_EVERY_S)
        for number in range(num_kills):
            victim, name = number % NUM_PEERS, HELPERS[number // NUM_PEERS % len(HELPERS)]
            pids = peers[victim].call(VectorPeer.helper_pids)
            seen_pids |= set(pids.values())
            for peer in peers:
                peer.send(Peer.train, KILL_STEP_S, KILL_EVERY_S)
            time.sleep(1.0)
            kills.append((time.time(), victim, name))
            os.kill(pids[name], signal.SIGKILL)
            phases += [peer.receive(WAIT_S) for peer in peers]
            if (number + 1) * NUM_SAMPLES % num_kills < NUM_SAMPLES:
                samples[number + 1] = call_all(peers, VectorPeer.usage)
        phases += train_all(peers, KILL_STEP_S, MAX_RECOVERY_S)
        call_all(peers, Peer.close)
    summary = Summary(phases)
    recoveries: dict[str, list[float]] = {}
    for killed_at, victim, name in kills:
        reports = [report for report in summary.reports if report.peer_index == victim]
        recoveries.setdefault(name, []).append(recovery_s(reports, killed_at))
    print_table(
        "seconds from SIGKILL until the peer averages again",
        ["process", "kills", "median", "max"],
        [[name, len(seconds), statistics.median(seconds), max(seconds)] for name, seconds in recoveries.items()],
    )
    training = [
        [done, mean_megabytes(sample, "training"), statistics.fmean(peer["training"].open_files for peer in sample)]
        for done, sample in samples.items()
    ]
    print_table("training processes, mean", ["kills", "MB", "open files"], training)
    longest_s = max(summary.step_s)
    print(f"\nlongest local step {longest_s:.2f} s; {len(summary.notices)} notices, the last: {summary.notices[-1:]}")

    failures = list(leaks([*samples.values()], ["training"]))
    for name, seconds in recoveries.items():
        if max(seconds) > MAX_RECOVERY_S:
            failures.append(f"a peer took {max(seconds):.1f} s to recover from the loss of its {name} process")
    if longest_s > MAX_STEP_S:
        failures.append(f"a local step took {longest_s:.2f} s")
    if len(summary.notices) != num_kills:
        failures.append(f"{len(summary.notices)} notices for {num_kills} kills")
    if leaked := [pid for pid in seen_pids if psutil.pid_exists(pid)]:
        failures.append(f"{len(leaked)} processes are still running")
    figures = {"kills": num_kills, "peers": NUM_PEERS, "recovery_s": recoveries, "longest_step_s": longest_s}
    return conclude({**figures, "training": training}, failures)


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=800)
    parser.add_argument("--kills", type=int, help="kill so many processes instead")
    options = parser.parse_args()
    # The peers inherit this. Without it, buffers that the allocator keeps make their memory vary by 8 MB.
    os.environ["MALLOC_TRIM_THRESHOLD_"] = "0"
    return run_rounds(options.rounds) if options.kills is None else run_kills(options.kills)


if __name__ == "__main__":
    sys.exit(main())
