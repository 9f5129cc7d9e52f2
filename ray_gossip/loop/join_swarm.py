"""`join()`: makes a user's training loop a peer of a new swarm, of a running one, or of a driver's."""

from __future__ import annotations

import contextlib
import gc
import os
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from ray_gossip import models
from ray_gossip.config import Config, replace_values, to_config
from ray_gossip.config.gossip import PLAIN_MEAN
from ray_gossip.errors import UserError
from ray_gossip.events.records import Notice
from ray_gossip.loop.checkpoint_state import LoopCheckpointState
from ray_gossip.loop.engine_interface import Engine
from ray_gossip.loop.invitations import Invitations
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.session import Session, StopRequested, current_session
from ray_gossip.loop.stderr_reporter import print_notice
from ray_gossip.loop.step_observers import observe_other_optimizers
from ray_gossip.loop.swarm_client import SwarmClient
from ray_gossip.loop.uncounted_steps import trainable_parameter_ids, warn_of_uncounted_steps
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.sharded_state import ShardedState, is_sharded, reshard, select_process_group
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.named_tensors import unwrap_model, unwrap_optimizer
from ray_gossip.swarm.access.auth_tokens import OPEN, Secret
from ray_gossip.swarm.access.identity import ListenOptions, PeerSlot, SwarmSettings
from ray_gossip.swarm.access.secret_file import secret_for_swarm, store_secret
from ray_gossip.swarm.codec.round_memory import host_memory_bytes
from ray_gossip.swarm.gossip.engine import GossipEngine
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.system.addresses import check_identity_file, check_multiaddr
from ray_gossip.system.linux import machine_id
from ray_gossip.system.usage import check_memory_for_copy

_SHARED_KEYS = ("engine", "seed", "gossip.")  # the data, the model and the number of steps are each loop's own
_MULTI_MACHINE_PEER_WARNING = (
    "the machines of this job are one peer, so they all-reduce in every step and nothing gossips between them: to "
    "make each a peer, call model, peer = ray_gossip.join_torchrun(model) in place of DistributedDataParallel and join"
)
# The peers without a driver, and their process ids.
_joined_peers: WeakKeyDictionary[LoopPeer, int] = WeakKeyDictionary()


def join(
    model: nn.Module,
    *,
    optimizer: Optimizer | None = None,
    extra_tensors: Sequence[str] = (),
    initial_peers: Sequence[str] = (),
    founders: int = 1,
    config: Config | Mapping[str, Any] | Path | str | None = None,
    host_maddrs: Sequence[str] = ListenOptions.host_maddrs,
    announce_maddrs: Sequence[str] = (),
    identity_path: Path | str | None = None,
    secret_file: Path | str | None = None,
    resumed: Mapping[str, Any] | None = None,
    process_group: distributed.ProcessGroup | None = None,
) -> LoopPeer:
    """Starts a swarm or joins one, and prints to standard error how other peers can join.

    In a loop that a driver has started (`GossipTrainer(train_loop)`, `train.loop`), it joins the driver's swarm and
    takes only `model`, `optimizer`, `extra_tensors` and `process_group`.

    It works in any thread and with the model on any device. If the same model has joined before, as in a notebook
    cell that runs again, the earlier peer leaves.

    Args:
        model: its trainable parameters (float32 or bfloat16) and the running statistics of its layers in training mode
            are averaged, so freeze parameters before joining. A peer that joins a running swarm takes over the swarm's
            model. With `DistributedDataParallel` or `fully_shard`, every rank calls `join`, and they form one peer.
        optimizer: each of its steps counts as a local step. None: the loop calls `peer.step()`.
        extra_tensors: further tensors to average, besides those of `gossip.extra_tensors`: an EMA, a codebook, layers
            that are unfrozen later. Give their names or those of their modules, in which * matches any text.
        initial_peers: multiaddrs of peers of the swarm; one is enough. Empty: start a new swarm.
        founders: the number of peers that begin together, including this one. `join` waits for them for at most
            `swarm.start_s`. A peer that joins a running swarm does not wait.
        config: a Config, a mapping such as {"gossip": {"steps": 10}}, or a YAML file. Only `seed`, `gossip`, and
            start_s, final_s, open, interface and port_range of `swarm` apply. Peers need the same `seed` and `gossip`.
        host_maddrs: where to listen, such as /ip4/0.0.0.0/tcp/4011 for peers on other machines. The default is a free
            port of 127.0.0.1, or of the address by which this machine reaches `initial_peers`.
        announce_maddrs: the addresses to give to other peers instead, behind a NAT or in a container.
        identity_path: a file with the key of the peer id, which is created if it is missing. Together with a port in
            `host_maddrs`, it keeps the peer's address the same.
        secret_file: a file with the swarm's secret, needed to join peers of another machine or user. The first peer
            prints its path. None: use RAY_GOSSIP_SECRET_FILE or RAY_GOSSIP_SECRET, look the secret up by the address,
            or create one for a new swarm.
        resumed: the result of `peer.state_dict()` to resume from; every rank passes the same. If only some initial
            peers pass a state, the others download their model. A peer that joins a running swarm always takes the
            swarm's model.
        process_group: the ranks that form this peer, which must average their gradients among themselves. None: the
            group of a DDP or sharded model, or else this process alone. Only rank 0 uses the addresses.

    Raises:
        UserError: the model, the config or an address is invalid.
        SwarmError: the peer cannot listen, finds no swarm, or finds one that trains another model.
    """
    if (session := current_session()) is not None:
        is_given = {
            "initial_peers": bool(initial_peers),
            "founders": founders != 1,
            "config": config is not None,
            "host_maddrs": tuple(host_maddrs) != ListenOptions.host_maddrs,
            "announce_maddrs": bool(announce_maddrs),
            "identity_path": identity_path is not None,
            "secret_file": secret_file is not None,
            "resumed": resumed is not None,
        }
        if name := next(filter(is_given.get, is_given), None):
            raise UserError(
                f"join({name}=...): this loop was started by a driver, which has a swarm for it: leave it out"
            )
        return _join_driver_swarm(session, model, optimizer, extra_tensors, process_group)
    return join_without_driver(
        model,
        optimizer=optimizer,
        extra_tensors=extra_tensors,
        initial_peers=initial_peers,
        founders=founders,
        config=config,
        host_maddrs=host_maddrs,
        announce_maddrs=announce_maddrs,
        identity_path=identity_path,
        secret_file=secret_file,
        resumed=resumed,
        process_group=process_group,
    )


