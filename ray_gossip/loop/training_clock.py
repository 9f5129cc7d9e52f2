"""A peer's part of the clock by which sweeps compare methods. `tuning/swarm_clock.py` joins those of all peers."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator, Sequence

import torch

from ray_gossip.events.records import ClockReading, RoundReport
from ray_gossip.loop.compute_timer import ComputeTimer


class TrainingClock:
    """Stops while the loop evaluates. A round goes on meanwhile, so the clock charges it the time that it has gained.

    Attributes:
        reading: at the end of the latest step, or None before the first.
    """

    def __init__(self, timer: ComputeTimer) -> None:
        self._timer = timer
        self._charged_s = 0.0
        self._groupmate_wait_s = 0.0
        self._device = torch.device("cpu")
        self._thread: int | None = None  # that takes the steps, while there are any
        self._round_sent_at_s: float | None = None
        self._evaluation_s_before_round = 0.0
        self.reading: ClockReading | None = None

    @property
    def _evaluation_s(self) -> float:
        return self._timer.evaluation_s - self._charged_s

    def end_evaluation(self, *, may_have_trained: bool) -> None:
        """See `ComputeTimer.end_evaluation`. Another thread's evaluation does not stop the training."""
        if self._thread == threading.get_ident():
            self._timer.end_evaluation(self._device, may_have_trained=may_have_trained)

    def record_rounds(self, reports: Sequence[RoundReport]) -> None:
        waits_s = [min(report.blocked_s, report.matchmaking_s) for report in reports]
        self._groupmate_wait_s += sum(waits_s)

        if reports and self._round_sent_at_s is not None:
            stopped_s = self._evaluation_s - self._evaluation_s_before_round
            ended_at_s = time.monotonic() - (time.time() - reports[0].wall_time)
            counted_s = ended_at_s - self._round_sent_at_s - stopped_s - waits_s[0]
            self._charged_s += max(0.0, min(stopped_s, reports[0].allreduce_s - counted_s))
            self._round_sent_at_s = None

    def end_step(self, device: torch.device, *, round_sent_at_s: float | None) -> None:
        """Takes a reading.

        Args:
            round_sent_at_s: of the round in flight, if there is one, by `time.monotonic`.
        """
        self._device = device
        self._thread = threading.get_ident()
        if round_sent_at_s != self._round_sent_at_s:
            self._round_sent_at_s = round_sent_at_s
            self._evaluation_s_before_round = self._evaluation_s
        self.reading = ClockReading(time.time(), self._evaluation_s, self._groupmate_wait_s, self._timer.core_wait_s)

    @contextlib.contextmanager
    def count_after_last_step(self) -> Iterator[None]:
        """Adds the last round or the final average to the reading, but not what the loop does before or after it."""
        began_at = time.monotonic()
        self._thread = None
        yield
        if self.reading is not None:
            self.reading = self.reading._replace(wall_time=self.reading.wall_time + time.monotonic() - began_at)
