"""Detects loops that hang or lag, and models that differ at the start or diverge."""

from __future__ import annotations

from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import (
    Notice,
    PeerDone,
    PeerFinished,
    Progress,
    Record,
    Reported,
)
from ray_gossip.telemetry.state.symptom_tally import format_peers
from ray_gossip.telemetry.warnings.detector import Detector


class HungTrainingDetector(Detector):
    """A user's loop shows no sign of life, and `swarm.hang_s` is unset."""

    kind = "hung"

    def setup(self) -> None:
        self._hung: set[int] = set()

    def observe(self, record: Record) -> None:
        if isinstance(record, Notice) and record.code == "hung":
            self._hung.add(record.peer_index)
        elif isinstance(record, (Progress, Reported, PeerFinished)):
            self._hung.discard(record.peer_index)
        text = (
            "may hang: events.jsonl has the stacks; set swarm.hang_s to end such peers, and put long evaluations into "
            "ray_gossip.no_hang_timeout()"
        )
        self.warn_or_resolve(f"{format_peers(self._hung)} {text}" if self._hung else "")

    def forget_peer(self, peer_index: int) -> None:
        self._hung.discard(peer_index)


class SlowestPeerDetector(Detector):
    """A peer has done its `train.local_steps`, and waits long for another. That is a notice, not a warning."""

    kind = "waiting"
    MIN_WAIT_S, MIN_SHARE = 30.0, 0.2  # the share is of the time for which it has trained

    def setup(self) -> None:
        self._first_done: PeerDone | None = None
        self._notifier = Notifier(self._notices.append)

    def observe(self, record: Record) -> None:
        state, done = self.state, self._first_done
        if state.final_step is None or record.peer_index not in state.initial_peers:
            return
        if isinstance(record, PeerDone):
            self._first_done = done or record
        elif isinstance(record, Progress) and done is not None and record.local_step < state.final_step:
            waited_s = record.wall_time - done.wall_time
            trained_s = done.wall_time - (state.first_step_time or done.wall_time)
            if record.samples_per_s and waited_s > max(self.MIN_WAIT_S, self.MIN_SHARE * trained_s):
                text = (
                    f"peer {done.peer_index} has waited {waited_s:.0f} s for peer {record.peer_index}, because each "
                    "peer takes train.local_steps steps: set train.epochs instead, and fast peers do more of the work"
                )
                self._notifier.say_once("waiting_to_finish", text)


class DifferentInitialModelDetector(Detector):
    """The initial peers built different models."""

    kind = "apart"

    def observe(self, record: Record) -> None:
        if isinstance(record, Notice) and record.code == "began_apart":
            fix = record.text.partition(": ")[2]
            text = f"peers began with different models; they loaded the first peer's model: {fix}"
            self.warn(text, is_over=True)


class DivergedPeerDetector(Detector):
    """A peer diverged, and loaded a neighbour's model."""

    kind = "restored"

    def observe(self, record: Record) -> None:
        if isinstance(record, Notice) and record.code == "restored":
            text = f"peers diverged and continued from a neighbour's model: lower {self.learning_rate_name}"
            self.warn(text, is_over=True)
