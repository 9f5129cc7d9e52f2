"""Network processes whose code a test has patched."""

from __future__ import annotations

import gc
import os
import signal
import socket
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.support.real_peers import GossipPeer
from ray_gossip.config.schema import Config
from ray_gossip.swarm.link import network_client
from ray_gossip.swarm.link.ipc import MessageSocket
from ray_gossip.swarm.network import network_server
from ray_gossip.swarm.network.rounds import RoundRunner


def patch_network_processes(change: Callable[[], None]) -> None:
    """Makes this process fork its network processes itself, and apply `change` in each before it serves."""

    def connect() -> network_client.StartedProcess:
        ours, theirs = socket.socketpair()
        pid = os.fork()
        if pid == 0:
            ours.close()
            gc.freeze()  # as in the fork server, or the first full collection pauses all threads for half a second
            change()
            network_server.serve(MessageSocket(theirs))
        theirs.close()
        wire = MessageSocket(ours)
        wire.send({}, 2)
        wire.receive()
        return network_client.StartedProcess(wire, pid, None)

    network_client.start_network_process = connect


class PatchedPeer(GossipPeer):
    """A peer whose network process calls `patch(folder, peer_index)` first. Files in the folder serve as signals."""

    def __init__(
        self,
        patch: Callable[[Path, int], None],
        folder: Path,
        config: Config,
        peer_index: int,
        size: int,
        initial_peers: Sequence[str],
    ) -> None:
        patch_network_processes(partial(patch, folder, peer_index))
        super().__init__(config, peer_index, size, initial_peers)

    def peer_id(self) -> str:
        return self.network.identity.peer_id


def fail_in(*commands: str, by: Callable[[], None]) -> None:
    """Makes the next network processes fail, each in the next of these commands. Later ones work."""
    left = iter(commands)

    def connect() -> network_client.StartedProcess:
        command = next(left, None)
        patch_network_processes(lambda: _change(command, by) if command else None)
        begun = network_client.start_network_process()
        network_client.start_network_process = connect
        return begun

    network_client.start_network_process = connect


def _change(command: str, fail: Callable[[], None]) -> None:
    if command in ("join_dht", "open", "run_round"):

        def sync(*_: Any, **__: Any) -> None:
            fail()

        setattr(RoundRunner if command == "run_round" else network_server.NetworkServer, command, sync)
    else:

        async def failing(*_: Any, **__: Any) -> None:
            fail()

        setattr(network_server.NetworkServer, command, failing)


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)
