"""What carries the calls of a network process: hivemind's DHT process, and its libp2p daemon.

The simulation in `benchmarks/support/` gives `NetworkServer` a subclass of its own.
"""

from __future__ import annotations

import asyncio
import os
import select
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil
from hivemind.p2p import P2P
from hivemind.utils.asyncio import switch_to_uvloop

from ray_gossip.swarm.access.identity import ListenOptions
from ray_gossip.swarm.link.commands import SwarmEntry
from ray_gossip.swarm.network.dht import start_dht, write_new_identity
from ray_gossip.system.linux import open_process_exit_fd


class Transport:
    """Starts and watches these two processes. Without them, a peer would believe that it is the last one."""

    def start(self, key_file: int, listen: ListenOptions, entry: SwarmEntry) -> Any:
        """Returns the DHT, whose `replicate_p2p` gives a client of the daemon. Call it in the main thread.

        Args:
            key_file: holds the key of the peer id, unless the user has given one. If it is empty, it gets a new key.

        Raises:
            SwarmError: see `start_dht`.
        """
        has_users_key = listen.identity_path is not None
        if not has_users_key:
            path = Path(f"/proc/{os.getpid()}/fd/{key_file}")
            if os.fstat(key_file).st_size == 0:
                write_new_identity(path)
            listen = replace(listen, identity_path=path)

        self._dht = start_dht(
            initial_peers=entry.initial_peers,
            listen=listen,
            start_s=entry.start_s,
            may_be_taken=has_users_key and entry.place is None,
        )

        daemons = [child.pid for child in psutil.Process(self._dht.pid).children() if child.name() == "p2pd"]
        names = {self._dht.pid: "DHT process"} | dict.fromkeys(daemons, "libp2p daemon")
        self._deaths = {open_process_exit_fd(pid): f"the {name} of this peer died" for pid, name in names.items()}
        return self._dht

    def wait_for_exit(self, *others: int, within_s: float | None = None) -> str:
        """Returns which process died, as a sentence. It is empty after a timeout, or if one of `others` is readable."""
        ends = select.poll()
        for end in (*self._deaths, *others):
            ends.register(end, select.POLLIN)
        return next((self._deaths.get(end, "") for end, _ in ends.poll(within_s and 1000 * within_s)), "")

    async def ping(self, daemon: P2P) -> None:
        """Returns when both processes have answered."""
        await self._dht.run_coroutine(_do_nothing, return_future=True)
        await daemon.get_visible_maddrs(latest=True)

    def new_event_loop(self) -> asyncio.AbstractEventLoop:
        """Returns the loop in which calls run, and makes it that of the calling thread."""
        return switch_to_uvloop()


async def _do_nothing(dht: Any, node: Any) -> None:
    """Runs in the DHT process."""
