"""Detects divergence from the training loss."""

from __future__ import annotations

import math
from collections import deque
from statistics import median

_WINDOW = 50  # losses whose median counts as the usual loss
_MIN_LOSSES = 10  # fewer say too little
_IN_A_ROW = 3  # one or two high losses may come from a few hard samples


class LossSpikeDetector:
    """Watches the losses of a peer.

    Args:
        factor: a loss above this multiple of the usual one is too high. None: only a loss that is not finite is.
    """

    def __init__(self, factor: float | None) -> None:
        self._factor = factor
        self.reset()

    def reset(self) -> None:
        """Forgets the usual loss, because the model or the samples have changed."""
        self._losses: deque[float] = deque(maxlen=_WINDOW)
        self._num_high = 0  # in a row

    def describe_divergence(self, loss: float) -> str:
        """Returns why the peer has diverged, or "" if it has not. Resets itself after a divergence."""
        if not math.isfinite(loss):
            self.reset()
            return "its training loss is not finite"
        usual = median(self._losses) if len(self._losses) >= _MIN_LOSSES else math.inf
        if self._factor is None or not loss > self._factor * usual > 0:
            self._losses.append(loss)
            self._num_high = 0
            return ""
        self._num_high += 1
        if self._num_high < _IN_A_ROW:
            return ""
        self.reset()
        return f"its training loss {loss:.3g} is above train.loss_spike={self._factor:g} times the usual {usual:.3g}"
