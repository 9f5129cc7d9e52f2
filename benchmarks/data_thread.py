"""Measures the processor time of all-reduces, and its part in the data thread, which cores cannot share.

Each member is a process that runs only all-reduces, over TCP or through shared memory. A message has as many statistics
as ResNet-18. The table gives the median member, and what `ray-gossip plan` counts for four bits over TCP.

Target: the plan's times are within a factor of two.

    python benchmarks/data_thread.py                                 about 30 seconds
    python benchmarks/data_thread.py --peers 8 --millions 11.2       ResNet-18
    python benchmarks/data_thread.py --formats float32 gradients     the second has eight bits
"""

from __future__ import annotations

import itertools
import multiprocessing
import os
import socket
import statistics
import sys
import time
from typing import Any, NamedTuple

import torch
from support.report import conclude, make_parser, print_table

from ray_gossip.cli.plan.costs import measure_costs
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.slices import MessageSlicer
from ray_gossip.swarm.link.shared_memory import SharedBuffers
from ray_gossip.swarm.network.allreduce import AdaptiveTimeout, AllReduce
from ray_gossip.swarm.network.channel import KEY_BYTES, Channel
from ray_gossip.swarm.network.node_memory import GroupmateMemory, OwnMemory
from ray_gossip.swarm.network.poller import Poller
from ray_gossip.swarm.protocol.group_formation import Group
from ray_gossip.swarm.protocol.messages import GROUP_ID_BYTES, Header
from ray_gossip.swarm.protocol.round_decision import RoundDecision
from ray_gossip.swarm.protocol.round_plan import RoundKind, RoundPlan
from ray_gossip.system.linux import keep_freed_memory

NUM_STATISTICS = 9600
WARM_UP_ROUNDS, NUM_ROUNDS = 2, 9
TIMEOUT_S = 60.0
TOLERANCE = 2.0
FORMATS: dict[str, tuple[int, RoundKind]] = {
    "4bit": (4, "lasting"),
    "float32": (32, "weights"),
    "gradients": (8, "gradients"),
}


class Case(NamedTuple):
    peers: int
    millions: float
    format: str
    path: str


class Cost(NamedTuple):
    """Of one member's all-reduce."""

    total_s: float  # processor time in all threads
    serial_s: float  # the same in the data thread
    wall_s: float
    sent_bytes: float


def connect(num_members: int) -> dict[str, dict[str, Channel]]:
    """Returns each member's channels to the others."""
    channels: dict[str, dict[str, Channel]] = {str(index): {} for index in range(num_members)}
    with socket.create_server(("127.0.0.1", 0)) as server:
        for one, other in itertools.combinations(channels, 2):
            dialed, key = socket.create_connection(server.getsockname()), os.urandom(KEY_BYTES)
            for here, there, end in ((one, other, dialed), (other, one, server.accept()[0])):
                end.setblocking(False)
                channels[here][there] = Channel(end, key, is_dialer=end is dialed)
    return channels


def run_member(
    own: str, channels: dict[str, Channel], memory: SharedBuffers, case: Case, barrier: Any, results: Any
) -> None:
    """Reports a `Cost` for each all-reduce."""
    keep_freed_memory()  # both as in a network process
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_getparam(0))
    poller = Poller(own, OwnMemory(memory))
    poller.is_expecting = True
    for member, channel in channels.items():
        poller.add(member, channel)

    layout, members = BlockLayout(memory.size, memory.size - NUM_STATISTICS), tuple(sorted([own, *channels]))
    plan = RoundPlan(layout.whole_format(*FORMATS[case.format]))
    group = Group(bytes(GROUP_ID_BYTES), members, dict.fromkeys(members, plan))
    memory.message[: layout.message_bytes(plan.format)] = 60  # as a float, that is about 0.01
    slicer = MessageSlicer(GossipConfig(), layout, own, memory.answer)

    found = []
    for number in range(WARM_UP_ROUNDS + NUM_ROUNDS):
        process_s, thread_s, wall_s = time.process_time(), time.thread_time(), time.monotonic()
        slices = slicer.split(memory.message, RoundDecision(group, plan), round=number)
        allreduce = AllReduce(poller, slices, Header(group.id, 1.0), poller.connections)
        allreduce.run(AdaptiveTimeout(TIMEOUT_S))
        assert allreduce.is_complete, allreduce.failures
        slicer.finish(plan.format, num_axes=1)
        seconds = time.process_time() - process_s, time.thread_time() - thread_s, time.monotonic() - wall_s
        found.append(Cost(*seconds, allreduce.bytes_sent))
        barrier.wait(TIMEOUT_S)
    results.put(found[WARM_UP_ROUNDS:])


def measure(case: Case) -> Cost:
    """Returns the medians of what the members report."""
    context = multiprocessing.get_context("fork")
    barrier, results = context.Barrier(case.peers), context.Queue()
    channels = connect(case.peers)
    memories = {own: SharedBuffers(round(1e6 * case.millions) + NUM_STATISTICS) for own in channels}
    if case.path == "memory":
        for one, other in itertools.permutations(channels, 2):
            channels[one][other].memory = GroupmateMemory(memories[other].file)

    arguments = [(own, channels[own], memories[own], case, barrier, results) for own in channels]
    processes = [context.Process(target=run_member, args=each, daemon=True) for each in arguments]
    for process in processes:
        process.start()
    found = [each for _ in processes for each in results.get(timeout=NUM_ROUNDS * TIMEOUT_S)]
    for process in processes:
        process.join()
    return Cost._make(map(statistics.median, zip(*found, strict=True)))


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--peers", type=int, nargs="+", default=[2, 8])
    parser.add_argument("--millions", type=float, nargs="+", default=[2.0, 11.2, 50.0], help="of parameters")
    parser.add_argument("--formats", nargs="+", choices=FORMATS, default=["4bit"])
    parser.add_argument("--paths", nargs="+", choices=["tcp", "memory"], default=["tcp", "memory"])
    options = parser.parse_args()
    torch.set_num_threads(1)
    costs = measure_costs(GossipConfig(), has_gpu=False)

    rows, failures = [], []
    for case in map(Case._make, itertools.product(options.peers, options.millions, options.formats, options.paths)):
        cost = measure(case)
        rows.append([*case, 1000 * cost.total_s, 1000 * cost.serial_s, 1000 * cost.wall_s, ""])
        if (case.format, case.path) == ("4bit", "tcp"):
            num_values = 1e6 * case.millions
            planned_s = costs.allreduce_time(cost.sent_bytes, num_values=num_values, num_groupmates=case.peers - 1)[0]
            rows[-1][-1] = 1000 * planned_s
            if not 1 / TOLERANCE <= cost.total_s / planned_s <= TOLERANCE:
                failures.append(f"{case}: it takes {cost.total_s / planned_s:.2f} of the plan")

    columns = [*Case._fields, "all threads", "data thread", "wall clock", "planned"]
    print_table("milliseconds of an all-reduce", columns, rows)
    return conclude({"cases": [dict(zip(columns, row, strict=True)) for row in rows]}, failures)


if __name__ == "__main__":
    sys.exit(main())
