"""Keeps peers at the same step if each has a fixed share of the work, as the ranks of a DDP script do.

Such peers begin each round at the same step, and a peer stops training while its round lacks one of them. So a fast
peer cannot run ahead, lower its learning rate and finish early.

A peer waits only for a groupmate that has taken fewer steps, as under DDP, so a script's own barriers cannot deadlock.
If the wait is long, it sends that groupmate a `WaitingNote`. The wait then ends in one of these ways:

- The groupmate arrives, dies or finishes.
- It has taken as many steps, and says so.
- It is in a collective of torch that the waiting peer has not reached. It *releases* the others until its next step.
- It has paused for `gossip.max_pause_s`. Its network process releases the others, since its trainer may be frozen.
"""

from __future__ import annotations

import struct
import threading
import time
from collections.abc import Callable
from typing import NamedTuple

from ray_gossip.config import GossipConfig
from ray_gossip.events.records import Notice
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.swarm.link.round_link import PendingRound
from ray_gossip.swarm.link.shared_memory import NOBODY, busy_after_s
from ray_gossip.swarm.protocol.members import Member
from ray_gossip.swarm.protocol.messages import RoundPlan

NOTE_PREFIX = b"steps "
_WAITING, _REACHED = NOTE_PREFIX + b"?", NOTE_PREFIX + b"="
_WAITING_FIELDS = struct.Struct("<QQd")
_POLL_S = 0.02
_FIRST_NOTE_S, _MAX_NOTE_INTERVAL_S = 0.1, 0.5
_NOTICE_S = 15.0  # a longer wait would look like a hang


class WaitingNote(NamedTuple):
    """Tells a peer that the sender cannot train until it arrives."""

    step: int
    num_collectives: int  # that the sender's script has begun
    waited_s: float

    def to_wire(self) -> bytes:
        return _WAITING + _WAITING_FIELDS.pack(*self)

    @classmethod
    def from_wire(cls, payload: bytes) -> WaitingNote | None:
        """Returns None for any other note."""
        if not payload.startswith(_WAITING) or len(payload) != len(_WAITING) + _WAITING_FIELDS.size:
            return None
        note = cls(*_WAITING_FIELDS.unpack_from(payload, len(_WAITING)))
        return note if note.step < 2**52 else None


