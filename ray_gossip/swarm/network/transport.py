"""What carries the calls of a network process: hivemind's DHT process, and its libp2p daemon.

The simulation in `benchmarks/support/` gives `NetworkServer` a subclass of its own.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

from hivemind.utils.asyncio import switch_to_uvloop

from ray_gossip.swarm.access.identity import ListenOptions
from ray_gossip.swarm.link.commands import SwarmEntry
from ray_gossip.swarm.network.auth import take_auth_refusal_messages
from ray_gossip.swarm.network.dht import DHTWatcher, start_dht, stop_dht, write_new_identity


class Transport:
    """Starts, watches and stops these two processes."""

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
        self._watcher = DHTWatcher(self._dht)
        return self._dht

    def wait_for_exit(self, *others: int, within_s: float | None = None) -> str:
        """See `DHTWatcher.wait_for_exit`."""
        return self._watcher.wait_for_exit(*others, within_s=within_s)

    def take_refusals(self) -> tuple[str, ...]:
        """Returns why callers were refused since the previous call."""
        return take_auth_refusal_messages()

    def stop(self) -> None:
        stop_dht(self._dht)

    def new_event_loop(self) -> asyncio.AbstractEventLoop:
        """Returns the loop in which calls run, and makes it that of the calling thread."""
        return switch_to_uvloop()
