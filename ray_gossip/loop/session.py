"""Connects a training loop to the `Worker` that runs it. A process hosts one peer, so it has at most one session."""

from __future__ import annotations

import contextlib
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from queue import SimpleQueue
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from ray_gossip.checkpoints.manifest import ResumeSource
from ray_gossip.checkpoints.writer import CheckpointSaver
from ray_gossip.config.schema import Config
from ray_gossip.errors import UserError
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import (
    ClockReading,
    Evaluating,
    Notice,
    PeerStarted,
    Progress,
    Record,
    Reported,
    RoundReport,
    SampleCounts,
)
from ray_gossip.loop.metrics import metrics_to_scalars
from ray_gossip.loop.training_clock import TrainingClock
from ray_gossip.loop.work.streams import StreamOrders
from ray_gossip.state.ranks.rank_group import RankGroup
from ray_gossip.state.tensors.device import describe_device
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.tensors.tensor_memory import copy_state_to_cpu
from ray_gossip.swarm.access.identity import PeerIdentity
from ray_gossip.swarm.codec.round_result import FinalResult
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.swarm.protocol.members import Roster
from ray_gossip.system.linux import pid_namespace, processor_name
from ray_gossip.system.provenance import library_versions
from ray_gossip.system.usage import count_cores
from ray_gossip.system.user_modules import digest_user_modules

_LONG_RUN_REPORTS_PER_S = 20.0  # of all peers together
# These may come often, so they travel with the next record.
_NON_URGENT_RECORDS = (RoundReport, Reported, Notice, Evaluating)
_current: Session | None = None


class StopRequested(BaseException):
    """The driver has asked this loop to end. It is no `Exception`, so that `except Exception` does not catch it."""


class JoinedPeer(Protocol):
    """What a session uses of the `PeerRuntime` that its loop has created."""

    model: nn.Module
    averaged: ModelState
    local_step: int
    has_begun: bool
    has_left: bool
    final: FinalResult | None

    @property
    def swarm_progress(self) -> float | None: ...

    @property
    def sample_counts(self) -> SampleCounts | None: ...

    @property
    def swarm_step(self) -> int | None: ...

    def leave(self, *, agree: bool = True) -> object: ...


