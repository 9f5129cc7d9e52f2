"""Counts the time that one peer trains, and reports the part of it that is dropped."""

from __future__ import annotations

import statistics
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from ray_gossip.events.notifier import Notifier

_RECENT_LAPS = 8
_MAX_LAP_FACTOR = 2.0  # times the usual one; a longer lap had a sleep or an evaluation, and counts as a usual one
_PAUSE_LAPS = 3  # a pause is longer than this many laps, which allows for the running one and its round
_MIN_STEPS = 5  # until then, a compilation or a sleep may be the median of the steps
_ROUNDS_TO_REUNITE = 8  # after a member's return, until its model has surely met this one, also on a grid
_MIN_SHARE = 1 / 64  # of a round in a small group, which bounds what a death repeats
_MIN_REPORTED_MS = 1000
_MIN_FURTHER_MS, _MIN_FURTHER_SHARE = 5000, 0.1  # of a further notice; the share is that of the earlier ones


class HeldTraining(NamedTuple):
    """Which models hold a peer's training. The values are moments of its `TrainingTime`."""

    lap_ms: int  # at which the running lap began
    unshared_from_ms: int  # rounds have not carried all of the training since
    dropped_from_ms: int | None = None  # no model holds all of the training since
    groupmates: Collection[int] = ()  # the indices in its latest mean, if all peers are one group


