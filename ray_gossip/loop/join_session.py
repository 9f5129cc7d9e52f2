"""Joins the swarm of a session, in three steps: connect, create the peer, and enter.

The built-in loop takes them one by one, because engine=hivemind must fork on the main thread, and before the model is
on its GPU.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import distributed, nn
from torch.optim import Optimizer

from ray_gossip.errors import UserError
from ray_gossip.loop.checkpoint_state import LoopCheckpointState
from ray_gossip.loop.join_arguments import (
    build_loop_state,
    build_model_state,
    check_join_arguments,
    unwrap_arguments,
)
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.rank_runtimes import create_runtime
from ray_gossip.loop.session import Session, StopRequested
from ray_gossip.loop.swarm_client import SwarmClient
from ray_gossip.loop.swarm_entry import enter_swarm, start_swarm, watching_user_loop
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.system.usage import check_memory_for_copy


def join_driver_swarm(
    session: Session,
    model: nn.Module,
    optimizer: Optimizer | None,
    extra_tensors: Sequence[str],
    process_group: distributed.ProcessGroup | None,
) -> LoopPeer:
    model, optimizer, group, ddp_models = unwrap_arguments(model, optimizer, process_group)
    if session.peer is not None:
        raise UserError(
            "this loop has joined already: in a run of a driver there is one training, so one join, or one Trainer.fit "
            "or Trainer.train; several networks join as one, join(nn.ModuleList([first, second]))"
        )
    check_join_arguments(model, optimizer, session.config)
    averaged = build_model_state(model, extra_tensors, session.config)
    ranks = _select_ranks(session, group)
    resumed, rank = session.resume_source, session.ranks.rank
    saved = (
        LoopCheckpointState(model, optimizer)
        if resumed is None
        else LoopCheckpointState.from_checkpoint(model, optimizer, resumed, rank=rank)
    )
    state = build_loop_state(averaged, optimizer, ranks, session.config)
    client = connect_session(session, state.averaged)
    peer = create_session_peer(session, state, client, saved, optimizer=optimizer, ddp_models=ddp_models)
    with watching_user_loop(peer, optimizer):
        enter_session_swarm(session, peer, saved, is_late=session.identity.slot.incarnation > 0)
    return peer


def connect_session(session: Session, averaged: ModelState, *, data: str = "") -> SwarmClient | None:
    """Returns the client through which rank 0 talks to the swarm, or None in the other ranks."""
    if session.network is None:
        return None
    client = SwarmClient(session.config, session.network, averaged, session=session, node=session.node, data=data)
    session.training_clock = client.training_clock
    session.data_digest = data
    return client


def create_session_peer(
    session: Session, state: LoopState, client: SwarmClient | None, saved: LoopCheckpointState, **options: Any
) -> LoopPeer:
    saved.check_memory = check_memory_for_copy  # skips a checkpoint for which there is no memory
    peer = LoopPeer(create_runtime(state, client, saved, session=session, seed=session.config.seed, **options))
    session.peer = peer.runtime
    session.take_progress = peer.runtime.take_progress
    peer.local_step = saved.local_step
    if (own := peer.resumed) is not None:  # it may have no steps left, and so never call `checkpoint`
        session.get_checkpoint_state = lambda: peer.runtime.copy_state(own, is_checkpoint=True)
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
        if config.train.loop is None and config.shares_samples:  # a user's loop shows that with its first step
            client.engine.set_share("shared", is_starting=not is_late)
        else:
            client.engine.set_share("fixed" if is_initial else "open", is_starting=not is_late)
        if is_late:
            saved.restore_averaging_state(client.engine)
            peer.local_step = client.engine.join_running_swarm(own_step=saved.local_step if is_current else None)
        else:
            peer.local_step = start_swarm(client.engine, saved, num_initial_peers=session.num_initial_peers)
        # Only the built-in loop's initial peers had their model when the driver asked for this record.
        if session.config.train.loop is not None or session.identity.slot.incarnation or not session.is_supervised:
            session.queue_records(session.peer_started_record())
        return peer.local_step

    enter_swarm(peer, enter, is_current=is_current, **work)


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
    session.notifier.say(
        "unused_gpus",
        f"it trains in one of its {size} processes: pass DistributedDataParallel(model) to join, or set "
        "swarm.processes_per_peer=1",
    )
    return RankGroup()
