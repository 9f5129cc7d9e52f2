"""Measures the processor time of large all-reduces, and its part in the data thread, which cores cannot share.

Each member is a process that runs only all-reduces, over TCP on this machine. A message has four bits for each
parameter, and as many statistics as ResNet-18. The table gives the median member, and what `ray-gossip plan` counts.

Target: the plan's times are within a factor of two.

    python benchmarks/data_thread.py                                 about 20 seconds
    python benchmarks/data_thread.py --peers 8 --millions 11.2       ResNet-18
"""

from __future__ import annotations

import itertools
import multiprocessing
import os
import socket
import statistics
import sys
import time
from typing import Any

import torch
from support.report import conclude, make_parser, print_table

from ray_gossip.cli.plan.costs import measure_costs
from ray_gossip.config import GossipConfig
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.codec.slices import MessageSlicer
from ray_gossip.swarm.network.allreduce import AdaptiveTimeout, AllReduce
from ray_gossip.swarm.network.channel import KEY_BYTES, Channel
from ray_gossip.swarm.network.poller import Poller
from ray_gossip.swarm.protocol.group_formation import Group
from ray_gossip.swarm.protocol.messages import GROUP_ID_BYTES, Header
from ray_gossip.swarm.protocol.round_decision import RoundDecision
from ray_gossip.swarm.protocol.round_plan import RoundPlan
from ray_gossip.system.linux import keep_freed_memory

NUM_STATISTICS = 9600
WARM_UP_ROUNDS, NUM_ROUNDS = 2, 9
TIMEOUT_S = 60.0
TOLERANCE = 2.0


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


def run_member(own: str, channels: dict[str, Channel], size: int, barrier: Any, results: Any) -> None:
    """Reports for each all-reduce the seconds of this process, those of this thread, and the bytes sent."""
    keep_freed_memory()  # both as in a network process
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_getparam(0))
    poller = Poller(own)
    poller.is_expecting = True
    for member, channel in channels.items():
        poller.add(member, channel)

    layout, members = BlockLayout(size + NUM_STATISTICS, size), tuple(sorted([own, *channels]))
    plan = RoundPlan(layout.whole_format(4))
    group = Group(bytes(GROUP_ID_BYTES), members, dict.fromkeys(members, plan))
    message = torch.full([layout.message_bytes(plan.format)], 60, dtype=torch.uint8)  # as a float, that is about 0.01
    slicer = MessageSlicer(GossipConfig(), layout, own, message.clone())

    found = []
    for number in range(WARM_UP_ROUNDS + NUM_ROUNDS):
        process_s, thread_s = time.process_time(), time.thread_time()
        slices = slicer.split(message, RoundDecision(group, plan), round=number)
        allreduce = AllReduce(poller, slices, Header(group.id, 1.0), poller.connections)
        allreduce.run(AdaptiveTimeout(TIMEOUT_S))
        assert allreduce.is_complete, allreduce.failures
        slicer.finish(plan.format, num_axes=1)
        found.append((time.process_time() - process_s, time.thread_time() - thread_s, allreduce.bytes_sent))
        barrier.wait(TIMEOUT_S)
    results.put(found[WARM_UP_ROUNDS:])


def measure(num_members: int, size: int) -> list[float]:
    """Returns the medians of what the members report."""
    context = multiprocessing.get_context("fork")
    barrier, results = context.Barrier(num_members), context.Queue()
    for own, channels in connect(num_members).items():
        context.Process(target=run_member, args=(own, channels, size, barrier, results), daemon=True).start()
    found = [each for _ in range(num_members) for each in results.get(timeout=NUM_ROUNDS * TIMEOUT_S)]
    return [statistics.median(column) for column in zip(*found, strict=True)]


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--peers", type=int, nargs="+", default=[2, 8])
    parser.add_argument("--millions", type=float, nargs="+", default=[2.0, 11.2, 50.0], help="of parameters")
    options = parser.parse_args()
    torch.set_num_threads(1)
    costs = measure_costs(GossipConfig(), has_gpu=False)

    rows, failures = [], []
    for num_peers, millions in itertools.product(options.peers, options.millions):
        size = round(1e6 * millions)
        total_s, serial_s, sent_bytes = measure(num_peers, size)
        planned = costs.allreduce_time(sent_bytes, num_values=size, num_groupmates=num_peers - 1)
        times_s = (total_s, planned.total_s, serial_s, planned.serial_s)
        rows.append([num_peers, millions, *(1000 * each for each in times_s)])
        for name, ratio in (("process", total_s / planned.total_s), ("data thread", serial_s / planned.serial_s)):
            if not 1 / TOLERANCE <= ratio <= TOLERANCE:
                failures.append(f"{num_peers} peers, {millions:g} million: the {name} takes {ratio:.2f} of the plan")

    columns = ["peers", "millions", "all threads", "planned", "data thread", "planned there"]
    print_table("milliseconds of processor time for an all-reduce", columns, rows)
    return conclude({"cases": [dict(zip(columns, row, strict=True)) for row in rows]}, failures)


if __name__ == "__main__":
    sys.exit(main())