def join_without_driver(
    model: nn.Module,
    *,
    optimizer: Optimizer | None = None,
    extra_tensors: Sequence[str] = (),
    initial_peers: Sequence[str] = (),
    founders: int = 1,
    config: Config | Mapping[str, Any] | Path | str | None = None,
    host_maddrs: Sequence[str] = ListenOptions.host_maddrs,
    announce_maddrs: Sequence[str] = (),
    identity_path: Path | str | None = None,
    secret_file: Path | str | None = None,
    resumed: Mapping[str, Any] | None = None,
    process_group: distributed.ProcessGroup | None = None,
    invitations: Invitations | None = None,
) -> LoopPeer:
    """Implements `join` for a script that no driver has started.

    Args:
        invitations: for `join_torchrun`, whose peers find each other through them.
    """
    model, optimizer, group, ddp_models = _unwrap_arguments(model, optimizer, process_group)
    settings = to_config(config)
    _check_join_arguments(model, optimizer, settings)
    if not isinstance(founders, int) or founders < 1:
        raise UserError(f"founders={founders!r}: it counts this peer, so give 1 or more")
    averaged = _build_model_state(model, extra_tensors, settings)
    ranks = RankGroup(group)
    saved = (
        LoopCheckpointState(model, optimizer)
        if resumed is None
        else LoopCheckpointState.from_state_dict(model, optimizer, resumed, rank=ranks.rank)
    )
    if resumed is not None and not resumed.get("rescale") and "rescale" not in settings.gossip.model_fields_set:
        unset = PLAIN_MEAN.keys() - settings.gossip.model_fields_set
        settings = replace_values(settings, {f"gossip.{key}": PLAIN_MEAN[key] for key in unset})
    state = _build_loop_state(averaged, optimizer, ranks, settings)
    client, greeting = None, list[str]()
    if state.ranks.rank == 0:
        with state.ranks.forward_errors_to_other_ranks():
            place = None
            secret = None
            secret_hint = ""
            if invitations is not None and invitations.peer_index > 0:
                place, initial_peers, secret = invitations.receive()
                place.swarm_settings.check_config_matches(settings, only=_SHARED_KEYS)
            elif not initial_peers:
                place = PeerSlot(_new_swarm_settings(settings, 1 if invitations is None else invitations.num_peers), 0)
            listen = _build_listen_options(initial_peers, host_maddrs, announce_maddrs, identity_path, settings)
            if secret is None:
                secret, secret_hint = _resolve_secret(settings, secret_file, initial_peers, place)
            # Only now that the arguments are known to be valid. A DDP script may wrap several models.
            earlier = _end_earlier_peer_of_same_model(model, warns_of_others=invitations is None)
            client = _start_swarm_client(settings, state, replace(listen, secret=secret), initial_peers, place)
            if invitations is not None:  # the job's peers get the secret with their invitation
                secret_hint = secret_hint if secret is None else ""
            greeting = _startup_messages(
                client, settings, secret_hint, num_awaited=0 if initial_peers else founders - 1
            )
            if invitations is not None:
                invitations.send(client.network.identity)
            if _has_ranks_on_other_machines(group):
                greeting.append(_MULTI_MACHINE_PEER_WARNING)
    else:
        earlier = _end_earlier_peer_of_same_model(model)
    try:
        peer = LoopPeer(state, client, saved, optimizer=optimizer, seed=settings.seed, ddp_models=ddp_models)
    except BaseException:
        if client is not None:
            client.network.shutdown()
        raise
    peer.earlier = earlier
    _joined_peers[peer] = os.getpid()

    def enter(client: SwarmClient) -> int:
        for line in greeting:
            client.output.notify(line)
        engine = client.gossip_engine
        has_dialed_swarm = initial_peers and invitations is None
        is_initial = not has_dialed_swarm or engine.joiner.can_become_initial_peer()
        # A script may pass `founders` in its first peer only.
        starts_with_others = founders > 1 or any(each.has_equal_steps for each in client.network.view.present)
        client.choose_equal_steps(has_fixed_share=is_initial and starts_with_others, is_starting=is_initial)
        if has_dialed_swarm and not (saved.local_step and is_initial):
            return engine.join_and_load_model(num_initial_peers=founders)
        return start_swarm(engine, saved, num_initial_peers=founders)

    try:
        if peer._call_on_rank_zero(lambda _: saved.local_step) != saved.local_step:
            raise UserError("join(resumed=...) differs from that of rank 0: pass the same state in every rank")
        with _watching_user_loop(peer, optimizer):
            _enter_swarm(peer, enter, founders=founders, num_ranks=state.ranks.size)
    except BaseException:
        peer.leave(agree=False)
        raise
    return peer


