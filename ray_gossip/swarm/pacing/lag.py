"""Keeps the worth of a peer's model, by which it counts in rounds and in the final average (`mixing/worth.py`).

Each peer adds its own time at the speed of each member that it reaches, because their training flows into its model
too, also through other groups. If all are one group, only those of its latest round count. In smaller groups, none
counts after a round that has failed or stalled, and only its groupmates while a lasting group lacks a member. An
outdated model has the weight 0, and moves all the way to the mean.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable, Collection

from ray_gossip.events.causes import Code, cause_codes, peer_indices_in_causes
from ray_gossip.events.notifier import Notifier
from ray_gossip.mixing.worth import NO_MAX_LAG, PARTED_MAX_LAG, Worth
from ray_gossip.swarm.codec.round_result import RoundResult
from ray_gossip.swarm.pacing.speeds import RelativeSpeeds
from ray_gossip.swarm.pacing.training_time import TrainingTime
from ray_gossip.swarm.protocol.members import FinalWorth, MembershipView

_MAX_LAG_STEPS = 64  # in a simulation, a peer that is 30 times slower did no harm
_MAX_LAG_ROUNDS = 8  # with a long interval, a few lost rounds are bad luck
_SHORT_LAG_STEPS, _SHORT_LAG_ROUNDS = 8, 2  # the same for a peer that is new, or has missed rounds during a pause
_PARTED_LAG_ROUNDS = 3  # on a grid, the worth takes a round or two to spread
_ENOUGH_BITS = 8  # for each parameter; rounding then leaves about 1 % of the distance
_REFERENCE_SHARE = 0.5  # of the mean, that an outdated model gets with its group's reference
_MIN_SHARE = 1 / 16  # of a round without stripes: it sends the directions in which the models differ most
_USUAL_TAIL_S = 2.0  # peers with the same work finish this far apart, and their mean is still better than any of them
_EARLY_STOP_SHARE = 0.05  # in a short run, a peer that stops early is outdated sooner
_MAX_MS = 2**32 - 1  # in a header
_OUT_OF_REACH = (Code.SILENT, Code.UNREACHABLE, Code.LOST, Code.NO_ANSWER)


class LagTracker:
    """Compares the worth of this peer's model with those that its rounds show.

    Attributes:
        is_downloaded: the model is another peer's, and has not been up to date in a round yet.
    """

    def __init__(self, clock: Callable[[], float], notifier: Notifier, *, peer_index: int = 0) -> None:
        self._peer_index = peer_index
        self.time = TrainingTime(clock, notifier)
        self.is_downloaded = False
        self._was_left_out = False  # of a round, since its model was last up to date
        self._next_round = math.inf  # after the latest of which it has the result
        self._taken_share = 0.0  # of its groups' means, that an outdated model has got so far
        self._best = Worth()  # of any member's model
        self._has_stripes = True  # in the latest round
        self._view = MembershipView()
        self._is_sitting_out = False
        self._num_reached = 1  # members that it has not lost, including this peer
        self._speeds = RelativeSpeeds()
        self._trainers: Collection[int] | None = None  # of its model, as far as the latest round shows. None: all
        self._cut_until_round = 0  # in which the group that has lacked a member meets again
        self._trainers_speed = 1.0  # the sum over those that it reaches
        self._mean_speed = 1.0  # of these

        # Of its model:
        self._trained_ms = 0  # until the latest lap
        self._parted_at_ms = 0
        self._extra_age = 0  # the age minus the local step

        # Of the latest rounds that have averaged:
        self._round = -1
        self._round_worth = Worth()
        self._local_step = 0
        self._interval_steps = 1.0
        self._ages_per_round = deque[float](maxlen=4)  # a faster groupmate takes more steps in an interval

    @property
    def is_taking_mean(self) -> bool:
        """Whether the model was outdated, and has got only a part of its groups' means since."""
        return self._taken_share > 0

    def age(self, local_step: int) -> int:
        return max(0, local_step + self._extra_age)

    def worth(self, local_step: int, *, max_lag: int = NO_MAX_LAG) -> Worth:
        """Safe in any thread."""
        num_others = max(1, min(len(self._view.training) - 1, self._num_reached))
        num_steps = max(1.0, _PARTED_LAG_ROUNDS * self._interval_steps / PARTED_MAX_LAG)  # rare rounds allow more
        return Worth(
            trained_ms=self._trained_ms + round(self._trainers_speed * self.time.running_lap_ms(local_step)),
            age=self.age(local_step),
            parted_at_ms=self._parted_at_ms,
            step_ms=min(_MAX_MS, round(1000 * num_others * self._mean_speed * num_steps * self.time.step_s)),
            max_lag=max_lag,
        )

    def max_lag(self, interval_steps: float) -> int:
        """Returns the steps by which this peer's model may lag behind the latest, and still count in a round."""
        if self.is_taking_mean:
            return 0

        steps, rounds = _MAX_LAG_STEPS, _MAX_LAG_ROUNDS
        if self.is_downloaded or (self._was_left_out and self.time.has_paused(self._interval_steps)):
            steps, rounds = _SHORT_LAG_STEPS, _SHORT_LAG_ROUNDS
        by_groupmates = rounds * statistics.median_high(self._ages_per_round or [0.0])
        return round(min(NO_MAX_LAG, max(steps, rounds * interval_steps, by_groupmates)))

    def num_missed_steps(self, local_step: int) -> int:
        """Returns by how much the age lags behind that of the best model of which this peer has heard."""
        return self._best.age - self.age(local_step)

    def is_far_behind(self, local_step: int) -> bool:
        """Returns whether the model is so outdated that even its group's reference is better."""
        if not self.is_outdated(local_step):
            return False
        if not self._has_stripes and self._taken_share < _REFERENCE_SHARE:  # low rank never reaches most of it
            return True
        return self.worth(local_step).lag_behind(self._best) > _MAX_LAG_STEPS

    def prefers_reference(self, result: RoundResult, local_step: int) -> bool:
        """Returns whether to replace the model by the reference that a round of this peer has just moved."""
        if not (result.is_behind and self.is_taking_mean):
            return False

        # With several groups, the best model spreads from peer to peer, and each would take several rounds to get it.
        assert result.plan is not None
        is_whole = result.plan.format.share == 1
        return (result.num_axes != 1 and is_whole) or self.is_far_behind(local_step)

    def is_outdated(self, local_step: int) -> bool:
        return self.worth(local_step, max_lag=self.max_lag(self._interval_steps)).is_outdated_by(self._best)

    def final_worth(self, local_step: int, *, usual_step_s: float, has_shared_work: bool, is_guest: bool) -> FinalWorth:
        """Describes this peer's model for the final average.

        Args:
            has_shared_work: the swarm has finished its work, so fewer local steps only mean that this peer is slower.
            is_guest: it has joined a driver's run by itself. Its steps after the run's end must not replace the result.
        """
        intervals = _SHORT_LAG_ROUNDS * self._interval_steps
        max_lag = round(max(_MAX_LAG_STEPS, intervals, _USUAL_TAIL_S / (usual_step_s or math.inf)))
        worth = self.worth(local_step, max_lag=max_lag)
        if is_guest:
            worth = worth._replace(trained_ms=self._round_worth.trained_ms, age=self.age(self._local_step))

        early_lag = round(max(_SHORT_LAG_STEPS, intervals, min(_MAX_LAG_STEPS, _EARLY_STOP_SHARE * worth.age)))
        return FinalWorth(worth, local_step, max_lag if has_shared_work else early_lag)

    # ---- the model is replaced --------------------------------------------------------------------------------------

    def set_worth(self, worth: Worth, local_step: int) -> None:
        """Records that the model has this worth at a local step."""
        self._trained_ms = min(worth.trained_ms, NO_MAX_LAG)  # whatever a donor claims, the messages stay valid
        self._parted_at_ms = worth.parted_at_ms
        self._extra_age = min(worth.age, NO_MAX_LAG) - local_step
        self.time.begin_lap(local_step)

    def record_replaced_weights(self, local_step: int) -> None:
        """Records that the loop has loaded or changed the weights. They hold none of the swarm's training."""
        self.set_worth(Worth(), local_step)
        self.time.record_replaced_weights()
        self._best = self._round_worth = Worth()
        self._round = -1
        self._taken_share = 0.0
        self._was_left_out = True
        self.time.paused_s = math.inf  # as if it had slept through all that training

    def record_taken_reference(self, worth: Worth, local_step: int) -> None:
        """Records that the model is its group's reference now. That lacks what the members have not sent yet."""
        self.time.end_lap(local_step, compute_s=0.0)
        self.time.drop(present=self._view.find_training)
        self.set_worth(worth._replace(age=worth.age - _SHORT_LAG_STEPS), local_step)
        if self._taken_share < _REFERENCE_SHARE:
            self._taken_share = _REFERENCE_SHARE
        else:  # a slow peer falls behind again before it has got the rest, so it would never count
            self._taken_share = 0.0
            self.is_downloaded = self._was_left_out = False

    def record_unlinked(self) -> None:
        """Records that this peer takes no further step for as long as the others train, so they will outdate it."""
        self.time.drop(present=self._view.find_training)

    # ---- rounds -----------------------------------------------------------------------------------------------------

    def end_lap(self, local_step: int, *, compute_s: float) -> None:
        """Adds the training since the previous lap."""
        view = self._view
        num_lost = sum(view.find_training(index) is not None for index in self.time.lost_members)
        self._num_reached = max(1, len(view.training) - view.num_sitting_out - num_lost)
        num_trainers = min(self._num_reached, len(self._trainers or ()) or self._num_reached)
        if self._is_sitting_out or self.is_taking_mean:  # no other peer will get its training
            num_trainers = 1
        if self.is_downloaded:  # it has met none of the members yet, and they may be dead
            num_trainers = 1

        self._trainers_speed = self._sum_speeds(num_trainers)
        self._mean_speed = self._trainers_speed / num_trainers
        self._trained_ms += round(self._trainers_speed * self.time.end_lap(local_step, compute_s=compute_s))

    def _sum_speeds(self, num_trainers: int) -> float:
        """Returns the speed of this peer and of the others that train its model."""
        self._speeds.update(self._view)
        slow = [
            speed
            for index, speed in self._speeds.of_slow_members.items()
            if index != self._peer_index and self._is_trainer(index)
        ][: num_trainers - 1]
        return self._speeds.of(self._peer_index) + sum(slow) + (num_trainers - 1 - len(slow))

    def _is_trainer(self, peer_index: int) -> bool:
        member = self._view.find_training(peer_index)
        is_reached = member is not None and not member.is_sitting_out and peer_index not in self.time.lost_members
        return is_reached and (not self._trainers or peer_index in self._trainers)

    def begin_round(self, round: int) -> None:
        self._was_left_out |= round > self._next_round

    def record_missed_round(self, result: RoundResult) -> None:
        self._next_round = result.round + 1
        if (agreed := result.plan) is not None:
            # After rounds without a mean, the share that this peer has taken lacks the others' training in that time.
            max_leap = max(_MAX_LAG_STEPS, _MAX_LAG_ROUNDS * self._interval_steps)
            if self.is_taking_mean and not result.is_fetched and self._best.lag_behind(agreed.worth) > max_leap:
                self._taken_share = 0.0
            self._best = self._best if agreed.worth.lag_behind(self._best) > 0 else agreed.worth
            self._has_stripes = not agreed.format.is_low_rank
        self._was_left_out |= result.is_fetched or any(cause.code is Code.CAME_LATE for cause in result.causes)

    def record_round(
        self, result: RoundResult, *, local_step: int, interval_steps: float, waiting_steps: int = 0
    ) -> None:
        """Records a round of this peer, which began at `local_step`.

        Args:
            waiting_steps: those that it took until its group was complete. The age of the last member includes them.
        """
        self.record_missed_round(result)
        lost = peer_indices_in_causes(cause for cause in result.causes if cause.code in _OUT_OF_REACH)
        self.time.record_loss(lost)
        has_stalled = waiting_steps > max(PARTED_MAX_LAG, _SHORT_LAG_ROUNDS * interval_steps)
        self._record_trainers(result, has_stalled=has_stalled)
        if result.outcome == "averaged":
            # If it is outdated so soon after a mean, the other members of that mean are outdated too.
            has_just_averaged = self._round >= max(0, result.round - _PARTED_LAG_ROUNDS)
            if result.is_behind and has_just_averaged and result.num_axes != 1:
                self.time.record_outdated_groupmates(present=self._view.find_training)
            self._record_interval(result, local_step, interval_steps)
            self._take_worth_of_mean(result, local_step + waiting_steps)
        if lost:
            self._parted_at_ms = self._trained_ms

    def record_members(self, view: MembershipView, *, is_sitting_out: bool = False) -> None:
        """Notices members that have been declared dead. They may be beyond a partition."""
        self._is_sitting_out = is_sitting_out
        if view is self._view:
            return
        gone = {member.peer_index for member in self._view.training if not view.find_training(member.peer_index)}
        self.time.record_loss(gone)
        self.time.record_arrivals(
            each.peer_index for each in view.training if not self._view.find_training(each.peer_index)
        )
        if gone - {member.peer_index for member in view.members}:  # the others have finished
            self._parted_at_ms = self._trained_ms
        self._view = view

    def _record_trainers(self, result: RoundResult, *, has_stalled: bool) -> None:
        """Records whose training flows into this peer's model, as far as a round shows that."""
        if result.num_axes == 1:  # all peers are one group
            self._trainers = result.group
        elif Code.SCHEDULED_ALONE in cause_codes(result.causes):  # such a round does not show whom it reaches
            return
        elif result.outcome != "averaged" or has_stalled:
            self._trainers = (self._peer_index,)
        elif result.causes and result.num_axes:  # the missing member may be its only link to the rest of a ring
            self._trainers = result.group
            self._cut_until_round = result.round + result.num_axes
        elif result.round < self._cut_until_round:
            self._trainers = {*(self._trainers or ()), *result.group}
        else:
            self._trainers = None

    def _record_interval(self, result: RoundResult, local_step: int, interval_steps: float) -> None:
        assert result.plan is not None
        worth, earlier = result.plan.worth, self._round_worth
        if 0 <= self._round < result.round and not result.is_behind and worth.parted_at_ms == earlier.parted_at_ms:
            self._ages_per_round.append((worth.age - earlier.age) / (result.round - self._round))
        self._round = result.round
        self._round_worth = worth
        self._local_step = local_step
        self._interval_steps = max(1.0, interval_steps)

    def _take_worth_of_mean(self, result: RoundResult, local_step: int) -> None:
        """An outdated model keeps its own worth until it has got enough of the mean."""
        assert result.plan is not None
        agreed, worth = result.plan.format, result.plan.worth
        min_share = _MIN_SHARE if agreed.is_low_rank else 0.0
        if result.is_behind:
            self.time.drop(present=self._view.find_training, winners=result.group if result.num_axes == 1 else ())
            self._taken_share += max(min_share, agreed.share * min(1.0, agreed.bits / _ENOUGH_BITS))

            # In a sparse swarm, a group may still lack the best model. With its worth, this peer would begin again.
            lacks_best = result.num_axes != 1 and worth._replace(max_lag=_MAX_LAG_STEPS).is_outdated_by(self._best)
            if lacks_best or round(self._taken_share, 9) < 1:
                return
        elif self.is_taking_mean and min(each.lag_behind(self._best) for each in (worth, self.worth(local_step))) > 0:
            return  # on a grid, it has met other outdated models

        if not result.is_only_sender:  # the model of a listener may still outdate this one
            is_whole = agreed.share == 1 and not agreed.is_low_rank
            is_complete = is_whole and len(result.group) >= len(self._view.training)
            share = max(min_share, agreed.share)
            self.time.record_mean(
                result.group,
                share=share,
                is_only_group=result.num_axes == 1,
                is_complete=is_complete,
                present=self._view.find_training,
            )
        self._taken_share = 0.0
        self.is_downloaded = self._was_left_out = False
        self._trained_ms = min(worth.trained_ms, NO_MAX_LAG)
        self._parted_at_ms = worth.parted_at_ms
        if result.is_behind or worth.age > self.age(local_step):  # the age of an outdated model may be the higher one
            self._extra_age = min(worth.age, NO_MAX_LAG) - local_step
