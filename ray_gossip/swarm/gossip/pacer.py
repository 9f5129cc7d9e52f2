"""Decides when a round begins, what it may cost, and whether a local step waits for it.

`mixing/pace.py` decides whether each step waits for its own round. If not, the mean comes at least one step late, and
each further step costs more accuracy. So with `gossip.steps=auto` a peer waits after the next step, as long as that
costs at most a tenth of its time. Such waits also keep groupmates in step. With a fixed interval it waits when the next
round is due, so that the interval holds on a slow network. Peers that keep their steps equal do the same, with an
interval that fits the network.
"""

from __future__ import annotations

import math
import statistics
import time
from collections import deque

import torch

from ray_gossip.config import GossipConfig
from ray_gossip.mixing.bit_budget import ENOUGH_BITS, min_bits
from ray_gossip.mixing.pace import Pace, PaceChoices
from ray_gossip.mixing.pace_vote import PaceVoter, RoundCost
from ray_gossip.state.tensors.device import CPU, DeviceStopwatch
from ray_gossip.state.training_state import TrainingState
from ray_gossip.swarm.codec.planning import RoundConditions, RoundPlanner
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.gossip.equal_steps import EqualSteps
from ray_gossip.swarm.gossip.lag import LagTracker
from ray_gossip.swarm.gossip.round_timing import RoundTimer, min_work_s
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.swarm.link.round_link import PendingRound
from ray_gossip.swarm.protocol.messages import RoundPlan
from ray_gossip.system.linux import core_wait_s
from ray_gossip.system.usage import count_cores

WAIT_BUDGET = 0.1  # share of its time that a peer may lose by waiting for late means, with `gossip.steps=auto`
_MAX_CREDIT = 2.0  # local steps that it may lose beyond that share
_MIN_PAUSE, _MAX_PAUSE = 16, 1024  # rounds for which a peer stops waiting after it has exceeded that budget
_SATURATED = 0.25  # a thread that waits for a core for this share of its time is on a saturated machine
_SMOOTHING = 0.1  # the weight of the latest round in that share

_ALLREDUCE_WAIT_FACTOR = 2.0  # times the usual all-reduce, because one may hang
_FIRST_ALLREDUCE_WAIT_S = 5.0  # until the first all-reduce has finished
_MAX_WAIT_S, _MAX_WAIT_FACTOR = 1.5, 4.0  # a step waits for its round at most 1.5 s, or 4 usual steps and rounds
_BRIEF_WORK_S, _FIRST_ROUNDS, _TIMED_EVERY = 0.002, 16, 7  # time only some brief rounds: timing adds a quarter
_TOLERATED_STEPS = 0.5  # with equal steps, peers wait this long for a mean before they lengthen the interval
_LATE_AFTER_S = 0.05  # a groupmate that has not arrived by then counts as late
_POLL_S, _DEVICE_POLL_S = 0.5, 0.001


