"""Lets the ranks of a peer train on different numbers of batches inside torch's `Join`, as in `with model.join():`.

A rank that has run out of batches waits in `Join`. It answers DDP's collectives, but not those of the peer, and its
parameters are stale. So once a model has entered a `Join`, its ranks tell each other what they do next. When that
differs, they count their steps by themselves until the block ends. Then all take over the state of the rank that
trained longest, and the peer goes on.
"""

from __future__ import annotations

import enum
import functools
from collections.abc import Callable, Sequence
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch.distributed.algorithms.join import JoinHook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.tensors.hidden_state import hide_attribute, hide_hook

_watchers: WeakKeyDictionary[DistributedDataParallel, UnevenInputs] = WeakKeyDictionary()


class WatchedDataParallel(DistributedDataParallel):
    """A DDP that needs no patch. A patch is a reference cycle, which would hide that the script drops the wrapper."""

    def join_hook(self, **options: Any) -> JoinHook:
        return _add_watcher(self, super().join_hook(**options))  # type: ignore[no-untyped-call]


class _Event(enum.IntEnum):
    FORWARD = enum.auto()
    STEP = enum.auto()
    OUT_OF_BATCHES = enum.auto()
    END_OF_BLOCK = enum.auto()


class UnevenInputs:
    """Sets `ranks.are_uneven` while some ranks have run out of batches. Costs nothing until a model enters a `Join`.

    Args:
        catch_up: called in all ranks when a block with uneven inputs ends, with whether this rank trained to its end.
    """

    def __init__(
        self, models: Sequence[DistributedDataParallel], ranks: RankGroup, *, catch_up: Callable[[bool], None]
    ) -> None:
        self._models = WeakSet(models)
        self._ranks = ranks
        self._catch_up = catch_up
        self._forward_hooks = WeakKeyDictionary[DistributedDataParallel, RemovableHandle]()
        self._pending: Callable[[], list[list[int]]] | None = None
        for model in models:
            _watchers[model] = self
            if not isinstance(model, WatchedDataParallel):
                vars(model)["join_hook"] = functools.partial(_make_ddp_join_hook_with_watcher, model)
                hide_attribute(model, "join_hook")

    def is_step_taken_by_all_ranks(self) -> bool:
        """Returns whether all ranks take this step. Call it in each rank that does."""
        if any(map(_allows_uneven_inputs, self._forward_hooks)):
            self.announce(_Event.STEP)
            self._update_whether_ranks_are_uneven()
        return not self._ranks.are_uneven

    def close(self) -> None:
        """Removes the hooks from the models."""
        for model in self._models:
            del _watchers[model]
            vars(model).pop("join_hook", None)
        for handle in self._forward_hooks.values():
            handle.remove()
        self._models.clear()
        self._forward_hooks.clear()

    def watch(self, model: DistributedDataParallel) -> None:
        """Starts to announce the forward passes of a model that enters a `Join`."""
        if model not in self._forward_hooks:
            self._forward_hooks[model] = model.register_forward_pre_hook(torch.compiler.disable(_announce_forward_pass))
            hide_hook(model._forward_pre_hooks, self._forward_hooks[model].id)

    def announce(self, event: _Event) -> None:
        """Does not wait for the answer: a rank in `Join` gives it only after a forward pass has begun."""
        self._update_whether_ranks_are_uneven()
        if self._ranks.is_connected and not self._ranks.are_uneven:
            self._pending = self._ranks.start_all_gather(event)

    def end_join_block(self, *, is_last_joiner: bool) -> None:
        self.announce(_Event.END_OF_BLOCK)
        self._update_whether_ranks_are_uneven()
        if self._ranks.are_uneven and self._ranks.is_connected:
            self._ranks.are_uneven = False
            self._catch_up(is_last_joiner)

    def _update_whether_ranks_are_uneven(self) -> None:
        pending = self._pending
        self._pending = None
        if pending is not None:
            self._ranks.are_uneven = len({event for (event,) in pending()}) > 1


class _PeerJoinHook(JoinHook):
    """Adds the peer's part to DDP's hook."""

    def __init__(self, ddp_hook: JoinHook, watcher: UnevenInputs) -> None:
        self._ddp_hook = ddp_hook
        self._watcher = watcher

    def main_hook(self) -> None:
        self._watcher.announce(_Event.OUT_OF_BATCHES)
        self._ddp_hook.main_hook()

    def post_hook(self, is_last_joiner: bool) -> None:
        self._ddp_hook.post_hook(is_last_joiner)
        self._watcher.end_join_block(is_last_joiner=is_last_joiner)


def _make_ddp_join_hook_with_watcher(model: DistributedDataParallel, **options: Any) -> JoinHook:
    return _add_watcher(model, type(model).join_hook(model, **options))  # type: ignore[no-untyped-call]


def _add_watcher(model: DistributedDataParallel, hook: JoinHook) -> JoinHook:
    if (watcher := _watchers.get(model)) is None:
        return hook
    watcher.watch(model)
    return _PeerJoinHook(hook, watcher)


def _announce_forward_pass(model: DistributedDataParallel, _: Any) -> None:
    if (watcher := _watchers.get(model)) is not None and _allows_uneven_inputs(model):
        watcher.announce(_Event.FORWARD)


def _allows_uneven_inputs(model: DistributedDataParallel) -> bool:
    """With `throw_on_early_termination` all ranks stop together, and `Join` runs no hooks."""
    return model._join_config.enable and not model._join_config.throw_on_early_termination
