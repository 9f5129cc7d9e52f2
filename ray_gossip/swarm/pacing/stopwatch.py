"""Times a peer's steps by the clock of its device, and its work on rounds, and signals its activity."""

from __future__ import annotations

import time

import torch

from ray_gossip.state.tensors.device import CPU, DeviceStopwatch
from ray_gossip.swarm.link.shared_memory import SharedSignals
from ray_gossip.swarm.pacing.round_timing import RoundTimer
from ray_gossip.system.linux import core_wait_s


class TrainerStopwatch:
    """Runs in the training thread, and passes its measurements to a `RoundTimer`."""

    def __init__(self, signals: SharedSignals, timer: RoundTimer) -> None:
        self._signals = signals
        self._timer = timer
        self._device, self._is_cpu = CPU, True
        self._step_stopwatch = DeviceStopwatch()
        self._core_wait_s = core_wait_s()  # this thread's total wait for a core, when the latest step or work began
        self._work_began_at = 0.0
        self._work_s = 0.0  # on the latest round

    def is_device_behind(self, num_steps: int) -> bool:
        """Returns whether the accelerator has more than so many local steps to finish."""
        return not self._is_cpu and self._step_stopwatch.is_behind(num_steps)

    def begin_first_step(self, device: torch.device) -> None:
        self._follow(device)
        self.begin_step()
        self._signals.record_step(0.0)  # waiting for the others must not count as being busy

    def begin_step(self) -> None:
        self._signals.is_between_steps = False
        self._step_stopwatch.start(self._device)
        self._core_wait_s = core_wait_s()

    def end_step(self, device: torch.device) -> None:
        self._follow(device)
        self._step_stopwatch.stop(device)
        self._signals.is_between_steps = not self.is_device_behind(0)
        # While the device still has earlier steps to finish, a wait for a core costs nothing.
        waited_s = 0.0 if self.is_device_behind(1) else max(0.0, core_wait_s() - self._core_wait_s)
        for step_s in self._step_stopwatch.take_laps():
            self._timer.record_step_duration(step_s, core_wait_s=waited_s)
        self._signals.record_step(self._timer.usual_step_s, core_wait_s=self._timer.usual_core_wait_s)

    def begin_round(self, round: int) -> None:
        self._signals.last_started_round = round  # before the encoding, or the others would consider this peer busy
        self._work_s = 0.0

    def begin_work(self) -> None:
        """Call it before encoding or applying a round."""
        self._work_began_at = time.monotonic()
        self._core_wait_s = core_wait_s()
        self._signals.record_activity(for_s=2 * self._timer.usual_work_s)

    def end_work(self) -> float:
        """Returns the seconds for which the work has blocked the training thread."""
        waited_s = core_wait_s() - self._core_wait_s  # no cost of the round: a local step would wait just as long
        work_s = max(0.0, time.monotonic() - self._work_began_at - waited_s)
        self._work_s += work_s
        self._signals.record_activity()
        return work_s

    def end_round(self) -> None:
        self._timer.record_round_work(self._work_s)
        self._signals.record_work(self._timer.usual_work_s)

    def _follow(self, device: torch.device) -> None:
        if device != self._device:
            self._device, self._is_cpu = device, device.type == "cpu"
