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
import heapq
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import chain, repeat
from typing import IO, Any

import ray

from ray_gossip.checkpoints.manifest import ResumeSource
from ray_gossip.config.factory import NAMED, Factories
from ray_gossip.config.schema import Config
from ray_gossip.driver.actor import PeerFailure, describe_peer_loss, get_or_none, pack_user_code, ready_object_refs
from ray_gossip.driver.checkpoint_relay import CheckpointRelay
from ray_gossip.driver.data_downloads import DownloadMonitor
from ray_gossip.driver.fault_injection import FaultInjector
from ray_gossip.driver.heartbeat import HeartbeatMonitor
from ray_gossip.driver.model_download import download_model
from ray_gossip.driver.output import OutputCollector
from ray_gossip.driver.peer_launcher import PeerLauncher
from ray_gossip.driver.placement import Placement
from ray_gossip.driver.replacement import ReplacementPolicy
from ray_gossip.driver.supervised_peer import PeerLifecycle, SupervisedPeer
from ray_gossip.driver.takeover import LivePeer
from ray_gossip.errors import SwarmError, UserError, mask_secrets_for_printing
from ray_gossip.events.pauses import Pauses
from ray_gossip.events.records import (
    FinishedModel,
    Notice,
    PeerFinished,
    PeerLeft,
    PeerLost,
    PeerStarted,
    Progress,
    Record,
)
from ray_gossip.swarm.access.auth_tokens import Secret
from ray_gossip.system.storage import check_write_guards
from ray_gossip.telemetry.state.swarm_state import PeerState, SwarmState, group_by_final_model
from ray_gossip.text import format_count

_MAX_START_RETRIES = 3  # after a UserError, while other peers train
_SNAPSHOT_TIMEOUT_S = 30.0  # for a moving peer to hand in its snapshot: the shortest notice that spot instances get
_SNAPSHOT_FRESH_S = 60.0  # an older snapshot would set back the peers that kept training
_POLL_S = 0.2  # short enough to answer Ctrl-C at once
_PASS_S_PER_PEER = 4e-4  # a pass looks at every peer, so a large swarm gets fewer passes, which read more reports
_BACKLOG_TIMEOUT_S = 10.0  # for the records that peers have kept for a new driver; later ones are logged out of order
_DIED_UNSEEN = "its process ended while the run had no driver"
_NUM_CONTACTS = 16  # peers whose addresses a replacement gets


