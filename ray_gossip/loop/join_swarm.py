"""`join()`: makes a user's training loop a peer of a new swarm, of a running one, or of a driver's."""

from __future__ import annotations

import gc
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from torch import distributed, nn
from torch.optim import Optimizer

from ray_gossip.config.loading import replace_values, to_config
from ray_gossip.config.schema import Config
from ray_gossip.errors import UserError
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import Notice
from ray_gossip.loop.checkpoint_state import LoopCheckpointState
from ray_gossip.loop.invitations import Invitations
from ray_gossip.loop.join_arguments import (
    build_loop_state,
    build_model_state,
    check_join_arguments,
    has_ranks_on_other_machines,
    unwrap_arguments,
)
from ray_gossip.loop.join_session import join_driver_swarm
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.rank_runtimes import create_runtime
from ray_gossip.loop.session import current_session
from ray_gossip.loop.stderr_reporter import print_notice
from ray_gossip.loop.swarm_client import SwarmClient
from ray_gossip.loop.swarm_entry import enter_swarm, start_swarm, watching_user_loop
from ray_gossip.loop.uncounted_steps import trainable_parameter_ids
from ray_gossip.migrations.configs import settings_of_saved_state
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.swarm.access.auth_tokens import OPEN, Secret
from ray_gossip.swarm.access.identity import ListenOptions, PeerSlot, SwarmSettings
from ray_gossip.swarm.access.secret_file import secret_for_swarm, store_secret
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.system.addresses import check_identity_file, check_multiaddr
from ray_gossip.system.installation import require_linux
from ray_gossip.system.linux import machine_id

_SHARED_KEYS = ("engine", "seed", "gossip.")  # the data, the model and the number of steps are each loop's own
_MULTI_MACHINE_PEER_WARNING = (
    "the machines of this job are one peer, so they all-reduce in every step and nothing gossips between them: to "
    "make each a peer, call model, peer = ray_gossip.join_torchrun(model) in place of DistributedDataParallel and join"
)
_joined_peers = WeakKeyDictionary[LoopPeer, None]()  # those without a driver, in the order in which they joined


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
        config: a Config, a mapping such as {"gossip": {"steps": 10}}, or a YAML file. Only `seed`, `gossip`,
            `emulate`, and start_s, final_s, open, interface and port_range of `swarm` apply. Peers need the same `seed`
            and `gossip`.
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
        return join_driver_swarm(session, model, optimizer, extra_tensors, process_group)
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
    require_linux("a peer")
    model, optimizer, group, ddp_models = unwrap_arguments(model, optimizer, process_group)
    settings = to_config(config)
    check_join_arguments(model, optimizer, settings)
    if not isinstance(founders, int) or founders < 1:
        raise UserError(f"founders={founders!r}: it counts this peer, so give 1 or more")
    if problem := settings.emulate.describe_wrong_length(founders):
        raise UserError(problem)
    if invitations is not None:
        settings.gossip.check_groups_fit(invitations.num_peers, called="the number of peers in this job")

    # Build the state, and load the saved one.
    averaged = build_model_state(model, extra_tensors, settings)
    ranks = RankGroup(group)
    if resumed is None:
        saved = LoopCheckpointState(model, optimizer)
    else:
        saved = LoopCheckpointState.from_state_dict(model, optimizer, resumed, rank=ranks.rank)
        settings = _keep_behaviour_of_saved_state(settings, resumed)
    state = build_loop_state(averaged, optimizer, ranks, settings)

    # Connect rank 0 to the swarm.
    client, greeting = None, list[Notice]()
    if ranks.rank == 0:
        with ranks.forward_errors_to_other_ranks():
            place, initial_peers, secret = _find_place(settings, initial_peers, invitations)
            listen = _build_listen_options(initial_peers, host_maddrs, announce_maddrs, identity_path, settings)
            secret_hint = ""
            if secret is None:
                secret, secret_hint = _resolve_secret(settings, secret_file, initial_peers, place)

            # Only now that the arguments are known to be valid. A DDP script may wrap several models.
            earlier = _end_earlier_peer_of_same_model(model, settings, warns_of_others=invitations is None)
            client = _start_swarm_client(settings, state, replace(listen, secret=secret), initial_peers, place)
            if invitations is not None:
                invitations.send(client.network.identity)
                if secret is not None:  # the job's peers get it with their invitation
                    secret_hint = ""

            num_awaited = 0 if initial_peers else founders - 1
            greeting = _startup_messages(client, settings, secret_hint, num_awaited=num_awaited)
            if has_ranks_on_other_machines(group):
                greeting.append(Notice.create(_MULTI_MACHINE_PEER_WARNING, code="multi_machine_peer"))
    else:
        earlier = _end_earlier_peer_of_same_model(model, settings)

    # Create the peer in all ranks.
    try:
        runtime = create_runtime(state, client, saved, optimizer=optimizer, seed=settings.seed, ddp_models=ddp_models)
        peer = LoopPeer(runtime)
    except BaseException:
        if client is not None:
            client.network.shutdown()
        raise
    peer.earlier = earlier
    _joined_peers[peer] = None

    # Meet the other peers.
    has_dialed_swarm = bool(initial_peers) and invitations is None
    enter = partial(_start_or_join_swarm, saved=saved, founders=founders, has_dialed_swarm=has_dialed_swarm)
    try:
        if runtime.call_on_rank_zero(lambda _: saved.local_step) != saved.local_step:
            raise UserError("join(resumed=...) differs from that of rank 0: pass the same state in every rank")
        for notice in greeting:
            print_notice(notice, settings.silence)
        with watching_user_loop(peer, optimizer):
            enter_swarm(peer, enter, founders=founders)
    except BaseException:
        peer.leave(agree=False)
        raise
    return peer


