"""Recognizes a step that only creates the state of an optimizer."""

from __future__ import annotations

from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.tensors.tensor_memory import is_plain, local_tensor

_MAX_CHECKED_STEPS = 8  # in a row at rate 0; saving or loading takes one or two


class EmptyStepFilter:
    """Recognizes the dummy steps by which torch.distributed.checkpoint creates an optimizer's state.

    Such a step has a learning rate of 0, and gradients of 0.

    Reading gradients waits for the device, so it looks only at the first few steps in a row that have rate 0. Later
    ones count, so that a loop at rate 0 takes part in rounds whatever its gradients are.

    Args:
        shard_ranks: the ranks, if each has its own part of the gradients. They must come to the same answer.
    """

    def __init__(self, shard_ranks: RankGroup | None) -> None:
        self._shard_ranks = shard_ranks
        self._num_steps_at_rate_zero = 0

    def is_empty(self, optimizer: Optimizer) -> bool:
        """Returns whether the step that has just ended was a dummy step. Call it after every step, in all ranks."""
        is_rate_zero = all(_is_zero_on_host(group.get("lr")) for group in optimizer.param_groups)
        self._num_steps_at_rate_zero = self._num_steps_at_rate_zero + 1 if is_rate_zero else 0
        if not 0 < self._num_steps_at_rate_zero <= _MAX_CHECKED_STEPS:
            return False
        gradients = [each.grad for group in optimizer.param_groups for each in group["params"] if each.grad is not None]
        has_gradients = any(not is_plain(each) or bool(each.any()) for each in map(local_tensor, gradients))
        if self._shard_ranks is not None and self._shard_ranks.is_connected:
            has_gradients = any(found for (found,) in self._shard_ranks.start_all_gather(has_gradients)())
        return not has_gradients


def _is_zero_on_host(rate: Any) -> bool:
    return (not isinstance(rate, Tensor) or rate.is_cpu) and bool(rate == 0)
