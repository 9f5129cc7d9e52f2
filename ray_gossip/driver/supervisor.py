"""Starts the peers of a run, replaces or moves them when needed, and stops them.

The driver keeps one `SupervisedPeer` for each peer index. `Supervisor._supervise` moves it between these states:

    WAITING -> STARTING -> JOINING -> TRAINING -> FINISHED
       ^                                 |
       +------------- MOVING <-----------+   its node is drained, or its process got SIGTERM

A peer whose process dies, raises or hangs goes back to WAITING if it gets a replacement, and to LOST otherwise. A
driver that takes over the peers of an earlier one derives their states from the run's log and their latest records.
"""

from __future__ import annotations

import contextlib
import enum
import heapq
import logging
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain, repeat
from typing import IO, Any

import ray

from ray_gossip.checkpoints.manifest import ResumeSource
from ray_gossip.config import Config
from ray_gossip.config.factory import NAMED, Factories
from ray_gossip.driver.actor import PeerFailure, describe_peer_loss, get_or_none, pack_user_code, ready_object_refs
from ray_gossip.driver.fault_injection import FaultInjector
from ray_gossip.driver.heartbeat import HeartbeatMonitor
from ray_gossip.driver.output import OutputCollector
from ray_gossip.driver.placement import Placement
from ray_gossip.driver.takeover import LivePeer
from ray_gossip.errors import SwarmError, UserError, mask_secrets_for_printing
from ray_gossip.events.pauses import Pauses
from ray_gossip.events.records import (
    FinishedModel,
    Notice,
    PeerDone,
    PeerFinished,
    PeerLeft,
    PeerLost,
    PeerStarted,
    Progress,
    Record,
    RoundReport,
    RoundSummary,
)
from ray_gossip.swarm.access.auth_tokens import Secret
from ray_gossip.swarm.access.identity import InitialPeer
from ray_gossip.system.log import level_environment
from ray_gossip.system.storage import check_write_guards
from ray_gossip.telemetry.state.swarm_state import PeerState, SwarmState, group_by_final_model
from ray_gossip.text import format_count

logger = logging.getLogger(__name__)

STABLE_S = 60.0  # training for this long resets a peer's count of consecutive replacements
_FREE_REPLACEMENT_S = 3600.0  # after training for this long, a loss does not count against the budget of the run
_MAX_BACKOFF_S = 60.0
_MAX_START_RETRIES = 3  # after a UserError, while other peers train
_SNAPSHOT_TIMEOUT_S = 30.0  # for a moving peer to hand in its snapshot: the shortest notice that spot instances get
_SNAPSHOT_FRESH_S = 60.0  # an older snapshot would set back the peers that kept training
_MODEL_TIMEOUT_S = 300.0  # for a peer to serialize the final model, or swarm.final_s if that is longer
_CHECKPOINT_BYTES_PER_S = 100e6  # of a slow file server
_POLL_S = 0.2  # short enough to answer Ctrl-C at once
_PASS_S_PER_PEER = 4e-4  # a pass looks at every peer, so a large swarm gets fewer passes, which read more reports
_BACKLOG_TIMEOUT_S = 10.0  # for the records that peers have kept for a new driver; later ones are logged out of order
_DIED_UNSEEN = "its process ended while the run had no driver"
_NUM_CONTACTS = 16  # peers whose addresses a replacement gets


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


