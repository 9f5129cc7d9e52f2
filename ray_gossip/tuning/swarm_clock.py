"""The seconds of a trial: the time since its first step, without evaluations and without the waits for another's."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean

from ray_gossip.events.records import ClockReading

_AT_START = ClockReading(0.0)


class SwarmClock:
    """Joins the readings of the peers' `TrainingClock`.

    Each peer's clock stops for its own evaluations. It also stops for its waits for groupmates, but only as far as
    evaluations have delayed any peer.
    """

    def __init__(self) -> None:
        self._readings: dict[int, ClockReading] = {}
        self._stopped_s: dict[int, float] = {}

    def forget(self, peer_index: int) -> None:
        """Call it for a new process, whose readings begin at 0."""
        self._readings.pop(peer_index, None)
        self._stopped_s[peer_index] = max(self._stopped_s.values(), default=0.0)

    def stopped_s(self, readings: Mapping[int, ClockReading]) -> dict[int, float]:
        """Returns the seconds that are left out until these readings, by peer index."""
        delays_s, waits_s = {}, {}
        for index, now in readings.items():
            before = self._readings.get(index, _AT_START)
            delays_s[index] = self._stopped_s.get(index, 0.0) + now.evaluation_s - before.evaluation_s
            waits_s[index] = now.groupmate_wait_s - before.groupmate_wait_s

        longest_s = max(delays_s.values(), default=0.0)
        return {index: min(longest_s, delays_s[index] + waits_s[index]) for index in readings}

    def advance(self, readings: Mapping[int, ClockReading]) -> dict[int, float]:
        """Does the same, once for each evaluation, so that a wait is compared with the evaluations before it."""
        stopped_s = self.stopped_s(readings)
        self._stopped_s |= stopped_s
        self._readings |= readings
        return stopped_s


def join_clocks(wall_s: Mapping[int, float], stopped_s: Mapping[int, float], *, shares_work: bool) -> float:
    """Returns the swarm's seconds at a step, which some peers have reached after `wall_s`.

    With fixed shares, the last peer counts. With shared work, the others train on while one evaluates.
    """
    if not wall_s:
        return 0.0
    if shares_work:
        return max(0.0, fmean(wall_s.values()) - fmean(stopped_s.values()))
    return max(0.0, *(wall_s[index] - stopped_s[index] for index in wall_s))
