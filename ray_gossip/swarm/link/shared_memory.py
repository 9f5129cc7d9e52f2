"""The memory that a training process shares with its network process: a message, its answer, and signals."""

from __future__ import annotations

import os
import time
import weakref

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from ray_gossip.state.tensors.tensor_memory import map_file
from ray_gossip.state.training_state import StateShape
from ray_gossip.swarm.codec.quantization import max_message_bytes
from ray_gossip.swarm.protocol.group_formation import Lateness, Missing
from ray_gossip.system.linux import create_memfd
from ray_gossip.system.usage import check_memory

_LATENESSES = tuple(Lateness)  # each round needs them several times, and an enum's own lookup is slow
_BUSY_S, _BUSY_STEPS = 2.0, 4  # a trainer is busy if it has taken no step for this long, and for so many usual steps


def busy_after_s(usual_step_s: float) -> float:
    """Returns the pause after which a trainer counts as busy."""
    return max(_BUSY_S, _BUSY_STEPS * usual_step_s)


class _Signal:
    """An attribute of `SharedSignals` that is stored at this index of the shared memory."""

    def __init__(self, index: int) -> None:
        self._index = index

    def __get__(self, signals: SharedSignals, owner: type) -> int:
        return signals._values[self._index]

    def __set__(self, signals: SharedSignals, value: int) -> None:
        signals._values[self._index] = value


class SharedSignals:
    """Integers in shared memory. With three exceptions, only one process writes each of them.

    Args:
        values: int64, at least as many as there are signals.
    """

    # The training process writes these. Times are on CLOCK_MONOTONIC, which processes share.
    _active_until_ns = _Signal(0)  # until when the trainer was in a local step or a round
    _usual_step_ns = _Signal(1)
    _running_step_ns = _Signal(2)
    _usual_work_ns = _Signal(13)
    last_started_round = _Signal(3)  # the network process gets the request only after the state is encoded
    is_between_steps = _Signal(4)  # the trainer's device has finished a step, and not begun the next
    awaits_groupmates = _Signal(11)  # see `Round`
    # The network process writes these.
    latest_round_started_by_groupmate = _Signal(5)
    has_listened = _Signal(6)  # in a round that the trainer has not taken yet, or it is catching up
    is_in_allreduce = _Signal(7)
    has_heartbeat = _Signal(8)  # the trainer resets it
    _missing = _Signal(9)  # the trainer resets it before each round
    num_long_pauses = _Signal(10)  # in which the others have stopped waiting for the trainer
    memory_version = _Signal(12)  # see `node_memory.py`. The trainer raises it if the network process dies

    def __init__(self, values: NDArray[np.int64]) -> None:
        self._values = values.data  # read and written at every local step: as an array it would take longer

    @classmethod
    def at_start_of(cls, memory: memoryview) -> SharedSignals:
        """Returns the signals in the bytes of another peer's `SharedBuffers`."""
        return cls(np.frombuffer(memory, np.int64, _NUM_SIGNALS))

    def initialize(self) -> None:
        """Initializes the signals. The training process calls this before it shares them."""
        self.last_started_round = self.latest_round_started_by_groupmate = -1
        self._active_until_ns = time.monotonic_ns()

    @property
    def missing(self) -> Missing:
        """See `GroupFormation.missing`. It is one number, so that a reader never gets halves of two values."""
        peer_index, lateness = divmod(self._missing, len(_LATENESSES))
        return Missing(_LATENESSES[lateness], peer_index)

    @missing.setter
    def missing(self, missing: Missing) -> None:
        self._missing = missing.peer_index * len(_LATENESSES) + missing.lateness

    # ---- used by the training process -----------------------------------------------------------------------------

    def record_step(self, usual_step_s: float, *, core_wait_s: float = 0.0) -> None:
        """Records that a local step has finished."""
        self.record_activity()
        self._usual_step_ns = int(usual_step_s * 1e9)
        self._running_step_ns = int((usual_step_s - core_wait_s) * 1e9)

    def record_work(self, usual_work_s: float) -> None:
        self._usual_work_ns = int(usual_work_s * 1e9)

    def record_activity(self, *, for_s: float = 0.0) -> None:
        """Records that the trainer works on a round for up to `for_s`, so that groupmates keep waiting for it."""
        self._active_until_ns = time.monotonic_ns() + int(for_s * 1e9)

    # ---- used by the network process ------------------------------------------------------------------------------

    def record_groupmate_round_start(self, round: int) -> None:
        if round > self.latest_round_started_by_groupmate:
            self.latest_round_started_by_groupmate = round

    @property
    def trainer_pause_s(self) -> float:
        """The seconds since the trainer has finished a step or attended to a round."""
        return (time.monotonic_ns() - self._active_until_ns) / 1e9

    @property
    def trainer_busy_duration_s(self) -> float:
        """The trainer's pause if that is long enough to count as busy, as in an evaluation. Otherwise 0."""
        pause_s = self.trainer_pause_s
        return pause_s if pause_s > busy_after_s(self.usual_step_s) else 0.0

    @property
    def running_step_s(self) -> float:
        """The usual duration of a local step, without its waits for a core."""
        return self._running_step_ns / 1e9

    @property
    def usual_work_s(self) -> float:
        """The usual time that the trainer needs to encode and to apply a round."""
        return self._usual_work_ns / 1e9

    @property
    def usual_step_s(self) -> float:
        """The usual duration of a local step."""
        return self._usual_step_ns / 1e9


