"""DistributedDataParallel with gloo."""

from __future__ import annotations

import sys
from datetime import timedelta

import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from support.methods.task import Task
from support.methods.training import Training

TIMEOUT = timedelta(seconds=120)


def main() -> None:
    task = Task.from_json(sys.argv[1])
    training = Training(task)
    store = f"file://{task.folder}/store"
    dist.init_process_group("gloo", init_method=store, rank=task.rank, world_size=task.world, timeout=TIMEOUT)
    training.model = DistributedDataParallel(training.model)
    for _ in training.steps():
        pass
    training.finish()
    task.wait_for_all("done")


if __name__ == "__main__":
    main()
