"""Finds the end of each backward pass whose gradients DDP would average."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from weakref import WeakSet

import torch
from torch.autograd import Variable
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from ray_gossip.errors import UserError
from ray_gossip.state.tensors.device import is_capturing_graph
from ray_gossip.state.tensors.hidden_state import hide_hook
from ray_gossip.state.tensors.model_state import ModelState


class BackwardHooks:
    """Calls `on_backward` after the ranks of the peer have reduced their gradients, and before `backward` returns.

    Attributes:
        is_accumulating: a trainer that keeps its DDP wrapper to itself sets this function. It returns whether the
            current backward pass only accumulates.
    """

    def __init__(
        self, averaged: ModelState, ddp_models: Sequence[DistributedDataParallel], *, on_backward: Callable[[], None]
    ) -> None:
        self.is_accumulating: Callable[[], bool] | None = None
        self._averaged = averaged
        self._ddp_models = WeakSet(ddp_models)  # a script may drop its wrapper
        self._on_backward = on_backward
        self._handles: list[RemovableHandle] = []
        self._num_open_blocks = 0  # of `no_sync`
        self._graph_task = -1  # the latest that has reached a parameter

        self._wrappers = {id(each): id(model) for model in ddp_models for each in model.parameters()}
        self._reached = set[int | None]()  # the wrappers of the current pass; None: a parameter without one
        self._prepared = set[int]()  # those that will reduce the gradients of their next backward pass
        self._has_seen_forward = False

    def install(self) -> None:
        for parameter in self._averaged.current_parameters():
            is_trainable = parameter.requires_grad  # an extra tensor may be unfrozen later
            parameter.requires_grad_()
            self._handles.append(parameter.register_post_accumulate_grad_hook(self._on_gradient))  # type: ignore[no-untyped-call]
            parameter.requires_grad_(is_trainable)
        for model in self._ddp_models:
            self._handles.append(model.register_forward_pre_hook(torch.compiler.disable(self._on_forward)))
            hide_hook(model._forward_pre_hooks, self._handles[-1].id)

    def close(self) -> None:
        while self._handles:
            self._handles.pop().remove()

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for model in self._ddp_models:
                stack.enter_context(model.no_sync())
            self._num_open_blocks += 1
            try:
                yield
            finally:
                self._num_open_blocks -= 1

    def check_can_average(self, *, num_ranks: int) -> None:
        """Raises UserError if a round at the end of this backward pass would give a wrong result."""
        if is_capturing_graph():
            raise UserError(
                "a CUDA graph is capturing this backward pass, but its replays run no Python, so no gradients would be "
                "averaged: use torch.cuda.make_graphed_callables, or gossip.average=weights"
            )
        if num_ranks > 1 and not self._ddp_models and self.is_accumulating is None:
            raise UserError(
                "gossip.average=gradients must know when the ranks of a peer have reduced their gradients: pass the "
                "DistributedDataParallel to join, not its module"
            )

    def _on_forward(self, model: DistributedDataParallel, _: object) -> None:
        """Notes what DDP notes: the forward pass decides whether the next backward pass is reduced."""
        if torch.is_grad_enabled():
            self._has_seen_forward = True
            if model.require_backward_grad_sync:
                self._prepared.add(id(model))

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        self._reached.add(self._wrappers.get(id(parameter)))
        self._queue_callback()

    def _queue_callback(self, *_: object) -> None:
        if (task := torch._C._current_graph_task_id()) != self._graph_task:
            self._graph_task = task
            queue = Variable._execution_engine.queue_callback
            queue(lambda: queue(self._on_end_of_pass))  # twice, to come after the callback that DDP has yet to queue

    def _on_end_of_pass(self) -> None:
        if (outer := torch._C._current_autograd_node()) is not None:  # a reentrant checkpoint nests backward passes
            outer.register_hook(self._queue_callback)
            return

        reached, self._reached = self._reached, set()
        wrappers = {each for each in reached if each is not None}
        if self._has_seen_forward:
            is_reduced = bool(wrappers & self._prepared)
        else:  # the script calls `forward` itself, which runs no hooks
            is_reduced = any(each.require_backward_grad_sync for each in self._ddp_models if id(each) in wrappers)
        self._prepared -= wrappers

        is_accumulating = self._num_open_blocks > 0 or (self.is_accumulating is not None and self.is_accumulating())
        if reached and (is_reduced or not wrappers) and not is_accumulating:
            with torch.no_grad():
                self._on_backward()
