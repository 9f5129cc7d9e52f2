"""The part of a peer that talks to the swarm. In a peer of several processes, only rank 0 has it."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import Tensor

from ray_gossip.config.schema import Config
from ray_gossip.errors import SwarmError
from ray_gossip.events.causes import Cause, Code
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import Notice, Outcome, PeerDone, RoundReport
from ray_gossip.loop.compute_timer import ComputeTimer
from ray_gossip.loop.link_check import LinkCheck
from ray_gossip.loop.saving_notices import SavingNotices
from ray_gossip.loop.session import Session, note_sign_of_life
from ray_gossip.loop.stderr_reporter import StderrReporter
from ray_gossip.loop.training_clock import TrainingClock
from ray_gossip.loop.work.lockstep_queue import LockstepQueue
from ray_gossip.loop.work.peer_work import PeerWork
from ray_gossip.loop.work.sharing_thread import SharingThread
from ray_gossip.loop.work.streams import NOTE_PREFIX, StreamOrders
from ray_gossip.state.tensors.drift import DriftCheck
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.state.training_state import StateShape
from ray_gossip.swarm.codec.round_result import FinalResult
from ray_gossip.swarm.gossip.engine import GossipEngine
from ray_gossip.swarm.gradients import buffers
from ray_gossip.swarm.gradients.engine import AveragedGradients, GradientEngine
from ray_gossip.swarm.joining.peer_engine import PeerEngine
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.swarm.pacing import equal_steps
from ray_gossip.swarm.pacing.pace_notices import PaceNotices
from ray_gossip.swarm.pacing.pacer import Pacer
from ray_gossip.swarm.pacing.slow_links import SlowLinkNotice
from ray_gossip.swarm.pacing.speeds import SpeedMeter
from ray_gossip.system.outages import OUTAGE_S
from ray_gossip.telemetry.state.swarm_state import without_sketches
from ray_gossip.telemetry.state.symptom_tally import format_peers


class SwarmStatus(NamedTuple):
    """What every rank of a peer knows about its swarm."""

    present: tuple[int, ...]  # indices of the peers that were there in the latest rounds
    peers_with_data_shard: tuple[int, ...] | None  # the peers that shard the swarm's data set; None: not known
    rounds: Counter[Outcome]  # that have ended
    bytes_sent: int
    num_sampled: int  # that the peer's loaders and samplers have yielded
    progress: float | None  # of the swarm's work, 0..1; None until the loop has asked for an amount
    generation: int  # of the weights


class SwarmClient:
    """Runs the engine of a peer, and passes what happens to the driver or to standard error.

    Args:
        network: has joined the DHT, and is not open yet.
        session: None for a script that has called `join` by itself.
        node: peers with the same node share a machine.
        data: a digest of the swarm's data set. Empty if the loop brings its own data.
    """

    def __init__(
        self,
        config: Config,
        network: NetworkClient,
        averaged: ModelState,
        *,
        session: Session | None,
        node: str,
        data: str = "",
    ) -> None:
        network.open(
            StateShape.from_model_state(averaged, has_gradients=config.gossip.averages_gradients), node=node, data=data
        )
        self.network = network
        self._session = session
        self._between_steps = averaged.between_steps
        self.output: Session | StderrReporter = session or StderrReporter(config, network.identity.peer_index)
        self.pacer: Pacer | None = None  # only gossip on weights has one
        self.engine = self._create_engine(config)
        self.engine.joiner.show_notices = self._forward_notices
        self.engine.is_round_sampled = lambda round: session is not None and session.is_round_sampled(round)
        self._work: PeerWork | None = None  # once the peer has entered the swarm
        self._sharing_thread: SharingThread | None = None  # the same
        self.drift_check: DriftCheck | None = None  # once the peer has the swarm's model
        self.stream_orders = StreamOrders() if session is None else session.stream_orders
        network.on_note = self._on_note
        self._pace_notices = PaceNotices(config.gossip, Notifier(self._report_pace))
        self._slow_link_notice = None if config.gossip.has_fixed_bits else SlowLinkNotice(self.output.notifier)
        self._rounds = Counter[Outcome]()
        self._bytes_sent = 0
        self._missed_final = set[int | None]()  # the indices of peers without which the final average has ended
        self._has_left_early = False
        self.saving_notices: SavingNotices | None = None  # for the peers of one torch job
        self._emulate = config.emulate
        self.compute_timer = ComputeTimer(
            slowdown=config.emulate.value_of_peer("slowdown", network.identity.peer_index)
        )
        self.speed_meter = SpeedMeter(lambda speed: network.update_record(speed=speed))
        self.training_clock = TrainingClock(self.compute_timer)
        self._link_check = LinkCheck(config.emulate, self.output.notifier)

    def _create_engine(self, config: Config) -> PeerEngine:
        if config.gossip.averages_gradients:
            return GradientEngine(config, self.network, self._serve_while_waiting_for_mean)
        if config.engine == "hivemind":
            from ray_gossip.swarm.hivemind_engine.engine import HivemindEngine

            return HivemindEngine(config, self.network)

        engine = GossipEngine(config, self.network)
        engine.pacer.while_waiting = self._serve_while_waiting_for_step
        self.pacer = engine.pacer
        return engine

    def status(self) -> SwarmStatus:
        roster = self.engine.roster
        return SwarmStatus(
            present=roster.present if roster is not None else (self.engine.peer_index,),
            peers_with_data_shard=self.engine.peers_with_data_shard,
            rounds=self._rounds,
            bytes_sent=self._bytes_sent,
            num_sampled=0 if self._work is None else self._work.num_yielded,
            progress=self.swarm_progress,
            generation=self.engine.generation,
        )

    @property
    def is_leader(self) -> bool:
        """Whether this is the first peer that is alive or has finished. After a final average, it must hold that."""
        own, view = self.engine.peer_index, self.network.view
        if self._has_left_early:
            return False
        if (result := view.final_mean) is not None:
            # The records of some holders may not have arrived yet.
            pending = {each.peer_index for each in view.members if each.mean and not each.left} - self._missed_final
            holders = (each for each in view.members if each.mean == result or each.peer_index in pending)
            return next(holders).peer_index == own
        candidates = (each.peer_index for each in view.members if not each.left or each.mean)
        return next(candidates, own) >= own

    @property
    def swarm_progress(self) -> float | None:
        return None if self._work is None else self._work.progress

    @property
    def work(self) -> PeerWork:
        assert self._work is not None
        return self._work

    def announce_emulation(self) -> None:
        """Says what is emulated, if anything. One peer speaks for those of a driver, which have the same config."""
        has_driver = self._session is not None and self._session.is_supervised
        if self._emulate.is_enabled and (self.is_leader or not has_driver):
            self.output.notifier.say("emulated", f"this run is slowed on purpose: {self._emulate.describe()}")

    def start_sharing(self, *, is_first_start: bool, **options: Any) -> None:
        """Begins to answer the notes of other peers. A peer without a loader does too, because it owns blocks.

        Args:
            options: of `PeerWork`.
        """
        self._sharing_thread = SharingThread(self.network, is_first_start=is_first_start)
        if self._session is not None:
            options["on_end"] = self._session.report_progress
        self._work = PeerWork(self._sharing_thread.sharing, **options)
        self._follow_model()

    def _follow_model(self) -> None:
        """Tells the shared work which of this peer's training the rounds have carried or dropped."""
        if self.pacer is not None and self._work is not None:
            self._work.sharing.follow_model(self.pacer.lag.time.take_held_training())

    def stop_sampling(self) -> None:
        """Hands over what is done and what is left, so that no sample is lost or repeated."""
        session = self._session
        is_run_over = (
            session is not None and session.is_supervised and session.stopping.is_set() and not session.is_moving
        )
        if self._sharing_thread is not None and not is_run_over:
            self._sharing_thread.sharing.stop()

    def shutdown(self) -> None:
        """Announces the departure and ends the network process."""
        if self._sharing_thread is not None:
            self._sharing_thread.close()
        if self._work is not None:
            self._work.report_skipped()
        self.engine.shutdown()

    def serve_while_waiting(self, local_step: int) -> None:
        """Does what cannot wait for the next step, while a loader or sampler waits for other peers.

        Raises:
            StopRequested: the driver has asked the loop to end.
        """
        self.network.restart_if_dead_or_hung()
        if self.pacer is not None and self.work.hands_out_samples:
            self.pacer.equal_steps.wait_for_work()
            if self.network.is_unlinked:
                self.pacer.lag.record_unlinked()
                self._follow_model()
        self.engine.snapshot.serve_model_requests(local_step)
        self._forward_notices()
        self._save_and_stop_if_asked(local_step)

    def _save_and_stop_if_asked(self, local_step: int) -> None:
        if (session := self._session) is None:
            return
        if session.get_checkpoint_state is not None and session.state_step == local_step:
            session.checkpoint_if_due(local_step, session.get_checkpoint_state)
        session.raise_if_stopping()

    def average_gradients(self, local_step: int, *, num_ranks: int) -> AveragedGradients:
        """See `GradientEngine.average`. The loaders then follow the group of that round."""
        engine = self.engine
        assert isinstance(engine, GradientEngine)
        queues = [each for each in self.work.sources if isinstance(each, LockstepQueue)]
        compute_s = self.compute_timer.recent_s
        with self.compute_timer.pause(engine.snapshot.live_state.device), self._between_steps:
            positions = tuple(each.position for each in queues)
            averaged = engine.average(local_step, weight=num_ranks, positions=positions, compute_s=compute_s)
            for number, queue in enumerate(queues):
                queue.follow(number, averaged.members)
            self.forward_reports(averaged.reports)
        return averaged

    def broadcast_buffers(self, tensors: list[Tensor], local_step: int) -> None:
        engine = self.engine
        assert isinstance(engine, GradientEngine)
        with self.compute_timer.pause(engine.snapshot.live_state.device):
            engine.broadcast_buffers(tensors, local_step)

    def after_step(self, local_step: int) -> tuple[int, list[RoundReport]]:
        """Begins a round if one is due, and applies the result of one that has ended.

        Returns:
            The local step at which the peer goes on, which is the swarm's after a long absence, and the rounds that
            have ended.

        Raises:
            StopRequested: the driver has asked the loop to end.
        """
        device = self.engine.snapshot.live_state.device
        self.compute_timer.end_step(device)
        if self._session is not None:
            self._session.raise_if_stopping()
            if self._session.is_report_due():
                self._report_progress(self._session)
        if self.pacer is not None:
            self._pace_notices.record_step(self.pacer.share)
        with self._between_steps:
            reports = self.engine.after_step(local_step)
        local_step = rejoin_if_not_loaded(self.engine, local_step, reports)
        if isinstance(self.engine, GossipEngine):
            local_step = self.engine.skip_missed_steps(local_step)
        self._follow_model()
        self.forward_reports(reports)
        if self.saving_notices is not None:
            self.saving_notices.record_step(reports, is_leader=self.is_leader)
        self.warn_of_drift(only_if_due=True)
        self._compare_stream_orders()
        pending = self.network.pending_round
        self.training_clock.end_step(device, round_sent_at_s=None if pending is None else pending.sent_at_s)
        self.compute_timer.begin_step(device)
        # The sketches are for the driver: a loop that keeps its reports would keep 16 KB of each.
        return local_step, [*map(without_sketches, reports)]

    def restore_from_peer(self, local_step: int, why: str) -> None:
        """Takes over the model of another peer, because this one has diverged. Raises DivergedError."""
        self.forward_reports(self.engine.restore_from_peer(local_step, why))
        self._follow_model()

    def finish_round(self, local_step: int, *, within_s: float = math.inf) -> None:
        """Waits for the round in flight and applies its result. For after the last local step."""
        if self._session is not None:
            self._report_progress(self._session)
        with self.training_clock.count_after_last_step():
            self.forward_reports(self.engine.finish_round(local_step, within_s=within_s))
        if self.swarm_progress != 1:  # otherwise no loop would take what it returns
            self._follow_model()
        if self.pacer is not None:
            self.pacer.stop()

    def wait_for_driver_peers(self, local_step: int) -> None:
        """Waits until the driver says that all its peers are done, and saves this peer when it saves them.

        Raises:
            StopRequested: the driver has asked the loop to end.
        """
        if (session := self._session) is None:
            return
        session.last_step = local_step
        unsent = [PeerDone(peer_index=session.peer_index, wall_time=time.time(), local_step=local_step)]
        saver, deadline = session.checkpoint_saver, time.monotonic() + OUTAGE_S
        for _ in self.engine.wait_for_driver_peers(local_step, session.may_finish):
            # The driver then asks for the last checkpoint, which a peer that still writes would skip.
            if unsent and (saver is None or not saver.is_writing or time.monotonic() > deadline):
                session.queue_records(unsent.pop())
            self.forward_reports()
            session.queue_records(*self.engine.take_external_records())
            session.checkpoint_while_waiting()
        session.queue_records(*unsent)
        self.forward_reports()
        session.checkpoint_while_waiting()

    def run_final_round(self, local_step: int) -> FinalResult:
        """Runs the final round, in which all peers average."""
        self.warn_of_drift()
        self._compare_stream_orders()
        training = {member.peer_index for member in self.network.view.training} - {self.network.identity.peer_index}
        if training and self._session is None:  # the wait would look like a hang
            wait_s = self.engine.final_wait_s
            key = "swarm.final_s" if wait_s == self.engine.swarm.final_s else "gossip.max_pause_s"
            self.output.notifier.say(
                "waiting_to_finish",
                f"waiting for {format_peers(training)} to finish, for at most {wait_s:g} s ({key})",
            )
        self.engine.is_work_left = None if self.swarm_progress is None else self.swarm_progress < 1
        with self.training_clock.count_after_last_step():
            final = self.engine.run_final_round(local_step)
        self._bytes_sent += final.bytes_sent
        self._has_left_early = final.is_early
        self._missed_final = {cause.peer_index for cause in final.causes if cause.code != Code.FAR_OUT}
        self.forward_reports(final.reports)
        self._explain_final_average(final)
        if self.saving_notices is not None and self.is_leader:
            self.saving_notices.announce_leader()
        return final

    def forward_reports(self, reports: Sequence[RoundReport] = ()) -> None:
        """Counts these rounds, and passes them and the engine's notices to the output."""
        for report in reports:
            self._rounds[report.outcome] += 1
            self._bytes_sent += report.bytes_sent
            if self.pacer is not None and self.is_leader:  # the measurements of the others would say nearly the same
                self._pace_notices.record_round(report)
            if self._slow_link_notice is not None:
                self._slow_link_notice.record_round(report)
            if self._emulate.mbit_per_s is not None and self.is_leader:
                self._link_check.record_round(report)
        self.training_clock.record_rounds(reports)
        self.output.report_rounds(reports, self.engine.roster)
        self._forward_notices()

    def _forward_notices(self) -> None:
        while self.engine.notices:
            self.output.report_notice(self.engine.notices.pop(0))

    def warn_of_drift(self, *, only_if_due: bool = False) -> None:
        """Warns of tensors that training has changed although they are not averaged."""
        if self.drift_check is not None:
            for text in self.drift_check.find_drift_if_due() if only_if_due else self.drift_check.find_drift():
                self.output.notifier.say("unaveraged_tensors", text)

    def _explain_final_average(self, final: FinalResult) -> None:
        if final.outdated_peers and (self._session is None or self.is_leader):
            self.output.notifier.say(
                "final_average",
                f"the final average leaves out {format_peers(final.outdated_peers.keys())}: all peers get the mean of "
                "the other models, into which more training has gone",
            )

    def _report_pace(self, notice: Notice) -> None:
        """Lets one peer speak for those that a driver or a torch job has started, which share their output."""
        identity = self.network.identity
        if self.is_leader or identity.peer_index >= identity.swarm_settings.num_peers:
            self.output.report_notice(notice)

    def _serve_while_waiting_for_step(self, local_step: int) -> None:
        self.forward_reports()
        note_sign_of_life()

    def _serve_while_waiting_for_mean(self, local_step: int) -> None:
        self.forward_reports()
        note_sign_of_life()
        if self.network.is_leaving and not self.network.signals.is_in_allreduce:  # the others may have stopped already
            self._save_and_stop_if_asked(local_step)

    def _on_note(self, sender: str, payload: bytes) -> None:
        if payload.startswith(equal_steps.NOTE_PREFIX) and self.pacer is not None:
            self.pacer.equal_steps.on_note(sender, payload)
        elif payload.startswith(buffers.NOTE_PREFIX) and isinstance(self.engine, GradientEngine):
            self.engine.buffers.on_note(sender, payload)
        elif payload.startswith(NOTE_PREFIX):
            self.stream_orders.on_note(payload)
        elif self._sharing_thread is not None:
            self._sharing_thread.queue_note(sender, payload)

    def _compare_stream_orders(self) -> None:
        for text in self.stream_orders.compare_with_peers(self.network):
            self.output.notifier.say("stream_order", text)

    def _report_progress(self, session: Session) -> None:
        session.report_progress()
        session.queue_records(*self.engine.take_external_records())


def rejoin_if_not_loaded(engine: PeerEngine, local_step: int, reports: list[RoundReport]) -> int:
    """Rejoins the swarm if a report says that this peer lacks the saved weights of the others.

    Args:
        reports: of the rounds that have just ended. A round that ends during the call is appended.

    Returns:
        The local step to continue from.
    """
    if not any(Cause(Code.NOT_LOADED) in report.causes for report in reports):
        return local_step

    why = "has not loaded saved weights as others have"
    reports += engine.finish_round(local_step, within_s=math.inf)
    try:
        reached = engine.join_running_swarm()
    except SwarmError as error:
        engine.notices.append(
            Notice.create(f"this peer {why}, and continues with its own model: {error}", code="kept_own_model")
        )
        return local_step
    text = f"this peer {why}, and continues with the swarm's model at local step {reached}"
    engine.notices.append(Notice.create(text, code="took_swarm_model"))
    return max(local_step, reached)
