"""Measures the processor time of all-reduces, and its part in the data thread, which cores cannot share.

Each member is a process that runs only all-reduces, over TCP or through shared memory. A message has as many statistics
as ResNet-18. The table gives the median member, and what `ray-gossip plan` counts.

Target: the plan's times are within a factor of two.

    python benchmarks/data_thread.py                                 about 30 seconds
    python benchmarks/data_thread.py --peers 8 --millions 11.2       ResNet-18
    python benchmarks/data_thread.py --formats float32 gradients     the second has eight bits
"""

from __future__ import annotations

import itertools
import multiprocessing
import operator
import os
import statistics
import sys
import time
from typing import Any, NamedTuple

import torch
from support.report import conclude, make_parser, print_table

from ray_gossip.cli.plan.costs import Costs
from ray_gossip.cli.plan.lone_group import Member, connect_group
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.swarm.codec.quantization import BlockLayout
from ray_gossip.swarm.protocol.round_plan import MessageFormat, RoundKind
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


def read_clocks() -> Cost:
    return Cost(time.process_time(), time.thread_time(), time.monotonic())


def run_member(member: Member, barrier: Any, results: Any) -> None:
    """Reports a `Cost` for each all-reduce."""
    keep_freed_memory()  # both as in a network process
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_getparam(0))

    found = []
    for _ in range(WARM_UP_ROUNDS + NUM_ROUNDS):
        before = read_clocks()
        member.run_allreduce()
        found.append(Cost._make(map(operator.sub, read_clocks(), before)))
        barrier.wait(TIMEOUT_S)
    results.put(found[WARM_UP_ROUNDS:])


def measure(case: Case, layout: BlockLayout, format: MessageFormat) -> Cost:
    """Returns the medians of what the members report."""
    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(case.peers)
    results = context.Queue()
    with connect_group(case.peers, layout, format, shares_memory=case.path == "memory") as members:
        processes = [context.Process(target=run_member, args=(each, barrier, results), daemon=True) for each in members]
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
    costs = Costs(GossipConfig(), shapes=(), has_gpu=False)

    rows, failures = [], []
    for case in map(Case._make, itertools.product(options.peers, options.millions, options.formats, options.paths)):
        num_parameters = round(1e6 * case.millions)
        layout = BlockLayout(num_parameters + NUM_STATISTICS, num_parameters)
        format = layout.whole_format(*FORMATS[case.format])
        cost = measure(case, layout, format)

        planned = costs.allreduce(format, remote_share=float(case.path == "tcp"))
        planned_s = (case.peers - 1) * planned.groupmate_s + layout.message_bytes(format) * planned.byte_s
        rows.append([*case, 1000 * cost.total_s, 1000 * cost.serial_s, 1000 * cost.wall_s, 1000 * planned_s])
        if not 1 / TOLERANCE <= cost.total_s / planned_s <= TOLERANCE:
            failures.append(f"{case}: it takes {cost.total_s / planned_s:.2f} of the plan")

    columns = [*Case._fields, "all threads", "data thread", "wall clock", "planned"]
    print_table("milliseconds of an all-reduce", columns, rows)
    return conclude({"cases": [dict(zip(columns, row, strict=True)) for row in rows]}, failures)


if __name__ == "__main__":
    sys.exit(main())
