"""Makes a learning-rate scheduler of torch follow the swarm's progress. See `LoopPeer.follow_progress`."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau, SequentialLR

from ray_gossip.errors import UserError

_ROUNDING = 1e-6  # of a step; a progress of exactly k steps must not round down to k - 1


class ScheduleFollower:
    """Steps a scheduler, before each step of its optimizer, until it is as far as the swarm.

    It stands in for the scheduler, so that a loop's calls of `step` and `load_state_dict` do no harm.

    Args:
        total_steps: the length of the schedule. None: read it from the scheduler.
        progress: returns the share of the swarm's work that is done, or None if the swarm has no amount of work.
        local_step: returns the step to follow in that case.

    Raises:
        UserError: the scheduler does not count steps, or its length is unknown.
    """

    def __init__(
        self,
        scheduler: LRScheduler,
        total_steps: int | None,
        *,
        progress: Callable[[], float | None],
        local_step: Callable[[], int],
    ) -> None:
        if not isinstance(scheduler, LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
            raise UserError(
                f"follow_progress needs a scheduler of torch.optim.lr_scheduler that counts steps, not a "
                f"{type(scheduler).__name__}"
            )
        if total_steps is None:  # of OneCycleLR and CosineAnnealingLR; `total_iters` is often only a warmup
            total_steps = getattr(scheduler, "total_steps", None) or getattr(scheduler, "T_max", None)
        if not isinstance(total_steps, int) or total_steps < 1:
            raise UserError(
                f"follow_progress needs the length of this {type(scheduler).__name__}: pass total_steps, the number of "
                "its steps that span the whole training"
            )
        self.scheduler = scheduler
        self.optimizer = scheduler.optimizer
        self._total_steps = total_steps
        self._progress = progress
        self._local_step = local_step
        self._num_steps = _reset_rates_to_scheduler_step(scheduler)
        self.optimizer.register_step_pre_hook(torch.compiler.disable(self._before_optimizer_step))

    def step(self) -> None:
        """Catches up with the swarm. Calling it is optional."""
        self._step_to_swarm_progress(max_steps=self._total_steps)

    def get_last_lr(self) -> list[Any]:
        return self.scheduler.get_last_lr()

    def state_dict(self) -> dict[str, Any]:
        """Returns nothing, because the swarm's progress determines the state."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Ignores the state, for the same reason."""

    def _before_optimizer_step(self, *_: Any) -> None:
        # Beyond that, the rate of some schedules is 0 or negative.
        self._step_to_swarm_progress(max_steps=self._total_steps - 1)

    def _step_to_swarm_progress(self, *, max_steps: int) -> None:
        progress = self._progress()
        wanted = self._local_step() if progress is None else int(progress * self._total_steps + _ROUNDING)
        if self._num_steps == 0 < min(wanted, max_steps):
            with warnings.catch_warnings():  # a joining peer catches up before its first step, on purpose
                warnings.filterwarnings("ignore", message=r".*`(lr_scheduler|optimizer)\.step\(\)`")
                self.scheduler.step()
            self._num_steps = 1
        while self._num_steps < min(wanted, max_steps):
            self.scheduler.step()
            self._num_steps += 1


def _reset_rates_to_scheduler_step(scheduler: LRScheduler) -> int:
    """Gives the optimizer the rates of the scheduler's own step, and returns that step.

    `join` restores the rates of a checkpoint, and most schedulers compute each rate from the previous one.
    """
    parts: list[Any] = list(scheduler._schedulers) if isinstance(scheduler, ChainedScheduler) else [scheduler]
    groups = scheduler.optimizer.param_groups
    num_steps: int = parts[0].last_epoch
    if num_steps > 0 or isinstance(scheduler, SequentialLR):  # the latter starts from the initial rates by itself
        _set_rates(groups, scheduler.get_last_lr())
        return num_steps
    _set_rates(groups, [group["initial_lr"] for group in groups])  # it may have been created from restored rates
    for part in parts:
        part.last_epoch = -1
        part._initial_step()
    return 0


def _set_rates(groups: list[dict[str, Any]], rates: list[Any]) -> None:
    for group, rate in zip(groups, rates, strict=True):
        if isinstance(group["lr"], Tensor):  # a compiled step holds on to this tensor
            group["lr"].fill_(rate)
        else:
            group["lr"] = rate
