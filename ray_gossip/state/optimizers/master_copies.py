"""Refuses a loop whose optimizer steps copies of the parameters, and which writes those over each round's mean.

Three observations prove that, so a loop that passes the mean on to its copies is never refused:

1. A round changes a parameter that no optimizer holds.
2. A tensor outside the model stays as it is until its optimizer's next step.
3. The parameter equals that tensor, then or at the next local step.

The comparisons wait for the device. So only a loop with both kinds of tensors is checked, and only in a few rounds.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from ray_gossip.errors import UserError
from ray_gossip.state.optimizers.eager import exclude_from_compilation
from ray_gossip.state.optimizers.optimizer_steps import OptimizerSteps
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.tensor_memory import is_dtensor, is_plain

_NUM_CHECKED_ROUNDS = 32  # so that each fragment has had its turn
_NUM_TENSORS, _NUM_VALUES = 8, 256


class MasterCopyCheck:
    """Compares the first values of the first tensors, which also finds one flat copy of the whole model."""

    def __init__(self, averaged: ModelState, steps: OptimizerSteps) -> None:
        self._averaged = averaged
        self._steps = steps
        self._num_rounds_left = _NUM_CHECKED_ROUNDS
        self._before_round: dict[int, Tensor] = {}  # by the position of a parameter
        self._changed: list[int] = []  # by the latest round
        self._copies: dict[Optimizer, list[tuple[Tensor, Tensor]]] = {}  # each with its values after that round
        self._stale_copies: list[Tensor] = []
        self._hooks: list[RemovableHandle] = []

    def before_rounds(self) -> None:
        """Call it after each local step. Raises UserError if the loop has overwritten the previous mean."""
        self._check_stale_copies()
        self.reset()
        parameters = self._averaged.checked_parameters
        if self._num_rounds_left and self._steps.may_step_copies(parameters):
            untrained = [each for each in self._steps.untrained(parameters) if _is_readable(parameters[each])]
            self._before_round = {each: _first_values(parameters[each]) for each in untrained[:_NUM_TENSORS]}

    def after_mean(self) -> None:
        """Call it if a mean has been applied since `before_rounds`."""
        if not self._before_round:
            return
        self._num_rounds_left -= 1
        parameters = self._averaged.checked_parameters
        self._changed = [each for each, old in self._before_round.items() if not _begin_alike(parameters[each], old)]

        of_model = {*map(id, self._averaged.model.parameters())}
        for optimizer in self._steps.optimizers:
            self._copies[optimizer] = []
            for group in optimizer.param_groups:
                outside = [each for each in group["params"] if id(each) not in of_model and _is_readable(each)]
                self._copies[optimizer] += [(each, _first_values(each)) for each in outside[:_NUM_TENSORS]]
            self._hooks.append(optimizer.register_step_pre_hook(exclude_from_compilation(self._before_step)))

    def reset(self) -> None:
        """Forgets the latest round, and removes the hooks."""
        while self._hooks:
            self._hooks.pop().remove()
        self._before_round.clear()
        self._copies.clear()
        self._stale_copies.clear()

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        copies = self._copies.pop(optimizer, [])
        if all(_begin_alike(copy, old) for copy, old in copies):
            self._stale_copies += [copy for copy, _ in copies]
            self._check_stale_copies()

    def _check_stale_copies(self) -> None:
        for copy in self._stale_copies:
            for position in self._changed:
                parameter = self._averaged.checked_parameters[position]
                if copy.numel() >= parameter.numel() and _begin_alike(parameter, copy):
                    raise UserError(
                        f"the loop overwrites {self._averaged.averaged_names()[position]} with its optimizer's copy, "
                        "which undoes every round: let the optimizer step the model's own parameters, or set "
                        "gossip.average=gradients"
                    )


def _is_readable(tensor: Tensor) -> bool:
    """A single value may equal another by chance."""
    return tensor.numel() > 1 and tensor.is_floating_point() and not is_dtensor(tensor) and is_plain(tensor)


def _first_values(tensor: Tensor) -> Tensor:
    return tensor.detach().reshape(-1)[:_NUM_VALUES].clone()


def _begin_alike(tensor: Tensor, other: Tensor) -> bool:
    values = _first_values(tensor)
    return torch.equal(values, _first_values(other)[: len(values)].to(values))
