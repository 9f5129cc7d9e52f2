"""The last step of joining, with or without a driver: the peer gets the swarm's model and begins to count."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import distributed
from torch.optim import Optimizer

from ray_gossip.events.records import Notice
from ray_gossip.loop.checkpoint_state import LoopCheckpointState
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.step_observers import observe_other_optimizers
from ray_gossip.loop.swarm_client import SwarmClient
from ray_gossip.loop.uncounted_steps import warn_of_uncounted_steps
from ray_gossip.swarm.gossip.engine import GossipEngine
from ray_gossip.swarm.joining.peer_engine import PeerEngine


def enter_swarm(peer: LoopPeer, enter: Callable[[SwarmClient], int], *, founders: int = 1, **work: Any) -> None:
    """Calls `enter` in rank 0, and lets all ranks begin at the local step that it returns."""
    local_step = peer.runtime.call_on_rank_zero(enter)
    if peer.runtime.swarm_client is None:
        peer.runtime.begin_at(local_step)
        return

    slot = peer.runtime.swarm_client.network.identity.slot
    num_peers = max(slot.swarm_settings.num_peers, founders)
    has_same_position = work.get("is_current") or (not local_step and peer.resumed is None)  # as the other peers
    is_first_start = slot.peer_index < num_peers and not slot.incarnation and bool(has_same_position)

    if num_peers == 1 and not slot.swarm_settings.has_driver:  # under torchrun, the first to join is not alone for long
        num_processes = distributed.get_world_size() if distributed.is_initialized() else 1
        num_peers = max(num_processes // peer.runtime.ranks.size, peer.world_size)
    peer.runtime.begin_at(local_step, num_peers=num_peers, is_first_start=is_first_start, **work)


def start_swarm(engine: PeerEngine, saved: LoopCheckpointState, *, num_initial_peers: int) -> int:
    """Starts a swarm with the other initial peers, or resumes one from their saved models. Returns the local step."""
    # A peer that is late for the start downloads the model, because its untrained one would set the others back.
    if saved.user_state is None and engine.joiner.has_swarm_begun():
        if isinstance(engine, GossipEngine):
            engine.equal_steps.pause()
        local_step = engine.join_running_swarm()
        text = f"the other peers started without it, so it continues from their model at local step {local_step}"
        engine.notices.append(Notice.create(text, code="took_swarm_model"))
        return local_step
    saved.restore_averaging_state(engine)
    if saved.local_step and saved.generation is not None:
        engine.joiner.set_generation(saved.generation)  # initial peers without saved weights take over this peer's
    engine.join(
        num_initial_peers=num_initial_peers, local_step=saved.local_step, has_swarm_model=saved.user_state is not None
    )
    return engine.first_step


@contextlib.contextmanager
def watching_user_loop(peer: LoopPeer, optimizer: Optimizer | None) -> Iterator[None]:
    """Installs the hooks that watch a user's optimizers and weight loads, around the peer's entry into the swarm."""
    for name in ("step", "saw", "report", "checkpoint"):  # a compiled training step may call them
        setattr(peer, name, torch.compiler.disable(getattr(peer, name)))  # not as decorators: it imports the compiler
    observe_other_optimizers(
        peer.runtime, optimizer, lambda runtime, other: runtime.step_hooks.on_other_optimizer_step(other)
    )
    yield
    peer.runtime.watch_weight_loads()
    if peer.runtime.swarm_client is not None:
        warn_of_uncounted_steps(peer.runtime, optimizer, peer.runtime.notifier)
