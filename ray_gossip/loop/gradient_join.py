"""Gives `with model.join():` the result of DDP in a job whose rounds carry gradients.

A rank that has run out of batches answers DDP's collectives, but takes part in no round. So from the first forward
pass that a rank misses until the end of the block, the wrapper is a plain DDP over the whole job.
"""

from __future__ import annotations

from typing import Any
from weakref import WeakSet

import torch
from torch import distributed
from torch.distributed.algorithms.join import JoinHook, _JoinConfig
from torch.nn.parallel import DistributedDataParallel

from ray_gossip.errors import UserError
from ray_gossip.loop.runtime import PeerRuntime
from ray_gossip.state.torch_names import check_torch_targets

_open_hooks: list[GradientJoinHook] = []  # one for each wrapper in the block
_were_uneven = WeakSet[DistributedDataParallel]()  # the states of their optimizers differ, and so do later steps


class GradientJoinHook(JoinHook):
    """The hook of one wrapper for one block, whose process group must be that of the job."""

    def __init__(self, wrapper: DistributedDataParallel, runtime: PeerRuntime, **options: Any) -> None:
        check_torch_targets(wrapper, "_pre_forward", "_update_process_group", "_join_config")
        check_torch_targets(wrapper.reducer, "_get_zeros_like_grad_buckets")
        self._wrapper: Any = wrapper
        self._runtime = runtime
        for earlier in [each for each in _open_hooks if each._wrapper is wrapper]:  # an error has ended its block
            earlier._close()
        self._peer_group = wrapper.process_group
        self._ddp_hook = DistributedDataParallel.join_hook(wrapper)  # type: ignore[no-untyped-call]
        self._divides_by_all_ranks = options.get("divide_by_initial_world_size", True)
        self._counts_ranks = False
        self._hooks = runtime.backward_hooks.of_wrapper[wrapper]

        _open_hooks.append(self)
        vars(wrapper)["_pre_forward"] = torch.compiler.disable(self._pre_forward)

    def main_hook(self) -> None:
        _span_job()
        self._ddp_hook.main_hook()

    def post_hook(self, is_last_joiner: bool) -> None:
        if self._wrapper in _were_uneven:
            self.use_job_group()
            self._ddp_hook.post_hook(is_last_joiner)
            (self._runtime.local_step,) = self._max_of_ranks(self._runtime.local_step)
        self._wrapper._join_config = _JoinConfig.construct_disabled_join_config()  # type: ignore[no-untyped-call]
        self._close()

    def use_job_group(self) -> None:
        """Makes DDP average the gradients of all ranks, in place of the rounds. All ranks call it."""
        wrapper = self._wrapper
        if self._runtime.are_rounds_paused:
            return
        positions = {each.data_ptr(): position for position, each in enumerate(wrapper.parameters())}
        buckets = wrapper.reducer._get_zeros_like_grad_buckets()
        order = hash(tuple(positions[each.data_ptr()] for bucket in buckets for each in bucket.parameters())) % 2**62
        if self._max_of_ranks(order, -order) != [order, -order]:
            raise UserError(
                "model.join() cannot average these gradients, because the ranks use the parameters in different "
                "orders: pass find_unused_parameters=True, or give all ranks the same number of batches"
            )

        wrapper._update_process_group(distributed.group.WORLD)
        _were_uneven.add(wrapper)
        self._runtime.are_rounds_paused = True

    def _pre_forward(self, *inputs: Any, **options: Any) -> Any:
        wrapper, config = self._wrapper, self._wrapper._join_config
        if not config.enable or config.throw_on_early_termination:  # all ranks take the same steps
            self._close()
        elif config.is_first_joinable or self._counts_ranks:
            wrapper._join_config = config._replace(is_first_joinable=False)  # DDP would count them without waiting
            self._counts_ranks = True
            self._count_active_ranks()
        return type(wrapper)._pre_forward(wrapper, *inputs, **options)

    def _count_active_ranks(self) -> None:
        num_active = torch.ones(1, device=self._wrapper.device)
        distributed.all_reduce(num_active)
        if num_active.item() < distributed.get_world_size():
            _span_job()
            self._hooks.num_active_ranks = None if self._divides_by_all_ranks else int(num_active)

    def _max_of_ranks(self, *numbers: int) -> list[int]:
        tensor = torch.tensor(numbers, device=self._wrapper.device)
        distributed.all_reduce(tensor, distributed.ReduceOp.MAX)
        return tensor.tolist()

    def _close(self) -> None:
        if self._runtime.are_rounds_paused:
            self._runtime.are_rounds_paused = False
            self._wrapper._update_process_group(self._peer_group)
        self._hooks.num_active_ranks = None
        if self in _open_hooks:
            _open_hooks.remove(self)
            del self._wrapper._pre_forward


def _span_job() -> None:
    for hook in _open_hooks:
        hook.use_job_group()