def start_swarm(
    engine: GossipEngine, saved: LoopCheckpointState, *, num_initial_peers: int, wrapper: Engine | None = None
) -> int:
    """Starts a swarm with the other initial peers, or resumes one from their saved models. Returns the local step."""
    outer = wrapper or engine  # engine=hivemind wraps the gossip engine
    # A peer that is late for the start downloads the model, because its untrained one would set the others back.
    if saved.user_state is None and engine.joiner.has_swarm_already_started():
        engine.equal_steps.release_others()
        local_step = outer.join_running_swarm()
        text = f"the other peers started without it, so it continues from their model at local step {local_step}"
        engine.notices.append(Notice.create(text))
        return local_step
    saved.restore_averaging_state(engine)
    if saved.local_step and saved.generation is not None:
        engine.joiner.set_generation(saved.generation)  # initial peers without saved weights take over this peer's
    outer.join(
        num_initial_peers=num_initial_peers, local_step=saved.local_step, has_swarm_model=saved.user_state is not None
    )
    return engine.first_step


@contextlib.contextmanager
def _watching_user_loop(peer: LoopPeer, optimizer: Optimizer | None) -> Iterator[None]:
    """Installs the hooks that watch a user's optimizers and weight loads, around the peer's entry into the swarm."""
    for name in ("step", "saw", "report", "checkpoint"):  # a compiled training step may call them
        setattr(peer, name, torch.compiler.disable(getattr(peer, name)))  # not as decorators: it imports the compiler
    observe_other_optimizers(peer, optimizer, LoopPeer._on_other_optimizer_step)
    yield
    peer._watch_weight_loads()
    if peer.swarm_client is not None:
        warn_of_uncounted_steps(peer, optimizer, peer.swarm_client.output.notify)


