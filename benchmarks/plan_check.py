"""Compares `ray-gossip plan` with real runs of default settings, on three links and with two sizes of a model.

Two peers, which need a core each, train a stack of linear layers with AdamW. The plan gets the time of a step
without rounds, and measures its other costs itself. The runs are measured after their choices have settled.

Target: the bits for each parameter of the model, the interval and the speed are within a quarter of the plan's.

    python benchmarks/plan_check.py        about 6 minutes; it needs root
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import time

import torch
from support.links import Link, why_not
from support.machines import run_machines
from support.processes import RAY_GOSSIP
from support.report import conclude, make_parser, print_table
from torch import distributed, nn

import ray_gossip

WIDTH, WORK = 1000, 2000  # a step computes this many samples for each million parameters
TOLERANCE = 0.25


def train(millions: int, settling_s: float, seconds: float) -> dict[str, float]:
    """Runs in each peer. The speed is the share of the time in which its core works on local steps."""
    distributed.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(millions)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    _, peer = ray_gossip.join_torchrun(model, peer_per="process")
    torch.manual_seed(peer.peer_index)
    for duration_s in (settling_s, seconds):
        started, steps_s, reports = time.monotonic(), [], []
        while time.monotonic() - started < duration_s:
            began_s, inputs = time.thread_time(), torch.randn(WORK // millions, WIDTH)
            optimizer.zero_grad()
            (model(inputs) - inputs).square().mean().backward()
            optimizer.step()
            steps_s.append(time.thread_time() - began_s)
            reports += peer.step()
    speed, averaged = sum(steps_s) / (time.monotonic() - started), [each for each in reports if each.bits]
    peer.leave(agree=False)
    return {
        "step_s": statistics.median(steps_s),
        "bits": statistics.median_low((each.bits or 0) * (each.fragment_share or 1) for each in averaged),
        "interval": statistics.median_low(each.interval_steps or 0 for each in averaged),
        "speed": speed,
    }


def plan(millions: int, mbit_per_s: float, step_s: float) -> dict[str, float]:
    options = {"--peers": 2, "--parameters": f"{millions}M", "--bandwidth": mbit_per_s, "--step-ms": 1000 * step_s}
    words = [*RAY_GOSSIP, "plan", "optimizer.name=AdamW", "--json", *(f"{key}={each}" for key, each in options.items())]
    found = json.loads(subprocess.run(words, check=True, capture_output=True).stdout.splitlines()[-1])["yours"]
    bits = found["bits"] * found["fragment_share"]
    return {"bits": bits, "interval": found["steps_between"], "speed": found["steps_kept"]}


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--millions", type=int, nargs="+", default=[1, 4], help="of parameters")
    parser.add_argument("--links", type=float, nargs="+", default=[10, 100, 1000], help="Mbit/s")
    parser.add_argument("--seconds", type=float, default=12.0, help="to settle, and again to measure")
    options = parser.parse_args()
    if problem := why_not(Link(options.links[0])):
        parser.error(problem)

    cases, failures = [], []
    for millions in options.millions:
        for link in options.links:
            durations = {"settling_s": options.seconds, "seconds": options.seconds}
            run = run_machines(train, 2, mbit_per_s=link, millions=millions, **durations)[0]
            planned = plan(millions, link, run["step_s"])
            cases.append({"millions": millions, "mbit_per_s": link, "step_s": run["step_s"]})
            for name, value in planned.items():
                cases[-1] |= {f"planned {name}": value, name: run[name]}
                if abs(run[name] / value - 1) > TOLERANCE:
                    failures.append(f"{millions} million at {link:g} Mbit/s: {name} {run[name]:.3g}, not {value:.3g}")
    print_table("two peers", [*cases[0]], [[*case.values()] for case in cases])
    return conclude({"cases": cases}, failures)


if __name__ == "__main__":
    sys.exit(main())
