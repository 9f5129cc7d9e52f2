"""Decides whether a peer is so far *behind* that its weights would set its groupmates back.

Such a peer has the weight 0 in its next means, and moves all the way to them, as if it had joined. The final
average leaves its model out.
"""

from __future__ import annotations

import math

from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.protocol.members import ModelAge

_MIN_MISSED_STEPS = 64  # in a simulation, a peer that is 30 times slower did no harm
_MIN_MISSED_ROUNDS = 8  # with a long interval, a few lost rounds are bad luck
_ENOUGH_BITS = 8  # for each parameter; rounding then leaves about 1 % of the distance
_MAX_AGE = 2**52  # whatever a groupmate claims, this peer's messages stay valid
_USUAL_TAIL_S = 2.0  # peers with the same work finish this far apart, and their mean is still better than any of them
_EARLY_STOP_SHARE, _MIN_EARLY_STOP_STEPS = 0.05, 8  # in a short run, a peer that stops early is outdated sooner


class LagTracker:
    """Compares what this peer and the swarm have done since this peer's latest mean."""

    def __init__(self, num_stripes: int) -> None:
        self._num_stripes = num_stripes
        self._inherited_steps = 0  # the age of the model, minus the local step
        self.reset()

    def reset(self) -> None:
        """Forgets the earlier rounds, because the peer has new weights."""
        self._missing_share = 0.0  # of the group's mean, that a peer which is behind has yet to take
        # Of the latest round that has averaged:
        self._round = self._local_step = 0
        self._began_at_s = math.inf
        self._interval_steps = 1.0
        self._interval_s = 0.0  # of the fastest member

    def behind_from(self, local_step: int, now_s: float) -> float:
        """Returns the first round in which this peer would be behind, or infinity.

        The time must show the lag too, because the numbers of rounds also jump when a partition heals.
        """
        if self._missing_share > 0:
            return 0
        missed_steps = _MIN_MISSED_STEPS + 2 * (local_step - self._local_step)
        missed_rounds = max(_MIN_MISSED_ROUNDS, missed_steps / self._interval_steps)
        has_had_time = now_s - self._began_at_s >= missed_rounds * self._interval_s
        return self._round + missed_rounds if has_had_time else math.inf

    def age(self, local_step: int) -> int:
        """Returns `ModelAge.steps`. A mean has the age of its most trained part, and each local step adds one."""
        return local_step + self._inherited_steps

    def final_age(self, local_step: int, *, usual_step_s: float, has_shared_work: bool, is_guest: bool) -> ModelAge:
        """Describes this peer's model for the final average.

        Args:
            has_shared_work: the swarm has finished its work, so fewer local steps only mean that this peer is slower.
            is_guest: it has joined a driver's run by itself. Its steps after the run's end must not replace the result.
        """
        age = self.age(self._local_step if is_guest else local_step)
        two_intervals = 2 * self._interval_steps
        max_lag = round(max(_MIN_MISSED_STEPS, two_intervals, _USUAL_TAIL_S / (usual_step_s or math.inf)))
        early_lag = round(max(_MIN_EARLY_STOP_STEPS, two_intervals, min(_MIN_MISSED_STEPS, _EARLY_STOP_SHARE * age)))
        return ModelAge(age, local_step, max_lag, max_lag if has_shared_work else early_lag)

    def record_round(self, result: RoundResult, *, local_step: int, began_at_s: float, interval_steps: float) -> None:
        agreed = result.plan
        if result.outcome != "averaged" or agreed is None:
            return
        self._inherited_steps = max(self._inherited_steps, min(agreed.age, _MAX_AGE) - local_step)
        self._round = result.round
        self._local_step = local_step
        self._began_at_s = began_at_s
        self._interval_steps = max(1.0, interval_steps)
        self._interval_s = agreed.interval_s
        if result.is_behind:
            taken = agreed.num_stripes / self._num_stripes * min(1.0, agreed.bits / _ENOUGH_BITS)
            if agreed.is_behind:  # it has met nobody who is ahead, and there may be no such peer left
                taken /= _MIN_MISSED_ROUNDS
            self._missing_share = max(0.0, round((self._missing_share or 1.0) - taken, 9))
