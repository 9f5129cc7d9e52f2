"""Network processes whose code a test has patched."""

from __future__ import annotations

import os
import signal
import socket
from collections.abc import Callable
from typing import Any

from ray_gossip.gossip import network_client
from ray_gossip.gossip.ipc import MessageSocket
from ray_gossip.hive import network_server


def patch_network_processes(change: Callable[[], None]) -> None:
    """Makes this process fork its network processes itself, and apply `change` in each before it serves."""

    def connect() -> tuple[MessageSocket, int, str | None]:
        ours, theirs = socket.socketpair()
        pid = os.fork()
        if pid == 0:
            ours.close()
            change()
            network_server.serve(MessageSocket(theirs))
        theirs.close()
        wire = MessageSocket(ours)
        wire.send(None, file=2)
        wire.receive()
        return wire, pid, None

    network_client._spawn_network_process = connect


def fail_in(*commands: str, by: Callable[[], None]) -> None:
    """Makes the next network processes fail, each in the next of these commands. Later ones work."""
    left = iter(commands)

    def connect() -> tuple[MessageSocket, int, str | None]:
        command = next(left, None)
        patch_network_processes(lambda: _change(command, by) if command else None)
        begun = network_client._spawn_network_process()
        network_client._spawn_network_process = connect
        return begun

    network_client._spawn_network_process = connect


def _change(command: str, fail: Callable[[], None]) -> None:
    if command in ("join_dht", "open"):

        def sync(*_: Any, **__: Any) -> None:
            fail()

        setattr(network_server.NetworkServer, command, sync)
    else:

        async def failing(*_: Any, **__: Any) -> None:
            fail()

        setattr(network_server.NetworkServer, command, failing)


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)
