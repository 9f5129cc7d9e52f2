"""Applies the rules of `gossip.steps=auto` to one peer's measurements: whether a step waits for its own round.

Each member's plan names the bits for which its steps can wait (`mixing/pace.py`), and the group takes the fewest.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable

from ray_gossip.config.schema import Config
from ray_gossip.mixing.pace import PaceChoices, is_worth_waiting
from ray_gossip.swarm.codec.planning import RoundPlanner
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.pacing.round_timing import RECENT_ROUNDS, RoundTimer

_MAX_COUNTED_STEPS = 2.0  # of one wait for a member, so that a single long one does not end the waiting
_FORGET_EVERY = 8  # rounds without waiting, in which one such wait is forgotten. So the group tries again, but rarely
_HYSTERESIS = 0.8  # discounts the waits of a peer that already waits, so that noise rarely changes the pace
_TOLERATED_STEPS = 0.5  # with equal steps and rarer rounds, peers wait this long for a mean


class AutoPace:
    """Chooses what this peer proposes to its groups.

    Args:
        needs_gain: returns whether an optimizer normalizes its steps, as Adam does.

    Attributes:
        waiting_bits: see `PacePlan`.
    """

    def __init__(
        self, config: Config, timer: RoundTimer, planner: RoundPlanner, needs_gain: Callable[[], bool]
    ) -> None:
        self._gossip = config.gossip
        self._has_skewed_shards = config.has_skewed_shards
        self._timer = timer
        self._planner = planner
        self._needs_gain = needs_gain
        self.waiting_bits = 0
        self._waits_s = deque([0.0] * RECENT_ROUNDS, RECENT_ROUNDS)  # of steps, for late members
        self._num_rounds = 0

    @property
    def is_network_too_slow(self) -> bool:
        """Whether it rules out a round at every step. The bits have adapted to it as far as they can."""
        allreduce_s = statistics.median_low([0.0, *self._timer.allreduces_s])  # the first also opens the connections
        return not is_worth_waiting(allreduce_s=allreduce_s, step_s=self._timer.slowest_step_s)

    def steps_for_allreduce(self) -> int:
        """Returns the interval of peers with equal steps: one, or else the shortest with which they hardly wait."""
        timer = self._timer
        if not self.is_network_too_slow or not timer.usual_step_s:
            return 1
        return math.ceil(statistics.median_low(timer.allreduces_s) / timer.slowest_step_s - _TOLERATED_STEPS)

    def record_round(self, result: RoundResult, *, num_peers: int, has_equal_steps: bool) -> None:
        self._num_rounds += 1
        if result.plan is None or not self._timer.usual_step_s:
            return

        if self._timer.is_waiting:
            self._waits_s.append(min(result.matchmaking_s, _MAX_COUNTED_STEPS * self._timer.usual_step_s))
        elif self._num_rounds % _FORGET_EVERY == 0:
            self._waits_s.append(0.0)

        if self._gossip.may_wait_at_every_step and num_peers > 1:
            self.waiting_bits = self._choose_waiting_bits(num_peers, has_equal_steps=has_equal_steps)

    def _choose_waiting_bits(self, num_peers: int, *, has_equal_steps: bool) -> int:
        gossip, timer, planner = self._gossip, self._timer, self._planner
        choices = PaceChoices(
            num_peers=num_peers,
            group_size=gossip.resolved_group_size,
            has_gain=gossip.has_gain and self._needs_gain(),
            has_fixed_bits=gossip.has_fixed_bits or not planner.num_axes,
            has_skewed_shards=self._has_skewed_shards,
        )

        if has_equal_steps:  # the run waits for a slow member anyway
            for_members_s = 0.0
        elif planner.num_axes:  # a slow member listens, so only steps that wait show what is left of that cost
            for_members_s = statistics.fmean(self._waits_s) - timer.usual_core_wait_s  # others use a shared core
        else:
            for_members_s = timer.mean_matchmaking_s
        for_members_s = max(0.0, for_members_s)
        wait_s = {bits: for_members_s + planner.predict_allreduce_s(bits) for bits in choices.waiting_bits()}
        if self.waiting_bits in wait_s:
            wait_s[self.waiting_bits] *= _HYSTERESIS
        return choices.choose(wait_s, step_s=timer.slowest_step_s, work_s=timer.usual_work_s)
