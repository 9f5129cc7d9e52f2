"""Finds the parameters that something other than an optimizer's step changes, such as a loop's own weight decay."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from ray_gossip.system.tensor_memory import local_tensor

_TOLERANCE = 4e-7  # of a norm. SAM and its kin undo their changes only up to rounding
_MIN_CHANGES = 2  # a single one may be a checkpoint that the loop has loaded


class OutsideChanges:
    """Compares norms, because a change through `.data` leaves no other trace. Only `end_check` waits for the device.

    Attributes:
        changed_ids: of the parameters that have changed outside their step in several checks.
    """

    def __init__(self) -> None:
        self.changed_ids = set[int]()
        self._counts = Counter[int]()
        self._norms: dict[int, list[Tensor]] = {}  # after a round, before and after the step, before the next round

    @property
    def is_checking(self) -> bool:
        return bool(self._norms)

    def begin_check(self, parameters: Sequence[Tensor]) -> None:
        self._norms = {id(each): [] for each in parameters}
        self._measure(parameters, position=0)

    def before_step(self, optimizer: Optimizer) -> None:
        self._measure([each for group in optimizer.param_groups for each in group["params"]], position=1)

    def after_step(self, optimizer: Optimizer) -> None:
        self._measure([each for group in optimizer.param_groups for each in group["params"]], position=2)

    def end_check(self, parameters: Sequence[Tensor]) -> None:
        """Takes the parameters that exactly one step has updated."""
        self._measure(parameters, position=3)
        if complete := {key: each for key, each in self._norms.items() if len(each) == 4}:
            norms = [each for own in complete.values() for each in own]
            before, after = torch.stack([each.to(norms[0].device) for each in norms]).cpu().numpy().reshape(-1, 2, 2).T
            has_changed = (abs(after - before) > _TOLERANCE * before).any(axis=0)
            self._counts.update(key for key, each in zip(complete, has_changed, strict=True) if each)
            self.changed_ids = {key for key, count in self._counts.items() if count >= _MIN_CHANGES}
        self.cancel_check()

    def cancel_check(self) -> None:
        """Call it when the engine itself changes the parameters."""
        self._norms = {}

    @torch.no_grad()
    def _measure(self, parameters: Sequence[Tensor], *, position: int) -> None:
        due = [each for each in parameters if id(each) in self._norms and len(self._norms[id(each)]) == position]
        norms = torch._foreach_norm([*map(local_tensor, due)], 2, dtype=torch.float32) if due else ()
        for parameter, norm in zip(due, norms, strict=True):
            self._norms[id(parameter)].append(norm)
