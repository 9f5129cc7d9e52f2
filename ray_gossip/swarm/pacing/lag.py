"""Keeps the *age* of a peer's model, which decides whether it counts in rounds and in the final average.

A local step adds one to the age, and a mean has the highest age among its parts. A model that lags too far behind the
latest in its group is *outdated*, however that came about. It has the weight 0, and moves all the way to the mean.
"""

from __future__ import annotations

import math
import statistics
from collections import deque

from ray_gossip.events.causes import Code
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.protocol.members import MembershipView, ModelAge

_MAX_LAG_STEPS = 64  # in a simulation, a peer that is 30 times slower did no harm
_MAX_LAG_ROUNDS = 8  # with a long interval, a few lost rounds are bad luck
_SHORT_LAG_STEPS, _SHORT_LAG_ROUNDS = 8, 2  # the same for a peer that is new or was left out, and not merely slow
_LONE_STEP = 1 / 8  # the age of a step apart from most of the swarm, so that the larger side of a partition wins
_ENOUGH_BITS = 8  # for each parameter; rounding then leaves about 1 % of the distance
_MAX_AGE = 2**52  # whatever a groupmate claims, this peer's messages stay valid
_USUAL_TAIL_S = 2.0  # peers with the same work finish this far apart, and their mean is still better than any of them
_EARLY_STOP_SHARE = 0.05  # in a short run, a peer that stops early is outdated sooner
_OUT_OF_REACH = (Code.SILENT, Code.UNREACHABLE)


