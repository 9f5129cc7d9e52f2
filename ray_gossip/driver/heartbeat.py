"""Detects peers whose processes are stopped or hung. A slow step or a long evaluation does not delay a ping."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import psutil

from ray_gossip.driver.actor import get_or_none, ready_object_refs
from ray_gossip.driver.placement import Placement
from ray_gossip.events.awake_timer import AwakeTimer
from ray_gossip.events.records import PeerStarted

_PING_EVERY_S = 1.0
_MAX_PINGS_PER_S = 50  # to all peers together
_MAX_TICK_S = 1.0  # a longer gap between two checks means that the driver itself was suspended
_STOPPED_TIMEOUT_S = 5.0  # whoever stopped a process may be about to resume it
_FIRST_INSPECTION_S = 3.0  # of silence, until the driver asks the peer's node for the status of its process
_INSPECT_EVERY_S = 2.0
_NODE_SILENT_S = 30.0  # a live node answers an inspection sooner, although it must start a worker for that


@dataclass
class _Ping:
    actor: Any
    started: PeerStarted  # holds its pid
    answer: Any  # a reference
    silent_s: float = 0.0  # since the ping, not counting time in which the driver was suspended
    inspect_at_s: float = _FIRST_INSPECTION_S
    status: Any = None  # reference to the status of the process, while an inspection is under way
    is_stopped: bool = False  # at the last inspection; a process that was resumed answers the ping


class HeartbeatMonitor:
    """Pings the processes that have sent nothing for a while, with at most one ping in flight for each.

    Args:
        timeout_s: a process that does not answer for this long counts as hung.
    """

    def __init__(self, timeout_s: float, placement: Placement) -> None:
        self._timeout_s = timeout_s
        self._placement = placement
        self._pings: dict[int, _Ping] = {}  # by peer index
        self._heard_at: dict[int, float] = {}  # by peer index: when it last reported or was pinged
        self._timer = AwakeTimer(time.monotonic, max_lap_s=_MAX_TICK_S)

    def note_sign_of_life(self, index: int) -> None:
        """Puts off the next ping of a peer whose report has arrived."""
        self._heard_at[index] = time.monotonic()

    def find_unresponsive_peers(self, peers: Mapping[int, tuple[Any, PeerStarted]]) -> dict[int, str]:
        """Returns the cause for each peer that has been silent for too long. Does not block; call it regularly.

        Args:
            peers: the actor of each peer to watch and its start record, by peer index.
        """
        now = time.monotonic()
        tick_s = self._timer.lap_s()
        # A ping that failed counts as answered: the peer's stream reports the failure.
        answered = set(ready_object_refs([ping.answer for ping in self._pings.values()]))
        for index, ping in list(self._pings.items()):
            ping.silent_s += tick_s
            if ping.answer in answered or index not in peers or peers[index][0] is not ping.actor:
                del self._pings[index]
        every_s = max(min(_PING_EVERY_S, self._timeout_s / 10), len(peers) / _MAX_PINGS_PER_S)
        due = [index for index in peers.keys() - self._pings if now - self._heard_at.setdefault(index, now) >= every_s]
        for index in sorted(due, key=self._heard_at.__getitem__)[: math.ceil(_MAX_PINGS_PER_S * tick_s)]:
            actor, started = peers[index]
            self._heard_at[index] = now
            self._pings[index] = _Ping(actor, started, actor.ping.remote())
        return {
            index: cause for index, ping in self._pings.items() if (cause := self._loss_cause_if_unresponsive(ping))
        }

    def _loss_cause_if_unresponsive(self, ping: _Ping) -> str | None:
        """Returns why the peer counts as lost, or None while it may still answer."""
        if ping.silent_s >= self._timeout_s:
            # Ray needs about a minute to notice a node without power or network.
            if ping.status is not None and ping.silent_s - ping.inspect_at_s >= _NODE_SILENT_S:
                return f"its node {ping.started.node} has not answered for swarm.silent_s={self._timeout_s:g}"
            return f"its process has not answered for swarm.silent_s={self._timeout_s:g}: it is stopped or hung"
        if ping.status is None and ping.silent_s >= ping.inspect_at_s:
            ping.status = self._placement.process_status(ping.started)
        elif ping.status is not None and ready_object_refs([ping.status]):
            # The inspection fails if its node is gone, and the peer's stream will report that.
            ping.is_stopped = get_or_none(ping.status) == psutil.STATUS_STOPPED
            ping.status = None
            ping.inspect_at_s = ping.silent_s + _INSPECT_EVERY_S
        if ping.is_stopped and ping.silent_s >= _STOPPED_TIMEOUT_S:
            return f"its process is stopped, and has not answered for {ping.silent_s:.0f} s"
        return None