class Supervisor:
    """Runs the peers of one swarm. Call `close` in any case: it stops every peer.

    Its iterators yield None when nothing has happened for a moment, so that the caller can do other work.

    Args:
        placement: where the peers run. The supervisor reserves and releases it.
        pickle_factories: replaces cloudpickle for the user's functions.
        snapshot: the state that all initial peers start from. None: they start with a new model.
        checkpoint_dir: the folder or URI to which the peers save checkpoints. None: they save none.
        relay: serves that folder to the peers whose nodes do not share it. None for a URI.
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
        relay: CheckpointRelay | None = None,
        resumed: Sequence[ResumeSource] = (),
        faults: FaultInjector | None = None,
        secret: Secret | None = None,
        confirms_records: bool = True,
        output: OutputCollector | None = None,
    ) -> None:
        self._config = config
        self._placement = placement
        self._faults = faults
        self._confirms_records = confirms_records
        self._initial_snapshot = snapshot
        self._launcher = PeerLauncher(
            config=config,
            run_id=run_id,
            placement=placement,
            pickled_user_code=ray.put(pack_user_code(factories, pickle_factories)),
            checkpoint_dir=checkpoint_dir,
            relay=relay,
            resumed=resumed,
            secret=secret,
            output=output,
        )
        self._replacements = ReplacementPolicy(config)

        self._peers = [
            SupervisedPeer(index=index, samples=resumed[index].samples if resumed else 0)
            for index in range(config.swarm.num_peers)
        ]
        self._first_peer: SupervisedPeer | None = None  # the initial peer through which the other initial peers join
        self._polled_at = -math.inf
        self._heartbeat = HeartbeatMonitor(config.swarm.silent_s, placement)
        self._downloads = DownloadMonitor(config, placement)
        self._pauses = Pauses()
        self._is_work_done = False  # the work that the peers share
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
        deadline = time.monotonic() + self._launcher.initial_start_s
        first = self._launch_initial_peers()

        while (starting := self._peers_in_state(PeerLifecycle.STARTING)) and first.state is not PeerLifecycle.LOST:
            yield from self._downloads.extend_deadlines(starting)
            deadline = max(deadline, *(peer.deadline for peer in starting))  # the initial peers begin together
            if time.monotonic() >= deadline:
                break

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

        Prefers the model of most worth. Calls `on_wait` every second while it waits.

        Raises:
            DivergedError: that model is not finite.
        """
        reports = [peer.finished_record for peer in self._peers if peer.finished_record and peer.actor is not None]
        for report in chain.from_iterable(group_by_final_model(reports)):
            actor = self._peers[report.peer_index].actor
            finished = download_model(actor, file, final_s=self._config.swarm.final_s, on_wait=on_wait)
            if finished is not None:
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
        self._launcher.loopback = found.description.loopback
        peer.state = PeerLifecycle.JOINING
        peer.actor = found.actor
        self._launcher.collect_output(peer)
        self._launcher.offer_relay(peer)  # the earlier one may have gone with its driver's node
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
        self._launcher.loopback = self._placement.is_single_node()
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
            if peer.start_at <= time.monotonic() and self._placement.can_launch_at_once(peer.index):
                nearest = sorted(training, key=lambda other: (other.index - peer.index) % len(self._peers))
                contacts = [other.started_record for other in nearest[:_NUM_CONTACTS] if other.started_record]
                multiaddrs = [address for contact in contacts for address in contact.multiaddrs]
                snapshot = peer.snapshot if peer.has_fresh_snapshot or not training else None
                peer.incarnation += 1
                peer.snapshot = None
                peer.restarts_swarm = not training
                self._launch_peer(peer, initial_peers=multiaddrs, snapshot=snapshot)

    def _launch_peer(self, peer: SupervisedPeer, *, initial_peers: list[Any], snapshot: Any) -> None:
        live_actors = [each.actor for each in self._peers_in_state(PeerLifecycle.TRAINING)[:_NUM_CONTACTS]]
        self._launcher.launch(peer, initial_peers=initial_peers, snapshot=snapshot, live_actors=live_actors)
        self._pauses.current.pop(peer.index, None)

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
            host = peer.started_record.node if peer.started_record else ""
            yield self._handle_peer_loss(peer, describe_peer_loss(error, host=host))
            return

        self._heartbeat.note_sign_of_life(peer.index)
        for number, record in reports.numbered_records(peer.num_read):
            peer.num_read = number + 1
            yield self._observe_record(peer, record)
        if reports.num_dropped:
            text = f"it had no room to keep {format_count(reports.num_dropped, 'record')}, which curves and counts lack"
            yield Notice.create(text, peer_index=peer.index, code="dropped_records")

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
            yield Notice.create(
                "its node is being drained: moving it to another node", peer_index=peer.index, code="drained"
            )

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
            self._replacements.schedule(peer)

        is_replaced = peer.state is PeerLifecycle.WAITING
        if not is_replaced:
            cause = self._replacements.explain_refusal(cause)
        peer.loss_cause = cause = mask_secrets_for_printing(cause)  # the user's exception may quote a secret
        return PeerLost(peer_index=peer.index, wall_time=time.time(), cause=cause, is_replaced=is_replaced)

    def _cancel_replacements(self) -> None:
        self._replacements.is_enabled = False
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

    def _kill_overdue_replacements(self) -> Iterator[Record]:
        starting = self._peers_in_state(PeerLifecycle.STARTING)
        if not all(peer.is_done for peer in self._peers_with_open_stream()):  # the final round waits for no download
            yield from self._downloads.extend_deadlines(starting)
        for peer in starting:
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
            yield Notice.create(text, peer_index=peer.index, code="not_replaced")