class Supervisor:
    """Runs the peers of one swarm. Call `close` in any case: it stops every peer.

    Its iterators yield None when nothing has happened for a moment, so that the caller can do other work.

    Args:
        placement: where the peers run. The supervisor reserves and releases it.
        pickle_factories: replaces cloudpickle for the user's functions.
        snapshot: the state that all initial peers start from. None: they start with a new model.
        checkpoint_dir: the folder or URI to which the peers save checkpoints. None: they save none.
        resumed: for each peer, the checkpoint file that it loads. Empty for a new run.
        secret: what a peer must know to join. None: anybody may join.
        confirms_records: whether a record is safe once it is yielded. If not, peers keep it as long as they have room.
        output: collects what the peers print. None: nobody does.

    Raises:
        UserError: `factories` cannot be pickled.
    """

    def __init__(
        self,
        config: Config,
        *,
        run_id: str,
        placement: Placement,
        factories: Factories = NAMED,
        pickle_factories: Callable[[Factories], bytes] | None = None,
        snapshot: bytes | None = None,
        checkpoint_dir: str | None = None,
        resumed: Sequence[ResumeSource] = (),
        faults: FaultInjector | None = None,
        secret: Secret | None = None,
        confirms_records: bool = True,
        output: OutputCollector | None = None,
    ) -> None:
        self._config = config
        self._run_id = run_id
        self._placement = placement
        self._faults = faults
        self._secret = secret
        self._confirms_records = confirms_records
        self._output = output
        self._initial_snapshot = snapshot
        self._checkpoint_dir = checkpoint_dir
        self._resumed = resumed
        self._pickled_user_code = ray.put(pack_user_code(factories, pickle_factories))  # one copy serves all peers
        self._peers = [
            SupervisedPeer(index=index, samples=resumed[index].samples if resumed else 0)
            for index in range(config.swarm.num_peers)
        ]
        self._first_peer: SupervisedPeer | None = None  # the initial peer through which the other initial peers join
        self._loopback = False
        self._polled_at = -math.inf
        self._heartbeat = HeartbeatMonitor(config.swarm.silent_s, placement)
        self._pauses = Pauses()
        self._is_work_done = False  # the work that the peers share
        self._replacements_left = config.swarm.max_replacements_per_run
        self._may_replace = True
        self._final_checkpoint_step: Callable[[], int | None] | None = None
        self._stop_deadline: float | None = None  # None until the first request to stop
        self.has_permanent_error = False  # a peer was lost to an error that any new process would raise too

    @property
    def has_finished(self) -> bool:
        """Whether at least one peer has finished."""
        return any(peer.finished_record for peer in self._peers)

    @property
    def user_error(self) -> UserError | None:
        """The UserError of the first peer that raised one."""
        return next((peer.user_error for peer in self._peers if peer.user_error is not None), None)

    def start(self) -> Iterator[Record | None]:
        """Starts all peers that have room, and yields a PeerStarted or PeerLost for each. The others stay WAITING.

        Raises:
            SwarmError: no peer came up within `swarm.start_s`.
            UserError: no peer came up, for a reason that the user can fix.
        """
        yield from self._placement.reserve()
        # All peers read their checkpoints at the same time, usually from one server.
        read_s = sum(part.num_bytes for part in self._resumed) / _CHECKPOINT_BYTES_PER_S
        deadline = time.monotonic() + self._config.swarm.start_s + read_s
        first = self._launch_initial_peers()
        while (
            self._peers_in_state(PeerLifecycle.STARTING)
            and first.state is not PeerLifecycle.LOST
            and time.monotonic() < deadline
        ):
            ready = self._poll_ready_peers()
            for peer in ready:
                yield self._handle_start_result(peer)
            if not ready:
                yield None
        for peer in self._peers_in_state(PeerLifecycle.STARTING):
            if first.state is PeerLifecycle.LOST:
                yield self._handle_peer_loss(peer, "the first peer, through which it joins, did not come up")
            else:
                yield self._handle_start_timeout(peer)
        if not self._peers_in_state(PeerLifecycle.JOINING):
            cause = first.loss_cause.splitlines()[0]
            raise first.user_error or SwarmError(f"no peer came up; peer {first.index}: {cause}")

    def take_over(self, live: Mapping[int, LivePeer], logged: SwarmState) -> Iterator[Record]:
        """Takes over the peers of an earlier driver, instead of `start`, and returns what has happened meanwhile.

        Args:
            logged: the state of the run as the earlier driver has logged it.
        """
        self._placement.take_over()
        num_initial_peers = sum(not each.description.started.incarnation for each in live.values())
        records: list[Record] = []
        for index, found in live.items():
            records += self._take_over_live_peer(self._peers[index], found, logged.peers[index])
            self._run_peer(self._peers[index], num_initial_peers=num_initial_peers)
        for peer in self._peers:
            if peer.index not in live:
                records += self._take_over_missing_peer(peer, logged.peers[peer.index])
        return chain(records, self._read_backlogs())

    def run(self, final_checkpoint_step: Callable[[], int | None] | None = None) -> Iterator[Record | None]:
        """Lets the peers train, and yields their records until each of them is FINISHED or LOST.

        Args:
            final_checkpoint_step: returns the step of the checkpoint to save before the final round, or None for none.
        """
        self._final_checkpoint_step = final_checkpoint_step
        self.has_permanent_error = False  # some peers came up with the same config
        initial_peers = [peer for peer in self._peers_in_state(PeerLifecycle.JOINING) if peer.stream is None]
        for peer in initial_peers:
            peer.begin_training()
            self._run_peer(peer, num_initial_peers=len(initial_peers))
        yield from self._supervise(deadline=math.inf)

    def request_checkpoint(self, step: int) -> None:
        """Asks all training peers to save their part of the checkpoint with this step."""
        for peer in self._peers_in_state(PeerLifecycle.TRAINING):
            peer.actor.request_checkpoint.remote(step)

    def snapshot(self) -> bytes | None:
        """Returns the state of the first peer that answers, from which another swarm can start, or None.

        Prefers training peers, because a joining peer holds an untrained model. Waits `swarm.final_s` for each peer.
        """
        for peer in self._peers_in_state(PeerLifecycle.TRAINING) or self._peers_in_state(
            PeerLifecycle.JOINING, PeerLifecycle.MOVING, PeerLifecycle.FINISHED
        ):
            snapshot: bytes | None = get_or_none(peer.actor.snapshot.remote(), timeout_s=self._config.swarm.final_s)
            if snapshot is not None:
                return snapshot
        return None

    def write_model(
        self,
        file: IO[bytes],
        *,
        on_wait: Callable[[], None],
        on_written: Callable[[FinishedModel], None] = lambda _: None,
    ) -> PeerFinished | None:
        """Writes the model of a finished peer in `torch.save`'s format, and returns that peer's record, or None.

        Prefers the model that most peers hold. Calls `on_wait` every second while it waits.
        """
        fetch = partial(get_or_none, timeout_s=max(_MODEL_TIMEOUT_S, self._config.swarm.final_s), on_wait=on_wait)
        reports = [peer.finished_record for peer in self._peers if peer.finished_record and peer.actor is not None]
        for report in chain.from_iterable(group_by_final_model(reports)):
            actor = self._peers[report.peer_index].actor
            finished = fetch(actor.finish_model.remote(evaluates=True))
            if finished is None:  # the model is worth having without its evaluation
                finished = fetch(actor.finish_model.remote(evaluates=False))
            if finished is None:
                continue
            file.seek(0)
            file.truncate()
            while piece := fetch(actor.next_model_chunk.remote(is_first=not file.tell())):
                file.write(piece)
            if piece is not None:  # None is a failure or a timeout; the end of the file is b""
                on_written(finished)
                return report
        return None

    def stop(self, last_checkpoint_step: Callable[[int], int] | None = None) -> Iterator[Record | None]:
        """Asks all peers to stop, and yields their last records for at most half of `swarm.stop_s`.

        Args:
            last_checkpoint_step: maps the local step that the peers have reached to the step of a last checkpoint.
                None: they stop without one.
        """
        stop_s = self._config.swarm.stop_s
        self._cancel_replacements()
        for peer in self._peers_in_state(PeerLifecycle.MOVING):
            peer.state = PeerLifecycle.FINISHED
            peer.pending = None
        for peer in self._peers_in_state(PeerLifecycle.STARTING):  # it could not answer
            peer.kill()
        deadline = self._get_or_set_stop_deadline() - stop_s / 2
        if not self._peers_in_state(PeerLifecycle.TRAINING):
            last_checkpoint_step = None
        actors = [peer.actor for peer in self._peers if peer.actor is not None]
        answers = [actor.stop.remote(saves=last_checkpoint_step is not None) for actor in actors]
        if last_checkpoint_step is not None:
            # The stream of a peer whose answer has failed reports the loss.
            reached = [get_or_none(answer) or 0 for answer in ready_object_refs(answers, timeout_s=stop_s / 8)]
            step = last_checkpoint_step(max(reached, default=0))
            for actor in actors:
                actor.request_checkpoint.remote(step, is_last=True)
        yield from self._supervise(deadline=deadline)

    def abort(self) -> None:
        """Makes `close` kill the peers without waiting for them."""
        self._stop_deadline = time.monotonic()

    def close(self) -> None:
        """Shuts all peers down, and kills those that are left `swarm.stop_s` after the first request to stop."""
        # The callbacks also run after a Ctrl-C: the Ray of a notebook would keep the actors and bundles forever.
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(self._placement.release)
            for peer in self._peers:
                cleanup.callback(peer.kill)
            for peer in self._peers_in_state(PeerLifecycle.STARTING):
                peer.kill()
            if shutdowns := [peer.actor.shutdown.remote() for peer in self._peers if peer.actor is not None]:
                timeout_s = max(0.0, self._get_or_set_stop_deadline() - time.monotonic())
                ray.wait(shutdowns, num_returns=len(shutdowns), timeout=timeout_s)

    def _supervise(self, *, deadline: float) -> Iterator[Record | None]:
        """Moves the peers from state to state until none is active, or until the deadline."""
        while time.monotonic() < deadline and any(peer.is_active for peer in self._peers):
            self._launch_waiting_peers()
            self._begin_final_round_if_all_are_done()
            ready = self._poll_ready_peers()
            check_write_guards()
            for peer in ready:
                if peer.stream is not None:
                    yield from self._read_reports(peer)
                elif peer.state is PeerLifecycle.STARTING:
                    yield from self._run_replacement_if_started(peer)
            yield from self._kill_unresponsive_peers()
            if self._stop_deadline is None:
                self._end_hung_peers_if_work_is_done()
                yield from self._evict_from_drained_nodes()
                self._finish_peer_moves()
                yield from self._inject_faults()
            if self._has_live_model_or_snapshot():
                yield from self._kill_overdue_replacements()
            else:
                yield from self._kill_peers_yet_to_join()
            if not ready:
                yield None

    def _peers_in_state(self, *states: PeerLifecycle) -> list[SupervisedPeer]:
        """Returns the peers in these states, in the order of their indices."""
        return [peer for peer in self._peers if peer.state in states]

    def _peers_with_open_stream(self) -> list[SupervisedPeer]:
        """Returns the peers whose streams are open. A peer that has left keeps its stream for a moment."""
        return [peer for peer in self._peers if peer.stream is not None]

    def _poll_ready_peers(self) -> list[SupervisedPeer]:
        """Waits for a moment, and returns the peers that have reports or the result of their start ready."""
        pass_s = _PASS_S_PER_PEER * len(self._peers)
        time.sleep(max(0.0, self._polled_at + pass_s - time.monotonic()))
        self._polled_at = time.monotonic()
        peers = {peer.stream: peer for peer in self._peers_with_open_stream()}
        peers |= {peer.pending: peer for peer in self._peers_in_state(PeerLifecycle.STARTING)}
        if not peers:
            time.sleep(_POLL_S)
        elif pass_s > _POLL_S / 4 or ray.wait([*peers], timeout=_POLL_S)[0]:  # a large swarm has waited long enough
            # Ray returns the first one that is ready: with hundreds of busy peers, the last would never be read.
            return [peers[reference] for reference in ready_object_refs([*peers])]
        return []

    def _get_or_set_stop_deadline(self) -> float:
        """Returns the time by which everything must have ended. The first call fixes it."""
        if self._stop_deadline is None:
            self._stop_deadline = time.monotonic() + self._config.swarm.stop_s
        return self._stop_deadline

    # Taking over

    def _take_over_live_peer(self, peer: SupervisedPeer, found: LivePeer, logged: PeerState) -> Iterator[Record]:
        """Yields the earlier driver's own records about the peer that the log lacks."""
        started = found.description.started
        self._loopback = found.description.loopback
        peer.state = PeerLifecycle.JOINING
        peer.actor = found.actor
        self._collect_output(peer)
        peer.incarnation = started.incarnation
        peer.num_read = found.num_logged
        peer.samples = started.samples
        peer.update(started)
        if not peer.incarnation:
            peer.begin_training()
        for record in found.logged_records():
            self._observe_record(peer, record)
        is_logged = logged.started is not None and logged.started.incarnation == started.incarnation
        if not is_logged and logged.is_live:
            yield PeerLost(peer_index=peer.index, wall_time=time.time(), cause=_DIED_UNSEEN, is_replaced=True)
        if not is_logged and not peer.incarnation:  # a replacement reports its start itself
            yield started

    def _take_over_missing_peer(self, peer: SupervisedPeer, known: PeerState) -> Iterator[PeerLost]:
        for record in filter(None, (known.started, known.progress, known.finished)):
            peer.update(record)
        # One number is skipped, because a replacement may have come and gone without a record.
        peer.incarnation = 1 + (known.started.incarnation if known.started else 0)
        ended = known.lost or known.left
        if known.is_live:
            yield self._handle_peer_loss(peer, _DIED_UNSEEN)
        elif ended is not None and not ended.is_replaced:
            peer.kill()

    def _read_backlogs(self) -> Iterator[Record]:
        """Yields the records that the peers have kept, in the order of their times, as the swarm's curves need them."""
        peers = {peer.stream: peer for peer in self._peers_with_open_stream()}
        backlogs = []
        for stream in ready_object_refs([*peers], timeout_s=_BACKLOG_TIMEOUT_S):
            with contextlib.suppress(ray.exceptions.RayError):  # `_read_reports` gets the same answer, and handles it
                backlogs.append(zip(repeat(peers[stream]), ray.get(stream)[0].numbered_records()))
        for peer, (number, record) in heapq.merge(*backlogs, key=lambda each: each[1][1].wall_time):
            peer.num_read = number + 1
            yield self._observe_record(peer, record)

    # WAITING -> STARTING -> JOINING

    def _launch_initial_peers(self) -> SupervisedPeer:
        """Launches all peers that have room, and returns the first of them."""
        first, *others = [self._peers[index] for index in self._placement.placed_peer_indices()]
        self._first_peer = first
        self._loopback = self._placement.is_single_node()
        snapshot = ray.put(self._initial_snapshot)
        self._initial_snapshot = None
        self._launch_peer(first, initial_peers=[], snapshot=snapshot)
        first_multiaddrs = first.actor.multiaddrs.remote()
        for peer in others:
            self._launch_peer(peer, initial_peers=[first_multiaddrs], snapshot=snapshot)
        return first

    def _launch_waiting_peers(self) -> None:
        """Launches the waiting peers whose backoff is over, that have room, and that have a model to start from."""
        waiting = self._peers_in_state(PeerLifecycle.WAITING)
        training = self._peers_in_state(PeerLifecycle.TRAINING)
        if not training:  # one peer restarts the swarm from its snapshot, and the others join it later
            is_restarting = any(peer.restarts_swarm for peer in self._peers)
            waiting = [] if is_restarting else [peer for peer in waiting if peer.snapshot is not None][:1]
        for peer in waiting:
            if peer.start_at <= time.monotonic() and self._placement.is_placed(peer.index):
                nearest = sorted(training, key=lambda other: (other.index - peer.index) % len(self._peers))
                contacts = [other.started_record for other in nearest[:_NUM_CONTACTS] if other.started_record]
                multiaddrs = [address for contact in contacts for address in contact.multiaddrs]
                snapshot = peer.snapshot if peer.has_fresh_snapshot or not training else None
                peer.incarnation += 1
                peer.snapshot = None
                peer.restarts_swarm = not training
                self._launch_peer(peer, initial_peers=multiaddrs, snapshot=snapshot)

    def _launch_peer(self, peer: SupervisedPeer, *, initial_peers: list[Any], snapshot: Any) -> None:
        suffix = f".{peer.incarnation}" if peer.incarnation else ""  # Ray may not have released the old name yet
        logger.info("starting process %d of peer %d", peer.incarnation + 1, peer.index)
        actor = self._placement.create_actor(
            peer.index,
            name=f"{self._run_id}/peer-{peer.index:02d}{suffix}",
            config=self._config,
            role=InitialPeer(
                run_id=self._run_id,
                peer_index=peer.index,
                has_driver=True,
                incarnation=peer.incarnation,
                samples=peer.samples,
                restarts_swarm=peer.restarts_swarm,
            ),
            initial_peers=initial_peers,
            loopback=self._loopback,
            pickled_user_code=self._pickled_user_code,
            snapshot=snapshot,
            checkpoint_dir=self._checkpoint_dir,
            # A replacement takes the model of a live peer, which is newer than the checkpoint.
            resumed=self._resumed[peer.index] if self._resumed and not peer.incarnation else None,
            secret=self._secret,
            environment=level_environment(),
            live_actors=[each.actor for each in self._peers_in_state(PeerLifecycle.TRAINING)[:_NUM_CONTACTS]],
        )
        self._pauses.current.pop(peer.index, None)
        peer.state = PeerLifecycle.STARTING
        peer.actor = actor
        self._collect_output(peer)
        peer.num_read = 0
        peer.pending = actor.peer_started_record.remote()
        peer.deadline = time.monotonic() + self._config.swarm.start_s

    def _collect_output(self, peer: SupervisedPeer) -> None:
        if self._output is not None:
            self._output.watch(peer.actor, peer_index=peer.index, node_id=self._placement.node_id_of_bundle(peer.index))

    def _handle_start_result(self, peer: SupervisedPeer) -> PeerStarted | PeerLost:
        try:
            result: PeerStarted | PeerFailure = ray.get(peer.pending)
        except ray.exceptions.RayError as error:
            return self._handle_peer_loss(peer, describe_peer_loss(error))
        if isinstance(result, PeerFailure):
            peer.user_error = result.user_error or peer.user_error
            # If others train with the same config, the cause may pass: a full disk, a broken download.
            may_pass = bool(self._peers_in_state(PeerLifecycle.TRAINING)) and peer.num_replacements < _MAX_START_RETRIES
            return self._handle_peer_loss(
                peer, f"it could not start: {result}", would_recur=result.would_recur and not may_pass
            )
        peer.state = PeerLifecycle.JOINING
        peer.pending = None
        peer.update(result)
        return result

    def _run_replacement_if_started(self, peer: SupervisedPeer) -> Iterator[PeerLost]:
        if isinstance(result := self._handle_start_result(peer), PeerLost):
            yield result
        else:  # it reports PeerStarted again when it has the swarm's model
            self._run_peer(peer, num_initial_peers=0)

    def _run_peer(self, peer: SupervisedPeer, *, num_initial_peers: int) -> None:
        peer.actor.run.remote(num_initial_peers=num_initial_peers)
        self._request_reports(peer)

    # JOINING -> TRAINING -> FINISHED

    def _request_reports(self, peer: SupervisedPeer) -> None:
        num_confirmed = peer.num_read if self._confirms_records else 0
        peer.stream = peer.actor.read_reports.remote(peer.num_read, num_confirmed=num_confirmed)

    def _read_reports(self, peer: SupervisedPeer) -> Iterator[Record]:
        try:
            reports, failure = ray.get(peer.stream)
        except ray.exceptions.RayError as error:
            yield self._handle_peer_loss(peer, describe_peer_loss(error))
            return
        self._heartbeat.note_sign_of_life(peer.index)
        for number, record in reports.numbered_records(peer.num_read):
            peer.num_read = number + 1
            yield self._observe_record(peer, record)
        if reports.num_dropped:
            text = f"it had no room to keep {format_count(reports.num_dropped, 'record')}, which curves and counts lack"
            yield Notice.create(text, peer_index=peer.index)
        if failure is not None:
            peer.user_error = failure.user_error or peer.user_error
            yield self._handle_peer_loss(peer, f"it raised {failure}", would_recur=failure.would_recur)
        elif not reports.is_last:
            self._request_reports(peer)
        else:
            peer.stream = None
            if peer.state is not PeerLifecycle.MOVING:
                peer.state = PeerLifecycle.FINISHED

    def _observe_record(self, peer: SupervisedPeer, record: Record) -> Record:
        """Updates a peer's state with a record that it has sent. Returns the record to log."""
        if record.peer_index == peer.index:  # it also forwards the records of external peers
            peer.update(record)
            self._pauses.observe(record)
            self._is_work_done |= isinstance(record, Progress) and record.share_done == 1
            if isinstance(record, PeerStarted):
                peer.begin_training()
            elif isinstance(record, PeerLeft):
                return self._begin_peer_move(peer, record)
        return record

    def _begin_final_round_if_all_are_done(self) -> None:
        """Begins the final round once all peers are done and none is about to return. Only the driver knows that."""
        peers = self._peers_with_open_stream()
        is_returning = self._peers_in_state(PeerLifecycle.STARTING, PeerLifecycle.MOVING) or any(
            peer.has_fresh_snapshot for peer in self._peers
        )
        if is_returning or not all(peer.is_done for peer in peers):
            return
        if untold := [peer for peer in peers if not peer.may_finish]:
            step = self._final_checkpoint_step() if self._final_checkpoint_step is not None else None
            for peer in untold:
                peer.may_finish = True
                peer.actor.begin_final_round.remote(step)

    def _inject_faults(self) -> Iterator[Record]:
        if self._faults is not None:
            rounds = {
                peer.index: peer.round for peer in self._peers_in_state(PeerLifecycle.TRAINING) if not peer.is_done
            }
            for fault in self._faults.take_due_faults(rounds):
                self._peers[fault.peer_index].actor.inject_fault.remote(fault.kind, fault.for_s)
                yield fault

    # TRAINING -> MOVING -> WAITING

    def _evict_from_drained_nodes(self) -> Iterator[Notice]:
        """Asks the peers on drained nodes to leave. One stays for the others to rejoin, and follows when they have."""
        if not (drained := self._placement.draining_nodes()):
            return
        staying = [peer for peer in self._peers_in_state(PeerLifecycle.TRAINING) if not peer.is_evicted]
        leaving = [peer for peer in staying if self._placement.node_id_of_peer(peer.index) in drained]
        if len(leaving) == len(staying) and (len(leaving) > 1 or any(peer.is_evicted for peer in self._peers)):
            leaving = leaving[1:]
        for peer in leaving:
            peer.is_evicted = True
            peer.actor.leave.remote()
            yield Notice.create("its node is being drained: moving it to another node", peer_index=peer.index)

    def _begin_peer_move(self, peer: SupervisedPeer, left: PeerLeft) -> PeerLeft:
        """Asks a peer that has left for its snapshot, if it may continue. Returns `left` with that decision."""
        if not self._config.max_replacements or self._stop_deadline is not None:
            peer.state = PeerLifecycle.FINISHED
            return left
        peer.state = PeerLifecycle.MOVING
        peer.pending = peer.actor.snapshot.remote()
        peer.deadline = time.monotonic() + _SNAPSHOT_TIMEOUT_S
        return replace(left, is_replaced=True)

    def _finish_peer_moves(self) -> None:
        """Gives a new place to each moving peer whose snapshot has arrived or is overdue. A move costs no budget."""
        for peer in self._peers_in_state(PeerLifecycle.MOVING):
            if ready_object_refs([peer.pending]):
                snapshot = get_or_none(peer.pending)  # its process may have died before it answered
                peer.snapshot = None if snapshot is None else ray.put(snapshot)  # this copy outlives the peer's node
                peer.snapshot_expires_at = time.monotonic() + _SNAPSHOT_FRESH_S
            elif time.monotonic() <= peer.deadline:
                continue
            peer.kill()
            self._placement.move_bundle(peer.index)
            peer.state = PeerLifecycle.WAITING

    # Any state -> WAITING or LOST

    def _handle_peer_loss(self, peer: SupervisedPeer, cause: str, *, would_recur: bool = False) -> PeerLost:
        """Kills what is left of a peer, and schedules its replacement if it gets one."""
        peer.kill()
        training = self._peers_in_state(PeerLifecycle.TRAINING)
        self.has_permanent_error |= would_recur and not training
        for other in training:
            if other.round < 0:  # it may still be waiting for all initial peers
                other.actor.stop_waiting_for_peer.remote(peer.index)
        if peer is self._first_peer and peer.started_record is None:  # there is no swarm to join
            self._cancel_replacements()
        if not would_recur and not peer.finished_record:
            self._schedule_replacement(peer)
        is_replaced = peer.state is PeerLifecycle.WAITING
        budget = self._config.swarm.max_replacements_per_run
        if not is_replaced and self._may_replace and budget and not self._replacements_left:
            first_line, newline, details = cause.partition("\n")
            cause = f"{first_line}; swarm.max_replacements_per_run={budget} is used up{newline}{details}"
        peer.loss_cause = cause = mask_secrets_for_printing(cause)  # the user's exception may quote a secret
        return PeerLost(peer_index=peer.index, wall_time=time.time(), cause=cause, is_replaced=is_replaced)

    def _schedule_replacement(self, peer: SupervisedPeer) -> None:
        """Makes a lost peer WAITING if both budgets allow. The backoff is 0, 1, 2, 4, ... seconds."""
        now = time.monotonic()
        trained_s = 0.0 if peer.training_since is None else now - peer.training_since
        peer.training_since = None
        if trained_s >= STABLE_S:
            peer.num_replacements = 0
        cost = 0 if trained_s >= _FREE_REPLACEMENT_S else 1  # in a run of weeks, machines come and go
        is_in_budget = peer.num_replacements < self._config.max_replacements and cost <= self._replacements_left
        if self._may_replace and is_in_budget:
            backoff_s = min(_MAX_BACKOFF_S, 2.0 ** (peer.num_replacements - 1)) if peer.num_replacements else 0.0
            self._replacements_left -= cost
            peer.num_replacements += 1
            peer.state = PeerLifecycle.WAITING
            peer.start_at = now + backoff_s

    def _cancel_replacements(self) -> None:
        self._may_replace = False
        for peer in self._peers_in_state(PeerLifecycle.WAITING):
            peer.kill()

    def _kill_unresponsive_peers(self) -> Iterator[PeerLost]:
        """Kills the peers whose processes are stopped or hung. Ray only reports processes that have died."""
        watched = {
            peer.index: (peer.actor, peer.started_record)
            for peer in self._peers_with_open_stream()
            if peer.started_record
        }
        for index, cause in self._heartbeat.find_unresponsive_peers(watched).items():
            _, started = watched[index]
            self._placement.kill_process(started)
            yield self._handle_peer_loss(self._peers[index], cause)

    def _end_hung_peers_if_work_is_done(self) -> None:
        """Ends the peers that hang, once the final round waits only for them. So it leaves out their stale models."""
        if not self._is_work_done or not self._pauses.current:
            return
        swarm = self._config.swarm
        overdue = self._pauses.overdue(at_least_s=max(swarm.final_s, swarm.hang_s or 0.0))
        hung = {index for index, pause in overdue.items() if not pause.is_excused}
        peers = self._peers_with_open_stream()
        awaited = [peer for peer in peers if not peer.is_done]
        if len(awaited) == len(peers) or any(peer.index not in hung for peer in awaited):
            return
        fix = "set swarm.hang_s" if self._config.train.loop is None else "put it into ray_gossip.no_hang_timeout()"
        for peer in awaited:
            if not peer.is_hung:
                peer.is_hung = True
                self._cancel_replacements()
                peer.actor.end_as_hung.remote(
                    f"it has hung for {overdue[peer.index].pause_s:.0f} s, and the other peers have done the work; "
                    f"if its own work only takes that long, {fix}"
                )

    def _kill_overdue_replacements(self) -> Iterator[PeerLost]:
        for peer in self._peers_in_state(PeerLifecycle.STARTING):
            if time.monotonic() > peer.deadline:
                yield self._handle_start_timeout(peer)

    def _handle_start_timeout(self, peer: SupervisedPeer) -> PeerLost:
        return self._handle_peer_loss(peer, f"it did not come up within swarm.start_s={self._config.swarm.start_s:g}")

    def _has_live_model_or_snapshot(self) -> bool:
        """Returns whether a peer trains, or can still restart the swarm from a snapshot."""
        if self._peers_in_state(PeerLifecycle.TRAINING):
            return True
        return not self.has_finished and any(
            peer.state is PeerLifecycle.MOVING or peer.snapshot is not None or peer.restarts_swarm
            for peer in self._peers
        )

    def _kill_peers_yet_to_join(self) -> Iterator[Notice]:
        """Ends every peer that has yet to join, so that an untrained model never becomes the swarm's."""
        states = (PeerLifecycle.WAITING, PeerLifecycle.STARTING)
        abandoned = [peer for peer in self._peers if peer.stream is not None or peer.state in states]
        self._cancel_replacements()
        for peer in abandoned:
            peer.kill()
            if peer.started_record is None:
                text = "it never started: there was no room for it before the other peers ended"
            elif self.has_finished:
                text = "it is not replaced: the other peers have finished"
            else:
                text = "it is not replaced: no peer is left to copy the model from"
            yield Notice.create(text, peer_index=peer.index)
