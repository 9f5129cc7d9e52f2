"""Hosts one peer for a Ray actor or for `ray-gossip peer`: runs its loop, and streams its records. Knows no Ray."""

from __future__ import annotations

import contextlib
import math
import multiprocessing
import os
import pickle
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, NoReturn

import torch

from ray_gossip.builtin.host import BuiltinLoop
from ray_gossip.checkpoints.manifest import Manifest, ResumeSource
from ray_gossip.checkpoints.place_access import DIRECT, PlaceAccess
from ray_gossip.checkpoints.writer import CheckpointSaver, has_non_finite_parameters
from ray_gossip.config.factory import NAMED
from ray_gossip.config.schema import Config
from ray_gossip.errors import DivergedError, SwarmError, to_masked_printable_line
from ray_gossip.events.causes import Cause, Code, describe_causes
from ray_gossip.events.records import (
    Confusion,
    Evaluating,
    Evaluation,
    FinishedModel,
    Notice,
    PeerFinished,
    PeerLeft,
    PeerStarted,
    Record,
)
from ray_gossip.host.followers import FollowerProcesses, follower_context
from ray_gossip.host.user_loop import UserLoop
from ray_gossip.host.watchdog import Watchdog, format_thread_stacks, hang_limit_s
from ray_gossip.loop.round_sampling import RoundSampler
from ray_gossip.loop.runtime import PeerRuntime
from ray_gossip.loop.session import Session, StopRequested, use_session
from ray_gossip.mixing.worth import Worth
from ray_gossip.state.checkpoint_state import serialize_in_chunks
from ray_gossip.state.tensors.device import peak_memory_bytes, reserved_device, set_current_device
from ray_gossip.swarm.access.identity import InitialPeer, ListenOptions
from ray_gossip.swarm.link.network_client import NetworkClient
from ray_gossip.system.interrupts import unblock_sigterm
from ray_gossip.system.log import configure_logger
from ray_gossip.system.usage import UsageMeter
from ray_gossip.system.user_modules import Sources, pin_user_modules

_POLL_S = 1.0
_FOLLOWER_POLL_S = 0.2  # in a peer of several processes, whose loop may wait for a dead one
_FOLLOWER_EXIT_S = 1.0  # a collective fails a moment before the exit of the process that caused it can be seen
_COMPILE_WORKERS = "TORCHINDUCTOR_COMPILE_THREADS"
_MAX_COMPILE_WORKERS = 32  # torch's own limit
_DIVERGED = Code.NOT_FINITE.info.advice


@dataclass(frozen=True)
class WorkerSpec:
    """What every process of a peer needs to build its loop.

    Attributes:
        role: the peer's place in a swarm that begins, or that of its predecessor. None: it joins a running swarm.
        pickled_factories: the user's functions, if they were passed from Python instead of named in the config.
        snapshot: the state to start from, for the built-in loop.
        resumed: the checkpoint to resume from.
        sources: see `pin_user_modules`. None: the user's modules are imported as usual.
    """

    config: Config
    role: InitialPeer | None
    pickled_factories: bytes | None = None
    snapshot: bytes | None = None
    resumed: ResumeSource | None = None
    sources: Sources | None = None

    def build_loop(self) -> BuiltinLoop | UserLoop:
        _limit_compile_workers()
        if self.sources is not None:
            pin_user_modules(self.sources)
        pickled = self.pickled_factories
        factories = NAMED if pickled is None else pickle.loads(pickled)  # noqa: S301 - from the driver
        if self.config.train.loop is not None:
            return UserLoop(self.config, factories)
        return BuiltinLoop(self.config, factories, role=self.role, snapshot=self.snapshot, resumed=self.resumed)


