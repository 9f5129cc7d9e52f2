"""torchft with gloo. Variants: `local` (LocalSGD) and `diloco`.

Each rank is one replica group. Rank 0 also runs the lighthouse.
"""

from __future__ import annotations

import contextlib
import sys
from datetime import timedelta
from typing import Any

import torch
from torch import nn
from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer
from torchft.local_sgd import DiLoCo, LocalSGD

from support.methods.task import Task, Training, loss_of

TIMEOUT = timedelta(seconds=10)  # with the default, a failure blocks all replicas for 60 s
# How long the lighthouse waits for late replicas. With 5 s a slow or dead one blocks the others; with 0.1 s healthy
# replicas miss each other.
JOIN_TIMEOUT_S, MIN_REPLICAS = 1.0, 2
OUTER_LR, OUTER_MOMENTUM = 0.7, 0.9  # as in the paper on DiLoCo


def main() -> None:
    task = Task.parse(sys.argv[1])
    training = Training(task)
    lighthouse: Any = None
    if task.rank == 0:
        lighthouse = LighthouseServer(
            bind="[::]:0",
            min_replicas=MIN_REPLICAS,
            join_timeout_ms=int(1000 * JOIN_TIMEOUT_S),
            quorum_tick_ms=100,
            heartbeat_timeout_ms=int(1000 * JOIN_TIMEOUT_S),
        )
        task.publish("lighthouse", f"http://{task.ip_address}:{lighthouse.address().rpartition(':')[2]}")
    model: nn.Module = training.model
    with contextlib.ExitStack() as stack:
        store = TCPStore(task.ip_address, 0, is_master=True, wait_for_workers=False)  # serves while it is referenced
        manager = _manager(task, model, training.optimizer, store.port)
        stack.callback(manager.shutdown)
        options = {"sync_every": task.interval}
        if task.method == "diloco":
            outer = torch.optim.SGD(model.parameters(), lr=OUTER_LR, momentum=OUTER_MOMENTUM, nesterov=True)
            synchronised: Any = DiLoCo(manager, [model], training.optimizer, outer, **options)
        else:
            synchronised = LocalSGD(manager, model, training.optimizer, **options)
        stack.enter_context(synchronised)
        for inputs, labels in training.batches():
            training.optimizer.zero_grad()
            loss_of(model, inputs, labels).backward()  # type: ignore[no-untyped-call]
            training.optimizer.step()  # torchft synchronizes in this call
        training.finish()
        task.publish(f"done-{task.rank}", "")
        for rank in range(task.world):  # the others need rank 0's lighthouse until they are done
            task.wait_for(f"done-{rank}")
    if lighthouse is not None:
        lighthouse.shutdown()


def _manager(task: Task, model: nn.Module, optimizer: torch.optim.Optimizer, store_port: int) -> Manager:
    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    return Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=MIN_REPLICAS,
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
