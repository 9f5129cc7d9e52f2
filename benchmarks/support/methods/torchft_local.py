"""torchft with gloo: DiLoCo if the task has an outer optimizer, otherwise LocalSGD.

Each rank is one replica group. Rank 0 also runs the lighthouse.
"""

from __future__ import annotations

import sys
from datetime import timedelta
from typing import Any

import torch
from torch import nn
from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo, LocalSGD

from support.methods.task import Task
from support.methods.training import Training

TIMEOUT = timedelta(seconds=10)  # with the default, a failure blocks all replicas for 60 s
# How long the lighthouse waits for late replicas. With 5 s a slow or dead one blocks the others; with 0.1 s healthy
# replicas miss each other.
JOIN_TIMEOUT_MS = 1000


def main() -> None:
    task = Task.from_json(sys.argv[1])
    training = Training(task)
    min_replicas = 2 if task.outer is None else task.world  # DiLoCo's loss must not depend on who is late
    if task.rank == 0:
        lighthouse = LighthouseServer(
            bind="[::]:0",
            min_replicas=min_replicas,
            join_timeout_ms=JOIN_TIMEOUT_MS,
            quorum_tick_ms=100,
            heartbeat_timeout_ms=JOIN_TIMEOUT_MS,
        )
        task.publish("lighthouse", f"http://{task.ip_address}:{lighthouse.address().rpartition(':')[2]}")
    store = TCPStore(task.ip_address, 0, is_master=True, wait_for_workers=False)  # serves while it is referenced
    manager = _manager(task, training.model, training.optimizer, store.port, min_replicas)
    if task.outer is None:
        _train_with_local_sgd(training, manager)
    else:
        _train_with_diloco(training, manager, *task.outer)
    training.finish(batches=manager.batches_committed() * task.interval)
    task.wait_for_all("done")  # the others need rank 0's lighthouse until they are done
    manager.shutdown()


def _train_with_diloco(training: Training, manager: Manager, outer_lr: float, momentum: float) -> None:
    outer = torch.optim.SGD(training.model.parameters(), lr=outer_lr, momentum=momentum, nesterov=momentum > 0)
    with DiLoCo(manager, [training.model], training.optimizer, outer, sync_every=training.task.interval):
        for _ in training.steps():  # torchft synchronizes in the optimizer's step
            pass


def _train_with_local_sgd(training: Training, manager: Manager) -> None:
    """Trains until the replicas together have committed the work of all, so fast ones take over from the others.

    A replica must not count its own steps: a slow one would then be left without a quorum when the others are done.
    """
    task = training.task
    with LocalSGD(manager, training.model, training.optimizer, sync_every=task.interval):
        training.begin()
        while (swarm_step := manager.batches_committed() * task.interval / task.world) < task.steps:
            training.take_step(swarm_step + 1)


def _manager(
    task: Task, model: nn.Module, optimizer: torch.optim.Optimizer, store_port: int, min_replicas: int
) -> Manager:
    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    return Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=min_replicas,
        init_sync=False,  # all start from one seed; the initial sync would cost three of four an interval
        use_async_quorum=False,
        timeout=TIMEOUT,
        rank=0,
        world_size=1,
        store_addr=task.ip_address,
        store_port=store_port,
        replica_id=f"replica_{task.rank}",
        hostname=task.ip_address,
        lighthouse_addr=task.wait_for("lighthouse"),
    )


if __name__ == "__main__":
    main()
