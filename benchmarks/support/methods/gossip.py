"""ray_gossip with its default settings, and `join` in a plain loop."""

from __future__ import annotations

import json
import statistics
import sys
from collections.abc import Sequence

import ray_gossip
from ray_gossip.events.records import RoundReport
from support.methods.task import Task
from support.methods.training import Training


def main() -> None:
    task = Task.from_json(sys.argv[1])
    training = Training(task)
    peer = ray_gossip.join(
        training.model,
        config={"emulate": task.emulate},
        founders=task.world,
        initial_peers=json.loads(task.wait_for("address")) if task.rank else [],  # from rank 0's output
        host_maddrs=[f"/ip4/{task.ip_address}/tcp/0"],
    )
    reports = [report for _ in training.steps() for report in peer.step()]
    compute_s = peer.runtime.take_progress()[-1].compute_s
    peer.leave()
    training.finish(rounds=describe_rounds(reports), compute_s=compute_s)


def describe_rounds(reports: Sequence[RoundReport]) -> dict[str, float | None]:
    """Returns the medians of the rounds that averaged."""
    averaged = [report for report in reports if report.outcome == "averaged"]
    values: dict[str, list[float]] = {
        "bits": [report.bits or 32 for report in averaged],
        "fragment_share": [report.fragment_share or 1.0 for report in averaged],
        "interval": [report.interval_steps for report in averaged if report.interval_steps is not None],
    }
    return {name: statistics.median_low(each) if each else None for name, each in values.items()}


if __name__ == "__main__":
    main()
