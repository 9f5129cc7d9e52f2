"""Turns the steps of a loop's optimizers into local steps."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer

from ray_gossip.errors import UserError
from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.optimizers.empty_steps import EmptyStepFilter
from ray_gossip.state.optimizers.found_optimizers import FoundOptimizers
from ray_gossip.state.optimizers.overflows import OverflowFilter


class StepHooks:
    """Records each optimizer step for the gain, and calls `on_local_step` after those that end a local step.

    Args:
        optimizer: the one that the loop has passed to `join`, if any.
    """

    def __init__(self, state: LoopState, optimizer: Optimizer | None, *, on_local_step: Callable[[], object]) -> None:
        self._state = state
        self._on_local_step = on_local_step
        self._empty_steps = EmptyStepFilter(state.ranks if state.is_sharded else None)
        self._overflows = OverflowFilter()
        self._found_optimizers: FoundOptimizers | None = None

        self._handle = None
        if optimizer is not None:  # torch.compile(optimizer.step) would trace through the hook, and all of the engine
            self._handle = optimizer.register_step_post_hook(torch.compiler.disable(self._on_optimizer_step))

    def count_all_optimizers(self, model: torch.nn.Module, *, has_equal_gradients: bool = False) -> None:
        """Counts from now on the steps of whichever optimizers train the model.

        Args:
            has_equal_gradients: all ranks of the job have the same, so one optimizer may span them.
        """
        num_ranks = torch.distributed.get_world_size() if has_equal_gradients else self._state.ranks.size
        self._found_optimizers = FoundOptimizers(model, self._state.optimizer_steps.registry, num_peer_ranks=num_ranks)

    def check_loop_counts_steps(self) -> None:
        """Raises UserError if the hooks count the steps, so that `peer.step()` would count them twice."""
        if self._found_optimizers is not None and self._found_optimizers.has_any:
            raise UserError("GossipDataParallel counts the optimizer's steps: leave peer.step() out")
        if self._handle is not None:
            raise UserError("join(optimizer=...) counts the optimizer's steps: leave peer.step() out, or the optimizer")

    def on_other_optimizer_step(self, optimizer: Optimizer) -> None:
        """Handles a step of an optimizer that the loop has not passed to `join`."""
        found = self._found_optimizers
        if found is None or not found.trains_model(optimizer):
            self._record_optimizer_step(optimizer)
        elif found.has_updated(optimizer) and self._record_optimizer_step(optimizer) and found.ends_step(optimizer):
            self._state.set_optimizer(optimizer)
            self._on_local_step()

    def close(self) -> None:
        """Lets the optimizers step as they did before the peer joined."""
        if self._handle is not None:
            self._handle.remove()
        self._state.optimizer_steps.forget_optimizers()
        self._state.step_gain.begin_local_step(None)

    def _on_optimizer_step(self, optimizer: Optimizer, *_: Any) -> None:
        has_updated = not self._empty_steps.is_empty(optimizer) and not self._overflows.is_skipped(optimizer)
        if has_updated and self._record_optimizer_step(optimizer):
            self._on_local_step()

    def _record_optimizer_step(self, optimizer: Optimizer) -> bool:
        """Records an optimizer's step. Returns False if torch has already called the hook for the same step."""
        self._state.script_optimizers.add(optimizer)
        return bool(self._state.optimizer_steps.record(optimizer))
