"""DistributedDataParallel with gloo, and optionally with one of torch's hooks that compress the gradients."""

from __future__ import annotations

import sys
from datetime import timedelta

import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from support.methods.task import Task
from support.methods.training import Training

TIMEOUT = timedelta(seconds=120)


def main() -> None:
    task = Task.from_json(sys.argv[1])
    training = Training(task)
    store = f"file://{task.folder}/store"
    dist.init_process_group("gloo", init_method=store, rank=task.rank, world_size=task.world, timeout=TIMEOUT)
    # PowerSGD starts all-reduces in callbacks, whose order differs between the ranks of gloo with several buckets.
    training.model = model = DistributedDataParallel(training.model, bucket_cap_mb=10**4 if task.power_sgd else None)
    if task.power_sgd:
        rank, start = task.power_sgd
        state = PowerSGDState(None, matrix_approximation_rank=rank, start_powerSGD_iter=start)
        model.register_comm_hook(state, powerSGD_hook)
    elif task.sends_bf16:  # DDP refuses the hook by its name unless there is NCCL, although gloo has bfloat16
        model.register_comm_hook(None, lambda state, bucket: bf16_compress_hook(state, bucket))
    for _ in training.steps():
        pass
    training.finish()
    task.wait_for_all("done")


if __name__ == "__main__":
    main()