@dataclass
class Session:
    """The swarm that `join` finds under a driver, the driver's requests, and the queue of records for the driver."""

    config: Config
    identity: PeerIdentity
    device: torch.device
    network: NetworkClient | None = None  # None in the other ranks than 0
    ranks: RankGroup = field(default_factory=RankGroup)
    node: str = ""  # peers with the same node share a machine
    num_initial_peers: int = 1  # the first step waits for them
    earlier_samples: int = 0  # that this peer's earlier incarnations have seen
    checkpoint_saver: CheckpointSaver | None = None  # None: the run saves no checkpoints
    resume_source: ResumeSource | None = None  # the checkpoint to resume from

    # Set by the loop.
    peer: JoinedPeer | None = None  # once it has joined
    take_progress: Callable[[], Sequence[Record]] = list  # returns the records of the steps since the last call
    shard_size: int = 0  # known for the built-in loop
    class_counts: tuple[int, ...] = ()  # the same
    data_digest: str = ""  # the same
    training_clock: TrainingClock | None = None  # in rank 0
    shards: list[Any] = field(default_factory=list)  # what `shard_of` has returned
    stream_orders: StreamOrders = field(default_factory=StreamOrders)  # it may split streams before it joins
    get_checkpoint_state: Callable[[], dict[str, Any]] | None = None  # returns a copy; None: the loop saves none
    state_step: int = -1  # the local step for which `get_checkpoint_state` is valid
    last_step: int | None = None  # once the loop waits for the other peers
    final_model: dict[str, Any] | None = None  # see `store_final_model`

    # Between the threads of the loop and the worker.
    records: SimpleQueue[Record] = field(default_factory=SimpleQueue)
    flush_requested: threading.Event = field(default_factory=threading.Event)  # `records` should be sent now
    num_signs_of_life: int = 0  # grows when the loop reports or checks for a stop; the watchdog reads it
    latest_progress: Progress | None = None
    num_untimed_blocks: int = 0  # how many `no_hang_timeout` blocks are open
    stopping: threading.Event = field(default_factory=threading.Event)
    is_moving: bool = False  # the loop is to end because the peer moves to another node
    may_finish: threading.Event = field(default_factory=threading.Event)  # all peers are done, or this one is to stop

    _save_deadline: float = -math.inf  # after a request to stop, the loop may go on until then to save itself
    is_round_sampled: Callable[[int], bool] = lambda round: True  # whether the driver may read its sketches
    _began_at: float = field(default_factory=time.monotonic)
    _reported_at: float = -math.inf

    def __post_init__(self) -> None:
        self.notifier = Notifier(self.report_notice)

    @property
    def num_peers(self) -> int:
        """The number of peers that the driver starts."""
        return self.config.swarm.num_peers

    @property
    def peer_index(self) -> int:
        return self.identity.peer_index

    @property
    def is_supervised(self) -> bool:
        """Whether a driver has started this peer. `ray-gossip peer` has a session too, but no driver."""
        swarm = self.identity.swarm_settings
        return swarm.has_driver and self.peer_index < swarm.num_peers

    @property
    def stores_model(self) -> bool:
        """Whether this peer writes a file for a checkpoint. The live peers with the lowest indices do."""
        limit = self.config.checkpoint.num_models
        if limit is None or self.network is None or not self.is_supervised:
            return True
        return len({each.peer_index for each in self.network.view.present if each.peer_index < self.peer_index}) < limit

    # Records for the driver

    def queue_records(self, *records: Record) -> None:
        """Queues records. Drops them in the other ranks than 0, because the driver sees a peer as one."""
        for record in records if self.ranks.rank == 0 else ():
            self.records.put(record)
            self.num_signs_of_life += not isinstance(record, Notice)  # other threads queue notices too
            if isinstance(record, Progress) and record.peer_index == self.peer_index:
                self.latest_progress = record
            if not isinstance(record, _NON_URGENT_RECORDS):
                self.flush_requested.set()

    def report_notice(self, notice: Notice) -> None:
        self.queue_records(replace(notice, peer_index=self.peer_index))

    def report_rounds(self, reports: Sequence[RoundReport], roster: Roster | None) -> None:
        self.queue_records(*reports)

    def peer_started_record(self) -> PeerStarted:
        """Describes this peer. A user's loop has no model until it joins."""
        identity = self.network.identity if self.network is not None else self.identity  # a restart may change it
        device = describe_device(self.device)
        started = PeerStarted(
            peer_index=self.peer_index,
            wall_time=time.time(),
            peer_id=identity.peer_id,
            multiaddrs=identity.multiaddrs,
            pid=os.getpid(),
            node=socket.gethostname(),
            device=device if self.ranks.size == 1 else f"{device} with {self.ranks.size} processes",
            num_parameters=0,
            num_samples=self.shard_size,
            class_counts=self.class_counts,
            incarnation=identity.slot.incarnation,
            samples=self.earlier_samples,
            pid_namespace=pid_namespace(),
            processor=processor_name(),
            num_cores=count_cores(),
            versions=library_versions(),
        )
        if (peer := self.peer) is None:
            return started
        return replace(
            started,
            local_step=peer.local_step,
            num_parameters=sum(parameter.numel() for parameter in peer.model.parameters()),
            averaged_bytes=4 * peer.averaged.size,
            averaged=peer.averaged.describe_tensors() if self.peer_index == 0 or not self.is_supervised else (),
            digests=(("", self.data_digest), *digest_user_modules()) if self.is_supervised else (),
        )

    def end_evaluation(self, *, may_have_trained: bool = False) -> ClockReading | None:
        """Returns the moment to which the score belongs. See `ComputeTimer.end_evaluation`."""
        if self.training_clock is None:
            return None
        self.training_clock.end_evaluation(may_have_trained=may_have_trained)
        return self.training_clock.reading

    @property
    def age_s(self) -> float:
        return time.monotonic() - self._began_at

    @property
    def report_every_s(self) -> float:
        return report_interval_s(self.config, num_peers=self.identity.swarm_settings.num_peers, age_s=self.age_s)

    def is_report_due(self) -> bool:
        return time.monotonic() - self._reported_at >= self.report_every_s

    def report_progress(self) -> None:
        """Queues the progress since the last call. For the thread of the loop."""
        self._reported_at = time.monotonic()
        self.queue_records(*self.take_progress())
        latest = self.latest_progress
        if latest is not None and latest.share_done != 1 and self.is_work_done:  # others have taken the last steps
            assert self.peer is not None
            done = replace(latest, share_done=1.0, work=self.peer.sample_counts, swarm_step=self.peer.swarm_step)
            self.queue_records(replace(done, wall_time=time.time(), loss=None))

    @property
    def is_work_done(self) -> bool:
        """Whether the swarm has done its shared work, as far as this peer knows."""
        return self.peer is not None and self.peer.swarm_progress == 1

    def report_metrics(self, metrics: Any, *, local_step: int) -> None:
        """Queues the metrics that can be drawn as curves. The first peer warns once about each of the others.

        Raises:
            StopRequested: the loop is to end.
        """
        self.raise_if_stopping()
        points, skipped = metrics_to_scalars(metrics)
        for name, why in skipped.items():
            if self.peer_index == 0:
                self.notifier.say_once("skipped_metric", f"peer.report skips {name}: {why}", about=name)
        clock = self.end_evaluation(may_have_trained=True)
        self.queue_records(
            Reported(
                peer_index=self.peer_index, wall_time=time.time(), local_step=local_step, metrics=points, clock=clock
            )
        )

    # Requests of the driver, from any thread

    def request_checkpoint(self, step: int) -> None:
        """Asks for this peer's part of a checkpoint, if its loop saves any."""
        if self.checkpoint_saver is None or self.get_checkpoint_state is None:
            return
        if self.last_step in (None, self.state_step):
            self.checkpoint_saver.request_save(step)
        else:
            self.notifier.say_once(
                "incomplete_checkpoint",
                "no further checkpoint can be completed: its loop has not called peer.checkpoint after its last step",
            )

    def request_stop(self, *, saves_within_s: float = 0.0) -> None:
        """Asks the loop to end.

        Args:
            saves_within_s: a loop that saves checkpoints has this long to reach its next one.
        """
        if self.checkpoint_saver is not None and self.get_checkpoint_state is not None:
            self._save_deadline = time.monotonic() + saves_within_s
        if self.network is not None:
            self.network.is_leaving = True
        self.stopping.set()
        self.may_finish.set()

    # For the thread of the loop

    def raise_if_stopping(self, *, may_save: bool = True) -> None:
        """Raises StopRequested if the loop is to end.

        Args:
            may_save: let the loop go on for as long as it may still reach its last checkpoint.
        """
        self.num_signs_of_life += 1
        if self.stopping.is_set() and (not may_save or time.monotonic() > self._save_deadline):
            raise StopRequested("the run is being stopped")

    def checkpoint_if_due(self, local_step: int, state: Callable[[], dict[str, Any]]) -> None:
        """Saves this peer if a checkpoint is due. Call it between two local steps.

        Raises:
            StopRequested: the loop is to end.
        """
        self.get_checkpoint_state = state
        self.state_step = local_step
        if self.stopping.is_set():
            self.report_progress()  # the driver counts the samples up to the last checkpoint
            self.save_final(state)
            self.raise_if_stopping(may_save=False)
        elif self.checkpoint_saver is not None:
            self.checkpoint_saver.after_step(local_step, state)

    def save_final(self, state: Callable[[], dict[str, Any]]) -> None:
        """Makes the last save of a stop, if that is requested in time."""
        deadline = self._save_deadline
        self._save_deadline = -math.inf
        if self.checkpoint_saver is not None:
            self.checkpoint_saver.save_final(state, within_s=deadline - time.monotonic())

    def checkpoint_while_waiting(self) -> None:
        """Saves a loop that waits for the other peers, if it has called `checkpoint` after its last step."""
        if self.get_checkpoint_state is not None and self.state_step == self.last_step:
            self.checkpoint_if_due(self.state_step, self.get_checkpoint_state)
        self.raise_if_stopping(may_save=self.state_step == self.last_step)

    def store_final_model(
        self, model: nn.Module, present: Sequence[int], gather: Callable[[Tensor], Tensor] | None = None
    ) -> None:
        """Copies the model after the final round, because the script may change it later.

        Only the first two of the `present` peers do, since the copies of all may not fit into a machine's memory. The
        driver asks the second if the first has died.

        Args:
            gather: returns all of a sharded tensor. Such a model is always copied, because it cannot be read later.
        """
        if gather is not None or self.peer_index in sorted(present)[:2]:
            self.final_model = copy_state_to_cpu(model.state_dict(), gather=gather)


