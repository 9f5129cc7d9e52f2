"""Compares the all-reduce of a round with gloo and with raw TCP, on the loopback interface.

    ours        a blocking round of real peers, from when the group is complete until the last part has arrived
    gloo        torch.distributed.all_reduce
    TCP         each process only sends the bytes that an all-reduce needs: 2 (M - 1) / M of the model in a group of M
    memory      one copy of the model

The table gives the seconds of the slowest process and the CPU seconds of all processes. For small models, a second
table gives the cost of a whole round, including matchmaking.

Targets: at most 3 times gloo's time; a round of 0.1 MB takes at most 10 ms, and 5 ms of CPU time per peer.

    python benchmarks/wire.py                        45 MB in a group of 4, 100 and 400 MB in a pair; 0.1 and 1 MB
    python benchmarks/wire.py --sizes 45:4 --rounds 3
    python benchmarks/wire.py --compression fp16     only ours is compressed

Two other measurements replace all that:

    python benchmarks/wire.py --two-bits     25 million parameters in a group of 4. Target: a two-bit round takes the
                                             network process at most a quarter of an uncompressed round's CPU time
    python benchmarks/wire.py --auto         what the default settings choose for a pair with 11 million parameters,
                                             whose steps sleep for 20 ms
"""

from __future__ import annotations

import socket
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from support.peers import call_all
from support.processes import cpu_seconds
from support.real_peers import GossipPeer, RemotePeer, peer_processes, start_swarm
from support.report import conclude, make_parser, print_table

from ray_gossip.config import Config, parse
from ray_gossip.events.records import RoundReport

WAIT_S, CHUNK = 600.0, 2**20
MAX_TIMES_GLOO = 3.0
SHORT_MB, SHORT_ROUNDS = (0.1, 1.0), 300
MAX_SHORT_S, MAX_SHORT_CPU_S = 0.010, 0.005  # targets for a round of 0.1 MB in a pair
SHARE = {"none": 1.0, "fp16": 16.25 / 32, "int8": 8.25 / 32}  # share of the uncompressed bytes
MAX_TWO_BIT_CPU_SHARE = 0.25
WARM_UP_ROUNDS = 3  # the first quantized ones send 16 bits
AUTO_STEP_S = 0.02


class GlooPeer:
    """One rank of a gloo process group."""

    def __init__(self, rank: int, world: int, store: str, size: int) -> None:
        torch.set_num_threads(1)
        torch.distributed.init_process_group(
            "gloo",
            store=torch.distributed.FileStore(store, world),  # type: ignore[attr-defined]
            rank=rank,
            world_size=world,
            timeout=timedelta(seconds=WAIT_S),
        )
        self._values = torch.randn(size)

    def reduce(self) -> float:
        """Averages the vector. Returns the seconds that it took."""
        started = time.monotonic()
        torch.distributed.all_reduce(self._values)
        self._values /= torch.distributed.get_world_size()
        return time.monotonic() - started


class TcpPeer:
    """A member of a TCP ring, which sends to its successor and receives from its predecessor."""

    def __init__(self, path: str, rank: int, world: int, num_bytes: int) -> None:
        self._folder, self._rank, self._world = Path(path), rank, world
        self._bytes = bytearray(num_bytes)
        listening = socket.create_server(("127.0.0.1", 0))
        (self._folder / f"port-{rank}.fresh").write_text(str(listening.getsockname()[1]))
        (self._folder / f"port-{rank}.fresh").rename(self._folder / f"port-{rank}")
        self._listening = listening

    def connect(self) -> None:
        port = int((self._folder / f"port-{(self._rank + 1) % self._world}").read_text())
        self._to = socket.create_connection(("127.0.0.1", port))
        self._from, _ = self._listening.accept()

    def reduce(self) -> float:
        started, left = time.monotonic(), len(self._bytes)
        sending = threading.Thread(target=self._to.sendall, args=[self._bytes])
        sending.start()
        buffer = memoryview(bytearray(CHUNK))
        while left:
            left -= self._from.recv_into(buffer[: min(CHUNK, left)])
        sending.join()
        return time.monotonic() - started


