"""The exponential moving average of a peer's weights (`train.ema_decay`)."""

from __future__ import annotations

import copy
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import get_ema_multi_avg_fn

from ray_gossip.errors import ConfigError, first_line


class ExponentialMovingAverage:
    """Keeps an EMA of a model's tensors. Rounds need not send it: the peers' mean EMA is the EMA of their mean.

    Update n has the decay min(decay, (1 + n) / (10 + n)). So the EMA soon forgets where it began: at random weights, or
    at the swarm's model when a peer has joined.

    torch's `AveragedModel` would wait for the GPU in each update, and also average the tensors that rounds leave out.
    """

    def __init__(self, model: nn.Module, names: Collection[str], *, decay: float) -> None:
        try:
            self._copy = copy.deepcopy(model)
        except Exception as error:  # a user's model may hold anything
            raise ConfigError(f"train.ema_decay cannot copy the model ({first_line(error)}): leave it out") from error
        self._model = model
        self._decay = decay
        self._num_updates = 0
        self._names = set(names)
        self._weights = [*self._select(model).values()]
        self._averages = [*self._select(self._copy).values()]

    def update(self) -> None:
        self._num_updates += 1
        decay = min(self._decay, (1 + self._num_updates) / (10 + self._num_updates))
        move_averages = get_ema_multi_avg_fn(decay)  # type: ignore[no-untyped-call]
        move_averages(self._averages, self._weights, self._num_updates)

    @torch.no_grad()
    def restart(self) -> None:
        """Begins anew at the model's weights."""
        self._num_updates = 0
        torch._foreach_copy_(self._averages, self._weights)

    @torch.no_grad()
    def copy_to_model(self) -> None:
        torch._foreach_copy_(self._weights, self._averages)

    def module(self) -> nn.Module:
        """Returns a model with the averages, and with the current values of all other tensors."""
        averages = self._select(self._copy, remove_duplicate=False)
        state = self._model.state_dict()
        state.update({name: each for name, each in averages.items() if name in state})  # in place, for its metadata
        self._copy.load_state_dict(state)
        return self._copy

    def state_dict(self) -> dict[str, Any]:
        return {"num_updates": self._num_updates, "tensors": self._select(self._copy, remove_duplicate=False)}

    @torch.no_grad()
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._num_updates = state["num_updates"]
        for name, average in self._select(self._copy).items():
            average.copy_(state["tensors"][name])

    def _select(self, model: nn.Module, *, remove_duplicate: bool = True) -> dict[str, Tensor]:
        parameters = model.named_parameters(remove_duplicate=remove_duplicate)
        buffers = model.named_buffers(remove_duplicate=remove_duplicate)
        return {name: each for name, each in [*parameters, *buffers] if name in self._names}
