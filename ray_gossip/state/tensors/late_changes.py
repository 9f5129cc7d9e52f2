"""Notices that a script has changed its weights after its last step, for example to its best or its EMA weights.

A write through `.data` leaves no trace but the values. So each step copies a few of them, without waiting.
"""

from __future__ import annotations

import torch
from torch import Tensor

from ray_gossip.errors import UserError
from ray_gossip.state.tensors.device import without_cpu_autocast
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.tensor_memory import is_plain

_NUM_TENSORS, _NUM_VALUES = 8, 32


class LateChanges:
    """Ignores the tensors that the script has also changed between its last two steps, as a clamp does."""

    def __init__(self, averaged: ModelState) -> None:
        self._averaged = averaged
        parameters = averaged.checked_parameters
        plain = [position for position, each in enumerate(parameters) if is_plain(each)]
        largest = sorted(plain, key=lambda position: -parameters[position].numel())
        self._positions = sorted({*largest[: _NUM_TENSORS - 2], *plain[-2:]})  # and the head
        self._latest = self._sample()
        self._between_steps = self._latest, self._latest

    def begin_step(self) -> None:
        self._between_steps = self._latest, self._sample()

    def accept(self) -> None:
        """Takes the current weights as the result of training."""
        self._latest = self._sample()

    def has_other_tensors(self) -> bool:
        """Returns whether the model was cast, quantized or rebuilt, so that it can no longer be averaged."""
        try:
            self._averaged.current_tensors()
        except UserError:
            return True
        return False

    def has_other_values(self) -> bool:
        """Waits for the device."""
        return bool((_differ(self._latest, self._sample()) & ~_differ(*self._between_steps)).any())

    @torch.no_grad()
    def _sample(self) -> Tensor:
        """Returns [tensors, values], evenly spaced in memory. A small tensor repeats its first value."""
        tensors = [self._averaged.checked_parameters[position] for position in self._positions]
        rows = [each.as_strided((_NUM_VALUES,), ((each.numel() - 1) // (_NUM_VALUES - 1),)) for each in tensors]
        if not rows:
            return torch.empty(0, _NUM_VALUES, device="cpu")
        with without_cpu_autocast():
            return torch.stack([each.to(rows[0].device) for each in rows])


def _differ(first: Tensor, second: Tensor) -> Tensor:
    return (first.cpu().nan_to_num() != second.cpu().nan_to_num()).any(dim=1)
