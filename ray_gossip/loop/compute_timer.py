"""Measures how long a local step computes, and lengthens that by `emulate.slowdown`."""

from __future__ import annotations

import contextlib
import statistics
import time
from collections import deque
from collections.abc import Iterator
from typing import Literal

import torch

from ray_gossip.state.tensors.device import DeviceStopwatch
from ray_gossip.system.linux import core_wait_s

_MIN_STEP_S = 1e-6
_RECENT_STEPS = 16
_FIRST_STEPS = 256  # that a peer reports one by one

_LapEnd = Literal["step", "round", "evaluation", "report"]


class ComputeTimer:
    """Times the loop between two calls of its peer, by the clock of the device.

    The pacer's steps also hold the peer's reports and the emulated delay, so this has its own stopwatch. The
    slowdown follows a median, which ignores a compilation or a wait for work. It leaves out the waits for a CPU core,
    because rounds and other peers cause them.

    Attributes:
        evaluation_s, core_wait_s: the totals so far. A wait that the slowdown hides does not count.
    """

    def __init__(self, *, slowdown: float = 1.0) -> None:
        self._slowdown = slowdown
        self._stopwatch = DeviceStopwatch()
        self._core_wait_s: float | None = None  # this thread's total when the step began; None in the first step
        self._laps = deque[tuple[float, _LapEnd]]()  # for each of the stopwatch: its wait for a core, and its end
        self._step_s = 0.0  # the sum of the finished laps of a step
        self._step_wait_s = 0.0  # their waits for a core
        self._until_report_s = 0.0  # the part of `_step_s` that counts as an evaluation so far
        self.evaluation_s = self.core_wait_s = 0.0
        self._total_s = 0.0
        self._first_steps_s: list[float] = []
        self._num_steps = self._num_taken = 0
        self._recent_s = deque([0.0], maxlen=_RECENT_STEPS)  # the zero keeps one slow step from being the median

    def begin_step(self, device: torch.device) -> None:
        self._stopwatch.start(device)
        self._core_wait_s = core_wait_s()

    def end_step(self, device: torch.device) -> None:
        """Ends the step. It waits for the device only with a slowdown."""
        if self._core_wait_s is None:
            return
        self._end_lap(device, "step")

        is_slowed = self._slowdown > 1
        if is_slowed:  # or the device would work while the host sleeps
            self._stopwatch.wait()
        self._record_laps()

        # A wait for a core is a part of the delay, so that slow peers can share cores.
        delay_s = (self._slowdown - 1) * statistics.median_low(self._recent_s) - self._step_wait_s
        self._step_wait_s = 0.0
        if delay_s > 0:
            time.sleep(delay_s)
        else:
            self.core_wait_s -= delay_s

    def end_evaluation(self, device: torch.device, *, may_have_trained: bool) -> None:
        """Counts the time since the latest step as an evaluation.

        Args:
            may_have_trained: a user's loop may report within a step. So a usual step always remains.
        """
        self._end_lap(device, "report" if may_have_trained else "evaluation")
        self._record_laps()
        self.begin_step(device)

    @contextlib.contextmanager
    def pause(self, device: torch.device) -> Iterator[None]:
        """Leaves a round within the step out of its time."""
        is_running = self._core_wait_s is not None
        self._end_lap(device, "round")
        yield
        if is_running:
            self.begin_step(device)

    @property
    def recent_s(self) -> float:
        """The median of the latest steps, with the slowdown."""
        return self._slowdown * statistics.median_low(self._recent_s)

    def mean_s(self, *, may_wait: bool = False) -> float | None:
        """Returns the mean of all steps but the first, with the slowdown, or None if the device has finished none.

        Args:
            may_wait: wait for the device in that case.
        """
        if may_wait and not self._num_steps:
            self._stopwatch.wait()
        self._record_laps()
        return self._total_s / self._num_steps if self._num_steps else None

    def take_first_steps_s(self) -> tuple[float, ...]:
        """Returns the duration of each of the first steps, or nothing until there are clearly more than last time."""
        num_steps = len(self._first_steps_s)
        if num_steps == self._num_taken or num_steps < min(_FIRST_STEPS, 1.5 * self._num_taken):
            return ()
        self._num_taken = num_steps
        return tuple(self._first_steps_s)

    def _end_lap(self, device: torch.device, end: _LapEnd) -> None:
        if self._core_wait_s is not None:
            # While the device still has earlier laps to finish, a wait for a core costs nothing.
            waited_s = 0.0 if self._stopwatch.is_behind(0) else max(0.0, core_wait_s() - self._core_wait_s)
            self._stopwatch.stop(device)
            self._laps.append((waited_s, end))

    def _record_laps(self) -> None:
        for lap_s in self._stopwatch.take_laps():
            waited_s, end = self._laps.popleft()
            waited_s = min(waited_s, lap_s)
            if end in ("evaluation", "report"):
                self.evaluation_s += lap_s
            else:
                self._step_wait_s += waited_s

            if end != "evaluation":
                self._step_s += lap_s - waited_s
            if end == "report":
                self._until_report_s += lap_s - waited_s
            elif end == "step":
                self._record_step()

    def _record_step(self) -> None:
        step_s = max(_MIN_STEP_S, self._step_s)
        self._recent_s.append(step_s)
        usual_s = statistics.median_low(self._recent_s)

        if self._until_report_s:
            trained_s = max(0.0, min(usual_s - (step_s - self._until_report_s), self._until_report_s))
            self.evaluation_s -= trained_s
            step_s -= self._until_report_s - trained_s
        self._step_s = self._until_report_s = 0.0

        slowed_s = step_s + (self._slowdown - 1) * usual_s
        self._total_s += slowed_s
        self._num_steps += 1
        if self._num_steps <= _FIRST_STEPS:
            self._first_steps_s.append(round(slowed_s, 5))
