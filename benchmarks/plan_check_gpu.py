"""Compares `ray-gossip plan` with real peers on the stand-in for the CUDA runtime, for three models on three links.

Two peers run default settings on links that the kernel limits, which needs root. A step sleeps as long as it takes an
A100. The plan is made without a GPU. The host's time is that of the training thread for a round, in which each launch
counts as 4 µs in the driver.

Target: the peers choose the layout that the plan names, and the host's time is within a factor of 1.5 of the plan's.

    python benchmarks/plan_check_gpu.py        about 7 minutes
"""

from __future__ import annotations

import statistics
import sys
import time
from typing import Any

import torch
from support import cuda_runtime
from support.lone_rounds import LAUNCH_MS, build_gpt2, build_resnet
from support.machines import run_machines
from support.report import conclude, make_parser, print_table
from torch import distributed, nn
from torch.optim import Optimizer

import ray_gossip
from ray_gossip.cli.plan.costs import describe_peer
from ray_gossip.cli.plan.prediction import Conditions, predict
from ray_gossip.config.loading import load
from ray_gossip.state.tensors.model_state import ModelState

STEPS_S = {"resnet18": 0.03, "resnet50": 0.1, "gpt2": 0.3}
SETTLING_S = 12.0  # after a slow first round, the bits rise over some tens of rounds
NUM_ROUNDS = 20
TOLERANCE = 1.5


def build(name: str, device: str) -> tuple[nn.Module, Optimizer]:
    return build_gpt2(torch.float32, device) if name == "gpt2" else build_resnet("channels_last", name, device)


def name_layout(low_rank: int | None, fragment_share: float | None) -> str:
    return "low rank" if low_rank else "fragments" if (fragment_share or 1) < 1 else "whole"


def train(name: str) -> dict[str, Any]:
    """Runs in each peer."""
    distributed.init_process_group("gloo")
    cuda_runtime.skip_pinned_writes()
    model, optimizer = build(name, "cuda")
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    _, peer = ray_gossip.join_torchrun(model, peer_per="process")

    layouts: list[str] = []
    times_ms, host_ms = [], 0.0
    while len(layouts) < SETTLING_S / STEPS_S[name] + NUM_ROUNDS:
        time.sleep(STEPS_S[name])
        optimizer.step()
        before, started_s = cuda_runtime.read_counts(), time.thread_time()
        reports = peer.step()
        took_s, counts = time.thread_time() - started_s, cuda_runtime.read_counts().since(before)
        host_ms += 1000 * took_s - counts.copy_ns / 1e6 + LAUNCH_MS * (counts.kernels + counts.copies)
        for report in reports:
            layouts.append(name_layout(report.low_rank, report.fragment_share))
            times_ms.append(host_ms)
            host_ms = 0.0
    peer.leave(agree=False)
    return {"layout": statistics.mode(layouts[-NUM_ROUNDS:]), "host_ms": statistics.median(times_ms[-NUM_ROUNDS:])}


def plan(name: str, mbit_per_s: float) -> dict[str, Any]:
    model, optimizer = build(name, "cpu")
    settings = load(overrides=["swarm.gpus_per_peer=1", f"optimizer.name={type(optimizer).__name__}"])
    averaged = ModelState(model)
    known = Conditions(
        num_peers=2,
        step_s=STEPS_S[name],
        bytes_per_s=mbit_per_s * 1e6 / 8,
        lifetime_s=float("inf"),
        state_bytes=4 * averaged.size,
    )
    conditions = describe_peer(settings, known, averaged=averaged)
    found, costs = predict(settings.gossip, 2, conditions), conditions.costs
    host_s = costs.fixed_s + (costs.low_rank_s if found.low_rank else 0.0)
    return {"planned layout": name_layout(found.low_rank, found.fragment_share), "planned host_ms": 1000 * host_s}


def main() -> int:
    parser = make_parser(__doc__)
    parser.add_argument("--models", nargs="+", choices=[*STEPS_S], default=[*STEPS_S])
    parser.add_argument("--links", type=float, nargs="+", default=[100, 1000, 10_000], help="Mbit/s")
    options = parser.parse_args()
    if problem := cuda_runtime.why_not():
        parser.error(problem)

    cases, failures = [], []
    for name in options.models:
        for link in options.links:
            planned = plan(name, link)
            run = run_machines(train, 2, environment=cuda_runtime.environment(), mbit_per_s=link, name=name)[0]
            cases.append(case := {"model": name, "mbit_per_s": link} | planned | run)
            ratio = case["host_ms"] / case["planned host_ms"]
            if case["layout"] != case["planned layout"] or not 1 / TOLERANCE <= ratio <= TOLERANCE:
                failures.append(str(case))
    print_table("two peers on the stand-in", [*cases[0]], [[*case.values()] for case in cases])
    return conclude({"cases": cases}, failures)


if __name__ == "__main__":
    sys.exit(main())
