"""Shows a peer the steps of all optimizers in its process, because a loop need not pass its optimizers to `join`."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook

from ray_gossip.loop.runtime import PeerRuntime

_Observer = Callable[[PeerRuntime, Optimizer], object]
_observers: WeakKeyDictionary[PeerRuntime, list[tuple[int, _Observer]]] = WeakKeyDictionary()


def observe_other_optimizers(peer: PeerRuntime, joined: Optimizer | None, observer: _Observer) -> None:
    """Calls `observer` after each step of any optimizer but `joined`, until the peer leaves.

    `observer` must not refer to the peer, or the peer would never be garbage collected.
    """
    _register_global_optimizer_hook()
    _observers.setdefault(peer, []).append((id(joined), observer))


@functools.cache
def _register_global_optimizer_hook() -> None:
    """The hook stays for the life of the process: torch fails if one is removed while it calls them."""
    register_optimizer_step_post_hook(torch.compiler.disable(_on_any_optimizer_step))


def _on_any_optimizer_step(optimizer: Optimizer, *_: Any) -> None:
    for peer, observers in list(_observers.items()):
        if peer.has_left:
            _observers.pop(peer, None)
            continue
        for joined_id, observer in observers:
            if id(optimizer) != joined_id:
                observer(peer, optimizer)