def _keep_behaviour_of_saved_state(config: Config, resumed: Mapping[str, Any]) -> Config:
    """Lets a run that began without the gain, equal steps or low rank go on so, unless the config says otherwise."""
    values = settings_of_saved_state(resumed, vars(config.gossip), given=config.gossip.model_fields_set)
    if not values:
        return config
    # The other sections stay out of it, or `emulate` would be checked against the default of `swarm.num_peers`.
    return config.model_copy(update={"gossip": replace_values(Config(gossip=config.gossip), values).gossip})


def _find_place(
    config: Config, initial_peers: Sequence[str], invitations: Invitations | None
) -> tuple[PeerSlot | None, Sequence[str], Secret | None]:
    """Returns the peer's slot unless a running swarm assigns it, the peers to dial, and an invitation's secret."""
    if invitations is not None and invitations.peer_index > 0:
        place, initial_peers, secret = invitations.receive()
        place.swarm_settings.check_config_matches(config, only=_SHARED_KEYS)
        return place, initial_peers, secret
    if initial_peers:
        return None, initial_peers, None

    num_peers = 1 if invitations is None else invitations.num_peers
    return PeerSlot(_new_swarm_settings(config, num_peers), 0), initial_peers, None


def _start_or_join_swarm(
    client: SwarmClient, *, saved: LoopCheckpointState, founders: int, has_dialed_swarm: bool
) -> int:
    """Returns the local step at which the peer begins."""
    engine = client.engine
    has_driver = client.network.identity.swarm_settings.has_driver
    is_initial = not has_dialed_swarm or not (has_driver or engine.joiner.has_swarm_begun())

    # A script may pass `founders` in its first peer only.
    starts_with_others = founders > 1 or client.network.view.has_equal_steps
    client.engine.set_share("fixed" if is_initial and starts_with_others else "open", is_starting=is_initial)

    if has_dialed_swarm and not (saved.local_step and is_initial):
        return engine.join_and_load_model(num_initial_peers=founders)
    return start_swarm(engine, saved, num_initial_peers=founders)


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


def _start_swarm_client(
    config: Config, state: LoopState, listen: ListenOptions, initial_peers: Sequence[str], place: PeerSlot | None
) -> SwarmClient:
    network = NetworkClient(config, listen=listen, initial_peers=initial_peers, place=place, shared=_SHARED_KEYS)
    try:
        return SwarmClient(config, network, state.averaged, session=None, node=machine_id())
    except BaseException:
        network.shutdown()
        raise


def _startup_messages(client: SwarmClient, config: Config, secret_hint: str, *, num_awaited: int) -> list[Notice]:
    """Returns the first lines that a peer prints. The address ends its line, so that it is easy to copy."""
    identity = client.network.identity
    addresses = " ".join(identity.multiaddrs)
    notifier = Notifier()
    notifier.say(
        "address", f"this is peer {identity.peer_index}; others join with this address as initial_peers: {addresses}"
    )
    if secret_hint:
        notifier.say("open_swarm" if secret_hint == OPEN else "secret", secret_hint)
    if num_awaited:
        peers = "peer" if num_awaited == 1 else "peers"
        notifier.say(
            "waiting_to_start",
            f"waiting for {num_awaited} more {peers}, for at most {config.swarm.start_s:g} s (swarm.start_s)",
        )
    return notifier.take()


def _end_earlier_peer_of_same_model(
    model: nn.Module, config: Config, *, warns_of_others: bool = True
) -> WeakSet[LoopPeer]:
    """Ends an earlier peer that trains the same parameters, because both would add their rounds' results to them.

    Returns:
        The other peers of this process that are still members.
    """
    trained = trainable_parameter_ids(model)
    others = WeakSet[LoopPeer]()
    if any(peer.has_left for peer in _joined_peers):
        gc.collect()  # frees the models and shared memory of earlier peers, which a steady loop may keep for long
    for peer in list(_joined_peers):
        is_member = not peer.runtime.is_forked and not peer.has_left and peer.runtime.ranks.rank == 0
        if trained & trainable_parameter_ids(peer.model):
            peer.leave(agree=False)
            if is_member:
                text = f"peer {peer.peer_index} of this process has left, because its model joins again"
                print_notice(Notice.create(text, code="earlier_peer"), config.silence)
        elif is_member:
            others.add(peer)
    for peer in others if warns_of_others else ():
        text = (
            f"peer {peer.peer_index} of this process is still a member, with another model; to end it, unless both "
            "are meant: for each in peer.earlier: each.leave(agree=False)"
        )
        print_notice(Notice.create(text, code="earlier_peer"), config.silence)
    return others
