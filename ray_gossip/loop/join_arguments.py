"""Checks the model and the optimizer that a loop passes to `join`, and builds their state."""

from __future__ import annotations

import os
from collections.abc import Sequence

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from ray_gossip.config.schema import Config
from ray_gossip.errors import UserError
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.sharded_state import ShardedState, is_sharded, reshard, select_process_group
from ray_gossip.state.tensors.model_state import ModelState, check_model_can_be_averaged
from ray_gossip.state.tensors.named_tensors import unwrap_model, unwrap_optimizer
from ray_gossip.state.torch_names import check_torch_names
from ray_gossip.swarm.codec.round_memory import host_memory_bytes


def unwrap_arguments(
    model: nn.Module, optimizer: Optimizer | None, group: distributed.ProcessGroup | None
) -> tuple[nn.Module, Optimizer | None, distributed.ProcessGroup | None, list[DistributedDataParallel]]:
    """Returns the plain model and optimizer, the peer's process group, and the model's DistributedDataParallel."""
    ddp_models = _find_ddp_modules(model)
    if group is None and ddp_models:
        group = ddp_models[0].process_group
    if isinstance(model, nn.Module):
        reshard(model)
        group = select_process_group(model, group)
        if is_sharded(model) and has_ranks_on_other_machines(group):
            raise UserError(
                "the model is sharded over several machines, but a peer is one machine: give fully_shard a mesh of "
                "this machine's ranks, and call ray_gossip.join_torchrun(model)"
            )
    return unwrap_model(model), unwrap_optimizer(optimizer), group, ddp_models


def _find_ddp_modules(model: nn.Module) -> list[DistributedDataParallel]:
    """Returns each DistributedDataParallel in a model, which may be compiled or hold several."""
    modules = model.modules() if isinstance(model, nn.Module) else ()
    return [module for module in modules if isinstance(module, DistributedDataParallel)]


def has_ranks_on_other_machines(group: distributed.ProcessGroup | None) -> bool:
    """Returns whether the group has ranks that torchrun has started on other machines."""
    if group is None or not {"LOCAL_RANK", "LOCAL_WORLD_SIZE"} <= os.environ.keys():
        return False
    first = distributed.get_rank() - int(os.environ["LOCAL_RANK"])
    local = range(first, first + int(os.environ["LOCAL_WORLD_SIZE"]))
    return any(rank not in local for rank in distributed.get_process_group_ranks(group))


def check_join_arguments(model: nn.Module, optimizer: Optimizer | None, config: Config) -> None:
    if config.engine != "gossip" or config.gossip.average_momentum:
        key = "gossip.average_momentum" if config.engine == "gossip" else "engine=hivemind"
        raise UserError(f"{key} needs the optimizer, which a loop of your own keeps to itself: leave it out")
    if not isinstance(model, nn.Module):
        raise UserError(f"the model is {type(model).__name__}, not a torch.nn.Module: give the model itself")
    if optimizer is not None and not isinstance(optimizer, Optimizer):
        raise UserError(f"the optimizer is {type(optimizer).__name__}, not a torch.optim.Optimizer")
    if config.gossip.averages_gradients and is_sharded(model):
        raise UserError(
            "gossip.average=gradients does not work with a sharded model (FSDP2), nor does tune.baselines=ddp: "
            "leave it out"
        )
    check_torch_names(averages_gradients=config.gossip.averages_gradients)
    check_model_can_be_averaged(model, called="the model")


def build_model_state(model: nn.Module, extra_tensors: Sequence[str], config: Config) -> ModelState:
    names = [extra_tensors] if isinstance(extra_tensors, (str, torch.Tensor, nn.Module)) else list(extra_tensors)
    if not all(isinstance(name, str) for name in names):
        raise UserError("extra_tensors takes names, as in model.state_dict(), not tensors or modules: give their names")
    return ModelState(model, extra_tensors=[*config.gossip.extra_tensors, *map(str, names)])


def build_loop_state(averaged: ModelState, optimizer: Optimizer | None, ranks: RankGroup, config: Config) -> LoopState:
    if not is_sharded(averaged.model):
        return LoopState(averaged.model, averaged, optimizer, ranks)
    is_cpu = next(averaged.model.parameters()).is_cpu
    num_bytes = host_memory_bytes(config.gossip, 4 * averaged.size, num_peers=config.swarm.num_peers, is_cpu=is_cpu)
    return ShardedState(averaged.model, averaged, optimizer, ranks, averaging_bytes=num_bytes)
