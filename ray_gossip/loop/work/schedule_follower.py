"""Makes a learning-rate scheduler of torch follow the swarm's progress. See `LoopPeer.follow_progress`."""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor
from torch.optim.lr_scheduler import ChainedScheduler, LRScheduler, ReduceLROnPlateau, SequentialLR

from ray_gossip.errors import UserError
from ray_gossip.events.notifier import Notifier
from ray_gossip.state.optimizers.eager import exclude_from_compilation
from ray_gossip.state.tensors.named_tensors import unwrap_optimizer

_ROUNDING = 1e-6  # of a step; a progress of exactly k steps must not round down to k - 1

_MAX_SETBACK = 0.05  # of the schedule; a saved position lacks the last moments of other peers
_FOLLOWS_CALLS = (
    "follow_progress knows no amount of work, and has advanced the schedule at each local step so far. The loop calls "
    "scheduler.step() less often, so the schedule starts again and follows these calls: to follow the swarm, loop "
    "over peer.loader(dataset).epochs(n)"
)
_LACKS_POSITION = (
    "the scheduler was saved at a later point than the swarm's work has reached, so earlier work is done again: load "
    "the loader's state_dict too, or pass start= to its epochs or steps"
)
_HAS_ENDED = (
    "the schedule of follow_progress has ended with the previous call of epochs or steps, and keeps its last rate: ask "
    "for all the work in one call, or pass a new scheduler to follow_progress before each"
)


class ScheduleFollower:
    """Keeps a scheduler in step with the swarm's progress. `peer.follow_progress(scheduler)` returns it.

    Before each optimizer step, it advances the scheduler: with 30 % of the work done, to step 300 of 1,000.

    It stands in for the scheduler, so that a loop may go on calling `step`, `state_dict` and `load_state_dict`.

    Args:
        total_steps: the length of the schedule. None: read it from the scheduler.
        progress: returns the share of the swarm's work that is done, or None if the swarm has no amount of work.
        local_step: returns the step to follow in that case.
        notifier: gets the notices for the user.

    Raises:
        UserError: the scheduler does not count steps, or its length is unknown.
    """

    def __init__(
        self,
        scheduler: LRScheduler,
        total_steps: float | None,
        *,
        progress: Callable[[], float | None],
        local_step: Callable[[], int],
        notifier: Notifier | None = None,
    ) -> None:
        if not isinstance(scheduler, LRScheduler) or isinstance(scheduler, ReduceLROnPlateau):
            raise UserError(
                f"follow_progress needs a scheduler of torch.optim.lr_scheduler that counts steps, not a "
                f"{type(scheduler).__name__}: step it yourself, with peer.swarm_progress if it takes a step number"
            )
        if total_steps is None:  # of OneCycleLR and CosineAnnealingLR; `total_iters` is often only a warmup
            total_steps = getattr(scheduler, "total_steps", None) or getattr(scheduler, "T_max", None)
        if not isinstance(total_steps, (int, float)) or not 0 < total_steps < math.inf:
            raise UserError(
                f"follow_progress needs the length of this {type(scheduler).__name__}: pass total_steps, the number of "
                "its steps that span the whole training"
            )
        self.scheduler = scheduler
        self.optimizer = unwrap_optimizer(scheduler.optimizer)
        self.total_steps = total_steps
        self._progress = progress
        self._local_step = local_step
        self._notifier = notifier or Notifier()
        self._num_steps = _reset_rates_to_scheduler_step(scheduler)
        self._initial = (self._num_steps, copy.deepcopy(scheduler.state_dict()))
        self._continue_at(self._num_steps)
        self._follows_calls = False
        self.has_ended = False  # the work that the schedule spans is done, so the rate stays as it is
        self.is_replaced = False  # by a later schedule of the same optimizer
        self.optimizer.register_step_pre_hook(exclude_from_compilation(self._before_optimizer_step))
        self.optimizer.register_load_state_dict_post_hook(self._restore_rates)

    def step(self) -> None:
        """Catches up with the swarm. Calling it is optional."""
        if self._progress() is None and not self._num_calls and self._local_step() > self._first_local_step + 1:
            self._follows_calls = True
            self._restart()
            self._notifier.say("schedule_restarted", _FOLLOWS_CALLS)
        self._num_calls += 1
        self._step_to_swarm_progress(max_steps=math.ceil(self.total_steps))

    def start_here(self) -> None:
        """Starts the schedule at the swarm's current progress instead of catching up, for a trainer's second `fit`."""
        self._num_steps = self._wanted_step()

    def jump_to_swarm(self) -> None:
        """Moves forward or back after the peer has taken over a model, which may happen within an optimizer's step."""
        if not self.has_ended and self._wanted_step() < self._num_steps:
            self._restart()
        self._step_to_swarm_progress(max_steps=math.ceil(self.total_steps) - 1)

    def _restart(self) -> None:
        self._num_steps, state = self._initial
        self.scheduler.load_state_dict(copy.deepcopy(state))
        self._restore_rates()

    def get_last_lr(self) -> list[Any]:
        return self.scheduler.get_last_lr()

    def state_dict(self) -> dict[str, Any]:
        """Returns the scheduler's step. It matters only if the swarm has no amount of work."""
        return {"last_epoch": self._num_steps}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Takes the step from a result of `state_dict`, or from the state of the scheduler itself."""
        first_part = state if "last_epoch" in state else state.get("_schedulers", [{}])[0]  # of a ChainedScheduler
        self._continue_at(first_part.get("last_epoch", 0))

    def _continue_at(self, step: int) -> None:
        self._first_step = step
        self._first_local_step = self._local_step()
        self._num_calls = 0

    def _restore_rates(self, *_: Any) -> None:
        """Restores the scheduler's latest rates, because most schedulers compute each rate from the previous one."""
        if not self.has_ended:
            _set_rates(self.optimizer.param_groups, self.scheduler.get_last_lr())

    def _before_optimizer_step(self, *_: Any) -> None:
        if self.has_ended and not self.is_replaced:
            self.is_replaced = True
            self._notifier.say("schedule_ended", _HAS_ENDED)
        if self._first_step and self._progress() is not None:
            if self._first_step > self._wanted_step() + 1 + _MAX_SETBACK * self.total_steps:
                self._notifier.say("missing_position", _LACKS_POSITION)
            self._first_step = 0
        # Beyond that, the rate of some schedules is 0 or negative.
        self._step_to_swarm_progress(max_steps=math.ceil(self.total_steps) - 1)

    def _wanted_step(self) -> int:
        if (progress := self._progress()) is not None:
            return int(progress * self.total_steps + _ROUNDING)
        if self._follows_calls:
            return self._first_step + self._num_calls
        return self._local_step() + max(0, self._first_step - self._first_local_step)

    def _step_to_swarm_progress(self, *, max_steps: int) -> None:
        wanted = 0 if self.has_ended else min(self._wanted_step(), max_steps)
        if self._num_steps == 0 < wanted:
            with warnings.catch_warnings():  # a joining peer catches up before its first step, on purpose
                warnings.filterwarnings("ignore", message=r".*`(lr_scheduler|optimizer)\.step\(\)`")
                self.scheduler.step()
            self._num_steps = 1
        while self._num_steps < wanted:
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
