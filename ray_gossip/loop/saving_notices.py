"""Tells a ported DDP script when saving in rank 0 does not give it the swarm's model."""

from __future__ import annotations

from collections.abc import Sequence

from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import RoundReport

LATE_MEANS = (
    "rounds run in the background, so a model that the script saves within its loop lacks the latest steps of the "
    "other peers: save the final model after peer.leave()"
)
_NEW_LEADER = "rank 0 has gone: from now on this peer must save the model, so peer.is_leader is true here"
_LATE_STEPS = 32  # in a row; the first rounds of every run are late
_LAST_STEPS = 32  # a peer may take this many after rank 0 has ended as planned


class SavingNotices:
    """Prints each of its notices at most once, in the leader."""

    def __init__(self, peer_index: int, notifier: Notifier) -> None:
        self._peer_index = peer_index
        self._notifier = notifier
        self._num_steps_as_leader = 0
        self._num_late_steps = 0

    def record_step(self, reports: Sequence[RoundReport], *, is_leader: bool) -> None:
        if not is_leader:
            return
        self._num_steps_as_leader += 1
        if self._num_steps_as_leader == _LAST_STEPS:
            self.announce_leader()

        for report in reports:
            is_late = report.outcome == "averaged" and report.staleness_steps > 0
            self._num_late_steps = self._num_late_steps + (report.interval_steps or 1) if is_late else 0
        if self._num_late_steps >= _LATE_STEPS:
            self._notifier.say_once("late_means", LATE_MEANS)

    def announce_leader(self) -> None:
        if self._peer_index > 0:
            self._notifier.say_once("new_leader", _NEW_LEADER)
