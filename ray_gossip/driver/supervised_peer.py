"""What the driver knows about one peer. `supervisor.py` shows the transitions between its states."""

from __future__ import annotations

import enum
import math
import time
from dataclasses import dataclass
from typing import Any

import ray

from ray_gossip.errors import UserError
from ray_gossip.events.records import (
    PeerDone,
    PeerFinished,
    PeerStarted,
    Progress,
    Record,
    RoundReport,
    RoundSummary,
)
from ray_gossip.system.storage import check_write_guards


class PeerLifecycle(enum.Enum):
    WAITING = enum.auto()  # has no process: waits for room on the cluster or for the end of its backoff
    STARTING = enum.auto()  # its process loads the model and the data
    JOINING = enum.auto()  # its process is up, but does not hold the swarm's model yet
    TRAINING = enum.auto()  # holds the swarm's model, up to the end of the final round
    MOVING = enum.auto()  # has left the swarm; the driver fetches a snapshot for its next process
    FINISHED = enum.auto()  # has finished, stopped or left for good; its process can still give its model
    LOST = enum.auto()  # has no process and gets none


@dataclass(kw_only=True)
class SupervisedPeer:
    """Everything that the driver knows about one peer index, across its processes."""

    index: int
    state: PeerLifecycle = PeerLifecycle.WAITING

    # The current process.
    incarnation: int = 0
    actor: Any = None  # None while WAITING or LOST
    stream: Any = None  # reference to its next reports; Ray fails it as soon as the actor dies
    num_read: int = 0  # of the records in its outbox
    pending: Any = None  # reference to its PeerStarted while STARTING, to its snapshot while MOVING
    deadline: float = math.inf  # for `pending`
    restarts_swarm: bool = False  # it found no other peer, and starts the swarm again from its snapshot
    is_done: bool = False  # with its local steps
    may_finish: bool = False  # it was told to begin the final round
    is_hung: bool = False  # it was told to end, because it hangs although the work is done

    # What its processes have reported.
    started_record: PeerStarted | None = None
    finished_record: PeerFinished | None = None
    samples: int = 0
    round: int = -1
    user_error: UserError | None = None

    # Replacement.
    loss_cause: str = ""
    training_since: float | None = None
    num_replacements: int = 0  # consecutive ones, with less than STABLE_S of training between them
    start_at: float = -math.inf  # the end of its backoff

    # Moving.
    is_evicted: bool = False  # it was asked to leave a drained node, and does not train elsewhere yet
    snapshot: Any = None  # reference to the state that its previous process left for the next one
    snapshot_expires_at: float = -math.inf

    @property
    def is_active(self) -> bool:
        """Whether the driver still expects something of this peer."""
        return self.stream is not None or self.state in (
            PeerLifecycle.WAITING,
            PeerLifecycle.STARTING,
            PeerLifecycle.MOVING,
        )

    @property
    def has_fresh_snapshot(self) -> bool:
        return self.snapshot is not None and time.monotonic() < self.snapshot_expires_at

    def update(self, record: Record) -> None:
        """Takes note of one of this peer's own records."""
        match record:
            case PeerStarted():
                self.started_record = record
                self.is_done = self.may_finish = False
            case Progress():
                self.samples = record.samples
            case RoundReport() | RoundSummary():
                self.round = max(self.round, record.round)
            case PeerDone():
                self.is_done = True
            case PeerFinished():
                self.finished_record = record

    def begin_training(self) -> None:
        if self.state is not PeerLifecycle.TRAINING:  # a user's loop reports PeerStarted a second time, from `join`
            self.state = PeerLifecycle.TRAINING
            self.is_evicted = False
        self.training_since = time.monotonic()

    def kill(self) -> None:
        """Kills the current process, if there is one, and leaves the peer LOST."""
        check_write_guards()
        actor = self.actor
        self.state = PeerLifecycle.LOST
        self.restarts_swarm = False
        self.actor = self.stream = self.pending = None
        if actor is not None:
            ray.kill(actor)
