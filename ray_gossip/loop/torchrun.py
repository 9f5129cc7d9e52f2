"""`join_torchrun()`: makes each machine, or each process, of a torchrun job a peer of one swarm."""

from __future__ import annotations

import ipaddress
import itertools
import json
import os
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple, cast

from torch import distributed, nn
from torch.distributed import PrefixStore, Store, rendezvous  # type: ignore[attr-defined]
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from ray_gossip.access.secret_file import FILE, TEXT
from ray_gossip.config import to_config
from ray_gossip.errors import UserError, to_masked_printable_line
from ray_gossip.loop.invitations import Invitations
from ray_gossip.loop.join_swarm import join_without_driver
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.session import current_session
from ray_gossip.system.addresses import any_port_multiaddr, local_ip_for_multiaddr
from ray_gossip.training.device import CPU, collective_backend, set_current_device
from ray_gossip.training.sharded_state import is_sharded

_VARIABLES = ("RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
_calls = itertools.count()  # each call has its own keys in the store


class _Machine(NamedTuple):
    """The processes that one torchrun has started."""

    ranks: list[int]
    address: str  # the IP address by which it reaches MASTER_ADDR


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
    the swarm's address and secret through torchrun's store.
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

    store = _open_torchrun_store()
    machines = _wait_for_all_machines(store)
    peers = [machine.ranks for machine in machines]
    if peer_per == "process":
        peers = [[rank] for ranks in peers for rank in ranks]
    peer_index = next(index for index, ranks in enumerate(peers) if distributed.get_rank() in ranks)

    group = _new_peer_process_group(peers, peer_index)
    _limit_sync_batch_norm_to_peer(model, group)
    if is_sharded(model):
        options["process_group"] = group
    elif peer_per == "machine":
        model = DistributedDataParallel(model, process_group=group, **ddp_kwargs)

    options.setdefault("founders", len(peers))
    if options.get("initial_peers"):
        return model, join_without_driver(model, optimizer=optimizer, **options)
    if len(machines) > 1 and not (options.get("announce_maddrs") or to_config(options.get("config")).swarm.interface):
        addresses = [machine.address for machine in machines]
        own = _ip_reachable_by_other_machines(addresses[int(os.environ["GROUP_RANK"])], addresses)
        options.setdefault("host_maddrs", [any_port_multiaddr(own)])
    invitations = Invitations(store, peer_index=peer_index, num_peers=len(peers), sends_secret=not _has_secret(options))
    try:
        return model, join_without_driver(model, optimizer=optimizer, invitations=invitations, **options)
    except Exception as error:
        if distributed.get_rank() == 0:
            invitations.cancel(to_masked_printable_line(str(error)))
        raise


def _ip_reachable_by_other_machines(own: str, addresses: Sequence[str]) -> str:
    """Returns the IP address of this machine that the others reach, given those by which each reaches MASTER_ADDR.

    On the machine that MASTER_ADDR names, the name often resolves to a loopback address.
    """
    remote = [address for address in addresses if not ipaddress.ip_address(address).is_loopback]
    if own in remote or not remote:
        return own
    return _local_ip_for_host(remote[0])


def _check_join_arguments(
    model: nn.Module, peer_per: str, ddp_kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> None:
    if peer_per not in ("machine", "process"):
        raise UserError(f'peer_per={peer_per!r}: give "machine" or "process"')
    if peer_per == "process" and ddp_kwargs:
        raise UserError('peer_per="process" uses no DistributedDataParallel: leave out ddp_kwargs')
    if ddp_kwargs and isinstance(model, nn.Module) and is_sharded(model):
        raise UserError("a sharded model uses no DistributedDataParallel: leave out ddp_kwargs")
    if "process_group" in options or "process_group" in ddp_kwargs:
        raise UserError("join_torchrun creates the process group of each peer: leave out process_group, or call join")
    if not isinstance(model, nn.Module):
        raise UserError(f"the model is {type(model).__name__}, not a torch.nn.Module: give the model itself")
    if any(isinstance(module, DistributedDataParallel) for module in model.modules()):
        raise UserError(
            "the model is a DistributedDataParallel already, but join_torchrun wraps it for each machine: pass the "
            "plain model, and the wrapper's arguments as ddp_kwargs"
        )


def _check_started_by_torchrun() -> None:
    if current_session() is not None:
        raise UserError("this loop was started by a driver, not by torchrun: call ray_gossip.join instead")
    if missing := [name for name in _VARIABLES if not os.environ.get(name)]:
        raise UserError(
            f"this process was not started by torchrun ({missing[0]} is not set): start the script with torchrun, or "
            "call ray_gossip.join instead"
        )


def _open_torchrun_store() -> Store:
    """Returns a part of torchrun's store that no earlier call or attempt of this job has used."""
    store, _, _ = next(rendezvous("env://"))
    attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
    return PrefixStore(f"ray_gossip/{attempt}/{next(_calls)}", store)


def _wait_for_all_machines(store: Store) -> list[_Machine]:
    """Waits for all machines of the job, and returns them in the order of their ranks."""
    if int(os.environ["LOCAL_RANK"]) == 0:
        first = int(os.environ["RANK"])
        ranks = list(range(first, first + int(os.environ["LOCAL_WORLD_SIZE"])))
        own = _Machine(ranks, _local_ip_for_host(os.environ["MASTER_ADDR"]))
        store.set(f"machine/{os.environ['GROUP_RANK']}", json.dumps(own))
    num_machines = int(os.environ["GROUP_WORLD_SIZE"])
    return [_Machine(*json.loads(store.get(f"machine/{index}"))) for index in range(num_machines)]


def _local_ip_for_host(host: str) -> str:
    return local_ip_for_multiaddr(f"/dns/{host}/tcp/1")  # any port has the same route


def _new_peer_process_group(peers: list[list[int]], peer_index: int) -> distributed.ProcessGroup:
    """Returns the process group of this peer. All ranks of the job call it."""
    groups = [distributed.new_group(ranks) for ranks in peers]
    if len(peers[peer_index]) == 1 and any(len(ranks) > 1 for ranks in peers):
        # `join` creates one more group in each larger peer. torch names a group by the number of earlier ones, so a
        # later `new_group` of the script would hang unless this process has created as many.
        distributed.new_group(peers[peer_index], backend="gloo", use_local_synchronization=True)
    return cast(distributed.ProcessGroup, groups[peer_index])


def _limit_sync_batch_norm_to_peer(model: nn.Module, group: distributed.ProcessGroup) -> None:
    """Keeps SyncBatchNorm from waiting for other peers in every forward pass."""
    for module in model.modules():
        if isinstance(module, nn.SyncBatchNorm) and module.process_group in (None, distributed.group.WORLD):
            module.process_group = group


def _has_secret(options: Mapping[str, Any]) -> bool:
    """Returns whether the user has given a secret."""
    return options.get("secret_file") is not None or any(os.environ.get(name) for name in (TEXT, FILE))
