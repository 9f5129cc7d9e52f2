"""Consensus control: lengthens the interval between rounds while the peers stay within a target distance.

Each peer declares a summary of its parameters when it begins a round. From the summaries of one round, every peer
estimates the consensus distance of the swarm and proposes an interval multiplier. The median of the proposals applies.

References:
    Kong et al., Consensus Control for Decentralized Deep Learning, arXiv 2102.04828.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from ray_gossip.gossip.round_timing import MAX_INTERVAL_MULTIPLIER
from ray_gossip.mixing import folded, spread_of_sketches

_SKETCH_DIM = 32  # estimates a distance with a standard deviation of at most 13 %
SUMMARY_BYTES = 4 * (1 + _SKETCH_DIM)
_PATIENCE_ROUNDS = 4  # rounds to wait before a change; without the wait, the distance reached 1.76 times the target


def parameter_summary(state: NDArray[np.float32], sketch: NDArray[np.float64]) -> bytes:
    """Returns the norm and a small sketch of the parameters, as float32 [1 + _SKETCH_DIM].

    Args:
        state: flat [size].
        sketch: a sketch of this state, whose length is a multiple of _SKETCH_DIM.

    Returns:
        SUMMARY_BYTES bytes, or none if the state or its norm is not finite.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        found = np.array([np.linalg.norm(state), *folded(sketch, _SKETCH_DIM)], dtype="<f4")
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


class ConsensusControl:
    """Computes one peer's proposal for the interval multiplier: 1, 2, 4 or 8.

    The proposal halves as soon as the distance exceeds the target. It doubles when the distance is below a quarter of
    the target and has stopped rising. Doubling the interval at most doubles the steady-state distance, but a swarm that
    mixes slowly needs many rounds to get there. "Stopped rising" means no new maximum for several rounds, which also
    works for cyclic schedules such as `local`.
    """

    def __init__(self, target: float) -> None:
        self._target = target
        self.proposal = 1
        self._current_multiplier = 1  # the multiplier that the swarm uses
        self._last_distance_round = -1  # the latest round whose distance is known
        self._rounds_without_distance = 0  # consecutive rounds without a new distance
        self._rounds_disagreeing = 0  # consecutive rounds in which the swarm's multiplier differed from the proposal
        self._peak = 0.0  # maximum distance since the multiplier changed or the distance exceeded target / 4
        self._rounds_since_peak = 0  # rounds since that maximum

    def on_round(self, distance: ConsensusDistance | None, *, present: int) -> None:
        """Updates the proposal. Call it once per round.

        Args:
            distance: the latest known distance.
            present: the multiplier that the swarm uses now.
        """
        self._rounds_disagreeing = 0 if present == self.proposal else self._rounds_disagreeing + 1
        if present != self._current_multiplier:
            self._current_multiplier = present
            self._peak = 0.0
            self._rounds_since_peak = 0
        if distance is None or distance.round <= self._last_distance_round or not math.isfinite(distance.value):
            self._rounds_without_distance += 1
            if self._rounds_without_distance >= _PATIENCE_ROUNDS:
                self.proposal = 1
            return
        self._rounds_without_distance = 0
        self._last_distance_round = distance.round
        self._update_proposal(distance.value)

    def _update_proposal(self, distance: float) -> None:
        far = distance >= self._target / 4
        if far or distance > self._peak:
            self._peak = 0.0 if far else distance
            self._rounds_since_peak = 0
        else:
            self._rounds_since_peak += 1
        if distance > self._target:
            self.proposal = max(1, min(self.proposal, self._current_multiplier) // 2)
        elif self._rounds_disagreeing >= _PATIENCE_ROUNDS:
            self.proposal = self._current_multiplier
        elif self._rounds_since_peak >= _PATIENCE_ROUNDS and self._rounds_disagreeing == 0:
            self.proposal = min(MAX_INTERVAL_MULTIPLIER, 2 * self._current_multiplier)