class EqualSteps:
    """One peer's part in keeping the steps equal.

    Peers compare their *steps*: the local steps, plus those that a peer has lacked at its script's collectives.

    Attributes:
        due_at: the local step at which the next round begins. None: the `RoundTimer` decides.
        count_collectives: returns how many collectives with other peers the script has begun. Safe in any thread.
        while_waiting: is called regularly during a long wait, with the local step.
    """

    def __init__(self, gossip: GossipConfig, network: NetworkClient) -> None:
        self._gossip = gossip
        self._network = network
        self._signals = network.signals
        self.is_enabled = False
        self.due_at: int | None = None
        self.count_collectives: Callable[[], int] = lambda: 0
        self.while_waiting: Callable[[int], None] = lambda local_step: None

        self._lock = threading.RLock()  # notes arrive in another thread
        self._max_pause_s = gossip.max_pause_s
        self._num_long_pauses = 0
        self._has_told_of_wait = False
        self._finished_step = 0  # the latest local step, once its rounds have begun
        self._num_collectives = 0  # at that time
        self._num_lacking = 0  # steps
        self._may_lack_more = False  # the others may have taken further steps before the latest collective
        self._reached = ("", -1)  # the groupmate that has answered last, and its step

    def enable(self, *, is_starting: bool) -> None:
        """Makes this peer keep step with the others.

        Args:
            is_starting: they wait for its first step too. A replacement must not stop them while it compiles its model.
        """
        self.is_enabled = True
        if is_starting:
            self._publish(self._max_pause_s)

    def disable(self) -> None:
        self.is_enabled = False
        self.release_others()

    def release_others(self) -> None:
        """Lets the others train on until this peer's next step. Call it before any other wait for them."""
        self._publish(0.0)
        self.due_at = None

    def before_rounds(self, usual_step_s: float) -> None:
        """Call it after each local step, before the work on rounds."""
        if not self.is_enabled:
            return
        if self._signals.num_long_pauses > self._num_long_pauses:
            if not self._num_long_pauses:
                self._notify("the others have trained on during its pause, so it takes extra steps to catch up")
            self._num_long_pauses = self._signals.num_long_pauses
            # The script may make the same pause in every epoch, and wait for the others in it.
            self._max_pause_s = min(self._gossip.max_pause_s, busy_after_s(usual_step_s))
            self.release_others()
        with self._lock:
            self._num_collectives = self.count_collectives()
            self._publish(self._max_pause_s)

    def after_rounds(self, local_step: int) -> None:
        self._finished_step = local_step

    def begin_round(self, plan: RoundPlan, local_step: int, interval_steps: int) -> RoundPlan:
        """Returns the plan with this peer's step, and the interval that it proposes."""
        self.due_at = local_step + interval_steps
        return plan._replace(step=local_step + self._num_lacking, interval_steps=interval_steps)

    def end_round(self, agreed: RoundPlan | None, *, began_at: int) -> None:
        """Follows the group's interval. A peer that lags takes up to twice as many steps, until it has caught up."""
        if not self.is_enabled or agreed is None:
            return
        with self._lock:
            lag = max(0, agreed.step - began_at - self._num_lacking)
            if self._may_lack_more:  # its script would stop it at the next collective before it has caught up
                self._may_lack_more = False
                self._num_lacking += lag
                lag = 0
        self.due_at = began_at + agreed.interval_steps + min(lag, agreed.interval_steps)

    def wait_for_groupmates(self, pending: PendingRound, local_step: int) -> bool:
        """Waits while a round lacks a groupmate that has taken fewer steps.

        Returns:
            False if a groupmate has answered that it may not come soon, so that no further wait is worthwhile.
        """
        step, started = local_step + self._num_lacking, time.monotonic()
        note_at, awaited = started + _FIRST_NOTE_S, None
        while self._signals.awaited_peer != NOBODY and not self._network.is_leaving and not pending.wait(_POLL_S):
            self._signals.record_activity()
            if awaited is not None and self._reached == (awaited.peer_id, step):
                return False
            if (now := time.monotonic()) < note_at:
                continue

            waited_s = now - started
            note_at = now + min(waited_s, _MAX_NOTE_INTERVAL_S)
            self._network.restart_if_dead_or_hung()
            if (member := self._find_awaited_member()) is not None:
                awaited = member
                note = WaitingNote(step, self.count_collectives(), waited_s)
                self._network.send_note(awaited.peer_id, note.to_wire())
                self._explain_wait(awaited, waited_s)
                self.while_waiting(local_step)

        if awaited is not None and time.monotonic() - started >= awaited.max_pause_s >= self._gossip.max_pause_s:
            self._notify(
                f"it has waited {awaited.max_pause_s:g} s for {awaited.name}, and trains on, so the result may differ "
                "from DDP's: if that pause is intended, raise gossip.max_pause_s"
            )
        return True

    def on_note(self, sender: str, payload: bytes) -> None:
        """Handles a note that begins with `NOTE_PREFIX`. It runs while the training thread may be blocked."""
        if payload.startswith(_REACHED):
            self._reached = sender, int.from_bytes(payload.removeprefix(_REACHED), "little")
        if (note := WaitingNote.from_wire(payload)) is None:
            return
        with self._lock:
            lag = note.step - self._finished_step - self._num_lacking
            if lag > 0 and self.count_collectives() > max(note.num_collectives, self._num_collectives):
                # As when its data is shorter, or its GradScaler has skipped a step.
                self._num_lacking += lag
                self._may_lack_more = True
                self.release_others()
            elif lag > 0:
                return
        self._network.send_note(sender, _REACHED + note.step.to_bytes(8, "little"))

    def _find_awaited_member(self) -> Member | None:
        index = self._signals.awaited_peer
        members = self._network.view.training
        return next((each for each in members if each.peer_index == index and each.has_equal_steps), None)

    def _explain_wait(self, awaited: Member, waited_s: float) -> None:
        if waited_s >= _NOTICE_S and not self._has_told_of_wait:
            self._has_told_of_wait = True
            self._notify(
                f"waiting for {awaited.name} to reach the same step (gossip.equal_steps), for at most "
                f"{awaited.max_pause_s:g} s (gossip.max_pause_s)"
            )

    def _publish(self, max_pause_s: float) -> None:
        with self._lock:
            if max_pause_s != self._network.own_member.max_pause_s:
                self._network.update_record(max_pause_s=max_pause_s)

    def _notify(self, text: str) -> None:
        self._network.notices.append(Notice.create(text))
