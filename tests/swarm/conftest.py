"""All tests here start real peers."""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterator
from multiprocessing import forkserver
from pathlib import Path

import pytest

from tests.fork_server import kept_fork_server


@pytest.fixture(scope="session", autouse=True)
def fork_server() -> Iterator[None]:
    with kept_fork_server():
        yield


@pytest.fixture(scope="session", autouse=True)
def server_of_peers() -> None:
    """Preloads the tests, and the imports of the first optimizer, into the process that forks peers.

    That saves 1.4 s and 2 s per peer.
    """
    modules = sorted(f"{__package__}.{path.stem}" for path in Path(__file__).parent.glob("[st]*.py"))
    multiprocessing.get_context("forkserver").set_forkserver_preload(
        # Since torch 2.16, only `swarm.network` can be the first to import hivemind.
        ["benchmarks.support.real_peers", "torch._dynamo", "ray_gossip.swarm.network", *modules]
    )
    forkserver.ensure_running()
