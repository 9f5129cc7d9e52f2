"""Tells a ported DDP script when its ranks may decide differently, because their gradients or their models differ."""

from __future__ import annotations

import threading
import time

from ray_gossip.loop.runtime import PeerRuntime
from ray_gossip.swarm.gossip.engine import GossipEngine

_POLL_S, _STUCK_S = 1.0, 10.0
_OWN_VALIDATION = (
    "this rank has validated its own model without a collective, so early stopping or ReduceLROnPlateau may decide "
    'differently in each peer: all-reduce the metric, or pass average="gradients"'
)
_UNEVEN_COLLECTIVES = (
    f"this rank has reached a collective with fewer steps than another, and has taken no step for {_STUCK_S:g} s; if "
    "the script skips batches by their gradient, its ranks may be waiting in different collectives: all-reduce that "
    'decision, or pass average="gradients"'
)


class RankDecisions:
    """Runs in rank 0 of a peer, until that leaves."""

    def __init__(self, runtime: PeerRuntime, engine: GossipEngine) -> None:
        self._runtime = runtime
        self._engine = engine
        self._collectives_at_eval: int | None = None
        self._expected_wait_step = -1
        threading.Thread(target=self._watch_collectives, name="uneven collectives", daemon=True).start()

    def expect_wait(self) -> None:
        """Call it at the end of a `Join` block, where uneven steps are intended."""
        self._expected_wait_step = self._runtime.local_step

    def begin_validation(self) -> None:
        """Peer 1 speaks, because a rank 0 that validates alone also decides alone."""
        runtime = self._runtime
        if runtime.peer_index == 1 and runtime.local_step and self._collectives_at_eval is None:
            self._collectives_at_eval = self._engine.count_collectives()

    def begin_step(self) -> None:
        before, self._collectives_at_eval = self._collectives_at_eval, None
        if before is None or not self._engine.equal_steps.is_enabled:
            return
        if before == self._engine.count_collectives():
            self._runtime.notifier.say_once("own_validation", _OWN_VALIDATION)

    def _watch_collectives(self) -> None:
        """Needs its own thread, because the training thread is the one that hangs."""
        runtime, engine = self._runtime, self._engine
        place, since_s = None, time.monotonic()
        while not runtime.has_left:
            lacks_steps = engine.equal_steps.step_at(runtime.local_step) > runtime.local_step
            is_paused = engine.network.own_member.is_paused
            is_suspect = lacks_steps and is_paused and runtime.local_step != self._expected_wait_step
            previous, place = place, (runtime.local_step, engine.count_collectives()) if is_suspect else None
            if place is None or place != previous:
                since_s = time.monotonic()
            elif time.monotonic() >= since_s + _STUCK_S:
                runtime.notifier.say("uneven_collectives", _UNEVEN_COLLECTIVES)
                return
            time.sleep(_POLL_S)
