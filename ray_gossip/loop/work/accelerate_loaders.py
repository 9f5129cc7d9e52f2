"""Keeps `accelerator.prepare(loader)` from splitting data that a peer has split among its processes already.

accelerate has no option for this, so its function that prepares a loader is wrapped. Other loaders pass unchanged.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterable
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from ray_gossip.errors import UserError
from ray_gossip.loop.work.loader import EvalLoader, PeerLoader

_Share = TypeVar("_Share")
_MAX_DEPTH = 4  # from a loader through batch samplers and streams that wrap each other
_MAX_PARTS = 64  # a longer list holds samples, not streams
_shares: WeakValueDictionary[int, Any] = WeakValueDictionary()  # by id


def exempt_from_accelerate(share: _Share) -> _Share:
    """Registers a loader, a sampler or a stream that yields the share of this process alone, and returns it."""
    _shares[id(share)] = share
    module: Any = sys.modules.get("accelerate.accelerator")
    if module is not None and not hasattr(module.prepare_data_loader, "keeps_shares_whole"):
        module.prepare_data_loader = _wrap_prepare_data_loader(module.prepare_data_loader)
    return share


def _wrap_prepare_data_loader(prepare: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(prepare)
    def prepare_data_loader(loader: Any, *args: Any, **kwargs: Any) -> Any:
        if _contains_peer_stream(loader, depth=_MAX_DEPTH):
            if kwargs.get("split_batches") and kwargs.get("num_processes") != 1:
                raise UserError(
                    "split_batches=True would split this process's share of the data again: switch it off, and give "
                    "the DataLoader the batch size of one process"
                )
            if isinstance(loader, (PeerLoader, EvalLoader)):  # accelerate's copy would read ahead, and lack `epochs`
                if kwargs.get("put_on_device"):
                    loader.device = args[0] if args else kwargs.get("device")
                return loader
            kwargs |= {"num_processes": 1, "process_index": 0, "dispatch_batches": False}
        return prepare(loader, *args, **kwargs)

    prepare_data_loader.keeps_shares_whole = True  # type: ignore[attr-defined]
    return prepare_data_loader


def _contains_peer_stream(source: object, *, depth: int) -> bool:
    """Returns whether this is a registered share, or an iterable that holds one."""
    if id(source) in _shares:
        return True
    if depth == 0 or not isinstance(source, Iterable):
        return False
    parts = source[:_MAX_PARTS] if isinstance(source, (list, tuple)) else getattr(source, "__dict__", {}).values()
    return any(_contains_peer_stream(part, depth=depth - 1) for part in parts)