class Worker:
    """Rank 0 of a peer, ready to `run`. Create it on the main thread; call its other methods from any thread.

    Args:
        listen: where other peers can dial this one.
        initial_peers: returns the multiaddrs to dial, or none to start a swarm. Called when the model is built.
        node: peers with the same node share a machine.
        checkpoint_dir: the folder or URI to save checkpoints to, if any.
        checkpoint_access: how this peer reaches it.

    Raises:
        UserError: the loop cannot be built, or the config does not fit the swarm.
        SwarmError: the peer cannot listen, or finds no swarm.
    """

    def __init__(
        self,
        spec: WorkerSpec,
        *,
        listen: ListenOptions,
        initial_peers: Callable[[], Sequence[str]],
        node: str = "",
        checkpoint_dir: str | None = None,
        checkpoint_access: PlaceAccess = DIRECT,
    ) -> None:
        self.config = config = spec.config
        role = spec.role
        with contextlib.ExitStack() as on_failure:
            self._followers = FollowerProcesses(config, spec, main=follower_main)
            on_failure.callback(self._followers.kill)
            self._loop = spec.build_loop()
            place = role.to_peer_slot(config) if role is not None else None
            self._network = network = NetworkClient(config, listen=listen, initial_peers=initial_peers(), place=place)
            on_failure.callback(network.shutdown)
            device = reserved_device(config)
            ranks = self._followers.connect(device)
            ranks.call_on_rank_zero(network, lambda network: replace(network.identity, secret=None))
            index = network.identity.peer_index
            self._checkpoint_saver = CheckpointSaver(
                checkpoint_dir,
                every_steps=config.checkpoint.every_steps,
                peer_index=index,
                run=self._manifest_header(),
                access=checkpoint_access,
            )
            self.session = Session(
                config,
                network.identity,
                device,
                network=network,
                ranks=ranks,
                node=node,
                earlier_samples=role.samples if role is not None else 0,
                checkpoint_saver=self._checkpoint_saver,
                resume_source=spec.resumed,
            )
            self._loop.set_up_for_session(self.session)
            on_failure.pop_all()
        gpu_bytes = None if device.type == "cpu" else lambda: peak_memory_bytes(device)
        own_disk = checkpoint_dir if checkpoint_access is DIRECT else None
        self._meter = UsageMeter(network_pid=lambda: network.pid, place=own_disk, device_bytes=gpu_bytes)
        self._round_sampler = RoundSampler(
            config, peer_index=index, num_peers=network.identity.swarm_settings.num_peers
        )
        self.session.is_round_sampled = self._round_sampler.may_sample
        self._thread = threading.Thread(target=self._run_loop, name="train loop", daemon=True)
        self._watchdog = Watchdog(self.session)
        self._error: BaseException | None = None
        self._final_records: list[Record] = []
        self._merged_evaluation: Evaluation | None = None  # of the model that this peer would save
        self._is_over = False
        self._saves_checkpoints = checkpoint_dir is not None
        self._hang_cause: str | None = None  # set when the driver ends the loop
        self.rank_failed_at = math.inf  # when a rank was found to have failed or to hang

    @property
    def local_step(self) -> int:
        return self.session.peer.local_step if self.session.peer is not None else 0

    def peer_started_record(self) -> PeerStarted:
        return self.session.peer_started_record()

    def multiaddrs(self) -> tuple[str, ...]:
        return self._network.identity.multiaddrs

    def run(self, *, num_initial_peers: int) -> Iterator[list[Record]]:
        """Runs the loop in a thread, and yields its records about every `train.report_s` seconds.

        Args:
            num_initial_peers: the first step waits for this many peers. A peer that joins a running swarm ignores it.

        Raises:
            BaseException: whatever the loop raises in any rank.
            SwarmError: the process of another rank has died or is stopped, or the loop hangs.
        """
        self.session.num_initial_peers = num_initial_peers
        self._thread.start()
        yield from self.stream_records()
        if self._final_records:
            yield self._final_records
        if self._error is not None and not isinstance(self._error, StopRequested):
            raise self._error

    def stream_records(self, *, within_s: float = math.inf) -> Iterator[list[Record]]:
        """Yields the records of the running loop until it ends, or for at most this long."""
        session, began_at = self.session, time.monotonic()
        yielded_at = began_at
        poll_s = min(within_s, _POLL_S if session.ranks.size == 1 else _FOLLOWER_POLL_S)
        while not self._is_over and time.monotonic() - began_at < within_s:
            has_news = session.flush_requested.wait(poll_s)
            saved = self._checkpoint_saver.take_records()
            # The loop reports its progress more often than this, unless a step takes long.
            if has_news or saved or time.monotonic() - yielded_at > 2 * session.report_every_s:
                yielded_at = time.monotonic()
                if records := [*self._take_records(), *saved]:
                    yield records
            self._raise_if_follower_failed()
            if self._watchdog.tick():
                yield from self._handle_hang()
            if self._hang_cause is not None:
                session.notifier.say("hang_ended", f"its loop hangs\n{self._format_stacks()}")
                yield self._take_records()
                self._end_hung_loop(self._hang_cause)
        if records := [*self._take_records(), *self._checkpoint_saver.take_records()]:
            yield records

    def request_checkpoint(self, step: int, *, is_last: bool = False) -> None:
        """Asks for this peer's part of the checkpoint with this step.

        Args:
            is_last: this is the checkpoint for which the loop waits after `stop(saves=True)`.
        """
        (self._checkpoint_saver.request_final_save if is_last else self.session.request_checkpoint)(step)

    def begin_final_round(self, checkpoint_step: int | None = None) -> None:
        """Begins the final round, after saving this checkpoint if the loop's state is that of its last step."""
        if checkpoint_step is not None and self.session.state_step == self.local_step:
            self.session.request_checkpoint(checkpoint_step)
        self.session.may_finish.set()

    def end_as_hung(self, cause: str) -> None:
        """Makes `run` yield the loop's stacks and raise a SwarmError with this text."""
        self._hang_cause = cause

    def stop_waiting_for_peer(self, peer_index: int) -> None:
        """Stops waiting for an initial peer that is lost."""
        self._network.lost_initial_peers |= {peer_index}

    def stop(self, *, saves: bool = False) -> int:
        """Asks the loop to end at its next step, and returns the local step that it has reached.

        Args:
            saves: the loop ends at its next checkpoint instead, if that comes within a quarter of `swarm.stop_s`, and
                waits there for a last `request_checkpoint`.
        """
        # SLURM may kill the job while the driver waits for a slower peer, so this save must count by itself.
        if saves and "SLURM_JOB_ID" in os.environ:
            self._checkpoint_saver.request_parting_save(self._manifest_header())
        self.session.request_stop(saves_within_s=self.config.swarm.stop_s / 4 if saves else 0.0)
        if saves and isinstance(self._loop, UserLoop):
            self._interrupt_evaluation()
        return self.local_step

    def leave(self) -> None:
        """Asks the loop to end at its next step and to leave the swarm, which goes on."""
        if not self.session.is_moving:
            self.session.is_moving = True
            self.stop()

    def save_and_leave(self) -> None:
        """Like `leave`, but the loop first writes a parting save, because the whole job may be ending."""
        self._checkpoint_saver.request_parting_save(self._manifest_header())
        self.session.is_moving = True
        self.stop(saves=self._saves_checkpoints)

    def finish_model(self, *, evaluates: bool = True) -> FinishedModel:
        """Prepares the model for saving, after the loop has ended. Only the built-in loop has something to do."""
        if isinstance(self._loop, UserLoop):
            return FinishedModel()
        if evaluates:
            set_current_device(self.session.device)
            self._loop.finish_model()
        else:
            self.session.notifier.say(
                "saved_model", "evaluating the averaged model failed or took too long: it is saved as it is"
            )
        records = [each for each in self._take_records() if isinstance(each, (Evaluation, Confusion, Notice))]
        return FinishedModel(self._loop.describe_data(), records)

    def serialized_model_chunks(self) -> Iterator[bytes]:
        """Returns the model's state_dict in the format of `torch.save`, piece by piece.

        Raises:
            DivergedError: the model or its loss is not finite, so it must not become a result.
        """
        state_dict = self._loop.model_state_dict()
        if has_non_finite_parameters(state_dict, self.joined_peer.averaged.averaged_names()):
            raise DivergedError(f"no model is saved, because its parameters are not finite: {_DIVERGED}")

        # Finite parameters may overflow in a forward pass. If the accuracy is nan too, nothing was measured.
        measured = self._merged_evaluation
        if measured is not None and math.isnan(measured.loss) and not math.isnan(measured.accuracy or 0.0):
            raise DivergedError(
                f"no model is saved, because its loss on the {self.config.data.evaluated_split} split is nan: "
                f"{_DIVERGED}; if that split itself has nan, get the model with ray-gossip checkpoints --export"
            )
        return serialize_in_chunks(state_dict)

    @property
    def joined_peer(self) -> PeerRuntime:
        """The loop's peer. The built-in loop has it from the start, and a user's loop once it has joined."""
        assert isinstance(self.session.peer, PeerRuntime)
        return self.session.peer

    def snapshot(self) -> bytes | None:
        """Returns the state from which other peers can start, or None for a user's loop."""
        return self._loop.snapshot()

    def shutdown(self) -> None:
        """Leaves the swarm, and ends the network process and the other ranks."""
        self.stop()
        try:
            if self.session.peer is not None:
                self.session.peer.leave(agree=False)
            else:
                self._network.shutdown()
        finally:
            self._followers.kill()

    def _manifest_header(self) -> Manifest:
        return Manifest.header(self.config, run_id=self._network.identity.swarm_settings.run_id)

    def _raise_if_follower_failed(self) -> None:
        """Raises the failure of another rank, for which the loop would wait forever with NCCL.

        After the final round the model is safe, so the failure is only a notice, and the loop gets some time to end.
        """
        session = self.session
        if (failure := self._followers.poll_failure()) is not None:
            self._followers.kill()
            if session.stopping.is_set():  # the driver kills a peer that has failed, even while it saves
                self._thread.join(self.config.swarm.stop_s)
                if self._is_over:
                    return
            self.rank_failed_at = time.monotonic()
            if session.peer is None or session.peer.final is None:
                raise failure
            session.notifier.say("late_error", f"its training is done and its model is kept; after that, {failure}")
        elif session.peer is not None and time.monotonic() > self.rank_failed_at + self.config.swarm.final_s:
            self._finish_without_waiting_for_loop()

    def _handle_hang(self) -> Iterator[list[Record]]:
        """Yields the stacks of all threads and ranks, and ends the peer if the config allows that.

        Raises:
            SwarmError: the peer ends before its final round.
        """
        session, may_end = self.session, self._watchdog.may_end_peer
        what = f"its loop has taken no local step and reported nothing for {hang_limit_s(self.config):g} s"
        stacks = self._format_stacks()
        is_finished = session.peer is not None and session.peer.final is not None
        kept = "; its training is done and its model is kept" if may_end and is_finished else ""
        session.notifier.say("hang_ended" if may_end else "hung", f"{what}{kept}\n{stacks}")
        yield self._take_records()
        if not may_end:
            return
        if is_finished:
            self.rank_failed_at = time.monotonic()  # its device may hang too
            self._finish_without_waiting_for_loop()
            return
        fix = "raise swarm.hang_s" if self.config.train.loop is None else "put it into ray_gossip.no_hang_timeout()"
        self._end_hung_loop(
            f"it hangs for swarm.hang_s={hang_limit_s(self.config):g}; if its work only takes that long, {fix}"
        )

    def _format_stacks(self) -> str:
        return format_thread_stacks() + self._followers.format_stacks()

    def _end_hung_loop(self, cause: str) -> NoReturn:
        self.rank_failed_at = time.monotonic()  # its device may hang too
        self._followers.kill()
        for child in multiprocessing.active_children():  # a deadlocked DataLoader worker would outlive this process
            child.kill()
        raise SwarmError(cause)

    def _finish_without_waiting_for_loop(self) -> None:
        self._final_records = [_peer_finished_record(self.joined_peer, samples_before=self.session.earlier_samples)]
        self._is_over = True

    def _run_loop(self) -> None:
        unblock_sigterm()  # the loop must be able to terminate the processes that it starts
        try:
            self._final_records = self._run_loop_to_final_record()
        except BaseException as error:  # `run` raises it
            is_collective = isinstance(error, RuntimeError)
            self._error = (self._followers.poll_failure(within_s=_FOLLOWER_EXIT_S) if is_collective else None) or error
        finally:
            self._checkpoint_saver.wait_for_write()
            self._is_over = True
            self.session.flush_requested.set()

    def _run_loop_to_final_record(self) -> list[Record]:
        """Returns the record that ends this peer's stream, if there is one."""
        session = self.session
        try:
            _run_in_session(self._loop, session)
        except BaseException as error:
            self._save_if_stopped_within_step()
            # The SIGTERM that moves a peer may also have ended the DataLoader workers of a user's loop.
            if not session.is_moving or not (isinstance(error, StopRequested) or isinstance(self._loop, UserLoop)):
                raise
            if not isinstance(error, StopRequested):
                session.notifier.say(
                    "late_error",
                    to_masked_printable_line(
                        f"its loop raised while the peer was leaving: {type(error).__name__}: {error}"
                    ),
                )
            self.shutdown()
            return [PeerLeft(peer_index=session.peer_index, wall_time=time.time(), local_step=self.local_step)]
        self._followers.wait_for_exit(self.config.swarm.final_s)  # a user's script may have more to do in every rank
        return [_peer_finished_record(self.joined_peer, samples_before=session.earlier_samples)]

    def _interrupt_evaluation(self) -> None:
        """Ends a user's evaluation at its next forward pass, because it may take longer than a stop allows."""
        peer = self.session.peer
        if peer is None or peer.model.training or isinstance(peer.model, torch.jit.ScriptModule):  # it takes no hooks
            return

        def stop_if_able_to_save(*_: object) -> None:
            if threading.current_thread() is self._thread and self._can_save_within_step():
                self.session.raise_if_stopping(may_save=False)

        peer.model.register_forward_pre_hook(torch.compiler.disable(stop_if_able_to_save))

    def _can_save_within_step(self) -> bool:
        """Returns whether the loop's latest `checkpoint` still describes it. A sharded model needs the other ranks."""
        session, peer = self.session, self.joined_peer
        is_training = peer.has_begun and peer.final is None
        if not is_training or session.state_step != peer.local_step or peer.state.is_sharded:
            return False
        return peer.model.training or not peer.has_swapped_weights()

    def _save_if_stopped_within_step(self) -> None:
        """Makes the last save for a loop that a stop has ended while it evaluated, or waited as for a batch."""
        session = self.session
        if session.stopping.is_set() and session.get_checkpoint_state is not None and self._can_save_within_step():
            if not self.joined_peer.model.training:
                session.notifier.say("stopping", "its loop was in eval mode; a resume does not repeat an evaluation")
            session.save_final(session.get_checkpoint_state)

    def _take_records(self) -> list[Record]:
        session = self.session
        session.flush_requested.clear()
        records = [session.records.get_nowait() for _ in range(session.records.qsize())]
        for record in records:
            if isinstance(record, Evaluation) and record.model == "merged" and record.peer_index == session.peer_index:
                self._merged_evaluation = record

        # The progress of an evaluation is stale unless it is the latest record.
        records = [each for each in records[:-1] if not isinstance(each, Evaluating)] + records[-1:]
        records = self._round_sampler.summarize_omitted_rounds(records, age_s=session.age_s)
        if session.peer is not None and session.peer.has_begun and not session.peer.has_left:
            records += self._meter.measure_if_due(peer_index=session.peer_index, local_step=self.local_step)
        return records