def reduce_ours(peer: GossipPeer) -> float:
    torch.set_num_threads(1)  # as under Ray, and as for gloo here
    report = peer.run_round()
    if report.outcome != "averaged":
        raise RuntimeError(f"{report.outcome}: {report.cause}")
    return report.allreduce_s


def run_rounds(peer: GossipPeer, number: int) -> list[float]:
    """Runs blocking rounds. Returns the seconds of each, as the training process sees them."""
    seconds = []
    for _ in range(number):
        started = time.monotonic()
        reduce_ours(peer)
        seconds.append(time.monotonic() - started)
    return seconds


@dataclass(frozen=True)
class Cost:
    """The median cost of an all-reduce."""

    seconds: float
    cpu_s: float
    daemons_s: float  # the part of `cpu_s` that the libp2p daemons used


def measure(peers: Sequence[RemotePeer], once: Callable[[Any], float], rounds: int) -> Cost:
    """Measures `rounds` all-reduces after one for warm-up."""
    found: list[tuple[float, float, float]] = []
    for _ in range(1 + rounds):
        before = _cpu_s(peers)
        seconds = max(call_all(peers, once, wait_s=WAIT_S))
        after = _cpu_s(peers)
        found.append((seconds, after["all"] - before["all"], after["p2pd"] - before["p2pd"]))
    return Cost(*(statistics.median(each) for each in zip(*found[1:], strict=True)))


def _cpu_s(peers: Sequence[RemotePeer]) -> dict[str, float]:
    """Returns the CPU seconds so far of all the peers' processes, of their libp2p daemons, and of those that train."""
    pids = [peer.process.pid or 0 for peer in peers]
    processes = [process for pid in pids for process in peer_processes(pid)]
    return {
        "all": cpu_seconds(processes),
        "p2pd": cpu_seconds(each for each in processes if each.name() == "p2pd"),
        "training": cpu_seconds(each for each in processes if each.pid in pids),
    }


def blocking_config(world: int, compression: str) -> Config:
    gossip = {"group_size": world, "steps": 1, "overlap": False, "compression": compression, "allreduce_s": WAIT_S}
    return parse({"swarm": {"num_peers": world}, "gossip": gossip})


def ours(size: int, world: int, rounds: int, compression: str) -> Cost:
    with start_swarm(blocking_config(world, compression), size) as peers:
        return measure(peers, reduce_ours, rounds)


def move_at_random(peer: GossipPeer) -> None:
    torch.set_num_threads(1)
    generator = torch.Generator().manual_seed(1000 * peer.step + peer.engine.peer_index)
    peer.state.values += torch.randn(len(peer.state.values), generator=generator)


def round_cost(size: int, compression: str, rounds: int) -> dict[str, float]:
    """Returns the mean cost of a round for one peer in a group of four."""
    costs = []
    with start_swarm(blocking_config(4, compression), size) as peers:
        for index in range(WARM_UP_ROUNDS + rounds):
            call_all(peers, move_at_random, wait_s=WAIT_S)
            before = _cpu_s(peers)
            reports: list[RoundReport] = call_all(peers, GossipPeer.run_round, wait_s=WAIT_S)
            used = {name: (seconds - before[name]) / len(peers) for name, seconds in _cpu_s(peers).items()}
            if index < WARM_UP_ROUNDS:
                continue
            if any(each.outcome != "averaged" or each.bits not in (None, 2) for each in reports):
                raise RuntimeError(f"round {index}: {[(each.outcome, each.cause, each.bits) for each in reports]}")
            costs.append(
                {
                    "network_cpu_s": used["all"] - used["training"],
                    "training_cpu_s": used["training"],
                    "allreduce_s": max(each.allreduce_s for each in reports),
                    "sent_mb": statistics.fmean(each.bytes_sent for each in reports) / 1e6,
                }
            )
    return {name: statistics.fmean(cost[name] for cost in costs) for name in costs[0]}


