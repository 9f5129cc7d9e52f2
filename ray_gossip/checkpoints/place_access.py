"""How a peer reaches the place of its checkpoints."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import IO, Any, TypeVar

from ray_gossip.system import storage

T = TypeVar("T")


class PlaceAccess:
    """Uses a folder or URI from this process. `driver/checkpoint_relay.py` has a subclass for a folder elsewhere."""

    def call(self, function: Callable[..., T], *arguments: Any) -> T:
        """Runs a function on a machine that has the place. Raises OSError."""
        return function(*arguments)

    def open_atomic(self, folder: str, name: str) -> AbstractContextManager[IO[bytes]]:
        """See `storage.open_atomic`."""
        return storage.open_atomic(folder, name)


DIRECT = PlaceAccess()