def report_interval_s(config: Config, *, num_peers: int, age_s: float) -> float:
    """Returns the time between two reports of a peer that has run for `age_s`."""
    return max(config.report_every_s(age_s), min(age_s / 1000, num_peers / _LONG_RUN_REPORTS_PER_S))


def current_session() -> Session | None:
    """Returns the session of this process, or None if no driver has started it."""
    return _current


@contextlib.contextmanager
def use_session(session: Session) -> Iterator[None]:
    """Makes this the current session for all threads."""
    global _current
    _current = session
    try:
        yield
    finally:
        _current = None


@contextlib.contextmanager
def no_hang_timeout() -> Iterator[None]:
    """Lets a block take longer than `swarm.hang_s`, such as a long evaluation. Does nothing without a driver.

    It also works before `join`, and as a decorator. In a peer of several processes, rank 0 must enter it.
    """
    if (session := _current) is None:
        yield
        return
    session.num_untimed_blocks += 1
    try:
        yield
    finally:
        session.num_signs_of_life += 1  # the time in the block does not count toward the next pause
        session.num_untimed_blocks -= 1


def note_sign_of_life() -> None:
    """Shows that the loop does not hang, although it takes no step. Does nothing without a driver."""
    if _current is not None:
        _current.num_signs_of_life += 1


def check_not_a_shard(call: str, dataset: Any) -> None:
    """Raises UserError for a result of `shard_of`. Splitting it again would leave most of the data unseen."""
    if _current is not None and any(dataset is shard for shard in _current.shards):
        raise UserError(f"{call} splits the data among the peers by itself: leave shard_of(...) out")