def compare_two_bits(size: int, rounds: int) -> int:
    found = {compression: round_cost(size, compression, rounds) for compression in ("none", "2bit")}
    print_table(
        f"a round of {size:,} parameters in a group of 4, for each peer",
        ["", "CPU s, network", "CPU s, training", "all-reduce s", "MB sent"],
        [[compression, *cost.values()] for compression, cost in found.items()],
    )
    share = found["2bit"]["network_cpu_s"] / found["none"]["network_cpu_s"]
    failure = f"a two-bit round takes {share:.2f} of an uncompressed one's CPU time in the network process"
    return conclude({**found, "cpu_share": share}, [failure] if share > MAX_TWO_BIT_CPU_SHARE else [])


def sleep_and_average(peer: GossipPeer, seconds: float) -> tuple[float, list[RoundReport]]:
    """Takes steps that sleep. Returns their number per second, and the reports of the rounds."""
    first_step, started = peer.step, time.monotonic()
    reports: list[RoundReport] = []
    while time.monotonic() - started < seconds:
        time.sleep(AUTO_STEP_S)
        peer.step += 1
        reports += peer.engine.after_step(peer.step)
    return (peer.step - first_step) / (time.monotonic() - started), reports


def show_auto(size: int, seconds: float) -> int:
    with start_swarm(parse({"swarm": {"num_peers": 2}}), size) as peers:
        call_all(peers, move_at_random, wait_s=WAIT_S)
        call_all(peers, sleep_and_average, seconds / 2, wait_s=WAIT_S)  # until the choices have settled
        found = call_all(peers, sleep_and_average, seconds, wait_s=WAIT_S)
    reports = [report for _, own in found for report in own if report.outcome == "averaged"]
    if not reports:
        return conclude({}, ["no round was averaged"])
    columns = {
        name: [getattr(report, name) or 0 for report in reports]
        for name in ("interval_steps", "staleness_steps", "bits", "fragment_share", "allreduce_s", "blocked_s")
    }
    speed = AUTO_STEP_S * statistics.fmean(steps_per_s for steps_per_s, _ in found)
    print_table(
        f"{len(reports) // 2} rounds of {size:,} parameters, at {speed:.2f} of the speed of steps that only sleep",
        ["", "least", "median", "most"],
        [[name, min(values), statistics.median(values), max(values)] for name, values in columns.items()],
    )
    return conclude({**{name: statistics.median(values) for name, values in columns.items()}, "speed": speed}, [])


def short(megabytes: float) -> tuple[float, float]:
    """Returns the median seconds of a whole round in a pair, and its mean CPU seconds per peer."""
    config: Config = parse({"swarm": {"num_peers": 2}, "gossip": {"group_size": 2, "steps": 1, "overlap": False}})
    with start_swarm(config, int(megabytes * 1e6 / 4)) as peers:
        call_all(peers, run_rounds, 10, wait_s=WAIT_S)
        before = _cpu_s(peers)["all"]
        seconds = call_all(peers, run_rounds, SHORT_ROUNDS, wait_s=WAIT_S)
        cpu_s = (_cpu_s(peers)["all"] - before) / (len(peers) * SHORT_ROUNDS)
    return statistics.median(seconds[0]), cpu_s


def gloo(size: int, world: int, rounds: int) -> Cost:
    with tempfile.TemporaryDirectory() as folder:
        return _start_and_measure(
            [(GlooPeer, (rank, world, f"{folder}/store", size)) for rank in range(world)], GlooPeer.reduce, rounds
        )


