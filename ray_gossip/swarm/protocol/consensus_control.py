"""Consensus control: lengthens the interval between rounds while the peers stay within a target distance.

When they begin a round, up to 16 members send a summary of their parameters to the first member that trains. That one
estimates the consensus distance of the swarm, and publishes an interval multiplier in its record.

References:
    Kong et al., Consensus Control for Decentralized Deep Learning, arXiv 2102.04828.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ray_gossip.mixing.spread import folded, spread_of_sketches
from ray_gossip.swarm.protocol.members import MAX_INTERVAL_MULTIPLIER
from ray_gossip.swarm.protocol.membership import Membership
from ray_gossip.swarm.protocol.messages import SUMMARY_SKETCH_SIZE, ParameterSummary

_SAMPLE_SIZE = 16  # members that send their summary
_PATIENCE_ROUNDS = 4  # rounds to wait before a change; without the wait, the distance reached 1.76 times the target


def parameter_summary(norm: float, sketch: NDArray[np.float64]) -> bytes:
    """Returns the norm and a small sketch of the parameters, as float32 [1 + SUMMARY_SKETCH_SIZE].

    Args:
        sketch: its length is a multiple of SUMMARY_SKETCH_SIZE.

    Returns:
        No bytes if one of them is not finite.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        found = np.array([norm, *folded(sketch, SUMMARY_SKETCH_SIZE)], dtype="<f4")
    return found.tobytes() if np.isfinite(found).all() else b""


def relative_consensus_distance(summaries: Sequence[bytes], *, num_peers: int) -> float:
    """Estimates the swarm's consensus distance relative to the parameter norm, from two or more summaries."""
    values = np.array([np.frombuffer(each, dtype="<f4") for each in summaries], dtype=np.float64)
    norms, sketches = values[:, 0], values[:, 1:]
    correction = len(values) / (len(values) - 1) * (num_peers - 1) / num_peers  # corrects the bias of a sample variance
    return math.sqrt(correction * spread_of_sketches(sketches)) / max(float(norms.mean()), 1e-12)


class ConsensusDistance(NamedTuple):
    """The distance between the members at the beginning of a round."""

    round: int
    value: float  # consensus distance divided by the parameter norm


class IntervalController:
    """Chooses the interval multiplier: 1, 2, 4 or 8.

    The multiplier halves as soon as the distance exceeds the target. It doubles when the distance is below a quarter of
    the target and has stopped rising. Doubling the interval at most doubles the steady-state distance, but a swarm that
    mixes slowly needs many rounds to get there. "Stopped rising" means no new maximum for several rounds, which also
    works for cyclic schedules such as `local`.
    """

    def __init__(self, target: float) -> None:
        self._target = target
        self.multiplier = 1
        self._last_distance_round = -1  # the latest round whose distance is known
        self._rounds_without_distance = 0  # consecutive rounds without a new distance
        self._peak = 0.0  # maximum distance since the multiplier changed or the distance exceeded target / 4
        self._rounds_since_peak = 0  # rounds since that maximum

    def on_round(self, distance: ConsensusDistance | None) -> None:
        """Updates the multiplier from the latest known distance. Call it once per round."""
        if distance is None or distance.round <= self._last_distance_round or not math.isfinite(distance.value):
            self._rounds_without_distance += 1
            if self._rounds_without_distance >= _PATIENCE_ROUNDS:
                self._set_multiplier(1)
            return
        self._rounds_without_distance = 0
        self._last_distance_round = distance.round
        is_far = distance.value >= self._target / 4
        if is_far or distance.value > self._peak:
            self._peak = 0.0 if is_far else distance.value
            self._rounds_since_peak = 0
        else:
            self._rounds_since_peak += 1
        if distance.value > self._target:
            self._set_multiplier(max(1, self.multiplier // 2))
        elif self._rounds_since_peak >= _PATIENCE_ROUNDS:
            self._set_multiplier(min(MAX_INTERVAL_MULTIPLIER, 2 * self.multiplier))

    def _set_multiplier(self, multiplier: int) -> None:
        self.multiplier = multiplier
        self._peak = 0.0
        self._rounds_since_peak = 0


class ConsensusControl:
    """One peer's part in consensus control."""

    def __init__(self, membership: Membership, target: float) -> None:
        self._membership = membership
        self._controller = IntervalController(target)
        self._summaries: dict[str, ParameterSummary] = {}  # the latest of each member of the sample

    def begin_round(self, round: int, summary: bytes) -> None:
        """Sends a result of `parameter_summary`, if this peer is in the sample."""
        own = self._membership.own.peer_id
        if summary and own in self._sample():
            first = self._membership.view.training[0].peer_id
            if first == own:
                self.receive(own, ParameterSummary(round, summary))
            else:
                self._membership.send(first, ParameterSummary(round, summary))

    def receive(self, sender: str, summary: ParameterSummary) -> None:
        if not np.isfinite(np.frombuffer(summary.values, dtype="<f4")).all():
            return
        sample = self._sample()
        self._summaries[sender] = summary
        self._summaries = {peer_id: each for peer_id, each in self._summaries.items() if peer_id in sample}

    def end_round(self) -> int:
        """Returns the swarm's interval multiplier. The first member chooses it here."""
        membership = self._membership
        first = next(iter(membership.view.training), membership.own)
        if first.peer_id != membership.own.peer_id:
            return first.interval_multiplier
        self._controller.on_round(self._latest_distance())
        if self._controller.multiplier != membership.own.interval_multiplier:
            membership.update(interval_multiplier=self._controller.multiplier)
        return self._controller.multiplier

    def _sample(self) -> list[str]:
        """Returns the lowest peer ids, which are random. Neighbouring indices are closer than the swarm as a whole."""
        return heapq.nsmallest(_SAMPLE_SIZE, (member.peer_id for member in self._membership.view.training))

    def _latest_distance(self) -> ConsensusDistance | None:
        """Returns the distance at the latest round for which half of the sample has sent a summary."""
        num_peers = len(self._membership.view.training)
        for round in sorted({summary.round for summary in self._summaries.values()}, reverse=True):
            summaries = [summary.values for summary in self._summaries.values() if summary.round == round]
            if len(summaries) >= max(2, min(num_peers, _SAMPLE_SIZE) / 2):
                return ConsensusDistance(round, relative_consensus_distance(summaries, num_peers=num_peers))
        return None
