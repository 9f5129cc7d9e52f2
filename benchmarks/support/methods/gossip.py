"""ray_gossip with its default settings, and `join` in a plain loop. It also runs with earlier versions."""

from __future__ import annotations

import json
import statistics
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import ray_gossip
from ray_gossip.config import Config, GossipConfig
from support.methods.task import Task
from support.methods.training import Training

if TYPE_CHECKING:
    from ray_gossip.events.records import RoundReport


def main() -> None:
    task = Task.from_json(sys.argv[1])
    training = Training(task)
    if task.is_joining:
        task.wait_for("killed")
    gossip = task.gossip
    # These conditions stand for peers that share their work, and so need not wait for each other.
    if (task.stall > 1 or task.jitter) and "equal_steps" in GossipConfig.model_fields:
        gossip = gossip | {"equal_steps": False}
    peer = ray_gossip.join(
        training.model,
        config={"gossip": gossip} | ({"emulate": task.emulate} if task.emulate else {}),
        founders=1 if task.is_joining else task.world,
        initial_peers=json.loads(task.wait_for("address")) if task.rank else [],  # from rank 0's output
        host_maddrs=[f"/ip4/{task.ip_address}/tcp/0"],
    )
    training.step = peer.local_step
    reports = [report for _ in training.steps() for report in peer.step()]
    progress = peer.progress() if "emulate" in Config.model_fields else []  # earlier versions have no `compute_s`
    compute_s = progress[-1].compute_s if progress else None
    final = peer.leave()
    rounds = describe_rounds(reports, max(1, training.num_steps))
    training.finish(package=str(Path(ray_gossip.__file__).parent), final=final, rounds=rounds, compute_s=compute_s)


def describe_rounds(reports: Sequence[RoundReport], num_steps: int) -> dict[str, Any]:
    """Returns the medians of the rounds that averaged, their share, and the shares of the steps with certain rounds."""
    averaged = [report for report in reports if report.outcome == "averaged"]
    values: dict[str, list[float]] = {
        "bits": [getattr(report, "bits", None) or 32 for report in averaged],  # earlier versions lack both fields
        "fragment_share": [getattr(report, "fragment_share", None) or 1.0 for report in averaged],
        "interval": [report.interval_steps for report in averaged if report.interval_steps is not None],
        "staleness": [report.staleness_steps for report in averaged],
    }
    medians = {name: statistics.median_low(each) if each else None for name, each in values.items()}
    return medians | {
        "averaged": len(averaged) / max(1, len(reports)),
        "on_time": sum(not report.staleness_steps for report in averaged) / num_steps,
        "rescaled": sum(bool(getattr(report, "rescale_factor", None)) for report in averaged) / num_steps,
    }


if __name__ == "__main__":
    main()
