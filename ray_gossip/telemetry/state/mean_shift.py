"""Measures from the peers' sketches whether rounds keep the swarm's mean."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from ray_gossip.events.records import RoundReport

_MIN_ROUNDS = 32  # for each fragment. One round may hold back a part of an update, which the next ones deliver
_MAX_ROUNDS = 4096  # then it starts anew, so that early progress does not hide a later fault
_MIN_DISTANCES = 1.5  # consensus distances. What rounds hold back is smaller than one
_RESOLUTION = 1e-6  # of a float32 sketch


class MeanShift:
    """Sums how rounds have moved the swarm's mean, while the same peers report every round."""

    def __init__(self) -> None:
        self._last: tuple[int, frozenset[int]] | None = None  # the round, and its peers

    def add_round(self, reports: Sequence[RoundReport], *, distance: float) -> float | None:
        """Returns how far rounds have moved the mean, as a share of how far local steps have.

        It is 0 if rounding explains it, and None if there are too few rounds to tell.

        Args:
            distance: the consensus distance before this round.
        """
        round, peers = reports[0].round, frozenset(report.peer_index for report in reports)
        # A split round does move the mean, and the changes of a part of a group do not sum to zero.
        is_whole = all(each.outcome in ("averaged", "alone") and peers.issuperset(each.group) for each in reports)
        if not is_whole or not np.isfinite(distance):
            self._last = None
            return None
        before = np.mean([report.sketch_before for report in reports], axis=0)
        after = np.mean([report.sketch_after or report.sketch_before for report in reports], axis=0)
        if self._last != (round - 1, peers) or round - self._first_round >= _MAX_ROUNDS:
            self._first_round: int = round
            self._start = after
            self._by_rounds = np.zeros_like(after)
            self._num_whole_rounds = self._largest_distance = 0.0
        else:
            self._by_rounds += after - before
            self._num_whole_rounds += min(report.fragment_share or 1.0 for report in reports)
        self._last = (round, peers)
        self._largest_distance = max(self._largest_distance, distance)
        if self._num_whole_rounds < _MIN_ROUNDS:
            return None
        shift = float(np.linalg.norm(self._by_rounds))
        resolution = _RESOLUTION * float(np.median(np.abs(after))) * math.sqrt(len(after))
        if shift <= max(_MIN_DISTANCES * self._largest_distance, resolution):
            return 0.0
        return shift / max(float(np.linalg.norm(after - self._start - self._by_rounds)), resolution, 1e-30)
