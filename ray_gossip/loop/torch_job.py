"""Divides the ranks of a `torch.distributed` job into peers, and starts their swarm through the job's store."""

from __future__ import annotations

import ipaddress
import itertools
import os
import socket
from collections import defaultdict
from typing import Any, SupportsIndex, cast

from torch import distributed, nn
from torch.distributed import PrefixStore, Store  # type: ignore[attr-defined]
from torch.nn.parallel import DistributedDataParallel

from ray_gossip.config import to_config
from ray_gossip.errors import UserError, to_masked_printable_line
from ray_gossip.loop.invitations import Invitations
from ray_gossip.loop.join_swarm import join_without_driver
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.saving_notices import SavingNotices
from ray_gossip.loop.stderr_reporter import StderrReporter
from ray_gossip.state.tensors.hidden_state import hide_attribute
from ray_gossip.swarm.access.secret_file import FILE, TEXT
from ray_gossip.system.addresses import any_port_multiaddr, local_ip_for_multiaddr
from ray_gossip.system.linux import machine_id

_calls = itertools.count()  # each swarm has its own keys in the store
_ONE_MACHINE_ADVICE = 'this machine is one peer: to gossip between its processes, pass peer_per="process"'
_ONE_PROCESS_ADVICE = "this job has one process: start it with more"


class PeerDataParallel(DistributedDataParallel):
    """DDP over the ranks of one peer. A copy or a pickle of it is a plain DDP, as in a script without peers."""

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        plain = DistributedDataParallel.__new__(DistributedDataParallel)
        vars(plain).update(vars(self), process_group=distributed.group.WORLD)  # DDP pickles no other group
        for name in ("peer", "join_hook", "__getstate__"):
            vars(plain).pop(name, None)
        return object.__new__, (DistributedDataParallel,), plain.__getstate__()  # type: ignore[no-untyped-call]


class TorchJob:
    """The peers of the default process group. All its ranks create this object, and then call `join`.

    Args:
        peer_per: "machine" or "process". None: each machine, unless there is only one.

    Attributes:
        peers: the ranks of each.
        peer_group: the process group of this rank's peer.
    """

    def __init__(self, store: Store, peer_per: str | None) -> None:
        attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
        self._store = PrefixStore(f"ray_gossip/{attempt}/{next(_calls)}", store)
        self._rank = distributed.get_rank()

        # Each torchrun counts as a machine, also if two run on one host, as in two containers.
        machines = defaultdict[str, list[int]](list)
        for rank, machine in enumerate(self._all_gather("machine", os.environ.get("GROUP_RANK") or machine_id())):
            machines[machine].append(rank)
        self.num_machines = len(machines)
        self.peer_per = peer_per or ("machine" if self.num_machines > 1 else "process")
        self.peers = list(machines.values())
        if self.peer_per == "process":
            self.peers = [[rank] for rank in range(distributed.get_world_size())]

        self._peer_index = next(index for index, ranks in enumerate(self.peers) if self._rank in ranks)
        self.peer_group = self._new_peer_group()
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
        options.setdefault("founders", len(self.peers))
        if options.get("initial_peers"):
            return join_without_driver(model, **options)

        if self._address and not (options.get("announce_maddrs") or to_config(options.get("config")).swarm.interface):
            options.setdefault("host_maddrs", [any_port_multiaddr(self._address)])
        has_secret = options.get("secret_file") is not None or any(os.environ.get(name) for name in (TEXT, FILE))
        invitations = Invitations(
            self._store, peer_index=self._peer_index, num_peers=len(self.peers), sends_secret=not has_secret
        )
        try:
            peer = join_without_driver(model, invitations=invitations, **options)
        except Exception as error:
            if self._rank == 0:
                invitations.cancel(to_masked_printable_line(str(error)))
            raise

        if (client := peer.runtime.swarm_client) is not None:
            client.saving_notices = SavingNotices(peer.peer_index, client.output.notifier)
            if len(self.peers) == 1 and isinstance(client.output, StderrReporter):
                client.output.how_to_meet = _ONE_MACHINE_ADVICE if len(self.peers[0]) > 1 else _ONE_PROCESS_ADVICE
            elif isinstance(client.output, StderrReporter):
                client.output.has_seen_other_peer |= len(client.network.view.present) > 1
        return peer

    def _all_gather(self, name: str, value: str) -> list[str]:
        """Uses the store, because a collective of NCCL would need the script to have chosen its device."""
        self._store.set(f"{name}/{self._rank}", value)
        keys = [f"{name}/{rank}" for rank in range(distributed.get_world_size())]
        return [each.decode() for each in self._store.multi_get(keys)]

    def _new_peer_group(self) -> distributed.ProcessGroup:
        own = self.peers[self._peer_index]
        groups = [distributed.new_group(ranks) for ranks in self.peers]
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


def _local_ip_for_host(host: str) -> str:
    return local_ip_for_multiaddr(f"/dns/{host}/tcp/1")  # any port has the same route
