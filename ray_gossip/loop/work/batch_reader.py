"""Loads batches of indices with torch's DataLoader, and moves them to a device."""

from __future__ import annotations

import contextlib
import inspect
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.utils._pytree import tree_map
from torch.utils.data import DataLoader

from ray_gossip.state.torch_names import check_torch_targets

_FROM_WORKER = "Original Traceback"  # in the message of each error that a worker has sent in place of a batch


class Feed:
    """The sampler of the DataLoader. It ends when it has run empty."""

    def __init__(self, *, is_batched: bool) -> None:
        self.batches: Iterator[list[int]] = iter(())
        self._is_batched = is_batched

    def __iter__(self) -> Iterator[Any]:
        return self.batches if self._is_batched else (index for (index,) in self.batches)


class BatchReader:
    """Loads the batches of one pass in order, as they become known. Workers start with the first `read`."""

    def __init__(self, loader: DataLoader[Any], feed: Feed) -> None:
        if loader.persistent_workers:
            check_torch_targets(loader, "_iterator")
        self._loader = loader
        self._feed = feed
        self._waiting = deque[list[int]]()
        self._loading = deque[list[int]]()  # the DataLoader has taken these from the feed
        self._loaded: Iterator[Any] | None = None

    def extend(self, batches: Iterable[list[int]]) -> None:
        self._waiting.extend(batches)

    def read(self) -> Any:
        """Returns the next batch, or raises its error. Either way, the next call goes on with the batch after it."""
        try:
            if self._loaded is None or (self._loader.num_workers and not self._loading):  # idle workers never resume
                self.close()
                self._feed.batches = _move_until_empty(self._waiting, self._loading)
                self._loaded = DataLoader.__iter__(self._loader)
            return next(self._loaded)
        except Exception as error:
            if self._loader.num_workers and _FROM_WORKER not in str(error):
                self._replace_workers()
            raise
        finally:
            (self._loading or self._waiting).popleft()

    def discard(self) -> None:
        """Passes over the next batch."""
        if not self._loading:
            self._waiting.popleft()
            return
        with contextlib.suppress(Exception):  # the peer that has taken the batch over gets its error
            self.read()

    def close(self) -> None:
        """Lets idle workers end now. The traceback of an error would keep them until the garbage collector runs."""
        if self._loaded is not None and self._loader.num_workers and not self._loading:
            next(self._loaded, None)

    def _replace_workers(self) -> None:
        """Starts new workers after a timeout or a worker's death, since it is unknown which batch would come next."""
        self._loaded = self._loader._iterator = None
        self._waiting.extendleft(reversed(self._loading))
        self._loading.clear()


def _move_until_empty(source: deque[list[int]], target: deque[list[int]]) -> Iterator[list[int]]:
    while source:
        target.append(source.popleft())
        yield target[-1]


def move_to_device(batch: Any, device: torch.device | None) -> Any:
    """Moves each part of a batch that has a method `to`, such as a tensor, a PackedSequence or a tokenizer's output."""
    if device is None:
        return batch

    def can_move(value: Any) -> bool:
        return callable(getattr(value, "to", None))

    def move(value: Any) -> Any:
        if not can_move(value):
            return value
        # The loop could read a copy to the host before it is complete.
        is_async = device.type != "cpu" and (isinstance(value, torch.Tensor) or _takes_non_blocking(value.to))
        moved = value.to(device, non_blocking=True) if is_async else value.to(device)
        return value if moved is None else moved

    return tree_map(move, batch, is_leaf=can_move)


def _takes_non_blocking(method: Any) -> bool:
    if not inspect.isfunction(getattr(method, "__func__", None)):  # compiled methods have no signature
        return False
    parameters = inspect.signature(method).parameters.values()
    return any(each.name == "non_blocking" or each.kind is each.VAR_KEYWORD for each in parameters)
