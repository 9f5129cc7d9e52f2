"""Joins the evaluations or reports of a swarm's peers, so that step, seconds, bytes and score belong to one moment.

A trial's driver gets the records of each peer in batches, so its view of one peer may be many steps ahead of its view
of another. The current totals of the swarm would therefore be later than the score.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from dataclasses import dataclass, replace
from statistics import fmean

from ray_gossip.events.records import ClockReading, Evaluation, PeerFinished, PeerStarted, Progress, Record, Reported
from ray_gossip.telemetry.state.summary import mean_metrics
from ray_gossip.telemetry.state.swarm_state import PeerState, SwarmState
from ray_gossip.tuning.swarm_clock import SwarmClock, join_clocks

_MAX_LEAD = 10_000  # measurements that are kept of a peer that is ahead of the others


@dataclass(frozen=True)
class Measurement:
    """The scores of a peer or a swarm at one step, and its costs until then."""

    step: int
    train_s: float
    bytes_sent: int
    share_done: float
    scores: dict[str, float]
    evaluation_s: float = 0.0  # that `train_s` leaves out
    clock: ClockReading | None = None  # of a peer
    consensus_distance: float = math.nan  # of a swarm, after its latest round


def measure_now(state: SwarmState, clock: SwarmClock) -> Measurement:
    """Returns the latest figures of a swarm. At its end, they include the final average."""
    peers = state.live_peers()
    readings = _latest_readings(state)
    wall_s = {index: _seconds_until(each.wall_time, state) for index, each in readings.items()}
    train_s = join_clocks(wall_s, clock.stopped_s(readings), shares_work=_shares_work(state))
    return Measurement(
        step=min((peer.local_step for peer in peers), default=0),
        train_s=train_s,
        evaluation_s=max(wall_s.values(), default=0.0) - train_s,
        bytes_sent=state.bytes_sent,
        share_done=share_done(state),
        scores=mean_metrics(map(_latest_scores, peers)),
        consensus_distance=_latest_distance(state),
    )


def core_wait_share(state: SwarmState) -> float:
    """Returns the share of their time for which the peers' steps have waited for a core, or nan."""
    readings = _latest_readings(state).values()
    total_s = sum(_seconds_until(each.wall_time - each.evaluation_s, state) for each in readings)
    return min(1.0, sum(each.core_wait_s for each in readings) / total_s) if total_s else math.nan


def latest_step_measured_by_all(state: SwarmState) -> int:
    """Returns the step up to which every live peer has been evaluated or has reported, or 0."""
    return min((peer.measured_step for peer in state.live_peers()), default=0)


def share_done(state: SwarmState) -> float:
    """Returns the swarm's progress, or else the peers' mean share of their local steps, or nan."""
    peers = state.live_peers()
    shares = [peer.progress.share_done for peer in peers if peer.progress and peer.progress.share_done is not None]
    if shares:
        return max(shares)
    return fmean(peer.local_step for peer in peers) / state.total_steps if peers and state.total_steps else math.nan


