"""ray_gossip, with `join` in a plain loop.

Variants: `default`, a number of local steps between rounds, `fp16`, `int8`, or a schedule with one group of all peers.
"""

from __future__ import annotations

import json
import sys
from typing import Any

import ray_gossip
from support.methods.task import Task, Training, loss_of


def main() -> None:
    task = Task.parse(sys.argv[1])
    training = Training(task)
    config: dict[str, Any] = {"gossip": {}}
    if task.method.isdigit():
        config["gossip"]["steps"] = int(task.method)
    elif task.method in ("fp16", "int8"):
        config["gossip"]["compression"] = task.method
    elif task.method != "default":
        config["gossip"] |= {"schedule": task.method, "group_size": task.world}
    peer = ray_gossip.join(
        training.model,
        config=config,
        founders=task.world,
        initial_peers=json.loads(task.wait_for("address"))
        if task.rank
        else [],  # the runner reads it from rank 0's log
        host_maddrs=[f"/ip4/{task.ip_address}/tcp/0"],
    )
    for inputs, labels in training.batches():
        training.optimizer.zero_grad()
        loss_of(training.model, inputs, labels).backward()  # type: ignore[no-untyped-call]
        training.optimizer.step()
        peer.step()
    peer.leave()
    training.finish()


if __name__ == "__main__":
    main()