class TrainingTime:
    """The time of a peer's steps, including their usual waits for rounds.

    Args:
        clock: returns seconds.

    Attributes:
        step_s: the usual time from one step to the next.
        paused_s: the time in its laps that was no training, since its latest mean.
    """

    def __init__(self, clock: Callable[[], float], notifier: Notifier) -> None:
        self._clock = clock
        self._notifier = notifier
        self.step_s = self.paused_s = 0.0
        self._lap_step, self._lap_began_at = 0, clock()
        self._recent_steps_s = deque([0.0], maxlen=_RECENT_LAPS)  # the zero keeps one long lap from being the median

        # Sums of its laps:
        self._num_steps = self._total_ms = 0
        self._shared_ms = deque([0], maxlen=_ROUNDS_TO_REUNITE)  # until each of its latest means
        self._shared_ms_by_lost_member: dict[int, int] = {}  # the latest when it lost the peer with this index
        self._shared_ms_by_groupmate: dict[int, int] = {}  # the same at its latest mean with that peer
        self._met_ms: dict[int, int] = {}  # the same for every member, or else at its arrival
        self._num_rounds_since_return = Counter[int]()
        self._unreported_ms = self._reported_ms = 0

        # A fragment carries the training so far only for its own parameters.
        self._fragments = deque[tuple[int, float]]()  # the time and the share of the means that cover the model once
        self._covered_ms = 0  # until then, every parameter has gone into a mean
        self._dropped_from_ms: int | None = None
        self._only_group: Collection[int] = ()

    def begin_lap(self, local_step: int) -> None:
        self._lap_step, self._lap_began_at = local_step, self._clock()

    def running_lap_ms(self, local_step: int) -> int:
        """Estimates the training since the latest lap. Safe in any thread."""
        return round(1000 * self.step_s * max(0, local_step - self._lap_step))

    def end_lap(self, local_step: int, *, compute_s: float) -> int:
        """Returns the milliseconds of training since the previous lap. Call it when a round begins.

        Args:
            compute_s: the usual duration of a step without any wait.
        """
        if (num_steps := local_step - self._lap_step) <= 0:
            return 0
        step_s = (self._clock() - self._lap_began_at) / num_steps
        self.begin_lap(local_step)

        self._recent_steps_s.append(step_s)
        self._num_steps += num_steps
        self.step_s = max(
            compute_s if self._num_steps >= _MIN_STEPS else 0.0, statistics.median_low(self._recent_steps_s)
        )
        lap_ms = round(1000 * num_steps * (step_s if step_s <= _MAX_LAP_FACTOR * self.step_s else self.step_s))
        self._total_ms += lap_ms
        if self.step_s:  # nothing tells how long the first lap should take
            self.paused_s += num_steps * step_s - lap_ms / 1000
        return lap_ms

    def has_paused(self, interval_steps: float) -> bool:
        """Returns whether this peer has slept, evaluated or waited since its latest mean, also in the running lap."""
        return self.paused_s + self._clock() - self._lap_began_at > _PAUSE_LAPS * interval_steps * self.step_s

    # ---- which of it other peers hold -------------------------------------------------------------------------------

    @property
    def lost_members(self) -> Collection[int]:
        """The indices of the peers that have not got this peer's training since it lost them."""
        return self._shared_ms_by_lost_member.keys()

    def unshared_ms(self, *, present: Callable[[int], object]) -> int:
        """Returns the training that the present members may lack.

        If it has met none of them, they have got its training through others, which takes some rounds.
        """
        by_lost = [each for index, each in self._shared_ms_by_lost_member.items() if present(index)]
        by_groupmates = [each for index, each in self._shared_ms_by_groupmate.items() if present(index)]
        return self._total_ms - min([*by_lost, max(by_groupmates, default=self._shared_ms[0])])

    def take_held_training(self) -> HeldTraining:
        """Reports each drop once."""
        dropped_from_ms, self._dropped_from_ms = self._dropped_from_ms, None
        return HeldTraining(self._total_ms, self._covered_ms, dropped_from_ms, self._only_group)

    def record_saved_training(self, unshared_ms: int) -> None:
        """Adds the training that only the checkpoint of this peer holds."""
        self._total_ms += unshared_ms

    def record_arrivals(self, peer_indices: Iterable[int]) -> None:
        self._met_ms |= dict.fromkeys(peer_indices, self._total_ms)

    def record_loss(self, peer_indices: Iterable[int]) -> None:
        """Records that these members get none of this peer's training from now on."""
        for index in peer_indices:
            self._shared_ms_by_lost_member.setdefault(index, self._shared_ms[-1])
            del self._num_rounds_since_return[index]

    def record_mean(
        self,
        group: Collection[int],
        *,
        share: float = 1.0,
        is_only_group: bool = True,
        is_complete: bool,
        present: Callable[[int], object],
    ) -> None:
        """Records that the training up to the latest lap has gone into a mean.

        Args:
            share: of the parameters.
            is_only_group: otherwise the groupmates may die or be outdated before they have passed the training on.
            is_complete: the mean has all peers and all parameters. After any other, a member that was lost may still
                outdate this peer's training.
        """
        self._shared_ms.append(self._total_ms)
        self._shared_ms_by_groupmate |= dict.fromkeys(group, self._total_ms)
        self._met_ms |= dict.fromkeys(group, self._total_ms)
        self.paused_s = 0.0

        self._only_group = group if is_only_group else ()
        self._fragments.append(
            (self._total_ms, share if is_only_group else max(share / _ROUNDS_TO_REUNITE, _MIN_SHARE))
        )
        while round(sum(each for _, each in self._fragments), 9) >= 1:
            self._covered_ms = self._fragments.popleft()[0]

        for index in [*filter(present, self._shared_ms_by_lost_member)]:
            self._num_rounds_since_return[index] += 1
            if is_complete or self._num_rounds_since_return[index] > _ROUNDS_TO_REUNITE:
                del self._shared_ms_by_lost_member[index], self._num_rounds_since_return[index]

    def record_outdated_groupmates(self, *, present: Callable[[int], object]) -> None:
        """Records that its latest groupmates are outdated too, so that they will not pass its training on."""
        if not any(map(present, self.lost_members)):  # the loss of a member gives a better estimate
            self._shared_ms_by_groupmate.clear()

    def record_replaced_weights(self) -> None:
        """Forgets the training so far, which the loop itself has discarded."""
        self._shared_ms = deque([self._total_ms], maxlen=_ROUNDS_TO_REUNITE)
        self._shared_ms_by_lost_member.clear()
        self._shared_ms_by_groupmate.clear()
        self._met_ms = dict.fromkeys(self._met_ms, self._total_ms)
        self._fragments.clear()
        self._covered_ms = self._total_ms

    def record_lost_training(self, *, present: Callable[[int], object], winners: Iterable[int] = ()) -> None:
        """Records that this peer's model is replaced by that of the present members.

        Args:
            winners: it may be the model of any of these, which may have got this peer's training only from itself.
        """
        kept_ms = self._total_ms - self.unshared_ms(present=present)
        shared_ms = min([kept_ms, *(self._met_ms.get(index, kept_ms) for index in winners)])
        partly_shared_ms = self._shared_ms[-1] - self._covered_ms
        from_ms = shared_ms - partly_shared_ms
        self._dropped_from_ms = from_ms if self._dropped_from_ms is None else min(from_ms, self._dropped_from_ms)

        # The new model may hold this peer's earlier training, and be outdated in turn when a lost member returns.
        absent = {index: ms for index, ms in self._shared_ms_by_lost_member.items() if not present(index)}
        self._total_ms = kept_ms
        self.record_replaced_weights()
        self._shared_ms_by_lost_member = {index: min(ms, kept_ms) for index, ms in absent.items()}

    def drop(self, *, present: Callable[[int], object], winners: Iterable[int] = ()) -> None:
        """Records that this peer takes the model of the present members, which lacks its training since they parted."""
        self._unreported_ms += self.unshared_ms(present=present)
        self.record_lost_training(present=present, winners=winners)

        # A very slow peer drops each of its steps, and so does one that still takes the mean.
        if not self._reported_ms or self._unreported_ms >= max(_MIN_FURTHER_MS, _MIN_FURTHER_SHARE * self._reported_ms):
            self.report_dropped()

    def report_dropped(self) -> None:
        """Gives a notice of the dropped training that has had none yet."""
        if self._unreported_ms < _MIN_REPORTED_MS:
            return
        dropped_s = self._unreported_ms / 1000
        text = f"it takes the others' model, into which more training has gone, and drops {dropped_s:.1f} s of its own"
        self._notifier.say("missed_rounds", text, dropped_s=dropped_s)
        self._reported_ms += self._unreported_ms
        self._unreported_ms = 0
