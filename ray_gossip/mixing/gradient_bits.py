"""Chooses the bits of rounds that carry gradients, for `gossip.compression=auto`.

Eight bits learn as DDP does. Four round the small gradients of a block to zero, which can cost an adaptive optimizer
half of its loss. So only SGD gets them, and only if they save much time.
"""

from __future__ import annotations

from collections import deque
from typing import Literal

_MIN_SAVED_SHARE = 0.25  # of a step's time
_MIN_SAVED_S = 0.005  # a busy machine can fake a smaller saving
_NUM_ROUNDS = 8  # that are compared. The fastest counts, because load only ever adds time
_MEASURE_EVERY = 512  # rounds, because the link may change


def do_four_bits_pay(*, compute_s: float, eight_bits_s: float, four_bits_s: float) -> bool:
    """Returns whether to send four bits, given the time of a step's computation and of its all-reduce."""
    return eight_bits_s - four_bits_s >= max(_MIN_SAVED_S, _MIN_SAVED_SHARE * (compute_s + eight_bits_s))


class GradientBits:
    """Tries four bits if half the time would pay, and keeps them if the measured time does. Latency may prevent it."""

    def __init__(self) -> None:
        self._seconds = {bits: deque[float](maxlen=_NUM_ROUNDS) for bits in (4, 8)}

    def record(self, *, round: int, bits: int, seconds: float) -> None:
        if round % _MEASURE_EVERY == 0:
            for recent in self._seconds.values():
                recent.clear()
        if bits in self._seconds:
            self._seconds[bits].append(seconds)

    def wanted(self, compute_s: float) -> Literal[4, 8]:
        four, eight = self._seconds.values()
        if len(eight) < _NUM_ROUNDS:
            return 8
        four_bits_s = min(four) if len(four) == _NUM_ROUNDS else min(eight) / 2
        return 4 if do_four_bits_pay(compute_s=compute_s, eight_bits_s=min(eight), four_bits_s=four_bits_s) else 8
