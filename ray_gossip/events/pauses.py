"""Tells a hung peer from a slow one, by comparing its pause with those that peers have come back from."""

from __future__ import annotations

from ray_gossip.events.records import Paused, PeerLeft, PeerLost, Record

PAUSE_MARGIN = 3  # peers that do the same work, such as an evaluation, differ by less than this factor


class Pauses:
    """The pauses of a swarm's loops.

    Attributes:
        current: by peer, the latest record of a pause that has not ended.
    """

    def __init__(self) -> None:
        self.current: dict[int, Paused] = {}
        self._longest_s = 0.0

    def observe(self, record: Record) -> None:
        match record:
            case Paused(has_ended=False):
                self.current[record.peer_index] = record
            case Paused():
                self.current.pop(record.peer_index, None)
                if not record.is_joining:  # a start does not recur
                    self._longest_s = max(self._longest_s, record.pause_s)
            case PeerLost() | PeerLeft():
                self.current.pop(record.peer_index, None)

    def overdue(self, *, at_least_s: float) -> dict[int, Paused]:
        """Returns the current pauses that have lasted this long, and much longer than any that has ended."""
        limit_s = max(at_least_s, PAUSE_MARGIN * self._longest_s)
        return {index: pause for index, pause in self.current.items() if pause.pause_s >= limit_s}
