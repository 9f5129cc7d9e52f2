"""`join_torchrun()`: makes each machine, or each process, of a torchrun job a peer of one swarm."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, Literal

from torch import distributed, nn
from torch.distributed import rendezvous  # type: ignore[attr-defined]
from torch.optim import Optimizer

from ray_gossip.errors import UserError
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.session import current_session
from ray_gossip.loop.torch_job import PeerDataParallel, TorchJob, check_model_and_peer_per
from ray_gossip.state.sharded_state import is_sharded
from ray_gossip.state.tensors.device import CPU, collective_backend, set_current_device

_VARIABLES = ("RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")


def join_torchrun(
    model: nn.Module,
    *,
    optimizer: Optimizer | None = None,
    peer_per: Literal["machine", "process"] = "machine",
    ddp_kwargs: Mapping[str, Any] | None = None,
    **options: Any,
) -> tuple[nn.Module, LoopPeer]:
    """Makes each machine of a torchrun job a peer. Call it in every process, in place of `DistributedDataParallel`.

    The processes of a machine average their gradients among themselves, and the machines gossip. The peers start
    together, from the model of rank 0 unless another has a saved state, and are numbered like the machines. They get
    the swarm's address and secret through torchrun's store, encrypted.
    A secret that the user gives, as for `join`, does not pass through the store.

    It creates the default process group, over all ranks, unless the script has done so.

    Args:
        model: on this process's device, and not wrapped in `DistributedDataParallel`. Its `SyncBatchNorm` layers are
            restricted to the processes of the peer. It may be under `fully_shard`, with a mesh of this machine's ranks.
        optimizer: each of its steps counts as a local step. None: the loop calls `peer.step()`.
        peer_per: "process" makes each process a peer, so that no gradients are averaged at all.
        ddp_kwargs: arguments of `DistributedDataParallel`, such as `find_unused_parameters`.
        options: other arguments of `join`, such as `config`. With `initial_peers`, all peers join that swarm.

    Returns:
        The model to train with, and the peer. The model is a `DistributedDataParallel`, also on a machine with one
        process. With `peer_per="process"` or a sharded model, it is the given model.

    Raises:
        UserError: torchrun has not started this process, or an argument is invalid.
        SwarmError: as in `join`.
    """
    ddp_kwargs = ddp_kwargs or {}
    _check_join_arguments(model, peer_per, ddp_kwargs, options)
    _check_started_by_torchrun()
    if not distributed.is_initialized():
        device = next((parameter.device for parameter in model.parameters()), CPU)
        set_current_device(device)  # NCCL puts barriers and pickled objects there
        distributed.init_process_group(collective_backend(device))

    store, _, _ = next(rendezvous("env://"))
    job = TorchJob(store, peer_per)
    job.limit_sync_batch_norm_to_peer(model)
    if is_sharded(model):
        options["process_group"] = job.peer_group
    elif peer_per == "machine":
        model = PeerDataParallel(model, process_group=job.peer_group, **ddp_kwargs)
    return model, job.join(model, optimizer=optimizer, **options)


def _check_join_arguments(
    model: nn.Module, peer_per: str, ddp_kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> None:
    check_model_and_peer_per(model, peer_per, fix="pass the plain model, and the wrapper's arguments as ddp_kwargs")
    if peer_per == "process" and ddp_kwargs:
        raise UserError('peer_per="process" uses no DistributedDataParallel: leave out ddp_kwargs')
    if ddp_kwargs and is_sharded(model):
        raise UserError("a sharded model uses no DistributedDataParallel: leave out ddp_kwargs")
    if "process_group" in options or "process_group" in ddp_kwargs:
        raise UserError("join_torchrun creates the process group of each peer: leave out process_group, or call join")


def _check_started_by_torchrun() -> None:
    if current_session() is not None:
        raise UserError("this loop was started by a driver, not by torchrun: call ray_gossip.join instead")
    if missing := [name for name in _VARIABLES if not os.environ.get(name)]:
        raise UserError(
            f"this process was not started by torchrun ({missing[0]} is not set): start the script with torchrun, or "
            "call ray_gossip.join; with mp.spawn or SLURM, use ray_gossip.GossipDataParallel"
        )
