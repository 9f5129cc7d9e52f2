"""Network processes whose code a test has patched."""

from __future__ import annotations

import os
import signal
import socket
from collections.abc import Callable
from typing import Any

from ray_gossip.gossip import network
from ray_gossip.gossip.wire import Wire
from ray_gossip.hive import process


def patch_network_processes(change: Callable[[], None]) -> None:
    """Makes this process fork its network processes itself, and apply `change` in each before it serves."""

    def connect() -> tuple[Wire, int, str | None]:
        ours, theirs = socket.socketpair()
        pid = os.fork()
        if pid == 0:
            ours.close()
            change()
            process.serve(Wire(theirs))
        theirs.close()
        wire = Wire(ours)
        wire.send(None, file=2)
        wire.receive()
        return wire, pid, None

    network._connect = connect


def fail_in(*commands: str, by: Callable[[], None]) -> None:
    """Makes the next network processes fail, each in the next of these commands. Later ones work."""
    left = iter(commands)

    def connect() -> tuple[Wire, int, str | None]:
        command = next(left, None)
        patch_network_processes(lambda: _change(command, by) if command else None)
        begun = network._connect()
        network._connect = connect
        return begun

    network._connect = connect


def _change(command: str, fail: Callable[[], None]) -> None:
    if command in ("join_dht", "open"):

        def sync(*_: Any, **__: Any) -> None:
            fail()

        setattr(process.NetworkServer, command, sync)
    else:

        async def failing(*_: Any, **__: Any) -> None:
            fail()

        setattr(process.NetworkServer, command, failing)


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)
