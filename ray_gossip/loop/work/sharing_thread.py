"""Runs `WorkSharing` on the real network and clock."""

from __future__ import annotations

import contextlib
import queue
import threading
import time

from ray_gossip.loop.work.notes import TICK_S
from ray_gossip.loop.work.work_sharing import WorkSharing
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.swarm.protocol.members import Member

_MAX_QUEUED_NOTES = 1000  # further ones are dropped, as the network may do


class SharingThread:
    """Answers other peers in the background, so that they can borrow blocks during a long step or evaluation."""

    def __init__(self, network: NetworkClient, *, is_first_start: bool) -> None:
        identity = network.identity
        self._notes: queue.Queue[tuple[str, bytes]] = queue.Queue(_MAX_QUEUED_NOTES)
        self._has_received = threading.Event()
        self._is_closed = False
        self.sharing = WorkSharing(
            Member(peer_id=identity.peer_id, peer_index=identity.peer_index),
            num_initial_peers=identity.swarm_settings.num_peers,
            is_first_start=is_first_start,
            view=lambda: network.view,
            send=network.send_note,
            wait=self._wait_for_note,
            clock=time.monotonic,
        )
        self._thread = threading.Thread(target=self._run, name="work sharing", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Ends the thread within a tick. Does not wait for that."""
        self._is_closed = True

    def queue_note(self, sender: str, payload: bytes) -> None:
        """Passes a note on to the thread. Never blocks."""
        with contextlib.suppress(queue.Full):
            self._notes.put_nowait((sender, payload))

    def _wait_for_note(self, seconds: float) -> None:
        self._has_received.wait(seconds)
        self._has_received.clear()

    def _run(self) -> None:
        while not self._is_closed:
            self.sharing.tick()
            next_tick_at = time.monotonic() + TICK_S
            while (left_s := next_tick_at - time.monotonic()) > 0 and not self._is_closed:
                with contextlib.suppress(queue.Empty):
                    self.sharing.receive(*self._notes.get(timeout=left_s))
                    self._has_received.set()
