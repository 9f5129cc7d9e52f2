"""Divides the ranks of a `torch.distributed` job into peers, and starts their swarm through the job's store."""

from __future__ import annotations

import functools
import ipaddress
import itertools
import json
import os
import socket
from collections import defaultdict
from typing import Any, SupportsIndex, cast

import torch
from torch import distributed, nn
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]
from torch.distributed.algorithms.join import JoinHook
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parallel import DistributedDataParallel

from ray_gossip.config.loading import to_config
from ray_gossip.errors import UserError, to_masked_printable_line
from ray_gossip.loop.ddp_hooks import REPLACED_METHODS
from ray_gossip.loop.gradient_join import GradientJoinHook
from ray_gossip.loop.invitations import Invitations
from ray_gossip.loop.join_swarm import join_without_driver
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.runtime import PeerRuntime
from ray_gossip.loop.saving_notices import SavingNotices
from ray_gossip.loop.stderr_reporter import StderrReporter
from ray_gossip.loop.uneven_inputs import WatchedDataParallel
from ray_gossip.state.tensors.hidden_state import hide_attribute
from ray_gossip.state.torch_names import check_torch_targets
from ray_gossip.swarm.access.secret_file import FILE, TEXT
from ray_gossip.system.addresses import any_port_multiaddr, local_ip_for_multiaddr
from ray_gossip.system.linux import machine_id, network_namespace

_calls = itertools.count()  # each swarm has its own keys in the store
_ONE_MACHINE_ADVICE = 'this machine is one peer: to gossip between its processes, pass peer_per="process"'
_ONE_PROCESS_ADVICE = "this job has one process: start it with more"


class PeerDataParallel(WatchedDataParallel):
    """DDP over the ranks of one peer. A copy or a pickle of it is a plain DDP, as in a script without peers."""

    gradient_runtime: PeerRuntime | None = None  # set if rounds average the gradients of exactly this job's ranks

    @property
    def join_process_group(self) -> Any:
        """The ranks that wait for each other at the end of a `Join` block."""
        return self.process_group if self.gradient_runtime is None else distributed.group.WORLD

    def join_hook(self, **options: Any) -> JoinHook:
        if self.gradient_runtime is None:
            return super().join_hook(**options)
        return GradientJoinHook(self, self.gradient_runtime, **options)

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        plain = DistributedDataParallel.__new__(DistributedDataParallel)
        vars(plain).update(vars(self), process_group=distributed.group.WORLD)  # DDP pickles no other group
        for name in ("peer", "_wrapped_peer", "gradient_runtime", "_pre_forward", *REPLACED_METHODS):
            vars(plain).pop(name, None)
        return object.__new__, (DistributedDataParallel,), plain.__getstate__()  # type: ignore[no-untyped-call]


