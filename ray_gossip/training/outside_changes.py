"""Finds the parameters that something other than an optimizer's step changes, such as a loop's own weight decay."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from ray_gossip.system.tensor_memory import local_tensor

_TOLERANCE = 4e-7  # relative to the norm; optimizers such as SAM undo their changes only up to rounding
_MAX_NORMS = 8  # kept for one parameter; if no round ends the check, they would pile up
_MIN_CHANGES = 2  # a single one may be a checkpoint that the loop has loaded


class OutsideChanges:
    """Compares each parameter's norm after one optimizer step with its norm before the next.

    Version counters would miss a change through `.data`. Only `end_check` waits for the device.

    Attributes:
        changed_ids: the ids of the parameters that several checks have found changed.
    """

    def __init__(self) -> None:
        self.changed_ids = set[int]()
        self._counts = Counter[int]()
        self._norms: dict[int, list[Tensor]] = {}  # at the beginning and at the end of each time outside the step
        self._watched: dict[int, list[Tensor]] = {}  # by optimizer. A wrapper's step includes that of the inner one

    @property
    def is_checking(self) -> bool:
        return bool(self._norms)

    def begin_check(self, parameters_by_optimizer_id: dict[int, list[Tensor]]) -> None:
        self._watched = parameters_by_optimizer_id
        parameters = [each for own in self._watched.values() for each in own]
        self._norms = {id(each): [] for each in parameters}
        self._measure(parameters, is_end=False)

    def enter_step(self, optimizer: Optimizer) -> None:
        self._measure(self._watched.get(id(optimizer), ()), is_end=True)

    def leave_step(self, optimizer: Optimizer) -> None:
        self._measure(self._watched.get(id(optimizer), ()), is_end=False)

    def end_check(self, stepped: Sequence[tuple[Tensor, Optimizer | None]]) -> None:
        """Updates `changed_ids`. `stepped` has the parameters that exactly one step has updated, with its optimizer."""
        expected = {id(each): key for key, own in self._watched.items() for each in own}
        parameters = [each for each, optimizer in stepped if expected.get(id(each)) == id(optimizer)]
        self._measure(parameters, is_end=True)
        if found := [(id(each), norm) for each in parameters for norm in self._norms[id(each)]]:
            keys, norms = zip(*found, strict=True)
            before, after = torch.stack([each.to(norms[0].device) for each in norms]).cpu().numpy().reshape(-1, 2).T
            self._counts.update({*itertools.compress(keys[::2], abs(after - before) > _TOLERANCE * before)})
            self.changed_ids = {key for key, count in self._counts.items() if count >= _MIN_CHANGES}
        self.cancel_check()

    def cancel_check(self) -> None:
        """Discards the running check. Call it when a round changes the parameters, which is no outside change."""
        self._norms, self._watched = {}, {}

    @torch.no_grad()
    def _measure(self, parameters: Sequence[Tensor], *, is_end: bool) -> None:
        due = [each for each in parameters if len(self._norms[id(each)]) % 2 == is_end]
        if due and len(self._norms[id(due[0])]) > _MAX_NORMS and not is_end:
            return
        norms = torch._foreach_norm([*map(local_tensor, due)], 2, dtype=torch.float32) if due else ()
        for parameter, norm in zip(due, norms, strict=True):
            self._norms[id(parameter)].append(norm)
