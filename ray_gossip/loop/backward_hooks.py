"""Finds the end of each backward pass whose gradients DDP would average."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch.autograd import Variable
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from ray_gossip.errors import UserError
from ray_gossip.loop.ddp_hooks import DdpHooks, has_reducer
from ray_gossip.state.optimizers.eager import exclude_from_compilation
from ray_gossip.state.tensors.device import is_capturing_graph
from ray_gossip.state.tensors.model_state import ModelState

_in_main_thread: WeakSet[BackwardHooks] = WeakSet()  # those that keep backward passes there


class BackwardHooks:
    """Calls `on_backward` after the ranks of the peer have reduced their gradients, and before `backward` returns.

    The reducer of a DDP wrapper says which passes those are. Only parameters without one get hooks.

    Args:
        before_broadcast: see `DdpHooks`.

    Attributes:
        is_accumulating: a trainer that keeps its DDP wrapper to itself sets this function. It returns whether the
            current backward pass only accumulates.
    """

    def __init__(
        self,
        averaged: ModelState,
        ddp_models: Sequence[DistributedDataParallel],
        *,
        on_backward: Callable[[], None],
        before_broadcast: Callable[[list[torch.Tensor]], None],
    ) -> None:
        self.is_accumulating: Callable[[], bool] | None = None
        self._averaged = averaged
        self._ddp_models = WeakSet(ddp_models)  # a script may drop its wrapper
        self._on_backward = on_backward
        self._handles: list[RemovableHandle] = []
        self._num_open_blocks = 0  # of `no_sync`
        self._graph_task = -1  # the latest whose end is awaited
        self._is_round_due = False
        self._before_broadcast = before_broadcast
        self.of_wrapper = WeakKeyDictionary[DistributedDataParallel, DdpHooks]()

    def install(self) -> None:
        self._end_pass = exclude_from_compilation(self._on_end_of_pass)
        self._await_outer_pass = exclude_from_compilation(lambda *_: self._await_end_of_pass())
        for wrapper in filter(has_reducer, self._ddp_models):
            self.of_wrapper[wrapper] = DdpHooks(
                wrapper, on_reduction=self._request_round, before_broadcast=self._before_broadcast
            )

        wrapped_ids = {id(each) for wrapper in self.of_wrapper for each in wrapper.parameters()}
        on_gradient = exclude_from_compilation(self._on_gradient)
        for parameter in self._averaged.current_parameters():
            if id(parameter) not in wrapped_ids:
                self._add_hook(parameter, on_gradient)
        self._keep_passes_in_main_thread()

    def close(self) -> None:
        while self._handles:
            self._handles.pop().remove()
        for hooks in self.of_wrapper.values():
            hooks.close()

        if self in _in_main_thread:
            _in_main_thread.remove(self)
            torch.autograd.set_multithreading_enabled(not _in_main_thread)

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

    def end_synchronized_pass(self) -> None:
        """Calls `on_backward`, unless the pass only accumulates. Call it after a CUDA graph has replayed one."""
        is_accumulating = self._num_open_blocks > 0 or (self.is_accumulating is not None and self.is_accumulating())
        if not is_accumulating:
            with torch.no_grad():
                self._on_backward()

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

    def _keep_passes_in_main_thread(self) -> None:
        """Autograd has a thread for each GPU, but Python handles signals only here. They must end a wait for a mean."""
        is_main = threading.current_thread() is threading.main_thread()
        if is_main and (_in_main_thread or torch.autograd.is_multithreading_enabled()):
            _in_main_thread.add(self)
            torch.autograd.set_multithreading_enabled(False)

    def _add_hook(self, parameter: torch.Tensor, hook: Callable[[torch.Tensor], None]) -> None:
        is_trainable = parameter.requires_grad  # an extra tensor may be unfrozen later
        parameter.requires_grad_()
        self._handles.append(parameter.register_post_accumulate_grad_hook(hook))  # type: ignore[no-untyped-call]
        parameter.requires_grad_(is_trainable)

    def _on_gradient(self, _: torch.Tensor) -> None:
        if all(wrapper.require_backward_grad_sync for wrapper in self._ddp_models):
            self._request_round()

    def _request_round(self) -> None:
        self._is_round_due = True
        self._await_end_of_pass()

    def _await_end_of_pass(self) -> None:
        compiler = sys.modules.get("torch._dynamo.compiled_autograd")  # importing it would take seconds
        if getattr(compiler, "in_compiled_autograd_region", False):
            raise UserError(
                "compiled autograd does not tell when a backward pass ends, so no gradients would be averaged: turn it "
                "off, or use gossip.average=weights"
            )
        if (task := torch._C._current_graph_task_id()) != self._graph_task:
            self._graph_task = task
            queue = Variable._execution_engine.queue_callback
            queue(partial(queue, self._end_pass))  # twice, to come after the callback that DDP has yet to queue

    def _on_end_of_pass(self) -> None:
        if (outer := torch._C._current_autograd_node()) is not None:  # a reentrant checkpoint nests backward passes
            outer.register_hook(self._await_outer_pass)
            return

        is_due, self._is_round_due = self._is_round_due, False
        if is_due:
            self.end_synchronized_pass()