def tcp(size: int, world: int, rounds: int) -> Cost:
    with tempfile.TemporaryDirectory() as folder:
        num_bytes = 4 * size * 2 * (world - 1) // world
        builds = [(TcpPeer, (folder, rank, world, num_bytes)) for rank in range(world)]
        return _start_and_measure(builds, TcpPeer.reduce, rounds, first=TcpPeer.connect)


def _start_and_measure(
    builds: Sequence[tuple[Callable[..., Any], tuple[Any, ...]]],
    once: Callable[[Any], float],
    rounds: int,
    *,
    first: Callable[[Any], None] | None = None,
) -> Cost:
    peers: list[RemotePeer] = []
    try:
        for build, arguments in builds:
            peers.append(RemotePeer(build, *arguments))
        for peer in peers:
            peer.receive(WAIT_S)
        if first is not None:
            call_all(peers, first, wait_s=WAIT_S)
        return measure(peers, once, rounds)
    finally:
        for peer in peers:
            peer.close()


def memory(size: int) -> float:
    values, out = torch.randn(size), torch.empty(size)
    out.copy_(values)
    started = time.monotonic()
    out.copy_(values)
    return time.monotonic() - started


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--sizes", nargs="+", default=["45:4", "100:2", "400:2"], help="megabytes:peers")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--compression", default="none", choices=list(SHARE))
    parser.add_argument("--two-bits", type=float, nargs="?", const=25.0, metavar="MILLIONS", help="of parameters")
    parser.add_argument("--auto", type=float, nargs="?", const=11.0, metavar="MILLIONS", help="of parameters")
    parser.add_argument("--seconds", type=float, default=40.0, help="for which --auto measures")
    options = parser.parse_args()
    if options.two_bits:
        return compare_two_bits(int(1e6 * options.two_bits), options.rounds)
    if options.auto:
        return show_auto(int(1e6 * options.auto), options.seconds)
    rows, figures, failures = [], [], []
    for megabytes, world in (tuple(map(int, each.split(":"))) for each in options.sizes):
        size = megabytes * 1_000_000 // 4
        found = {
            "ours": ours(size, world, options.rounds, options.compression),
            "gloo": gloo(size, world, options.rounds),
            "TCP": tcp(size, world, options.rounds),
        }
        times = found["ours"].seconds / found["gloo"].seconds
        sent = megabytes * 1e6 * 2 * (world - 1)  # by all peers
        for name, cost in found.items():
            carried = sent * (SHARE[options.compression] if name == "ours" else 1.0)
            cells = [cost.seconds, cost.cpu_s, cost.daemons_s, 1e9 * cost.cpu_s / carried]
            rows.append([f"{megabytes} MB, {world} peers", name, *cells])
        rows.append([f"{megabytes} MB", "memory", copied := memory(size), copied, 0.0, 1e3 * copied / megabytes])
        of_each = {name: asdict(cost) for name, cost in found.items()}
        figures.append({"megabytes": megabytes, "peers": world, "times_gloo": times, **of_each})
        if times > MAX_TIMES_GLOO:
            failures.append(f"{megabytes} MB among {world} peers take {times:.1f} times as long as with gloo")
    short_rounds = {megabytes: short(megabytes) for megabytes in SHORT_MB}
    print_table(
        "a whole round in a pair",
        ["MB", "ms", "CPU ms per peer"],
        [[megabytes, 1e3 * seconds, 1e3 * cpu_s] for megabytes, (seconds, cpu_s) in short_rounds.items()],
    )
    took_s, cpu_s = short_rounds[SHORT_MB[0]]
    if took_s > MAX_SHORT_S or cpu_s > MAX_SHORT_CPU_S:
        failures.append(f"a round of {SHORT_MB[0]} MB takes {took_s:.3f} s, and {cpu_s:.3f} s of CPU time")
    print_table("an all-reduce", ["", "", "s", "CPU s", "in daemons", "CPU ns per byte sent"], rows)
    return conclude({"compression": options.compression, "sizes": figures, "short": short_rounds}, failures)


if __name__ == "__main__":
    sys.exit(main())