class TorchJob:
    """The peers of the default process group. All its ranks create this object, and then call `join`.

    Args:
        peer_per: "machine" or "process". None: each machine, unless there is only one.
        like: the process group whose backend and options the peers' groups get. None: the default group.

    Attributes:
        index: the number of earlier swarms of this job.
        peers: the ranks of each.
        peer_group: the process group of this rank's peer.
    """

    def __init__(self, store: Store, peer_per: str | None, *, like: distributed.ProcessGroup | None = None) -> None:
        self.index = next(_calls)
        attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
        self._store = PrefixStore(f"ray_gossip/{attempt}/{self.index}", store)
        self._rank = distributed.get_rank()

        # Each torchrun counts as a machine, and so does each container with its own network.
        own_machine = os.environ.get("GROUP_RANK") or f"{machine_id()} {network_namespace()}"
        machines = defaultdict[str, list[int]](list)
        for rank, machine in enumerate(self._all_gather("machine", own_machine)):
            machines[machine].append(rank)
        self.num_machines = len(machines)
        self.peer_per = peer_per or ("machine" if self.num_machines > 1 else "process")
        self.peers = list(machines.values())
        if self.peer_per == "process":
            self.peers = [[rank] for rank in range(distributed.get_world_size())]

        self._peer_index = next(index for index, ranks in enumerate(self.peers) if self._rank in ranks)
        self._invitations = Invitations(self._store, peer_index=self._peer_index, num_peers=len(self.peers))
        if self._rank == self.peers[self._peer_index][0]:  # now, so that a peer that fails later delays no other
            self._invitations.request()

        self.peer_group = self._new_peer_group(like)
        self._address = self._find_own_address(store) if self.num_machines > 1 else None

    def limit_sync_batch_norm_to_peer(self, model: nn.Module) -> bool:
        """Keeps SyncBatchNorm from waiting for other peers in every forward pass. Returns whether there is any."""
        layers = [each for each in model.modules() if isinstance(each, nn.SyncBatchNorm)]
        layers = [each for each in layers if each.process_group in (None, distributed.group.WORLD)]
        for layer in layers:
            layer.process_group = self.peer_group
            hide_attribute(layer, "process_group", replacement=None)
        return bool(layers)

    def join(self, model: nn.Module, **options: Any) -> LoopPeer:
        """Starts the swarm, or joins that of `initial_peers`. It takes the arguments of `ray_gossip.join`."""
        _refuse_outer_ddp()
        options.setdefault("founders", len(self.peers))
        if options.get("initial_peers"):
            return join_without_driver(model, **options)

        if self._address and not (options.get("announce_maddrs") or to_config(options.get("config")).swarm.interface):
            options.setdefault("host_maddrs", [any_port_multiaddr(self._address)])
        has_secret = options.get("secret_file") is not None or any(os.environ.get(name) for name in (TEXT, FILE))
        self._invitations.sends_secret = not has_secret
        try:
            peer = join_without_driver(model, invitations=self._invitations, **options)
        except Exception as error:
            if self._rank == 0:
                self._invitations.cancel(to_masked_printable_line(str(error)))
            raise

        if isinstance(model, PeerDataParallel) and peer.runtime.averages_gradients:
            model.gradient_runtime = peer.runtime
        if (client := peer.runtime.swarm_client) is not None:
            client.saving_notices = SavingNotices(peer.peer_index, client.output.notifier)
            if len(self.peers) == 1 and isinstance(client.output, StderrReporter):
                client.output.how_to_meet = _ONE_MACHINE_ADVICE if len(self.peers[0]) > 1 else _ONE_PROCESS_ADVICE
            elif isinstance(client.output, StderrReporter):
                client.output.has_seen_other_peer |= len(client.network.view.present) > 1
        return peer

    def common_to_all_ranks(self, name: str, numbers: list[int]) -> list[int]:
        """Returns those of the numbers that every rank has passed. A collective call, once for each name."""
        gathered = [*map(json.loads, self._all_gather(name, json.dumps(numbers)))]
        return [number for number in numbers if all(number in each for each in gathered)]

    def _all_gather(self, name: str, value: str) -> list[str]:
        """Uses the store, because a collective of NCCL would need the script to have chosen its device."""
        self._store.set(f"{name}/{self._rank}", value)
        keys = [f"{name}/{rank}" for rank in range(distributed.get_world_size())]
        return [each.decode() for each in self._store.multi_get(keys)]

    def _new_peer_group(self, like: distributed.ProcessGroup | None) -> distributed.ProcessGroup:
        own = self.peers[self._peer_index]
        groups = [distributed.new_group(ranks, **_group_options(like)) for ranks in self.peers]
        if len(own) == 1 and any(len(ranks) > 1 for ranks in self.peers):
            # `join` creates one more group in each larger peer. torch names a group by the number of earlier ones, so a
            # later `new_group` of the script would hang unless this process has created as many.
            distributed.new_group(own, backend="gloo", use_local_synchronization=True)
        return cast(distributed.ProcessGroup, groups[self._peer_index])

    def _find_own_address(self, store: Store) -> str:
        """Returns the IP address of this machine that the others reach: the one that leads to the store's host."""
        while isinstance(store, PrefixStore):
            store = store.underlying_store
        host = getattr(store, "host", None) or self._all_gather("host", socket.gethostname())[0]  # a file has no host
        own = _local_ip_for_host(host)

        # On that host itself, its name often resolves to a loopback address.
        remote = [each for each in self._all_gather("address", own) if not ipaddress.ip_address(each).is_loopback]
        return own if own in remote or not remote else _local_ip_for_host(remote[0])


def check_model_and_peer_per(model: nn.Module, peer_per: str, *, fix: str) -> None:
    """Raises UserError if one of them is invalid. `fix` says what to do with a model that is wrapped already."""
    if peer_per not in ("machine", "process"):
        raise UserError(f'peer_per={peer_per!r}: give "machine" or "process"')
    if not isinstance(model, nn.Module):
        raise UserError(f"the model is {type(model).__name__}, not a torch.nn.Module: give the model itself")
    if any(isinstance(module, DistributedDataParallel) for module in model.modules()):
        raise UserError(f"the model is a DistributedDataParallel already, but each peer needs its own: {fix}")


def _group_options(like: distributed.ProcessGroup | None) -> dict[str, Any]:
    """Returns the arguments of `new_group` for a similar group. By itself, a new group has torch's default timeout."""
    group: Any = like or distributed.group.WORLD
    arguments: dict[str, Any] = {} if like is None else {"backend": distributed.get_backend(like)}
    check_torch_targets(group, "_device_types", "_get_backend")
    for device in group._device_types:
        options = getattr(group._get_backend(device), "options", None)  # not every backend has any
        if options is None:
            continue
        arguments["timeout"] = options._timeout
        if getattr(options, "is_high_priority_stream", False):
            arguments["pg_options"] = type(options)(is_high_priority_stream=True)  # `new_group` writes to this object
            arguments["pg_options"]._timeout = options._timeout
    return arguments


@functools.cache
def _refuse_outer_ddp() -> None:
    """Makes DDP's constructor raise UserError for a model that has peers, as in accelerate's `prepare`."""

    def check(parent: nn.Module, _: str, child: nn.Module | None) -> None:
        if torch.compiler.is_compiling() or not isinstance(parent, DistributedDataParallel) or child is None:
            return
        if any(isinstance(each, PeerDataParallel) for each in child.modules()):
            raise UserError(
                "a DistributedDataParallel around this wrapped model would average all peers' gradients at every "
                "step: leave the model out of the call that adds it, such as accelerator.prepare or prepare_model"
            )

    register_module_module_registration_hook(check)


def _local_ip_for_host(host: str) -> str:
    return local_ip_for_multiaddr(f"/dns/{host}/tcp/1")  # any port has the same route