def _enter_swarm(
    peer: LoopPeer, enter: Callable[[SwarmClient], int], *, founders: int = 1, num_ranks: int, **work: Any
) -> None:
    local_step = peer._call_on_rank_zero(enter)
    if peer.swarm_client is None:
        peer.begin_at(local_step)
        return
    slot = peer.swarm_client.network.identity.slot
    num_peers = max(slot.swarm_settings.num_peers, founders)
    has_same_position = work.get("is_current") or (not local_step and peer.resumed is None)  # as the other peers
    is_first_start = slot.peer_index < num_peers and not slot.incarnation and bool(has_same_position)
    if num_peers == 1 and not slot.swarm_settings.has_driver:  # under torchrun, the first to join is not alone for long
        num_processes = distributed.get_world_size() if distributed.is_initialized() else 1
        num_peers = max(num_processes // num_ranks, peer.world_size)
    peer.begin_at(local_step, num_peers=num_peers, is_first_start=is_first_start, **work)


# Under a driver


def _join_driver_swarm(
    session: Session,
    model: nn.Module,
    optimizer: Optimizer | None,
    extra_tensors: Sequence[str],
    process_group: distributed.ProcessGroup | None,
) -> LoopPeer:
    model, optimizer, group, ddp_models = _unwrap_arguments(model, optimizer, process_group)
    if session.peer is not None:
        raise UserError(
            "this loop has joined already: in a run of a driver there is one training, so one join, or one Trainer.fit "
            "or Trainer.train; several networks join as one, join(nn.ModuleList([first, second]))"
        )
    _check_join_arguments(model, optimizer, session.config)
    averaged = _build_model_state(model, extra_tensors, session.config)
    ranks = _select_ranks(session, group)
    resumed, rank = session.resume_source, session.ranks.rank
    saved = (
        LoopCheckpointState(model, optimizer)
        if resumed is None
        else LoopCheckpointState.from_checkpoint(model, optimizer, resumed, rank=rank)
    )
    state = _build_loop_state(averaged, optimizer, ranks, session.config)
    client = connect_session(session, state.averaged)
    peer = create_session_peer(session, state, client, saved, optimizer=optimizer, ddp_models=ddp_models)
    with _watching_user_loop(peer, optimizer):
        enter_session_swarm(session, peer, saved, is_late=session.identity.slot.incarnation > 0)
    return peer


# The three steps of joining in a session. The built-in loop takes them one by one, because engine=hivemind must fork on
# the main thread, and before the model is on its GPU.


def connect_session(session: Session, averaged: ModelState, *, data: str = "") -> SwarmClient | None:
    """Returns the client through which rank 0 talks to the swarm, or None in the other ranks."""
    if session.network is None:
        return None
    return SwarmClient(session.config, session.network, averaged, session=session, node=session.node, data=data)


def create_session_peer(
    session: Session, state: LoopState, client: SwarmClient | None, saved: LoopCheckpointState, **options: Any
) -> LoopPeer:
    saved.check_memory = check_memory_for_copy  # skips a checkpoint for which there is no memory
    session.peer = peer = LoopPeer(state, client, saved, session=session, seed=session.config.seed, **options)
    session.take_progress = peer.progress
    peer.local_step = saved.local_step
    if (own := peer.resumed) is not None:  # it may have no steps left, and so never call `checkpoint`
        session.get_checkpoint_state = lambda: peer._state_for_checkpoint(own)
        session.state_step = saved.local_step
    return peer


def enter_session_swarm(
    session: Session,
    peer: LoopPeer,
    saved: LoopCheckpointState,
    *,
    is_late: bool,
    is_current: bool = False,
    **work: Any,
) -> None:
    """Starts the swarm with the other initial peers, or joins it if it runs already.

    Args:
        is_current: `saved` holds the swarm's latest model and position, so the peer downloads none.
        work: arguments of `PeerWork`.
    """

    def enter(client: SwarmClient) -> int:
        config, num_peers = session.config, session.identity.swarm_settings.num_peers
        is_initial = num_peers > 1 and session.peer_index < num_peers
        shares_work = config.train.loop is None and config.shares_samples  # a user's loop says so with `peer.loader`
        client.choose_equal_steps(has_fixed_share=is_initial and not shares_work, is_starting=not is_late)
        if is_late:
            saved.restore_averaging_state(client.gossip_engine)
            peer.local_step = client.engine.join_running_swarm(own_step=saved.local_step if is_current else None)
        else:
            peer.local_step = start_swarm(
                client.gossip_engine, saved, num_initial_peers=session.num_initial_peers, wrapper=client.engine
            )
        # Only the built-in loop's initial peers had their model when the driver asked for this record.
        if session.config.train.loop is not None or session.identity.slot.incarnation or not session.is_supervised:
            session.queue_records(session.peer_started_record())
        return peer.local_step

    _enter_swarm(peer, enter, num_ranks=session.ranks.size, is_current=is_current, **work)


def _select_ranks(session: Session, group: distributed.ProcessGroup | None) -> RankGroup:
    """Returns the ranks that the driver has started, or rank 0 alone if the loop does not use the others.

    Raises:
        StopRequested: in the other ranks of such a loop.
    """
    size = session.ranks.size
    wanted = 1 if group is None else distributed.get_world_size(group)
    if wanted == size:
        return session.ranks
    if wanted > 1:
        raise UserError(
            f"the process group has {wanted} ranks, but a peer of this run has {size}: use the default group, and set "
            "the number with swarm.gpus_per_peer or swarm.processes_per_peer"
        )
    if session.ranks.rank > 0:
        raise StopRequested("the loop trains in rank 0 only")
    session.notify(
        f"it trains in one of its {size} processes: pass DistributedDataParallel(model) to join, or set "
        "swarm.processes_per_peer=1"
    )
    return RankGroup()


# Without a driver


def _build_listen_options(
    initial_peers: Sequence[str],
    host_maddrs: Sequence[str],
    announce_maddrs: Sequence[str],
    identity_path: Path | str | None,
    config: Config,
) -> ListenOptions:
    options = {"host_maddrs": host_maddrs, "announce_maddrs": announce_maddrs, "initial_peers": initial_peers}
    for option, addresses in options.items():
        if isinstance(addresses, str) or not isinstance(addresses, Sequence):
            raise UserError(f"{option}={addresses}: give a list of addresses, {option}=[...]")
        for address in addresses:
            check_multiaddr(option, address, names_peer=option == "initial_peers")
    if identity_path is not None:
        identity_path = Path(identity_path)
        check_identity_file("identity_path", identity_path)
    if tuple(host_maddrs) == ListenOptions.host_maddrs:
        interface = config.swarm.interface
        host_maddrs = ListenOptions.default_host_maddrs(initial_peers, announced=announce_maddrs, interface=interface)
    return ListenOptions(tuple(host_maddrs), tuple(announce_maddrs), identity_path)


def _resolve_secret(
    config: Config, secret_file: Path | str | None, initial_peers: Sequence[str], place: PeerSlot | None
) -> tuple[Secret | None, str]:
    """Returns the swarm's secret, and what the greeting adds about it. Creates one for a new swarm."""
    secret = secret_for_swarm(config.swarm, secret_file, option="secret_file", initial_peers=initial_peers)
    if secret is not None:
        return secret, ""
    if place is None or initial_peers or config.swarm.open:
        return None, OPEN
    secret = Secret.generate()
    path = store_secret(secret, run_id=place.swarm_settings.run_id)
    return secret, f"other users and machines also need a copy of {path}, as secret_file"


def _new_swarm_settings(config: Config, num_peers: int) -> SwarmSettings:
    settings = SwarmSettings.from_config(config, run_id=f"loop-{secrets.token_hex(4)}", has_driver=False)
    return replace(settings, num_peers=num_peers)


def _has_ranks_on_other_machines(group: distributed.ProcessGroup | None) -> bool:
    """Returns whether the group has ranks that torchrun has started on other machines."""
    if group is None or not {"LOCAL_RANK", "LOCAL_WORLD_SIZE"} <= os.environ.keys():
        return False
    first = distributed.get_rank() - int(os.environ["LOCAL_RANK"])
    local = range(first, first + int(os.environ["LOCAL_WORLD_SIZE"]))
    return any(rank not in local for rank in distributed.get_process_group_ranks(group))


def _start_swarm_client(
    config: Config, state: LoopState, listen: ListenOptions, initial_peers: Sequence[str], place: PeerSlot | None
) -> SwarmClient:
    network = NetworkClient(config, listen=listen, initial_peers=initial_peers, place=place, shared=_SHARED_KEYS)
    try:
        return SwarmClient(config, network, state.averaged, session=None, node=machine_id())
    except BaseException:
        network.shutdown()
        raise


def _startup_messages(client: SwarmClient, config: Config, secret_hint: str, *, num_awaited: int) -> list[str]:
    """Returns the first lines that a peer prints. The address ends its line, so that it is easy to copy."""
    identity = client.network.identity
    addresses = " ".join(identity.multiaddrs)
    lines = [f"this is peer {identity.peer_index}; others join with this address as initial_peers: {addresses}"]
    if secret_hint:
        lines.append(secret_hint)
    if num_awaited:
        peers = "peer" if num_awaited == 1 else "peers"
        lines.append(f"waiting for {num_awaited} more {peers}, for at most {config.swarm.start_s:g} s (swarm.start_s)")
    return lines


def _end_earlier_peer_of_same_model(model: nn.Module, *, warns_of_others: bool = True) -> WeakSet[LoopPeer]:
    """Ends an earlier peer that trains the same parameters, because both would add their rounds' results to them.

    Returns:
        The other peers of this process that are still members.
    """
    trained = trainable_parameter_ids(model)
    others = WeakSet[LoopPeer]()
    if any(peer.has_left for peer in _joined_peers):
        gc.collect()  # frees the models and shared memory of earlier peers, which a steady loop may keep for long
    for peer, pid in list(_joined_peers.items()):
        is_member = pid == os.getpid() and not peer.has_left and peer.swarm_client is not None
        if trained & trainable_parameter_ids(peer.model):
            peer.leave(agree=False)
            if is_member:
                print_notice(f"peer {peer.peer_index} of this process has left, because its model joins again")
        elif is_member:
            others.add(peer)
    for peer in others if warns_of_others else ():
        print_notice(
            f"peer {peer.peer_index} of this process is still a member, with another model; to end it, unless both "
            "are meant: for each in peer.earlier: each.leave(agree=False)"
        )
    return others


# The arguments


def _unwrap_arguments(
    model: nn.Module, optimizer: Optimizer | None, group: distributed.ProcessGroup | None
) -> tuple[nn.Module, Optimizer | None, distributed.ProcessGroup | None, list[DistributedDataParallel]]:
    """Returns the plain model and optimizer, the peer's process group, and the model's DistributedDataParallel."""
    ddp_models = _find_ddp_modules(model)
    if group is None and ddp_models:
        group = ddp_models[0].process_group
    if isinstance(model, nn.Module):
        reshard(model)
        group = select_process_group(model, group)
        if is_sharded(model) and _has_ranks_on_other_machines(group):
            raise UserError(
                "the model is sharded over several machines, but a peer is one machine: give fully_shard a mesh of "
                "this machine's ranks, and call ray_gossip.join_torchrun(model)"
            )
    return unwrap_model(model), unwrap_optimizer(optimizer), group, ddp_models


def _find_ddp_modules(model: nn.Module) -> list[DistributedDataParallel]:
    """Returns each DistributedDataParallel in a model, which may be compiled or hold several."""
    modules = model.modules() if isinstance(model, nn.Module) else ()
    return [module for module in modules if isinstance(module, DistributedDataParallel)]


def _check_join_arguments(model: nn.Module, optimizer: Optimizer | None, config: Config) -> None:
    if config.engine != "gossip" or config.gossip.average_momentum:
        key = "gossip.average_momentum" if config.engine == "gossip" else "engine=hivemind"
        raise UserError(f"{key} needs the optimizer, which a loop of your own keeps to itself: leave it out")
    if not isinstance(model, nn.Module):
        raise UserError(f"the model is {type(model).__name__}, not a torch.nn.Module: give the model itself")
    if optimizer is not None and not isinstance(optimizer, Optimizer):
        raise UserError(f"the optimizer is {type(optimizer).__name__}, not a torch.optim.Optimizer")
    models.check_model_can_be_averaged(model, called="the model")


def _build_model_state(model: nn.Module, extra_tensors: Sequence[str], config: Config) -> ModelState:
    names = [extra_tensors] if isinstance(extra_tensors, (str, torch.Tensor, nn.Module)) else list(extra_tensors)
    if not all(isinstance(name, str) for name in names):
        raise UserError("extra_tensors takes names, as in model.state_dict(), not tensors or modules: give their names")
    return ModelState(model, extra_tensors=[*config.gossip.extra_tensors, *map(str, names)])


def _build_loop_state(averaged: ModelState, optimizer: Optimizer | None, ranks: RankGroup, config: Config) -> LoopState:
    if not is_sharded(averaged.model):
        return LoopState(averaged.model, averaged, optimizer, ranks)
    is_cpu = next(averaged.model.parameters()).is_cpu
    num_bytes = host_memory_bytes(config.gossip, 4 * averaged.size, num_peers=config.swarm.num_peers, is_cpu=is_cpu)
    return ShardedState(averaged.model, averaged, optimizer, ranks, averaging_bytes=num_bytes)
