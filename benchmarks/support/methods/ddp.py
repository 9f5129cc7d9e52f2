"""DistributedDataParallel with gloo.

Variants: `ddp`; `fp16`, which compresses the gradients; and `post-local`, which averages gradients during the first
tenth of the training and parameters at each interval afterwards.
"""

from __future__ import annotations

import sys
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook import PostLocalSGDState, post_localSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn.parallel import DistributedDataParallel

from support.methods.task import Task, Training, loss_of

TIMEOUT = timedelta(seconds=60)


def main() -> None:
    task = Task.parse(sys.argv[1])
    training = Training(task)
    store: Any = dist.FileStore(  # type: ignore[attr-defined]
        f"{task.folder}/store", task.world
    )
    dist.init_process_group("gloo", store=store, rank=task.rank, world_size=task.world, timeout=TIMEOUT)
    model = DistributedDataParallel(training.model)
    if task.method == "fp16":
        model.register_comm_hook(None, fp16_compress_hook)
    train(training, model, is_local=task.method == "post-local")
    dist.destroy_process_group()


def train(training: Training, model: DistributedDataParallel, *, is_local: bool) -> None:
    optimizer: Any = training.optimizer
    if is_local:
        warm_up = training.task.warm_up
        subgroup, _ = dist.new_subgroups(group_size=1)  # each process counts as one node
        state = PostLocalSGDState(  # type: ignore[no-untyped-call]
            process_group=None, subgroup=subgroup, start_localSGD_iter=warm_up
        )
        model.register_comm_hook(state, post_localSGD_hook)
        averager = PeriodicModelAverager(period=training.task.interval, warmup_steps=warm_up)
        optimizer = PostLocalSGDOptimizer(optim=training.optimizer, averager=averager)
    for inputs, labels in training.batches():
        optimizer.zero_grad()
        loss_of(model, inputs, labels).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    training.finish()


if __name__ == "__main__":
    main()
