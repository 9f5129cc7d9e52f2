"""Finds the optimizers that train a model, and tells which of their steps end a local step."""

from __future__ import annotations

from torch import distributed, nn
from torch.optim import Optimizer

from ray_gossip.errors import UserError
from ray_gossip.state.optimizers.registry import OptimizerRegistry, StepHistory

_MAX_ALIKE = 3  # optimizers of the same parameters in one turn, such as one and its wrappers


class FoundOptimizers:
    """Counts one local step for each turn of a script's optimizers, such as Muon for matrices and AdamW for the rest.

    A turn is over when an optimizer steps again. The round should follow the last step of a turn, so it learns their
    order from the earlier turns. The result depends only on the order of the steps, so all ranks agree on it.

    Args:
        num_peer_ranks: the ranks that average their gradients.
    """

    def __init__(self, model: nn.Module, registry: OptimizerRegistry, *, num_peer_ranks: int) -> None:
        self._parameter_ids = {id(parameter) for parameter in model.parameters()}
        self._num_peer_ranks = num_peer_ranks
        self._registry = registry
        self._turn: list[StepHistory] = []
        self._is_turn_counted = False
        self._are_rebuilt = False  # the script builds a new optimizer for each step

    @property
    def has_any(self) -> bool:
        return bool(self._turn)

    def trains_model(self, optimizer: Optimizer) -> bool:
        """Returns whether an optimizer holds any parameter of the model. Raises UserError if it spans several peers."""
        if self._registry.entry(optimizer).history is not None:
            return True
        if not any(id(each) in self._parameter_ids for group in optimizer.param_groups for each in group["params"]):
            return False

        group = getattr(optimizer, "process_group", None)
        if isinstance(group, distributed.ProcessGroup) and group.size() > self._num_peer_ranks:
            raise UserError(
                f"{type(optimizer).__name__} shares its work among ranks of several peers, whose gradients differ: "
                "give it process_group=model.process_group"
            )
        self._history_of(optimizer)
        return True

    def has_updated(self, optimizer: Optimizer) -> bool:
        """Returns False for a step that only creates the optimizer's state, or that an overflow has cancelled."""
        history = self._history_of(optimizer)
        return not history.empty_steps.is_empty(optimizer) and not history.overflows.is_skipped(optimizer)

    def ends_step(self, optimizer: Optimizer) -> bool:
        """Records a step of an optimizer, and returns whether a local step ends with it."""
        history = self._history_of(optimizer)
        num_alike = sum(each.parameter_ids == history.parameter_ids for each in self._turn)
        is_new, history.has_stepped = not history.has_stepped, True
        self._are_rebuilt |= is_new and num_alike >= _MAX_ALIKE
        if history in self._turn or (self._are_rebuilt and is_new and num_alike):
            self._turn[-1].was_awaited_in_vain |= not self._is_turn_counted
            self._turn = []
            self._is_turn_counted = False
        elif self._turn:
            self._turn[-1].was_followed = True
        self._turn.append(history)

        if self._is_turn_counted or (history.was_followed and not history.was_awaited_in_vain):
            return False
        self._is_turn_counted = True
        return True

    def _history_of(self, optimizer: Optimizer) -> StepHistory:
        entry = self._registry.entry(optimizer)
        if entry.history is None:
            entry.history = StepHistory({id(each) for group in optimizer.param_groups for each in group["params"]})
        return entry.history