class LagTracker:
    """Compares the age of this peer's model with those that its rounds show.

    Attributes:
        is_downloaded: the model is another peer's, and has not been up to date in a round yet.
    """

    def __init__(self) -> None:
        self.is_downloaded = False
        self._was_left_out = False  # of a round, since its model was last up to date
        self._next_round = math.inf  # after the latest of which it has the result
        self._taken_share = 0.0  # of its groups' means, that an outdated model has got so far
        self._latest_age = 0  # of any member's model
        self._has_low_rank = False  # in the latest round

        # The age at a local step, and what each later one adds:
        self._base_age = 0.0
        self._base_step = 0
        self._step_age = 1.0

        # Of the latest rounds that have averaged:
        self._round = self._round_age = -1
        self._local_step = 0
        self._interval_steps = 1.0
        self._ages_per_round = deque[float](maxlen=4)  # a faster groupmate takes more steps in an interval

        # For `_is_in_minority`:
        self._view = MembershipView()
        self._known_ids = set[str]()
        self._num_out_of_reach = 0

    @property
    def is_taking_mean(self) -> bool:
        """Whether the model was outdated, and has got only a part of its groups' means since."""
        return self._taken_share > 0

    def age(self, local_step: int) -> int:
        """Returns `ModelAge.steps`."""
        return max(0, int(self._base_age + self._step_age * (local_step - self._base_step)))

    def set_age(self, age: int, local_step: int) -> None:
        self._base_age = min(age, _MAX_AGE)
        self._base_step = local_step

    def max_lag(self, interval_steps: float) -> int:
        """Returns the steps by which this peer's model may lag behind the latest, and still count in a round."""
        if self.is_taking_mean:
            return 0

        steps, rounds = _MAX_LAG_STEPS, _MAX_LAG_ROUNDS
        if self.is_downloaded or self._was_left_out:
            steps, rounds = _SHORT_LAG_STEPS, _SHORT_LAG_ROUNDS
        by_groupmates = rounds * statistics.median_high(self._ages_per_round or [0.0])
        return int(min(_MAX_AGE, max(self._to_age(max(steps, rounds * interval_steps)), by_groupmates)))

    def lag(self, local_step: int) -> int:
        """Returns the steps by which the model lags behind the latest that this peer has heard of."""
        return self._latest_age - self.age(local_step)

    def is_far_behind(self, local_step: int) -> bool:
        """Returns whether the model is so outdated that even its group's reference is better."""
        if self._has_low_rank and not self.is_taking_mean:  # such rounds would never replace most of its directions
            return self.is_outdated(local_step)
        return self.lag(local_step) > max(_MAX_LAG_STEPS, self.max_lag(self._interval_steps))

    def is_outdated(self, local_step: int) -> bool:
        return self.lag(local_step) > self.max_lag(self._interval_steps)

    def final_age(self, local_step: int, *, usual_step_s: float, has_shared_work: bool, is_guest: bool) -> ModelAge:
        """Describes this peer's model for the final average.

        Args:
            has_shared_work: the swarm has finished its work, so fewer local steps only mean that this peer is slower.
            is_guest: it has joined a driver's run by itself. Its steps after the run's end must not replace the result.
        """
        age = self.age(self._local_step if is_guest else local_step)
        intervals = _SHORT_LAG_ROUNDS * self._interval_steps
        max_lag = self._to_age(max(_MAX_LAG_STEPS, intervals, _USUAL_TAIL_S / (usual_step_s or math.inf)))
        early_lag = self._to_age(max(_SHORT_LAG_STEPS, intervals, min(_MAX_LAG_STEPS, _EARLY_STOP_SHARE * age)))
        return ModelAge(age, local_step, max_lag, max_lag if has_shared_work else early_lag)

    # ---- events ---------------------------------------------------------------------------------------------------

    def begin_round(self, round: int) -> None:
        self._was_left_out |= round > self._next_round

    def record_taken_reference(self, age: int, local_step: int) -> None:
        """Records that the model is its group's reference now. That lacks what the members have not sent yet."""
        self.set_age(age - _SHORT_LAG_STEPS, local_step)
        self._taken_share = 0.5

    def record_missed_round(self, result: RoundResult) -> None:
        self._next_round = result.round + 1
        if result.plan is not None:
            self._latest_age = max(self._latest_age, result.plan.age)
            self._has_low_rank = result.plan.is_low_rank
        self._was_left_out |= result.is_fetched or any(cause.code is Code.CAME_LATE for cause in result.causes)

    def record_round(
        self, result: RoundResult, *, local_step: int, interval_steps: float, waiting_steps: int = 0
    ) -> None:
        """Records a round of this peer, which began at `local_step`.

        Args:
            waiting_steps: those that it took until its group was complete. The age of the last member includes them.
        """
        self._num_out_of_reach = sum([cause.code in _OUT_OF_REACH for cause in result.causes])
        self.record_missed_round(result)
        agreed = result.plan
        if result.outcome != "averaged" or agreed is None:
            self._was_left_out |= self._is_in_minority
            return

        if 0 <= self._round < result.round and not result.is_behind:
            self._ages_per_round.append((agreed.age - self._round_age) / (result.round - self._round))
        self._round = result.round
        self._round_age = agreed.age
        self._local_step = local_step
        self._interval_steps = max(1.0, interval_steps)

        # An outdated model keeps its age until it has got enough of the mean.
        if result.is_behind:
            self._taken_share += agreed.share * min(1.0, agreed.bits / _ENOUGH_BITS)
            if round(self._taken_share, 9) < 1:
                return
        elif self.is_taking_mean and self._latest_age > max(agreed.age, self.age(local_step)):
            return  # on a grid, it has met other outdated models
        self._taken_share = 0.0
        self.is_downloaded = self._was_left_out = False
        if agreed.age > self.age(local_step + waiting_steps):
            self.set_age(agreed.age, local_step + waiting_steps)

    def record_members(self, view: MembershipView, local_step: int, *, is_sitting_out: bool = False) -> None:
        """Sets what the next local steps add to the age."""
        if view is not self._view:
            self._view = view
            ids = {member.peer_id for member in view.members}
            if not ids <= self._known_ids:  # a new member knows of no earlier loss, and all must count alike
                self._known_ids = ids

        step_age = _LONE_STEP if is_sitting_out or self._is_in_minority else 1.0
        if step_age != self._step_age:
            self.set_age(self.age(local_step), local_step)
            self._step_age = step_age

    @property
    def _is_in_minority(self) -> bool:
        """Whether this peer has lost more members than it reaches."""
        num_lost = len(self._known_ids) - len(self._view.members) + self._num_out_of_reach
        return num_lost > 0 and num_lost > max(1, len(self._view.present) - self._num_out_of_reach)

    def _to_age(self, num_steps: float) -> int:
        return round(num_steps * _LONE_STEP if self._is_in_minority else num_steps)