_NUM_SIGNALS = 64  # int64 numbers
_MIN_MISSED_BYTES = 2**26  # for the answers of a peer that listens; otherwise three times the state
_REQUEST_BYTES, _RESULT_BYTES = 2**23, 2**27
_TRIAL_BYTES = 2**20


class SharedBuffers:
    """The shared memory. The training process creates it, and the network process maps the same file.

    Args:
        size: elements of the state.
        file: the descriptor of existing memory. None creates new memory filled with zeros.

    Attributes:
        request, result: see `RoundLink`.
        trial: for the check of a device's copies.

    Raises:
        ResourceError: the machine has too little free memory.
    """

    @torch.inference_mode(False)  # or rounds outside that mode could not write to it
    def __init__(self, size: int, num_tensors: int = 1, *, num_flags: int = 0, file: int | None = None) -> None:
        message_bytes = max_message_bytes(size + num_flags, num_tensors)
        missed_bytes = max(_MIN_MISSED_BYTES, 12 * size)
        sizes = [8 * _NUM_SIGNALS, _TRIAL_BYTES, _REQUEST_BYTES, _RESULT_BYTES]
        sizes += [message_bytes, message_bytes, missed_bytes]
        self.size = size
        self.num_tensors = num_tensors
        self.num_flags = num_flags
        self.file = create_memfd("ray_gossip") if file is None else file
        weakref.finalize(self, os.close, self.file)  # an open descriptor keeps the memory alive, like the mapping
        if file is None:
            # The network process needs room for a second answer. Each part takes memory only as far as it is used.
            check_memory(3 * message_bytes, what=f"averaging {4 * size / 1e6:,.0f} MB")
            os.ftruncate(self.file, sum(sizes))
        self.whole = map_file(self.file)
        parts = self.whole.split_with_sizes(sizes)
        signals, self.trial, self.request, self.result, self.message, self.answer, self.missed_answers = parts
        self.signals: NDArray[np.int64] = signals.numpy().view(np.int64)
        # Outside of rounds, the two hold a copy of the state and the result of the final average.
        self.snapshot: Tensor = self.message.view(torch.float32)[:size]
        self.mean: Tensor = self.answer.view(torch.float32)[:size]

    @classmethod
    def from_shape(cls, shape: StateShape, *, file: int | None = None) -> SharedBuffers:
        return cls(shape.size, len(shape.tensor_sizes), num_flags=shape.num_flags, file=file)
