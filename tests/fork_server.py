"""The fork server that tests share: each that starts peers would start one of its own, 4 s of CPU."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from ray_gossip.swarm.link.network_client import NetworkProcess


@contextlib.contextmanager
def kept_fork_server() -> Iterator[None]:
    """Let it live: it ends when it has no sidecar, and here is one that does nothing."""
    idle = NetworkProcess()
    try:
        yield
    finally:
        idle.kill()
