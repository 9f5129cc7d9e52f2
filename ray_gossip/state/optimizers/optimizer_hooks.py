"""The hooks around the step of one optimizer."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, cast

from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from ray_gossip.state.optimizers.clip_detector import ClipDetector
from ray_gossip.state.optimizers.eager import exclude_from_compilation
from ray_gossip.state.optimizers.optimizer_group import OptimizerGroup
from ray_gossip.state.optimizers.step_gain import StepGain
from ray_gossip.state.tensors.device import without_cpu_autocast


class OptimizerHooks:
    """Marks where an optimizer's own step begins and ends. Changes by other hooks or a closure count as outside it."""

    def __init__(self, optimizer: Optimizer, declared: Mapping[str, str], gain: StepGain | None) -> None:
        self.has_begun_step = True
        # Noted before a step without a closure, because the step or a hook may drop the gradients.
        self.ids_with_gradient = set[int]()
        self.clip_detector: ClipDetector | None = None
        self._declared = declared
        self._gain = gain
        self._groups: list[OptimizerGroup] = []
        self._is_in_step = False
        self._before = optimizer.register_step_pre_hook(exclude_from_compilation(self._before_step))
        self._after: RemovableHandle | None = None  # registered later, because torch is iterating over its post hooks

    def current_groups(self, optimizer: Optimizer) -> list[OptimizerGroup]:
        known, self._groups = self._groups, []
        for index, group in enumerate(optimizer.param_groups):
            is_known = index < len(known) and known[index].describes(group)
            self._groups.append(known[index] if is_known else OptimizerGroup(optimizer, group, self._declared))
        return self._groups

    def remove(self) -> None:
        self._before.remove()
        if self._after is not None:
            self._after.remove()

    def _before_step(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        self.has_begun_step = True
        closure = args[1] if args[1:] else kwargs.get("closure")
        groups = () if callable(closure) else optimizer.param_groups
        self.ids_with_gradient = {id(each) for group in groups for each in group["params"] if each.grad is not None}

        detector = self.clip_detector
        if detector is not None and detector.count_step():
            if callable(closure):
                closure = _surround(closure, lambda: None, lambda: detector.sample(optimizer))
            else:
                detector.sample(optimizer)

        gain = self._gain
        if gain is None or gain.gains is None or not any(each.is_normalized for each in self._groups):
            return _with_closure(args, kwargs, closure) if callable(closure) else None

        if self._after is None:  # first, so that other hooks, such as that of an EMA, see the whole step
            self._after = optimizer.register_step_post_hook(exclude_from_compilation(self._after_step))
            cast(Any, optimizer._optimizer_step_post_hooks).move_to_end(self._after.id, last=False)
        # torch calls the hooks again if a subclass calls its parent's step.
        is_inherited, self._is_in_step = self._is_in_step, True
        begin_step = partial(gain.begin_step, optimizer, self.current_groups(optimizer), is_inherited=is_inherited)
        if not callable(closure):
            begin_step()
            return None

        if self._groups[0].is_declared and not is_inherited:  # it may change parameters before the closure, as SAM does
            begin_step(has_gradients=False)
            closure = _surround(closure, lambda: gain.enter_closure(optimizer), lambda: gain.leave_closure(optimizer))
        else:  # torch's optimizers call it first, so the copy can wait until backward has freed the activations
            closure = _surround(closure, lambda: None, lambda: begin_step())
        return _with_closure(args, kwargs, closure)

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        assert self._gain is not None
        self._is_in_step = False
        with without_cpu_autocast():
            self._gain.end_step(optimizer)
        cast(Any, optimizer._optimizer_step_pre_hooks).move_to_end(self._before.id)


def _with_closure(args: tuple[Any, ...], kwargs: dict[str, Any], closure: Callable[..., Any]) -> Any:
    """Returns the arguments of a step with another closure."""
    return ((args[0], closure, *args[2:]), kwargs) if args[1:] else (args, kwargs | {"closure": closure})


def _surround(closure: Callable[..., Any], before: Callable[[], None], after: Callable[[], None]) -> Callable[..., Any]:
    before, after = exclude_from_compilation(before), exclude_from_compilation(after)

    def run_closure(*arguments: Any, **options: Any) -> Any:
        before()
        loss = closure(*arguments, **options)
        after()
        return loss

    return run_closure
