"""Finds peers whose steps take much longer than the others'. The swarm copes with them, so that is no warning."""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import median_high

from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import Notice, Progress, Record, RoundReport
from ray_gossip.telemetry.state.swarm_state import PeerState, SwarmState

_MIN_SLOWDOWN = 2.0
_MIN_WINDOW_S, _MAX_WINDOW_S = 3.0, 60.0  # of one measurement; it grows with the age of the run
_MIN_STEPS = 2  # in a window, so that a pause for an evaluation falls into a single one
_MAX_OWN_WAIT = 0.3  # of its time; a peer that waits longer for its rounds is not the cause of its own pace
_MAX_WAIT = 0.9  # the share is estimated from a sample of the rounds, so a higher one is not trusted


@dataclass
class _Window:
    """One peer since its last measurement."""

    start: Progress
    first_round: int
    blocked_s: float = 0.0  # in the rounds that it has reported in full
    num_reports: int = 0
    speed: float | None = None  # in the previous window, without the waits for rounds
    wait: float = 0.0  # the share of that window
    was_slow: bool = False


class SlowPeerTracker:
    """Sets `PeerState.slowdown` for a peer that is slow in two windows in a row, and clears it when it recovers."""

    def __init__(self, state: SwarmState) -> None:
        self._state = state
        self._windows: dict[int, tuple[PeerState, _Window]] = {}  # by peer index; a replacement has a new state
        self._measured_at = -math.inf
        self._notifier = Notifier()

    def observe(self, record: Record) -> list[Notice]:
        """Returns a notice for each peer that is slow for the first time. The state must have folded the record."""
        state = self._state
        if not isinstance(record, (Progress, RoundReport)):
            return []
        peer = state.peers[record.peer_index]
        owner, window = self._windows.get(record.peer_index, (None, None))
        if isinstance(record, RoundReport):
            if window is not None:
                window.blocked_s += record.blocked_s
                window.num_reports += 1
            return []
        if owner is not peer:
            self._windows[record.peer_index] = (peer, _Window(record, peer.round))
        window_s = min(_MAX_WINDOW_S, max(_MIN_WINDOW_S, (record.wall_time - (state.first_step_time or 0.0)) / 20))
        if record.peer_index not in state.initial_peers or record.wall_time - self._measured_at < window_s:
            return []
        self._measured_at = record.wall_time
        return self._compare_peers()

    def _compare_peers(self) -> list[Notice]:
        state = self._state
        training = [(peer, each) for peer, each in self._windows.values() if state.peers.get(peer.peer_index) is peer]
        training = [(peer, window) for peer, window in training if peer.is_training]
        counts_samples = all(peer.progress and peer.progress.samples for peer, _ in training)
        measured = [(peer, window) for peer, window in training if _measure(peer, window, counts_samples)]
        known = [window for _, window in training if window.speed]
        if len(known) < 2 or 2 * len(known) <= len(state.live_peers()):  # the fast peers may have finished
            return []
        usual_speed = median_high(window.speed or 0.0 for window in known)
        usual_wait = median_high(window.wait for window in known)
        for peer, window in measured:
            slowdown = usual_speed / (window.speed or usual_speed)
            is_slow = slowdown >= _MIN_SLOWDOWN and window.wait < _MAX_OWN_WAIT
            if is_slow == window.was_slow:
                peer.slowdown = slowdown if is_slow else None
                peer.is_waited_for = is_slow and usual_wait > 0.5
            window.was_slow = is_slow
            if peer.slowdown:
                self._notifier.say_once("slow_peer", state.describe_slow_peer(peer), about=peer.peer_index)
        return self._notifier.take()


def _measure(peer: PeerState, window: _Window, counts_samples: bool) -> bool:
    """Ends the window and begins the next, if the peer has taken enough steps in it."""
    start, end = window.start, peer.progress
    if end is None or end.local_step - start.local_step < _MIN_STEPS or end.wall_time <= start.wall_time:
        return False
    elapsed_s = end.wall_time - start.wall_time
    num_rounds = min(peer.round - window.first_round, end.local_step - start.local_step)  # it has listened to the rest
    blocked_s = window.blocked_s / max(1, window.num_reports) * num_rounds
    work = end.samples - start.samples if counts_samples else end.local_step - start.local_step
    window.wait = min(_MAX_WAIT, blocked_s / elapsed_s)
    window.speed = work / (elapsed_s * (1 - window.wait))
    window.start, window.first_round, window.blocked_s, window.num_reports = end, peer.round, 0.0, 0
    return True