class Measurements:
    """Keeps the measurements of fast peers until the others have reached their step.

    Args:
        metric: a loop's report counts only if it has this metric. None: every report counts.
    """

    def __init__(self, state: SwarmState, metric: str | None = None) -> None:
        self._state = state
        self._metric = metric
        self.clock = SwarmClock()
        self._by_peer = defaultdict[int, deque[Measurement]](lambda: deque(maxlen=_MAX_LEAD))
        self._step = 0  # of the swarm's latest measurement

    def observe(self, record: Record | None) -> list[Measurement]:
        """Takes a record that the state has just applied. Returns the measurements of the swarm that it completes."""
        match record:
            case PeerStarted():
                self._by_peer[record.peer_index].clear()
                self.clock.forget(record.peer_index)
            case Evaluation(model="peer"):
                self._add(record)
            case Reported() if record.local_step and (self._metric is None or self._metric in record.metrics):
                self._add(record)

        complete = []
        while (step := self._next_complete_step()) is not None:
            complete.append(self._join_peers(step))
            self._step = complete[-1].step
        return complete

    def _add(self, record: Evaluation | Reported) -> None:
        state = self._state
        peer = state.peers[record.peer_index]
        step = peer.measured_step

        share = step / state.total_steps if state.total_steps else math.nan
        if peer.progress and peer.progress.share_done and peer.progress.swarm_step:
            share = min(1.0, peer.progress.share_done * step / peer.progress.swarm_step)
        clock = _reading_of(record)
        train_s = _seconds_until(clock.wall_time, state)
        measurement = Measurement(step, train_s, peer.bytes_sent, share, _latest_scores(peer), clock=clock)
        self._by_peer[peer.peer_index].append(measurement)

    def _next_complete_step(self) -> int | None:
        """Returns the first new step that a peer has measured, and that every other has measured or passed."""
        peers = self._state.live_peers()
        upcoming = {peer.peer_index: self._first_new_step(peer) for peer in peers}
        step = min((each for each in upcoming.values() if each is not None), default=None)
        if step is None:
            return None

        awaited = [peer for peer in peers if upcoming[peer.peer_index] is None and peer.is_unfinished]
        return step if all(self._has_passed_without_reporting(peer, step) for peer in awaited) else None

    def _first_new_step(self, peer: PeerState) -> int | None:
        return next((each.step for each in self._by_peer[peer.peer_index] if each.step > self._step), None)

    def _has_passed_without_reporting(self, peer: PeerState, step: int) -> bool:
        """Many loops evaluate in only one peer. A peer that has joined later has also passed the step."""
        if self._by_peer[peer.peer_index] or peer.progress is None:
            return False
        may_still_evaluate = not self._state.is_user_loop and peer.started and not peer.started.local_step
        return not may_still_evaluate and self._state.step_of(peer.progress) > step

    def _join_peers(self, step: int) -> Measurement:
        """Returns the swarm's measurement. On shared work, the steps at which loops report differ a little."""
        parts, wall_s = [], {}
        readings = _latest_readings(self._state)  # for the peers that do not report
        bytes_sent = self._state.bytes_sent
        for peer in self._state.live_peers():
            kept = self._by_peer[peer.peer_index]
            while len(kept) > 1 and abs(kept[1].step - step) <= abs(kept[0].step - step):
                kept.popleft()
            if kept:
                parts.append(kept[0])
                wall_s[peer.peer_index] = kept[0].train_s
                readings[peer.peer_index] = kept[0].clock or readings[peer.peer_index]
                bytes_sent -= peer.bytes_sent - kept[0].bytes_sent

        latest = max(parts, key=lambda each: each.step)
        train_s = join_clocks(wall_s, self.clock.advance(readings), shares_work=_shares_work(self._state))
        return replace(
            latest,
            train_s=train_s,
            evaluation_s=max(wall_s.values()) - train_s,
            bytes_sent=bytes_sent,
            scores=mean_metrics(each.scores for each in parts),
            consensus_distance=_latest_distance(self._state),  # a round is complete only once all peers have reported
        )


def _shares_work(state: SwarmState) -> bool:
    return any(peer.progress and peer.progress.swarm_step is not None for peer in state.live_peers())


def _reading_of(record: Progress | Evaluation | Reported | PeerFinished) -> ClockReading:
    return record.clock or ClockReading(record.wall_time)


def _latest_readings(state: SwarmState) -> dict[int, ClockReading]:
    readings = {}
    for peer in state.live_peers():
        if known := [_reading_of(each) for each in (peer.progress, peer.evaluation, peer.finished) if each]:
            readings[peer.peer_index] = max(known)
    return readings


def _latest_distance(state: SwarmState) -> float:
    return state.last_round.consensus_distance if state.last_round else math.nan


def _latest_scores(peer: PeerState) -> dict[str, float]:
    scores = dict(peer.reported) | ({} if peer.loss is None else {"train_loss": peer.loss})
    if peer.evaluation is not None:
        scores |= {**peer.evaluation.metrics, "peer_loss": peer.evaluation.loss}
        if peer.evaluation.accuracy is not None:
            scores["peer_accuracy"] = peer.evaluation.accuracy
    return scores


def _seconds_until(wall_time: float, state: SwarmState) -> float:
    return 0.0 if state.first_step_time is None else max(0.0, wall_time - state.first_step_time)
