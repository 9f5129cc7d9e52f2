"""Collects the losses of training steps without waiting for the device."""

from __future__ import annotations

from collections import deque

from torch import Tensor

from ray_gossip.state.tensors.device import HostCopy


class RunningLoss:
    """The mean loss of the steps that the device has finished."""

    def __init__(self) -> None:
        self._queued = deque[tuple[HostCopy, int]]()
        self._sum = 0.0
        self._num_batches = 0

    def add(self, total: Tensor, *, num_batches: int) -> None:
        """Adds the sum of the losses of a step's batches."""
        self._queued.append((HostCopy(total), num_batches))
        self._collect(wait=False)

    def take_mean(self, *, wait: bool = False) -> float | None:
        """Returns the mean since the last call, or None if no step has finished. With `wait`, all steps finish."""
        self._collect(wait=wait)
        mean = self._sum / self._num_batches if self._num_batches else None
        self._sum = 0.0
        self._num_batches = 0
        return mean

    def _collect(self, *, wait: bool) -> None:
        while self._queued and (wait or self._queued[0][0].has_arrived):
            total, num_batches = self._queued.popleft()
            self._sum += total.result().item()
            self._num_batches += num_batches
