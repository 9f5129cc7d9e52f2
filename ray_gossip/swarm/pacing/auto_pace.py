"""Applies the rules of `gossip.steps=auto` to one peer's measurements: whether waiting pays.

The swarm votes on whether each step waits for its own round (`mixing/pace.py`). If not, the mean comes at least one
step late, and each further step costs more accuracy. So a peer waits after the next step, as long as that costs at most
a tenth of its time.
"""

from __future__ import annotations

import math
import statistics

from ray_gossip.config import GossipConfig
from ray_gossip.mixing.bit_budget import ENOUGH_BITS, min_bits
from ray_gossip.mixing.pace import Pace, PaceChoices, does_low_rank_pay
from ray_gossip.mixing.pace_vote import PaceVoter, RoundCost
from ray_gossip.swarm.codec.planning import RoundPlanner
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.pacing.host import CpuUsage, Host
from ray_gossip.swarm.pacing.round_timing import RoundTimer
from ray_gossip.swarm.protocol.round_plan import MessageFormat

WAIT_BUDGET = 0.1  # share of its time that a peer may lose by waiting for late means
_MAX_CREDIT = 2.0  # local steps that it may lose beyond that share
_MIN_PAUSE, _MAX_PAUSE = 16, 1024  # rounds for which a peer stops waiting after it has exceeded that budget
_SATURATED = 0.25  # a thread that waits for a core for this share of its time is on a saturated machine
_SMOOTHING = 0.1  # the weight of the latest round in that share
_LOW_RANK_TRIAL, _LOW_RANK_PAUSE = 16, 512  # rounds that measure its work, and until the next try if that is too much
_TOLERATED_STEPS = 0.5  # with equal steps, peers wait this long for a mean before they lengthen the interval


