"""Warns when a loop trains but its peer counts no steps, so that no round begins."""

from __future__ import annotations

import threading
import weakref

import torch
from torch.optim import Optimizer

from ray_gossip.events.notifier import Notifier
from ray_gossip.loop.runtime import PeerRuntime
from ray_gossip.loop.stderr_reporter import NO_STEPS
from ray_gossip.loop.step_observers import observe_other_optimizers

_WARN_AFTER_STEPS = 200  # steps in a row
OTHER_OPTIMIZER_WARNING = (
    f"for {_WARN_AFTER_STEPS} steps another optimizer has trained its model than the one that was given to join, "
    "whose steps alone are counted: no round begins; join without one, and call peer.step() after each step"
)
_WARN_AFTER_WRAPPED_STEPS = 8
_WARN_AFTER_FIRST_STEPS = 16  # a GAN takes several optimizer steps for one local step
WRAPPER_WARNING = (
    "the optimizer that was given to join wraps another one and runs no step hooks, so no round begins: join without "
    "optimizer=, and call peer.step() after each step"
)
_FIRST_STEP_S = 300.0  # a model may take minutes to compile


def trainable_parameter_ids(model: torch.nn.Module) -> set[int]:
    return {id(parameter) for parameter in model.parameters() if parameter.requires_grad}


class _UncountedStepDetector:
    """Counts the steps of other optimizers on one peer's model. It does not keep the peer alive."""

    def __init__(self, peer: PeerRuntime, joined: Optimizer, notifier: Notifier) -> None:
        self._notifier = notifier
        self._joined = weakref.ref(joined)  # its hook holds the peer
        self._trainable_parameter_ids = trainable_parameter_ids(peer.model)
        self._local_step = self._num_steps = 0

    def on_optimizer_step(self, peer: PeerRuntime, optimizer: Optimizer) -> None:
        if peer.local_step != self._local_step:
            self._local_step = peer.local_step
            self._num_steps = 0
        elif any(
            id(parameter) in self._trainable_parameter_ids
            for group in optimizer.param_groups
            for parameter in group["params"]
        ):
            self._num_steps += 1
            is_wrapped = optimizer.param_groups is getattr(self._joined(), "param_groups", None)
            limit = _WARN_AFTER_WRAPPED_STEPS if is_wrapped else _WARN_AFTER_STEPS
            if self._num_steps >= limit:
                self._notifier.say_once("uncounted_steps", WRAPPER_WARNING if is_wrapped else OTHER_OPTIMIZER_WARNING)


class _MissingStepDetector:
    """Notices that optimizers step while the peer has not counted a single local step."""

    def __init__(self, notifier: Notifier) -> None:
        self._notifier = notifier
        self._num_steps = 0

    def on_optimizer_step(self, peer: PeerRuntime, optimizer: Optimizer) -> None:
        self._num_steps += 1
        if self._num_steps == _WARN_AFTER_FIRST_STEPS and not peer.has_stepped_or_left.is_set():
            self._notifier.say("no_steps", NO_STEPS)


def warn_of_uncounted_steps(peer: PeerRuntime, optimizer: Optimizer | None, notifier: Notifier) -> None:
    """Warns if no step is counted after joining, and once if another optimizer trains the model.

    That may be a new optimizer for a second stage, or one that `optimizer` wraps.
    """
    has_stepped_or_left = peer.has_stepped_or_left  # the thread must not keep the peer alive

    def wait_for_first_step() -> None:
        if not has_stepped_or_left.wait(_FIRST_STEP_S):
            notifier.say("no_steps", NO_STEPS)

    threading.Thread(target=wait_for_first_step, name="first step", daemon=True).start()
    if optimizer is not None:
        observe_other_optimizers(peer, optimizer, _UncountedStepDetector(peer, optimizer, notifier).on_optimizer_step)
    else:
        observe_other_optimizers(peer, None, _MissingStepDetector(notifier).on_optimizer_step)
