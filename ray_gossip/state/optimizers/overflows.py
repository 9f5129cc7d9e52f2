"""Recognizes the steps that a fused optimizer skips by itself when `GradScaler` has found an overflow."""

from __future__ import annotations

from torch import Tensor
from torch.optim import Optimizer

from ray_gossip.state.tensors.device import HostCopy


class OverflowFilter:
    """Reads an accelerator's flag one step late, so that the device does not run out of work meanwhile.

    The step after an overflow is then left out in its place. The delay is fixed, because all ranks must agree.
    """

    def __init__(self) -> None:
        self._previous: HostCopy | None = None

    def is_skipped(self, optimizer: Optimizer) -> bool:
        """Returns whether to leave out the step that has just ended. Call it after every step."""
        found_inf = getattr(optimizer, "found_inf", None)
        if not isinstance(found_inf, Tensor) or found_inf.is_cpu:
            return bool(found_inf)
        previous, self._previous = self._previous, HostCopy(found_inf)
        return previous is not None and bool(previous.result())
