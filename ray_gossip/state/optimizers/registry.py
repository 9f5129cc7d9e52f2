"""What a peer knows of each optimizer in its process. It keeps none of them alive."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

if TYPE_CHECKING:
    from ray_gossip.state.optimizers.found_optimizers import StepHistory
    from ray_gossip.state.optimizers.optimizer_steps import OptimizerHooks


@dataclass
class OptimizerEntry:
    hooks: OptimizerHooks | None = None  # once it has stepped
    history: StepHistory | None = None  # if it trains a model whose wrapper counts the steps
    name: str | None = None  # by which peers match it; empty if it does not train this model


class OptimizerRegistry(WeakKeyDictionary[Optimizer, OptimizerEntry]):
    def entry(self, optimizer: Optimizer) -> OptimizerEntry:
        return self.setdefault(optimizer, OptimizerEntry())
