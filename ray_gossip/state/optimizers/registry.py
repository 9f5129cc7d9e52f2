"""What a peer knows of each optimizer in its process. It keeps none of them alive."""

from __future__ import annotations

from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from torch.optim import Optimizer

from ray_gossip.state.optimizers.empty_steps import EmptyStepFilter
from ray_gossip.state.optimizers.optimizer_hooks import OptimizerHooks
from ray_gossip.state.optimizers.overflows import OverflowFilter


@dataclass(eq=False)
class StepHistory:
    """What the steps of one optimizer have shown."""

    parameter_ids: set[int]
    has_stepped: bool = False
    empty_steps: EmptyStepFilter = field(default_factory=lambda: EmptyStepFilter(None))
    overflows: OverflowFilter = field(default_factory=OverflowFilter)
    was_followed: bool = False  # by another optimizer in the same local step
    was_awaited_in_vain: bool = False  # that other optimizer has not always come


@dataclass
class OptimizerEntry:
    hooks: OptimizerHooks | None = None  # once it has stepped
    history: StepHistory | None = None  # if it trains a model whose wrapper counts the steps
    name: str | None = None  # by which peers match it; empty if it does not train this model


class OptimizerRegistry(WeakKeyDictionary[Optimizer, OptimizerEntry]):
    def entry(self, optimizer: Optimizer) -> OptimizerEntry:
        return self.setdefault(optimizer, OptimizerEntry())