def follower_main() -> None:
    """Runs the same loop as rank 0. This is the main function of a peer's other ranks."""
    with follower_context() as follower:
        configure_logger()
        spec: WorkerSpec = follower.spec
        device = reserved_device(spec.config, rank=follower.rank)
        set_current_device(device)  # before any code of the user, which would else run on the GPU of rank 0
        loop = spec.build_loop()
        ranks = follower.connect(spec.config, device)
        identity = ranks.call_on_rank_zero(None, lambda network: network.identity)
        session = Session(spec.config, identity, device, ranks=ranks, resume_source=spec.resumed)
        loop.set_up_for_session(session)
        with contextlib.suppress(StopRequested):
            _run_in_session(loop, session)


def _limit_compile_workers() -> None:
    """Gives `torch.compile` one worker for each thread of this rank, unless the user has chosen their number.

    By default, each peer would start one for each core of the machine, and each of them imports torch.
    """
    if _COMPILE_WORKERS in os.environ:
        return

    num_workers = min(torch.get_num_threads(), _MAX_COMPILE_WORKERS)
    os.environ[_COMPILE_WORKERS] = str(num_workers)

    # The compiler reads the variable at import, and a fork server may have imported it already.
    compiler_config: Any = sys.modules.get("torch._inductor.config")
    if compiler_config is None:
        return
    setting: Any = getattr(compiler_config, "_config", {}).get("compile_threads")
    if hasattr(setting, "default"):  # an assignment would then hold only in this thread, not in that of the loop
        setting.default = num_workers
    else:
        compiler_config.compile_threads = num_workers