class Pacer:
    """Times one peer's steps and rounds, follows the swarm's `Pace`, and votes on it.

    Attributes:
        state: the model. The engine sets it before `start`.
        blocked_s: how long the latest round has blocked local steps.
        interval_steps: the local steps between that round and the previous one.
    """

    state: TrainingState

    def __init__(
        self, gossip: GossipConfig, network: NetworkClient, planner: RoundPlanner, *, has_skewed_shards: bool = False
    ) -> None:
        self._has_skewed_shards = has_skewed_shards
        self._gossip = gossip
        self._is_auto = gossip.has_auto_interval
        self._network = network
        self._signals = network.signals
        self._planner = planner
        self.timer = RoundTimer(gossip, position=0.0)
        self.lag = LagTracker(planner.num_stripes)
        self.equal_steps = EqualSteps(gossip, network)
        self._device, self._is_cpu = CPU, True
        self._step_stopwatch = DeviceStopwatch()
        self._work_stopwatch = DeviceStopwatch()
        self._work_laps_s: list[float] = []
        self._core_wait_s = 0.0  # this thread's total wait for a CPU core, when the latest step or work began
        self._work_began_at = 0.0
        self._is_timed = True  # whether the stopwatch times the encoding and applying of the latest round

        self.blocked_s = self._waited_s = 0.0  # `_waited_s`: the part spent waiting right after the round began
        self.interval_steps: int | None = None
        self._round_step: int | None = None  # the local step at which the latest round began
        self._round_began_at_s = 0.0
        self._has_late_groupmates = False
        self._matchmaking_s = deque[float](maxlen=16)
        self._allreduce_s = deque[float](maxlen=16)
        self._slowest_step_s = 0.0  # among the groupmates with which this peer keeps step

        # The budget of `_wait_if_cheap`:
        self._num_rounds = 0
        self._credit = _MAX_CREDIT
        self._resumes_at, self._pause = 0, _MIN_PAUSE  # in rounds
        self._core_wait_share = 0.0
        self._core_wait_sample = time.monotonic(), core_wait_s()

        self._voter = PaceVoter()
        self._vote = self._pace = Pace()  # this peer's vote, and the pace of the latest round
        self._cpu_sample = time.process_time(), 0  # this process's CPU time and local step at the previous round

    def start(self, timer: RoundTimer) -> None:
        """Starts counting intervals, once this peer has joined."""
        self.timer = timer
        self.lag.reset()
        self.equal_steps.due_at = None
        self._set_device(self.state.device)
        self.begin_step()
        self._signals.record_step(0.0)  # waiting for the others must not count as being busy

    def position(self, local_step: int) -> float:
        """Returns this peer's position on its timer: local steps or seconds."""
        return float(local_step) if self.timer.is_counting_steps else time.monotonic()

    def is_due(self, local_step: int) -> bool:
        """Returns whether a round is due, or a groupmate has called this peer to one."""
        timer = self.timer
        timer.is_waiting = timer.interval_multiplier == 1 and self._network.view.pace.bits > 0
        if (due_at := self.equal_steps.due_at) is not None:
            return local_step >= due_at
        is_called = self._signals.latest_round_started_by_groupmate >= timer.next_round
        return self._gossip.group_size > 1 and (is_called or timer.is_due(self.position(local_step)))

    def begin_round(self, local_step: int) -> int:
        """Returns the number of the round that begins now."""
        timer, signals = self.timer, self._signals
        timer.next_round = max(timer.next_round, self._network.first_round)
        round = timer.begin_round(self.position(local_step), called=signals.latest_round_started_by_groupmate)
        signals.last_started_round = round  # before the encoding, or the others would consider this peer busy
        self.interval_steps = None if self._round_step is None else local_step - self._round_step
        self._round_step = local_step
        self._round_began_at_s = time.monotonic()
        self.blocked_s = self._waited_s = 0.0
        self._has_late_groupmates = False
        self._pace = self._network.view.pace if timer.is_waiting else Pace()
        is_brief = self._is_cpu and timer.usual_work_s < _BRIEF_WORK_S and self._num_rounds > _FIRST_ROUNDS
        self._is_timed = not is_brief or round % _TIMED_EVERY == 0
        return round

    def withdraw_round(self) -> None:
        """Counts the next interval from the round before the latest, which was overtaken."""
        if self._round_step is not None and self.interval_steps is not None:
            self._round_step -= self.interval_steps

    def add_steps_to_plan(self, plan: RoundPlan, local_step: int) -> RoundPlan:
        """Returns the plan of the round that has just begun, with what groupmates must know of this peer's steps."""
        plan, timer = plan._replace(age=self.lag.age(local_step)), self.timer
        if not self.equal_steps.is_enabled:
            return plan
        interval = int(timer.interval_before_round(timer.next_round))
        if self._is_auto and self._gossip.overlap and not timer.is_waiting and self._allreduce_s and timer.usual_step_s:
            step_s = max(timer.usual_step_s, self._slowest_step_s)
            interval = max(interval, math.ceil(statistics.median_low(self._allreduce_s) / step_s - _TOLERATED_STEPS))
        plan = plan._replace(step_s=timer.usual_step_s)
        return self.equal_steps.begin_round(plan, local_step, interval)

    def describe_round(self, *, is_sampled: bool) -> RoundConditions:
        timer = self.timer
        return RoundConditions(
            within_s=max(timer.allreduce_target_s, self._slowest_step_s),
            pace=self._pace,
            has_second_moments=self.state.optimizer_steps.has_second_moments(self.state.parameters),
            interval_s=timer.interval_steps * (timer.usual_step_s - timer.usual_core_wait_s),
            is_sampled=is_sampled,
        )

    def wait_for_step(self) -> float:
        """Waits until the device has finished its step, so that the peer listens for as long as it cannot send.

        Returns:
            How long the trainer may then wait for the round to which the peer is listening.
        """
        while self._step_stopwatch.is_behind(0):
            time.sleep(_DEVICE_POLL_S)
        return max(self.timer.usual_step_s, _MAX_WAIT_S if self.timer.is_waiting else _LATE_AFTER_S)

    def wait(self, pending: PendingRound, local_step: int) -> bool:
        """Waits for the round in flight as long as the pace allows. Returns whether the engine should apply it now."""
        timer, staleness = self.timer, local_step - pending.request.local_step
        if self.equal_steps.is_enabled:
            self.blocked_s += self._wait_with_equal_steps(pending, local_step)
        elif timer.is_waiting and not staleness:
            self._waited_s = self._wait_for_own_round(pending)
            self.blocked_s += self._waited_s
        elif self._gossip.overlap and self._is_auto:
            self._wait_for_device(pending, 1)  # the host can queue a mean only behind the steps that it has queued
            if staleness == 1 and timer.interval_before_round(timer.next_round) == 1:  # else a step hardly matters
                self.blocked_s += self._wait_if_cheap(pending)
        elif self._gossip.overlap:
            if not staleness:
                return False
            if timer.is_due(self.position(local_step)):
                self.blocked_s += self._wait_for_allreduce(pending)
        return not self._gossip.overlap or pending.wait()

    def end_round(self, result: RoundResult, *, began_at: int, local_step: int) -> None:
        timer, has_averaged = self.timer, result.outcome == "averaged"
        self._work_laps_s += self._work_stopwatch.take_laps()  # those that the device has finished
        while len(self._work_laps_s) >= 2:  # a round has one lap to begin, and one to end
            timer.record_round_work(self._work_laps_s.pop(0) + self._work_laps_s.pop(0))
        if self._is_auto:
            self._agree_on_interval(has_averaged=has_averaged)
        self._record_durations(result)
        timer.end_round(
            result.round,
            interval_multiplier=result.interval_multiplier,
            position=self.position(local_step),
            is_early=result.is_early,
            causes=result.causes,
        )
        self.lag.record_round(
            result, local_step=began_at, began_at_s=self._round_began_at_s, interval_steps=timer.interval_steps
        )
        if self.equal_steps.is_enabled and result.plan is not None:
            self._slowest_step_s = result.plan.step_s
        self.equal_steps.end_round(result.plan, began_at=began_at)
        self._update_vote(result, began_at)

    # ---- stopwatches ----------------------------------------------------------------------------------------------

    def begin_step(self) -> None:
        self._signals.is_between_steps = False
        self._step_stopwatch.start(self._device)
        self._core_wait_s = core_wait_s()

    def end_step(self) -> None:
        timer = self.timer
        if (device := self.state.device) != self._device:
            self._set_device(device)
        self._step_stopwatch.stop(self._device)
        self._signals.is_between_steps = self._is_cpu or not self._step_stopwatch.is_behind(0)
        waited_s = max(0.0, core_wait_s() - self._core_wait_s) if self._is_cpu else 0.0
        for step_s in self._step_stopwatch.take_laps():
            timer.record_step_duration(step_s, core_wait_s=waited_s)
        self._signals.record_step(timer.usual_step_s, core_wait_s=timer.usual_core_wait_s)

    def begin_work(self) -> None:
        """Call it before encoding or applying a round."""
        self._work_began_at = time.monotonic()
        if self._is_timed:
            self._signals.record_activity(for_s=2 * self.timer.usual_work_s)
            self._work_stopwatch.start(self._device)
            self._core_wait_s = core_wait_s()

    def end_work(self) -> None:
        waited_s = 0.0  # waiting for a CPU core is no cost of the round: a local step would wait just as long
        if self._is_timed:
            self._work_stopwatch.stop(self._device)
            waited_s = core_wait_s() - self._core_wait_s
        self._signals.record_activity()
        self.blocked_s += max(0.0, time.monotonic() - self._work_began_at - waited_s)

    def _set_device(self, device: torch.device) -> None:
        self._device, self._is_cpu = device, device.type == "cpu"

    def _record_durations(self, result: RoundResult) -> None:
        self._num_rounds += 1
        self._credit = min(_MAX_CREDIT, self._credit + WAIT_BUDGET)
        if result.outcome == "averaged":  # a failed all-reduce says nothing about durations
            self._matchmaking_s.append(result.matchmaking_s)
            self._allreduce_s.append(result.allreduce_s)
        before_s, waited_s = self._core_wait_sample
        self._core_wait_sample = now_s, _ = time.monotonic(), self._core_wait_s
        share = (self._core_wait_s - waited_s) / max(now_s - before_s, 1e-9)
        self._core_wait_share += _SMOOTHING * (min(1.0, max(0.0, share)) - self._core_wait_share)

    # ---- waits: each returns the seconds of training that were lost -------------------------------------------------

    def _wait_with_equal_steps(self, pending: PendingRound, local_step: int) -> float:
        """Waits for slower groupmates and for the mean: at once if steps wait, or else when the next round is due."""
        is_own_round = self.timer.is_waiting and local_step == pending.request.local_step
        if self._gossip.overlap and not is_own_round and not self.is_due(local_step):
            self._wait_for_device(pending, 1)
            return 0.0

        self._wait_for_device(pending, 0)
        started = time.monotonic()
        if self.equal_steps.wait_for_groupmates(pending, local_step):
            if is_own_round:
                self._wait_for_own_round(pending)
            else:
                self._wait_for_allreduce(pending)
        waited_s = time.monotonic() - started
        if is_own_round:
            self._waited_s = waited_s
        return waited_s

    def _wait_for_own_round(self, pending: PendingRound) -> float:
        """Waits for the round that has just begun, unless it takes far longer than usual."""
        self._wait_for_device(pending, 0)
        # A slow peer cannot listen while the reference is built.
        is_brief = self._planner.is_building_reference
        started, limit_s = time.monotonic(), self.timer.usual_step_s if is_brief else _MAX_WAIT_S
        while not self._network.is_leaving and (left_s := started + limit_s - time.monotonic()) > 0:
            self._signals.record_activity(for_s=_POLL_S)
            if pending.wait(min(_POLL_S, left_s)):
                break
            if not is_brief:
                round_s = sum(statistics.median(each or [0.0]) for each in (self._matchmaking_s, self._allreduce_s))
                limit_s = max(_MAX_WAIT_S, _MAX_WAIT_FACTOR * (self.timer.usual_step_s + round_s))
        self._signals.record_activity()
        return time.monotonic() - started

    def _wait_if_cheap(self, pending: PendingRound) -> float:
        """Waits at most one local step for a round that began one step ago, for `gossip.steps=auto`."""
        if pending.wait() or not self._allreduce_s or self._num_rounds < self._resumes_at:
            return 0.0
        step_s = self.timer.usual_step_s
        has_slower_groupmate = statistics.median(self._matchmaking_s) >= 1.25 * step_s
        if has_slower_groupmate or statistics.median(self._allreduce_s) >= 1.5 * step_s:
            return 0.0
        # If steps run on the CPU and threads outnumber its cores, other peers use the time.
        price = max(0.0, 1.0 - self._core_wait_share / _SATURATED) if self._is_cpu else 1.0
        self._wait_for_device(pending, 0)
        started = time.monotonic()
        pending.wait(step_s)
        lost_s = price * min(step_s, time.monotonic() - started)
        self._credit -= lost_s / step_s
        if self._credit < 0.0:
            if self._num_rounds - self._resumes_at > 8 * _MIN_PAUSE:  # it has worked for long, so this was bad luck
                self._pause = _MIN_PAUSE
            self._resumes_at = self._num_rounds + self._pause
            self._pause = min(_MAX_PAUSE, 2 * self._pause)
            self._credit = _MAX_CREDIT
        return lost_s

    def _wait_for_allreduce(self, pending: PendingRound) -> float:
        """Waits for a running all-reduce, once the next round is due. It never waits for late groupmates."""
        usual_s = statistics.median(self._allreduce_s) if self._allreduce_s else None
        started = time.monotonic()
        deadline = started - self.blocked_s + (_ALLREDUCE_WAIT_FACTOR * usual_s if usual_s else _FIRST_ALLREDUCE_WAIT_S)
        while not pending.wait() and not self._network.is_leaving and (now := time.monotonic()) < deadline:
            self._has_late_groupmates |= not self._signals.is_in_allreduce and now - pending.sent_at_s > _LATE_AFTER_S
            if self._has_late_groupmates:
                break
            pending.wait(min(_POLL_S, deadline - now))
            self._signals.record_activity()
            self._network.restart_if_dead_or_hung()
        return time.monotonic() - started

    def _wait_for_device(self, pending: PendingRound, num_steps: int) -> None:
        """Waits for the round while the device has more than so many steps to finish, which costs nothing."""
        while self._step_stopwatch.is_behind(num_steps) and not pending.wait(_DEVICE_POLL_S):
            pass

    # ---- what this peer asks of the swarm ---------------------------------------------------------------------------

    def _agree_on_interval(self, *, has_averaged: bool) -> None:
        """Chooses this peer's interval, and asks the swarm for rarer rounds if they take too much of its time."""
        own_s, swarm_s = self._network.own_member.min_interval_s, self._network.view.min_interval_s
        self.timer.update_auto_interval(has_averaged=has_averaged, min_interval_s=swarm_s)
        if (requested_s := self.timer.min_interval_to_request(own_s=own_s, swarm_s=swarm_s)) != own_s:
            self._network.update_record(min_interval_s=requested_s)  # a new network process gets it too

    def _update_vote(self, result: RoundResult, began_at: int) -> None:
        timer, view = self.timer, self._network.view
        (before_s, step), self._cpu_sample = self._cpu_sample, (time.process_time(), began_at)
        if result.outcome != "averaged" or result.plan is None or not self._gossip.may_wait_at_every_step:
            return
        is_probe = result.plan.num_stripes == 1 and (result.fragment_share or 1) < 1  # it measures only latency
        if self._is_auto and timer.usual_step_s > 0 and not is_probe:
            cpu_s = (self._cpu_sample[0] - before_s) / max(1, began_at - step) + result.cpu_s
            peers_per_core = view.num_training_by_node[self._network.own_member.node] / count_cores()
            has_gain = self._gossip.has_gain and self.state.optimizer_steps.normalizes(self.state.parameters)
            choices = PaceChoices(
                len(view.training),
                self._gossip.group_size,
                has_gain,
                self._fixed_bits is not None,
                self._has_skewed_shards,
            )
            num_bits = self._count_bits(result, result.plan)
            # Peers that share cores take turns in an all-reduce. If that explains its time, the link is no limit.
            turns_s = result.cpu_s * peers_per_core if self._is_cpu else 0.0
            # With equal steps, the run lasts as long as its slowest peer needs, so waiting for that peer is free.
            free_s = min(self._waited_s, result.matchmaking_s) if self.equal_steps.is_enabled else 0.0
            cost = RoundCost(
                pace=self._pace,
                wait_s=self._waited_s - free_s if self._pace.bits else result.allreduce_s / num_bits,
                step_s=max(timer.usual_step_s, self._slowest_step_s),
                core_wait_s=timer.usual_core_wait_s,
                work_s=timer.usual_work_s,
                machine_s=cpu_s * peers_per_core if self._is_cpu else 0.0,
                slowest_work_s=min_work_s(view.min_interval_s),
                bit_s=result.allreduce_s / num_bits if result.allreduce_s > turns_s else 0.0,
            )
            self._voter.record_round(cost, choices)
        if (vote := self._voter.pace if self._is_auto else Pace(4)) != self._vote:
            self._vote = vote
            self._network.update_record(pace=vote)

    @property
    def _fixed_bits(self) -> int | None:
        """The bits of a round for which steps wait, unless the pace chooses them."""
        if self._gossip.compression != "auto" or not self._gossip.is_quantized:
            return self._gossip.bits
        return None if self._planner.num_axes else min_bits(is_lasting=False, has_reference=True)

    def _count_bits(self, result: RoundResult, agreed: RoundPlan) -> float:
        """Returns what an all-reduce has sent for each parameter, in the unit of `Pace.bits`."""
        sent_bits = agreed.bits * (result.fragment_share or 1 / self._gossip.fragments)
        if self._fixed_bits is None:  # a tiny model sends more bits than the pace asks for, at no cost in time
            return min(sent_bits, max(ENOUGH_BITS, self._pace.bits))
        return ENOUGH_BITS * sent_bits * self._gossip.fragments / self._fixed_bits
