"""The seconds of a trial: the time since its first step, without evaluations and without the waits for another's."""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean

from ray_gossip.events.records import ClockReading

_AT_START = ClockReading(0.0)


class SwarmClock:
    """Joins the readings of the peers' `TrainingClock`.

    A peer's waits for groupmates are left out only as far as another peer has evaluated for longer. The clock then
    stops for the mean over the peers: for all of an evaluation if the others wait, and for a share if they train on.
    """

    def __init__(self) -> None:
        self._readings: dict[int, ClockReading] = {}
        self._stopped_s = 0.0

    def forget(self, peer_index: int) -> None:
        """Call it for a new process, whose readings begin at 0."""
        self._readings.pop(peer_index, None)

    def stopped_s(self, readings: Mapping[int, ClockReading]) -> float:
        """Returns the seconds that are left out until these readings, by peer index."""
        pairs = [(now, self._readings.get(index, _AT_START)) for index, now in readings.items()]
        evaluations_s = [now.evaluation_s - before.evaluation_s for now, before in pairs]
        waits_s = [now.groupmate_wait_s - before.groupmate_wait_s for now, before in pairs]

        longest_s = max(evaluations_s, default=0.0)
        pauses_s = [min(longest_s, own_s + wait_s) for own_s, wait_s in zip(evaluations_s, waits_s, strict=True)]
        return self._stopped_s + fmean(pauses_s or [0.0])

    def advance(self, readings: Mapping[int, ClockReading]) -> float:
        """Does the same, once for each evaluation, so that a wait is compared with the evaluation before it."""
        self._stopped_s = self.stopped_s(readings)
        self._readings |= readings
        return self._stopped_s