def _run_in_session(loop: BuiltinLoop | UserLoop, session: Session) -> None:
    set_current_device(session.device)
    try:
        with use_session(session):
            loop.run()
    finally:
        session.ranks.disconnect()


def _peer_finished_record(peer: PeerRuntime, *, samples_before: int) -> PeerFinished:
    final = peer.final
    causes = final.causes if final is not None else (Cause(Code.LEFT_BY_ITSELF),)
    return PeerFinished(
        peer_index=peer.peer_index,
        wall_time=time.time(),
        local_step=peer.local_step,
        samples=samples_before + peer.samples,
        train_s=peer.train_s,
        bytes_sent=peer.status.bytes_sent,
        final_outcome=final.outcome if final is not None else "alone",
        final_cause=describe_causes(causes),
        final_causes=causes,
        sketch=final.sketch if final is not None else (),
        generation=peer.status.generation,
        worth=tuple(_worth_of_final_model(peer)),
        clock=peer.swarm_client.training_clock.reading if peer.swarm_client is not None else None,
    )


def _worth_of_final_model(peer: PeerRuntime) -> Worth:
    """Returns the worth of the best model in the mean that the peer has taken, or else that of its own model."""
    client = peer.swarm_client
    assert client is not None
    if peer.final is not None and peer.final.has_mean:
        for member in client.network.view.members:
            if member.peer_id == client.network.identity.peer_id and member.mean is not None:
                return member.mean.best.worth
    return client.engine.final_worth(peer.local_step).worth
