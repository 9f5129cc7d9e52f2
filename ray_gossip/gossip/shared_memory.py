"""Memory that a training process and its network process share: snapshot, delta, signals, what averaging keeps."""

from __future__ import annotations

import mmap
import os
import time
import weakref
from enum import IntEnum

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.config import GossipConfig
from ray_gossip.linux import memory_file
from ray_gossip.usage import check_memory

_BUSY_S = 2.0  # a trainer that has not stepped for this long, and for several usual steps, does something else
_BUSY_STEPS = 4
_GLANCE_S = 5.0  # silence between two looks counts as so much at most


class _At(IntEnum):
    STEPPED_NS = 0  # when the trainer took its last local step, CLOCK_MONOTONIC, which all processes share
    USUAL_STEP_NS = 1  # how long its local steps usually take
    CALLED = 2  # the latest round to which a groupmate has called this peer
    IS_REDUCING = 3  # 1 in the all-reduce of a round, 0 before and after
    TICKED_NS = 4  # when the network process's event loop last went round
    BEGUN = 5  # the latest round that the trainer has begun


class Heartbeat:
    """How long another process has given no sign of life, as far as this one was there to see it. One that wakes after
    a minute in which all of its machine stood still knows nothing of the others yet."""

    def __init__(self) -> None:
        self._beat, self._silent_s, self._felt_at = -1, 0.0, time.monotonic()

    def feel(self, beat: int) -> float:
        """Seconds since the beat last changed.

        Args:
            beat: any number that changes with each sign of life.
        """
        now = time.monotonic()
        self._silent_s = 0.0 if beat != self._beat else self._silent_s + min(now - self._felt_at, _GLANCE_S)
        self._beat, self._felt_at = beat, now
        return self._silent_s


class Signals:
    """Numbers in shared memory; each is written by one side only.

    Args:
        values: int64, at least as many as there are signals.
    """

    def __init__(self, values: NDArray[np.int64]) -> None:
        self._values = values  # read and written at every local step: as a tensor it would take longer

    def begin(self) -> None:
        """By the training process, before the network process has this."""
        self._values[_At.CALLED] = self._values[_At.BEGUN] = -1
        self._values[_At.STEPPED_NS] = self._values[_At.TICKED_NS] = time.monotonic_ns()

    # ---- the training process says --------------------------------------------------------------------------------

    def stepped(self, usual_step_s: float) -> None:
        """A local step is done."""
        self._values[_At.STEPPED_NS] = time.monotonic_ns()
        self._values[_At.USUAL_STEP_NS] = int(usual_step_s * 1e9)

    def begins(self, round: int) -> None:
        """A round, for which it copies the state out before the network process hears of it."""
        self._values[_At.BEGUN] = round

    @property
    def called(self) -> int:
        """The latest round to which this peer was called; -1: none yet."""
        return int(self._values[_At.CALLED])

    @property
    def is_reducing(self) -> bool:
        """Whether the round in flight has its group, and averages."""
        return bool(self._values[_At.IS_REDUCING])

    @property
    def ticked_ns(self) -> int:
        """When the network process last gave a sign of life, CLOCK_MONOTONIC."""
        return int(self._values[_At.TICKED_NS])

    # ---- the network process says
    # ------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """The network process is alive."""
        self._values[_At.TICKED_NS] = time.monotonic_ns()

    def call(self, round: int) -> None:
        """A groupmate has begun this round."""
        self._values[_At.CALLED] = max(round, self.called)

    def reduce(self, begins: bool) -> None:
        """An all-reduce begins, or has ended."""
        self._values[_At.IS_REDUCING] = int(begins)

    @property
    def begun(self) -> int:
        """The latest round that the trainer has begun; -1: none yet."""
        return int(self._values[_At.BEGUN])

    @property
    def busy_s(self) -> float:
        """For how long the trainer has taken no local step, if it does something else: an evaluation, say. Else 0."""
        silent_s = (time.monotonic_ns() - int(self._values[_At.STEPPED_NS])) / 1e9
        return silent_s if silent_s > max(_BUSY_S, _BUSY_STEPS * self.usual_step_s) else 0.0

    @property
    def usual_step_s(self) -> float:
        """How long the trainer's local steps usually take."""
        return int(self._values[_At.USUAL_STEP_NS]) / 1e9


_SIGNALS = 64  # int64 numbers


def num_kept(gossip: GossipConfig, num_parameters: int) -> int:
    """Elements of what averaging keeps from round to round beside the parameters: anchors and outer momentum."""
    arrays = (gossip.compression == "int8") + 2 * (gossip.outer != "none")
    return 1 + arrays * num_parameters if arrays else 0


class Memory:
    """Made by the training process, opened by the network process from the same file.

    Args:
        size: elements of snapshot and of delta.
        num_kept: elements of what averaging keeps, see `num_kept`.
        file: descriptor of memory that is there already; None: new memory, all zeros.

    Raises:
        ResourceError: this machine has too little left for new memory.
    """

    def __init__(self, size: int, *, num_kept: int, file: int | None = None) -> None:
        num_bytes = 8 * _SIGNALS + 2 * 4 * size + 2 * 4 * num_kept
        self.file = memory_file("ray_gossip") if file is None else file
        weakref.finalize(self, os.close, self.file)  # which holds the memory as much as the mapping does
        if file is None:
            check_memory(2 * num_bytes, what=f"averaging {4 * size / 1e6:,.0f} MB")  # its network process has as much
            os.ftruncate(self.file, num_bytes)
        whole = torch.frombuffer(mmap.mmap(self.file, num_bytes), dtype=torch.uint8)  # keeps the mapping alive
        sizes = [8 * _SIGNALS, 4 * size, 4 * size, 4 * num_kept, 4 * num_kept]
        signals, snapshot, delta, *kept = torch.split(whole, sizes)
        self.signals: NDArray[np.int64] = signals.numpy().view(np.int64)
        self.snapshot: Tensor = snapshot.view(torch.float32)
        self.delta: Tensor = delta.view(torch.float32)
        # one as it was before a round, one as it is after it: a network process may die at any moment
        self.kept: list[Tensor] = [each.view(torch.float32) for each in kept]
