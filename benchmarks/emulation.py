"""Compares `emulate` with links of the kernel, and DDP's calculated seconds with those of real DDP. It needs root.

For each condition, a small GPT trains three times: with default gossip settings on an emulated link, the same on a real
link, and with DDP and gloo on that real link. There, a slow rank sleeps in its forward pass for as long as
`emulate.slowdown` has added.

Targets: both links give the same bits and interval, and seconds within 15 %. DDP's calculated step, from the compute
time of the emulated run, is 0.75 to 1.05 of the real one.

    python benchmarks/emulation.py
    python benchmarks/emulation.py --slowdown 3 --steps 80 --latency_ms 10
    python benchmarks/emulation.py --peers 4 --batch_size 16 --steps 100 --mbit_per_s 10 --latency_ms 10
"""

from __future__ import annotations

import itertools
import sys
from dataclasses import replace
from typing import Any

from support.links import Link, why_not
from support.methods.run import perform
from support.methods.task import Task
from support.methods.workloads import build_workload
from support.report import conclude, make_parser, print_table

from ray_gossip.mixing.ddp_time import ddp_step_s

MAX_TIME_ERROR = 0.15
MIN_DDP_RATIO, MAX_DDP_RATIO = 0.75, 1.05
DDP_S, MIN_DDP_STEPS = 4.0, 10  # all steps of DDP are alike, and on a slow link a whole run would take minutes
HEADER = ["Mbit/s", "ms", "bits", "share", "interval", "seconds", "ratio", "compute ms", "DDP's step, ms", "ratio"]

Row = dict[str, Any]


def measure(task: Task, *, mbit_per_s: float, latency_ms: float, slowdown: float) -> Row:
    link = Link(mbit_per_s, latency_ms)
    emulate = {"mbit_per_s": mbit_per_s, "latency_ms": latency_ms, "slowdown": [1] * (task.world - 1) + [slowdown]}
    emulated = perform("gossip", replace(task, emulate=emulate), None)
    task = replace(task, extra_s=emulated["compute_s"] * (1 - 1 / slowdown))
    real = perform("gossip", task, link)

    calculated_s = ddp_step_s(
        emulated["compute_s"],
        gradient_bytes=sum(each.nbytes for each in build_workload(task).network.parameters()),
        num_nodes=task.world,
        bytes_per_s=mbit_per_s * 1e6 / 8,
        latency_s=latency_ms / 1000,
    )
    ddp_task = replace(task, steps=max(MIN_DDP_STEPS, round(DDP_S / calculated_s)), marks=4)
    ddp = perform("ddp", ddp_task, link)

    return {
        "mbit_per_s": mbit_per_s,
        "latency_ms": latency_ms,
        **{key: (emulated["rounds"][key], real["rounds"][key]) for key in ("bits", "fragment_share", "interval")},
        "seconds": (emulated["seconds"], real["seconds"]),
        "time_ratio": emulated["seconds"] / real["seconds"],
        "compute_ms": (1000 * emulated["compute_s"], 1000 * real["compute_s"]),
        "ddp_step_ms": (1000 * calculated_s, 1000 * ddp["step_s"]),
        "ddp_ratio": calculated_s / ddp["step_s"],
    }


def find_misses(row: Row) -> list[str]:
    misses = [f"{key} {format_cell(row[key])}" for key in ("bits", "interval") if row[key][0] != row[key][1]]
    if abs(row["time_ratio"] - 1) > MAX_TIME_ERROR:
        misses.append(f"the emulated run takes {row['time_ratio']:.2f} of the real one's time")
    if not MIN_DDP_RATIO <= row["ddp_ratio"] <= MAX_DDP_RATIO:
        misses.append(f"DDP's calculated step is {row['ddp_ratio']:.2f} of the real one")
    return [f"{row['mbit_per_s']:g} Mbit/s, {row['latency_ms']:g} ms: {miss}" for miss in misses]


def format_cell(value: float | tuple[float, float]) -> str:
    if isinstance(value, tuple):
        return " / ".join(map(format_cell, value))
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--mbit_per_s", type=float, nargs="+", default=[5, 20, 50])
    parser.add_argument("--latency_ms", type=float, nargs="+", default=[1, 10])
    parser.add_argument("--slowdown", type=float, default=1, help="of the last peer")
    parser.add_argument("--peers", type=int, default=2)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--batch_size", type=int, default=32)
    parser.add_argument("--width", type=int, default=Task.width, help="of the GPT")
    options = parser.parse_args()
    if problem := why_not(Link(options.mbit_per_s[0], max(options.latency_ms))):
        parser.error(problem)

    task = Task(
        world=options.peers,
        steps=options.steps,
        step_s=0.0,
        lr=0.003,
        batch_size=options.batch_size,
        width=options.width,
    )
    rows = [
        measure(task, mbit_per_s=rate, latency_ms=latency, slowdown=options.slowdown)
        for rate, latency in itertools.product(options.mbit_per_s, options.latency_ms)
    ]
    print_table("Emulated or calculated / real", HEADER, [[*map(format_cell, row.values())] for row in rows])
    return conclude({"rows": rows}, [miss for row in rows for miss in find_misses(row)])


if __name__ == "__main__":
    sys.exit(main())
