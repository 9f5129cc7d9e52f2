"""Notices that a loop loads weights into its model, and the optimizer steps that only serve the loading."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.sharded_state import ShardedState
from ray_gossip.state.tensors.drift import summarize_tensor
from ray_gossip.state.tensors.hidden_state import hide_hook
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.tensor_memory import is_plain, local_tensor

_MAX_CHECKED_STEPS = 8  # in a row at rate 0; saving or loading takes one or two


class WeightLoads:
    """Watches `load_state_dict` of a model and of its parts. Only that call costs time, and waits for the device.

    It ignores a teacher, a target network or an EMA, which loops load as a part of training.

    Args:
        optimizer: its parameters are watched. None: the trainable ones, except for extra tensors.
        sharded: the state of a sharded model. Then each rank watches its shards, and rank 0 asks the others.
    """

    def __init__(self, averaged: ModelState, optimizer: Optimizer | None, sharded: ShardedState | None = None) -> None:
        self._sharded = sharded
        if sharded is not None:
            sharded.weight_loads = self
        if optimizer is None:
            trained = [each for name, each in averaged.model.named_parameters() if not averaged.is_extra_tensor(name)]
        else:
            trained = [each for group in optimizer.param_groups for each in group["params"]]
        watched = {id(parameter) for parameter in trained if parameter.requires_grad}
        self._averaged = averaged
        self._before: dict[int, Tensor] = {}  # by parameter: a summary of it before the first load
        self._changed = set[int]()
        self._hooks: list[_LoadHook] = []
        for module in averaged.model.modules():
            if names := [name for name, each in module.named_parameters(recurse=False) if id(each) in watched]:
                self._hooks.append(hook := _LoadHook(self, module, names))
                module._load_state_dict_pre_hooks[id(hook)] = hook  # a scripted module refuses the method for it
                hide_hook(module._load_state_dict_pre_hooks, id(hook))

    def take_change(self) -> bool:
        """Returns whether loading has changed the weights since the last call. A swap that was undone has not."""
        if self._sharded is None and not self._before:
            return False
        has_changed = bool(self._changed)
        if (state := self._sharded) is not None and (self._before or state.ranks.rank > 0):
            if state.ranks.rank == 0:
                state.run_in_other_ranks(_take_change_in_other_rank)
            has_changed = bool(state.ranks.all_reduce_sum(torch.tensor([int(has_changed)], device="cpu")))
        if has_changed:
            self._averaged.drop_remainders()
        self._before.clear()
        self._changed.clear()
        return has_changed

    def record_load(self, parameter: Tensor, loaded: Tensor) -> None:
        """Records that `loaded` is about to be copied into a parameter."""
        own, given = local_tensor(parameter).detach(), local_tensor(loaded).detach()
        if id(parameter) not in self._before:
            self._before[id(parameter)] = summarize_tensor(own).to("cpu", copy=True)
        if not own.numel():  # the last ranks may hold nothing of a parameter
            return
        # torch.distributed.checkpoint reads into the parameter itself, so its earlier values are unknown.
        is_comparable = is_plain(own) and is_plain(given) and given.data_ptr() != own.data_ptr()
        if is_comparable and torch.equal(summarize_tensor(given.to(own.dtype)).cpu(), self._before[id(parameter)]):
            self._changed.discard(id(parameter))
        else:
            self._changed.add(id(parameter))

    def close(self) -> None:
        """Removes the hooks from the model."""
        for hook in self._hooks:
            hook.module._load_state_dict_pre_hooks.pop(id(hook), None)
        self._hooks = []


def _take_change_in_other_rank(state: ShardedState) -> None:
    state.weight_loads.take_change()


class _LoadHook:
    def __init__(self, loads: WeightLoads, module: nn.Module, names: list[str]) -> None:
        self._loads = loads
        self.module = module
        self._names = names

    def __call__(self, state: Mapping[str, Any], prefix: str, *_: Any) -> None:
        for name in self._names:
            parameter, loaded = getattr(self.module, name, None), state.get(prefix + name)
            if isinstance(parameter, Tensor) and isinstance(loaded, Tensor):
                self._loads.record_load(parameter, loaded)


class EmptyStepFilter:
    """Recognizes the dummy steps by which torch.distributed.checkpoint creates an optimizer's state.

    Such a step has a learning rate of 0, and gradients of 0.

    Reading gradients waits for the device, so it looks only at the first few steps in a row that have rate 0. Later
    ones count, so that a loop at rate 0 takes part in rounds whatever its gradients are.

    Args:
        shard_ranks: the ranks, if each has its own part of the gradients. They must come to the same answer.
    """

    def __init__(self, shard_ranks: RankGroup | None) -> None:
        self._shard_ranks = shard_ranks
        self._num_steps_at_rate_zero = 0

    def is_empty(self, optimizer: Optimizer) -> bool:
        """Returns whether the step that has just ended was a dummy step. Call it after every step, in all ranks."""
        is_rate_zero = all(_is_zero_on_host(group.get("lr")) for group in optimizer.param_groups)
        self._num_steps_at_rate_zero = self._num_steps_at_rate_zero + 1 if is_rate_zero else 0
        if not 0 < self._num_steps_at_rate_zero <= _MAX_CHECKED_STEPS:
            return False
        gradients = [each.grad for group in optimizer.param_groups for each in group["params"] if each.grad is not None]
        has_gradients = any(not is_plain(each) or bool(each.any()) for each in map(local_tensor, gradients))
        if self._shard_ranks is not None and self._shard_ranks.is_connected:
            has_gradients = any(found for (found,) in self._shard_ranks.start_all_gather(has_gradients)())
        return not has_gradients


def _is_zero_on_host(rate: Any) -> bool:
    return (not isinstance(rate, Tensor) or rate.is_cpu) and bool(rate == 0)
