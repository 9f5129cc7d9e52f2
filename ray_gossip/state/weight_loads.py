"""Notices that a loop loads weights into its model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ray_gossip.state.sharded_state import ShardedState
from ray_gossip.state.tensors.drift import summarize_tensor
from ray_gossip.state.tensors.hidden_state import hide_hook
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.tensor_memory import is_plain, local_tensor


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
