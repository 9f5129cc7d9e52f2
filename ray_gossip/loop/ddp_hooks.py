"""Lets a `DistributedDataParallel` say when it reduces gradients, and when it broadcasts buffers."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks.debugging_hooks import noop_hook
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook, fp16_compress_hook
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel

from ray_gossip.errors import UserError
from ray_gossip.loop.uneven_inputs import WatchedDataParallel
from ray_gossip.state.tensors.hidden_state import hide_attribute
from ray_gossip.state.torch_names import check_torch_targets

REPLACED_METHODS = ("register_comm_hook", "_register_builtin_comm_hook", "_sync_module_buffers")
_HOOKS_THAT_STEP = ("optimizer_overlap_hooks", "ddp_zero_hook")  # modules of torch


class DdpHooks:
    """The hooks of one wrapper, which they do not keep alive.

    A reducer takes only one communication hook, once. So this hook also runs the script's own, and stays after `close`.

    Args:
        on_reduction: called within a backward pass, when the reducer has all gradients.
        before_broadcast: called with the buffers that DDP is about to broadcast, before a forward pass.

    Attributes:
        num_active_ranks: set it within a `Join` block whose mean leaves out the ranks without batches.
    """

    def __init__(
        self,
        wrapper: DistributedDataParallel,
        *,
        on_reduction: Callable[[], None],
        before_broadcast: Callable[[list[Tensor]], None],
    ) -> None:
        check_torch_targets(wrapper, *REPLACED_METHODS, "_comm_hooks", "_get_ddp_logging_data", "modules_buffers")
        self._wrapper: Any = weakref.ref(wrapper)
        self._on_reduction = on_reduction
        self._before_broadcast = before_broadcast
        self.num_active_ranks: int | None = None

        self._register_with_reducer()
        methods = self._register_script_hook, self._register_builtin_hook, self._sync_buffers
        for name, method in zip(REPLACED_METHODS, methods, strict=True):
            vars(wrapper)[name] = torch.compiler.disable(method)
            if not isinstance(wrapper, WatchedDataParallel):  # which leaves them out of its copies by itself
                hide_attribute(wrapper, name)

    def close(self) -> None:
        self._on_reduction = lambda: None
        self._before_broadcast = lambda _: None

    def _register_with_reducer(self) -> None:
        wrapper = self._wrapper()
        hook, state = wrapper._comm_hooks[0] if wrapper._comm_hooks else (self._all_reduce, None)
        if getattr(hook, "__module__", "").endswith(_HOOKS_THAT_STEP):
            raise UserError(
                "this optimizer steps within the backward pass, before the peers have averaged their gradients: call "
                "optimizer.step() after backward() instead"
            )

        if wrapper._get_ddp_logging_data().get("comm_hook"):
            _rebuild_reducer(wrapper)
        wrapper.logger._set_comm_hook_name(hook.__qualname__)
        on_bucket = functools.partial(torch.compiler.disable(self._on_bucket), hook)
        torch.distributed._register_comm_hook(wrapper.reducer, state, on_bucket)  # type: ignore[attr-defined]

    def _register_script_hook(self, state: object, hook: Callable[..., Any]) -> None:
        """Lets the wrapper's own method check and record the hook, for which it needs a reducer without one."""
        wrapper = self._wrapper()
        if not wrapper._comm_hooks:
            _rebuild_reducer(wrapper)
        try:
            type(wrapper).register_comm_hook(wrapper, state, hook)
        finally:
            self._register_with_reducer()

    def _register_builtin_hook(self, comm_hook_type: Any) -> None:
        """Registers the same hook in Python, because this one cannot call a hook of C++."""
        hook = {"ALLREDUCE": allreduce_hook, "FP16_COMPRESS": fp16_compress_hook}[comm_hook_type.name]
        self._register_script_hook(self._wrapper().process_group, hook)

    def _on_bucket(self, hook: Callable[..., Future[Tensor]], state: object, bucket: Any) -> Future[Tensor]:
        is_in_backward = torch._C._current_graph_task_id() >= 0  # a rank without batches reduces zeros in `Join`
        may_be_last = bucket.is_last() or getattr(self._wrapper(), "skip_all_reduce_unused_params", False)
        if is_in_backward and may_be_last:
            self._on_reduction()
        return hook(state, bucket)

    def _all_reduce(self, _: None, bucket: Any) -> Future[Tensor]:
        group = self._wrapper().process_group
        if self.num_active_ranks is not None:
            bucket.buffer().mul_(group.size() / self.num_active_ranks)
        return noop_hook(None, bucket) if group.size() == 1 else allreduce_hook(group, bucket)

    def _sync_buffers(self, authoritative_rank: int) -> None:
        wrapper = self._wrapper()
        self._before_broadcast(wrapper.modules_buffers)
        type(wrapper)._sync_module_buffers(wrapper, authoritative_rank)


def has_reducer(wrapper: DistributedDataParallel) -> bool:
    """Returns False in the two modes in which DDP reduces each gradient by a hook of its parameter."""
    return not (wrapper._delay_all_reduce_all_params or wrapper._use_python_reducer)


def _rebuild_reducer(wrapper: Any) -> None:
    """Gives the wrapper a new reducer, as unpickling does. It needs no collective."""
    check_torch_targets(wrapper, "_build_params_for_reducer", "_ddp_init_helper", "reducer._remove_autograd_hooks")
    wrapper.reducer._remove_autograd_hooks()
    wrapper._ddp_init_helper(*wrapper._build_params_for_reducer(), {}, wrapper.static_graph)
    if wrapper.static_graph:
        wrapper.static_graph = False  # or the call would only warn
        wrapper._set_static_graph()