class AutoPace:
    """Chooses this peer's vote, and whether it waits for a late mean."""

    def __init__(
        self, gossip: GossipConfig, host: Host, timer: RoundTimer, planner: RoundPlanner, *, has_skewed_shards: bool
    ) -> None:
        self._gossip = gossip
        self._host = host
        self._timer = timer
        self._planner = planner
        self._has_skewed_shards = has_skewed_shards
        self._voter = PaceVoter()
        self._num_low_rank_rounds = 0
        self._low_rank_resumes_at = 0  # in rounds

        # The budget for waits after the next step:
        self._num_rounds = 0
        self._credit = _MAX_CREDIT
        self._resumes_at = 0  # in rounds
        self._pause = _MIN_PAUSE
        self._core_wait_share = 0.0

        # At the previous round:
        self._usage = host.cpu_usage()
        self._measured_at_s = host.clock()
        self._local_step = 0

    @property
    def allows_low_rank(self) -> bool:
        return self._num_rounds >= self._low_rank_resumes_at

    def steps_for_allreduce(self) -> int:
        """Returns the shortest interval with which peers with equal steps hardly wait for a late mean."""
        timer = self._timer
        if not timer.allreduces_s or not timer.usual_step_s:
            return 1
        return math.ceil(statistics.median_low(timer.allreduces_s) / timer.slowest_step_s - _TOLERATED_STEPS)

    def can_afford_wait(self) -> bool:
        """Returns whether to wait, for at most one local step, for a round that began one step ago."""
        timer = self._timer
        if not timer.allreduces_s or self._num_rounds < self._resumes_at:
            return False
        has_slower_groupmate = timer.usual_matchmaking_s >= 1.25 * timer.usual_step_s
        return not has_slower_groupmate and timer.usual_allreduce_s < 1.5 * timer.usual_step_s

    def record_wait(self, waited_s: float) -> float:
        """Charges such a wait to the budget, and returns the seconds of training that it has cost."""
        step_s = self._timer.usual_step_s
        # If steps run on the CPU and threads outnumber its cores, other peers use the time.
        price = max(0.0, 1.0 - self._core_wait_share / _SATURATED)
        lost_s = price * min(step_s, waited_s)
        self._credit -= lost_s / step_s

        if self._credit < 0.0:
            if self._num_rounds - self._resumes_at > 8 * _MIN_PAUSE:  # it has worked for long, so this was bad luck
                self._pause = _MIN_PAUSE
            self._resumes_at = self._num_rounds + self._pause
            self._pause = min(_MAX_PAUSE, 2 * self._pause)
            self._credit = _MAX_CREDIT
        return lost_s

    def record_round(self, result: RoundResult, pace: Pace, *, began_at: int, lost_s: float) -> None:
        """Updates the budget and the vote.

        Args:
            lost_s: what the step's wait for this round has cost, if `pace` made it wait.
        """
        self._num_rounds += 1
        self._credit = min(_MAX_CREDIT, self._credit + WAIT_BUDGET)
        step_cpu_s = self._measure_cpu(self._host.cpu_usage(), began_at)

        agreed = result.plan and result.plan.format
        if agreed is not None and agreed.rank and not self._gossip.fixed_rank:
            self._check_work_of_low_rank()
        if result.outcome != "averaged" or agreed is None or not self._gossip.may_wait_at_every_step:
            return
        is_smallest = agreed.num_stripes == 1 and (result.fragment_share or 1) < 1  # its time is mostly latency
        if (is_smallest and not self._gossip.fixed_rank) or not self._timer.usual_step_s:
            return
        self._voter.record_round(self._round_cost(result, agreed, pace, lost_s, step_cpu_s), self._choices())
        vote = Pace() if self._has_slow_link(result.round) else self._voter.pace
        if vote != self._host.own.pace:
            self._host.update_record(pace=vote)

    def _has_slow_link(self, round: int) -> bool:
        """Returns whether any group of this peer is too slow to wait for.

        Such a peer arrives last in its other groups. So it measures no wait there, although the others wait for it.
        """
        bits, step_s = self._voter.pace.bits, self._timer.slowest_step_s
        rounds = range(round, round + self._planner.num_axes)
        return any(self._planner.is_link_too_slow_to_wait(each, bits=bits, step_s=step_s) for each in rounds)

    def _check_work_of_low_rank(self) -> None:
        timer = self._timer
        self._num_low_rank_rounds += 1
        if self._num_low_rank_rounds < _LOW_RANK_TRIAL or not timer.usual_step_s:
            return
        if not does_low_rank_pay(step_s=max(timer.slowest_step_s, timer.usual_allreduce_s), work_s=timer.usual_work_s):
            self._num_low_rank_rounds = 0
            self._low_rank_resumes_at = self._num_rounds + _LOW_RANK_PAUSE

    def _measure_cpu(self, usage: CpuUsage | None, local_step: int) -> float:
        """Returns the processor time of a local step since the previous round, and notes the waits for a core."""
        now, earlier = self._host.clock(), self._usage
        elapsed_s = max(now - self._measured_at_s, 1e-9)
        num_steps = max(1, local_step - self._local_step)
        self._usage = usage
        self._measured_at_s = now
        self._local_step = local_step
        if usage is None or earlier is None:
            self._core_wait_share = 0.0
            return 0.0

        share = min(1.0, max(0.0, (usage.core_wait_s - earlier.core_wait_s) / elapsed_s))
        self._core_wait_share += _SMOOTHING * (share - self._core_wait_share)
        return (usage.cpu_s - earlier.cpu_s) / num_steps

    def _round_cost(
        self, result: RoundResult, agreed: MessageFormat, pace: Pace, lost_s: float, step_cpu_s: float
    ) -> RoundCost:
        timer, view = self._timer, self._host.view
        peers_per_core = 0.0
        if self._usage is not None:
            peers_per_core = view.num_training_by_node[self._host.own.node] / self._usage.num_cores

        bit_s = result.allreduce_s / self._count_bits(agreed, pace)
        # Peers that share cores take turns in an all-reduce. If that explains its time, the link is no limit.
        is_link_limit = result.allreduce_s > result.cpu_s * peers_per_core
        return RoundCost(
            pace=pace,
            wait_s=lost_s if pace.bits else bit_s,
            step_s=timer.slowest_step_s,
            core_wait_s=timer.usual_core_wait_s,
            work_s=timer.usual_work_s,
            machine_s=(step_cpu_s + result.cpu_s) * peers_per_core,
            slowest_work_s=timer.slowest_work_s,
            bit_s=bit_s if is_link_limit else 0.0,
        )

    def _choices(self) -> PaceChoices:
        return PaceChoices(
            num_peers=len(self._host.view.training),
            group_size=self._gossip.resolved_group_size,
            has_gain=self._gossip.has_gain and self._host.needs_gain(),
            has_fixed_bits=self._fixed_bits is not None,
            has_skewed_shards=self._has_skewed_shards,
        )

    @property
    def _fixed_bits(self) -> int | None:
        """The bits of a round for which steps wait, unless the pace chooses them."""
        if self._gossip.has_fixed_bits:
            return self._gossip.bits
        return None if self._planner.num_axes else min_bits(is_lasting=False, has_reference=True)

    def _count_bits(self, agreed: MessageFormat, pace: Pace) -> float:
        """Returns what an all-reduce has sent for each parameter, in the unit of `Pace.bits`."""
        if self._gossip.fixed_rank and agreed.rank:
            return ENOUGH_BITS
        sent_bits = agreed.bits_per_parameter
        if self._fixed_bits is None:  # a tiny model sends more bits than the pace asks for, at no cost in time
            return min(sent_bits, max(ENOUGH_BITS, pace.bits))
        return ENOUGH_BITS * sent_bits * self._gossip.fragments / self._fixed_bits
