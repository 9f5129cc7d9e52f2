"""The speeds of the members, by which their time counts in the worth of a model (`mixing/worth.py`)."""

from __future__ import annotations

import time
from collections.abc import Callable

from ray_gossip.swarm.protocol.members import MembershipView

SAME_SPEED = 1.5  # a smaller ratio may be noise
_MIN_STEPS, _MIN_S = 3, 2.0  # of one measurement
_MAX_S = 120.0  # each change doubles the time up to this, because all members get its news


class SpeedMeter:
    """Measures this peer's samples per second of computing, and publishes them when they have clearly changed."""

    def __init__(self, publish: Callable[[float], object]) -> None:
        self._publish = publish
        self._published = 0.0
        self._measure_for_s = _MIN_S
        self._num_steps = self._began_with = 0
        self._began_at = time.monotonic()

    def count_step(self) -> bool:
        """Returns whether to call `measure`."""
        self._num_steps += 1
        return self._num_steps >= _MIN_STEPS and time.monotonic() > self._began_at + self._measure_for_s

    def measure(self, samples: int, *, compute_s: float) -> None:
        """Ends a measurement.

        Args:
            samples: so far. Each step counts as one in a loop that counts none.
            compute_s: the usual duration of a step without any wait.
        """
        step_size = max(1.0, (samples - self._began_with) / self._num_steps)
        self._num_steps, self._began_with, self._began_at = 0, samples, time.monotonic()
        if not compute_s:
            return

        speed = step_size / compute_s
        if not self._published / SAME_SPEED < speed < self._published * SAME_SPEED:
            self._published = speed
            self._measure_for_s = min(_MAX_S, 2 * self._measure_for_s)
            self._publish(speed)


class RelativeSpeeds:
    """Compares the members with the fastest peer. It remembers lost ones, so both sides of a partition agree.

    Attributes:
        of_slow_members: by peer index, a share of that speed. All others count as 1.
    """

    def __init__(self) -> None:
        self.of_slow_members: dict[int, float] = {}
        self._speeds: dict[int, float] = {}
        self._view = MembershipView()

    def update(self, view: MembershipView) -> None:
        if view is self._view:
            return
        self._view = view
        training = {member.peer_index: member.speed for member in view.training if member.speed}
        self._speeds |= training
        fastest = max(self._speeds.values(), default=0.0)
        self.of_slow_members = {
            index: speed / fastest for index, speed in training.items() if speed * SAME_SPEED < fastest
        }

    def of(self, peer_index: int) -> float:
        return self.of_slow_members.get(peer_index, 1.0)
