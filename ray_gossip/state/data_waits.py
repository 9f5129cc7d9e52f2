"""Measures how long the steps of a loop wait for their batches."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch

from ray_gossip.events.records import DataWait
from ray_gossip.state.tensors.device import DeviceStopwatch

_WINDOW_S = 20.0  # that one record covers; a single slow batch must not cause a warning
_HIGH_SHARE, _LOW_SHARE = 0.25, 0.1  # a shortage begins above the first, and ends below the second
_MIN_WAIT_S = 0.002  # for each batch; a worker takes about as long to hand one over, so more workers would not help


class DataWaitMeter:
    """Adds up the time for which a device is idle while its host loads a batch. It never waits for the device.

    A GPU runs behind its host, so a host that loads for 30 ms loses nothing if the GPU has 50 ms of work left. Two
    marks around the loading show the gap on the device. That gap also holds the batch's copy and kernels, which the
    host's time does not, so the shorter of the two counts.

    Args:
        get_device: returns the model's device. A trainer may move the model after it has joined.
    """

    def __init__(self, get_device: Callable[[], torch.device]) -> None:
        self._get_device = get_device
        self._stopwatch = DeviceStopwatch()
        self._host_laps = deque[tuple[float, str]]()  # the seconds and the advice of laps that the device has ahead
        self._since_share: _Waits | None = None  # both are None before the first batch
        self._since_record: _Waits | None = None
        self._is_short = False

    @contextmanager
    def measure(self, advice: str) -> Iterator[None]:
        """Surrounds the loading of one batch. `advice` tells the user how to make that faster."""
        if self._since_share is None or self._since_record is None:
            yield  # the first batch waits for the workers to start
            self._since_share = _Waits()
            self._since_record = _Waits()
            return

        device, began_at = self._get_device(), time.monotonic()
        self._stopwatch.start(device)
        yield
        self._stopwatch.stop(device)
        self._host_laps.append((time.monotonic() - began_at, advice))

        for device_s in self._stopwatch.take_laps():
            host_s, its_advice = self._host_laps.popleft()
            for waits in (self._since_share, self._since_record):
                waits.add(min(host_s, device_s), its_advice)

    def take_share(self) -> float | None:
        """Returns the share of the time since the last result that was spent waiting. None without a new batch."""
        waits = self._since_share
        if waits is None or not waits.num_batches:
            return None
        self._since_share = _Waits()
        return waits.share

    def take_record(self, peer_index: int) -> DataWait | None:
        """Returns a record for each window in which data is short, and for the first one after that."""
        waits = self._since_record
        if waits is None or waits.elapsed_s < _WINDOW_S:
            return None
        self._since_record = _Waits()

        was_short = self._is_short
        is_much = waits.share > (_LOW_SHARE if was_short else _HIGH_SHARE)
        self._is_short = is_much and waits.total_s > _MIN_WAIT_S * waits.num_batches
        if not self._is_short and not was_short:
            return None
        advice = waits.advice if self._is_short else ""
        return DataWait(peer_index=peer_index, wall_time=time.time(), share=waits.share, advice=advice)


class _Waits:
    """The waits since this object was created."""

    def __init__(self) -> None:
        self.num_batches = 0
        self._began_at = time.monotonic()
        self._seconds: dict[str, float] = {}  # by advice, because a loop may have several loaders

    def add(self, wait_s: float, advice: str) -> None:
        self._seconds[advice] = self._seconds.get(advice, 0.0) + wait_s
        self.num_batches += 1

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._began_at

    @property
    def total_s(self) -> float:
        return sum(self._seconds.values())

    @property
    def share(self) -> float:
        return min(1.0, self.total_s / max(self.elapsed_s, 1e-9))

    @property
    def advice(self) -> str:
        return max(self._seconds, key=self._seconds.__getitem__)
