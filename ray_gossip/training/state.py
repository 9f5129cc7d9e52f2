"""A model and its optimizer, as the engine reads and changes them."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.optim import Optimizer

from ray_gossip.training.averaged import ModelState
from ray_gossip.training.device import synchronize
from ray_gossip.training.modes import evaluated_parameters
from ray_gossip.training.optimizer_state import export_optimizer_state, forget, import_optimizer_state
from ray_gossip.training.ranks import Ranks


class _Transfer(NamedTuple):
    """What rank 0 has taken over from another peer besides the averaged tensors, in host memory."""

    rest: Mapping[str, Tensor] | None  # None: it had the same
    optimizer: Mapping[str, Tensor]


class LoopState:
    """Implements the engine's `TrainingState` for a torch model, and repeats each change in the peer's other ranks.

    Args:
        averaged: the tensors of the model that are averaged.
        optimizer: None if the loop keeps it to itself.
    """

    def __init__(
        self, model: nn.Module, averaged: ModelState, optimizer: Optimizer | None = None, ranks: Ranks | None = None
    ) -> None:
        self.model, self.averaged, self.ranks = model, averaged, ranks or Ranks()
        self.optimizer: Any = optimizer  # engine=hivemind replaces it by a wrapper
        self._own_optimizer = optimizer
        self._num_counted = 0
        self._taken_rest: Mapping[str, Tensor] | None = None  # until the other ranks have it
        self.ranks.on_notification = self._follow

    @property
    def samples(self) -> int:
        """The number of samples seen so far."""
        return self._num_counted

    def count(self, samples: int) -> None:
        self._num_counted += samples

    def evaluated(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context in which the model holds the parameters to evaluate, average and save."""
        return evaluated_parameters(self._own_optimizer)

    def synchronize(self) -> None:
        synchronize(self.model)

    def read_state(self, out: Tensor) -> None:
        with self.evaluated():
            self.averaged.read(out)

    def add_to_state(self, delta: Tensor) -> None:
        with self.evaluated():
            self.averaged.add(delta)
        if self.ranks.is_connected:
            self._lead(None)

    def write_state(self, flat: Tensor) -> None:
        with self.evaluated():
            self.averaged.write(flat)
        rest, self._taken_rest = self._taken_rest, None
        if self.ranks.is_connected:  # a state transfer sets the rest and the optimizer first
            self._lead(_Transfer(rest, {} if self.optimizer is None else export_optimizer_state(self.optimizer)))

    def rest(self) -> dict[str, Tensor]:
        return self.averaged.rest()

    def take_rest(self, rest: Mapping[str, Tensor]) -> list[str]:
        differing = self.averaged.take_rest(rest)
        self._taken_rest = rest
        return differing

    def digest(self) -> str:
        return self.averaged.digest()

    def _lead(self, transfer: _Transfer | None) -> None:
        """Sends the changed tensors themselves, not the change, so that all ranks hold the same bits."""
        self.ranks.notify(transfer)
        self.ranks.broadcast(self.averaged.current_tensors())

    def _follow(self, transfer: _Transfer | None) -> None:
        if transfer is not None and transfer.rest is not None:
            self.averaged.take_rest(transfer.rest)
        if transfer is not None and self.optimizer is not None:
            forget(self.optimizer)
            import_optimizer_state(self.optimizer, transfer.optimizer)
        self.ranks.broadcast(self.averaged.current_tensors())
