"""The end of a peer's training: it waits for slower peers, averages with all of them, and announces its departure."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator

from ray_gossip.errors import SwarmError
from ray_gossip.events.causes import Code, cause_codes
from ray_gossip.gossip.identity import PeerSlot
from ray_gossip.gossip.members import MembershipView
from ray_gossip.gossip.network_client import TIMEOUTS, CallInterruptedError, NetworkClient
from ray_gossip.gossip.protocols import FinalResult
from ray_gossip.gossip.round_types import RoundResult
from ray_gossip.gossip.snapshot import Snapshot

_FINAL_ATTEMPTS = 10
_DISAGREE_S = 1.0  # pause before a repeat when members disagree on whether a dead peer still counts
_READ_S = 2.0  # to refresh the view, which may be a whole interval old
_LEAVE_S = 3.0  # to announce a departure
_GOODBYE_S = 5.0  # how long a finished peer stays for the others
_POLL_S = 0.2
_REST_S = 1.0  # how often a waiting peer checks for requests of its model


class PeerFinisher:
    """Runs the end of one peer's training: the wait for slower peers, the final rounds and the departure.

    Args:
        final_s: how long the final rounds wait for others.
    """

    def __init__(self, network: NetworkClient, snapshot: Snapshot, place: PeerSlot, *, final_s: float) -> None:
        self._network = network
        self._snapshot = snapshot
        self._final_s = final_s
        self.has_waited_for_peers = False
        swarm = place.swarm_settings
        self._is_driver_peer = swarm.has_driver and place.peer_index < swarm.num_peers  # no external peer

    def wait_for_driver_peers(self, local_step: int, over: threading.Event) -> Iterator[None]:
        """Waits until all peers of the driver have finished; see `Engine.wait_for_driver_peers`.

        They hold their GPUs until then anyway, so the wait is free. Without it, the final round would leave out every
        peer that is slower by more than `final_s`.
        """
        if not self._is_driver_peer:
            return
        self._snapshot.capture(local_step)
        self.has_waited_for_peers = True
        has_declared = False
        while not over.is_set():
            self._network.restart_if_dead_or_hung()
            with contextlib.suppress(CallInterruptedError):  # the next iteration tries again
                if not has_declared:
                    self._network.wait(self._network.update_declaration(is_done=True, local_step=local_step))
                    has_declared = True
            self._snapshot.serve_model_requests(local_step)
            yield
            over.wait(_REST_S)

    def run_final_rounds(self, local_step: int) -> FinalResult:
        """Runs final rounds with all peers in one group, until they agree or `swarm.final_s` has passed."""
        attempt = 0
        bytes_sent = 0
        had_others = False
        deadline = time.monotonic() + self._final_s
        has_restarted = False
        for _ in range(_FINAL_ATTEMPTS):
            self._snapshot.capture(local_step)
            self._network.wait_for_restart(self._final_s)
            with contextlib.suppress(*TIMEOUTS, CallInterruptedError):  # fall back on the last view, as any round does
                self._network.read_members().result(timeout=_READ_S)
            wait_s = max(_READ_S, deadline - time.monotonic())
            try:
                result: RoundResult = self._network.wait(
                    self._network.gossip_round(attempt, is_final=True, local_step=local_step, wait_s=wait_s)
                )
            except CallInterruptedError as died:  # the others may still be in this round
                result = RoundResult.from_interruption(attempt, str(died))
                has_restarted = True
                if time.monotonic() < deadline:
                    continue
            bytes_sent += result.bytes_sent
            had_others |= (
                len(result.roster.present) > 1 or result.is_isolated or (has_restarted and bool(result.vanished_peers))
            )
            if result.outcome == "averaged":
                self._snapshot.live_state.add_to_state(self._network.delta)
                self._network.mark_round_applied(result)
            if not result.should_repeat_final_round or time.monotonic() > deadline:
                break
            attempt += 1
            if Code.OTHER_VIEW in cause_codes(result.causes):
                time.sleep(_DISAGREE_S)
        return FinalResult(
            reports=[],
            outcome=result.outcome,
            causes=result.causes,
            agreed=result.outcome == "averaged" or (result.outcome == "alone" and not had_others),
            vanished_peers=result.vanished_peers,
            bytes_sent=bytes_sent,
            sketch=result.sketch_after,
        )

    def announce_departure(self) -> None:
        """Announces the departure and waits a few seconds for the others to do the same.

        Leaving at once could cut off data of the final round that is still on its way to them.
        """
        deadline = time.monotonic() + _GOODBYE_S
        with contextlib.suppress(*TIMEOUTS, SwarmError):
            self._network.call("leave").result(timeout=_GOODBYE_S)
            while time.monotonic() < deadline:
                view: MembershipView = self._network.read_members().result(timeout=_GOODBYE_S)
                if not view.present:
                    return
                time.sleep(_POLL_S)

    def shutdown(self) -> None:
        """Announces the departure and ends the network process."""
        with contextlib.suppress(*TIMEOUTS, SwarmError):  # if it has died, the declaration simply expires
            self._network.call("leave").result(timeout=_LEAVE_S)
        self._network.shutdown()
