"""The built-in training loop. It drives a `LoopPeer` as a user's loop does, with the config's model and data."""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor

from ray_gossip import data, models
from ray_gossip.access.identity import InitialPeer
from ray_gossip.checkpoints.writer import WITHOUT_FILE, ResumeSource
from ray_gossip.config import Config
from ray_gossip.config.factory import Factories
from ray_gossip.errors import ConfigError, DivergedError, OverflowsError, UserError
from ray_gossip.events.records import Evaluating, Evaluation, Progress, Statistics
from ray_gossip.loop.checkpoint_state import LoopCheckpointState, saved_positions
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.session import Session, StopRequested
from ray_gossip.loop.swarm_client import SwarmClient
from ray_gossip.system.tensor_memory import copy_state_to_cpu
from ray_gossip.system.usage import check_memory_for_copy
from ray_gossip.text import format_count
from ray_gossip.training.checkpoint_state import (
    parse_snapshot,
    seed_random_generators,
    serialize_snapshot,
)
from ray_gossip.training.criterion import EvaluationResult
from ray_gossip.training.device import is_gpu_initialized
from ray_gossip.training.eval_mode import has_train_and_eval_modes
from ray_gossip.training.loss_spikes import LossSpikeDetector
from ray_gossip.training.optimizer import build_optimizer
from ray_gossip.training.trainer import Trainer, build_model_state
from ray_gossip.work.batch_queue import BatchQueue, batch_layout

_LEDGER_NUMBER = -1  # a user's loop may join with loaders of its own, which count from 0
_EXTERNAL_RECORDS_S = 2.0
_LAST_ROUND_S = 2.0  # a peer that moves to another node waits this long for its round
_MODEL_UPDATE_S = 2.0  # to apply the final mean and recalibrate BatchNorm
_ROUNDING = 1e-6  # of a step; a progress of exactly k steps must not round down to k - 1
_EVALUATION_REPORT_S = 1.0  # between two reports of how far an evaluation is


class BuiltinLoop:
    """Trains the config's model on this peer's shard. Creating it loads the data and builds the model on the CPU.

    Args:
        role: this peer's place in a swarm that begins. None: it joins a running swarm.
        snapshot: the state to start from: the same for all initial peers, or this peer's own after a move.
        resumed: the checkpoint to resume from.

    Raises:
        UserError: the model, the data or the optimizer cannot be built.
    """

    def __init__(
        self,
        config: Config,
        factories: Factories,
        *,
        role: InitialPeer | None,
        snapshot: bytes | None,
        resumed: ResumeSource | None,
    ) -> None:
        if snapshot is not None and config.engine == "hivemind":
            raise ConfigError("engine=hivemind cannot go on from a snapshot; use engine=gossip")
        self._config = config
        self._role = role
        self._snapshot = snapshot
        self._has_snapshot = snapshot is not None
        self._dataset = dataset = data.load(config.data, factory=factories.data)
        self._data_digest = dataset.digest()
        self._model = models.build(config.model, **dataset.shapes, seed=config.seed, factory=factories.model)
        is_new = role is not None and not role.incarnation and snapshot is None and resumed is None
        if is_new and config.model.weights is not None:
            models.load_weights(self._model, config.model.weights)
        self._optimizer = build_optimizer(config.optimizer, self._model)
        self._averaged = build_model_state(config, self._model, self._optimizer[0])
        if config.engine == "hivemind" and is_gpu_initialized():
            raise ConfigError(
                "data.factory or model.factory has used the GPU before engine=hivemind forks: leave all on the CPU"
            )
        self._step_lock = _FairLock()
        # Skewed shards stand for data that cannot move, so there the peers share only the amount of work.
        self._shares_samples = config.train.local_steps is None and config.data.shards == "iid"
        self._queue: BatchQueue | None = None  # if the peers share their work, in rank 0
        self._num_swarm_steps = 0.0  # in that work
        self._spike_detector = LossSpikeDetector(config.train.loss_spike)

    def set_up_for_session(self, session: Session) -> None:
        """Moves the model to its device, restores its state and creates the peer. engine=hivemind forks here."""
        config = self._config
        dataset = self._dataset
        self._session = session
        client = None
        if session.network is not None:
            client = SwarmClient(
                config, session.network, self._averaged, session=session, node=session.node, data=self._data_digest
            )
        self._sharded_among = tuple(sorted({*range(session.identity.swarm_settings.num_peers), session.peer_index}))
        shard = self._shard_indices()
        session.shard_size = len(shard)
        session.class_counts = data.class_counts(dataset.train_labels[shard], num_classes=dataset.num_classes)
        self.trainer = trainer = Trainer(
            config,
            model=self._model,
            dataset=dataset,
            shard=shard,
            device=session.device,
            optimizer=self._optimizer,
            ranks=session.ranks,
        )
        self._saved = self._restore_state(client)
        session.peer = self._peer = LoopPeer(trainer, client, self._saved, session=session)
        self._peer.local_step = trainer.local_step
        session.earlier_samples = trainer.samples
        session.take_progress = self._take_progress_and_check_loss
        session.get_checkpoint_state = self._checkpoint_state

    def run(self) -> None:
        """Trains for the config's length, waits for the other peers, and averages with them.

        Raises:
            StopRequested: the driver has asked the loop to end.
        """
        self._join_swarm()
        try:
            shares_work = self._config.train.local_steps is None
            last_step = self._train_shared_work() if shares_work else self._train_local_steps()
            self._average_and_evaluate(last_step)
        except StopRequested:
            self._checkpoint_on_stop()
            raise

    def model_state_dict(self) -> dict[str, Any]:
        """Returns a copy of the model's state_dict. Waits for a change to end, but not for the other peers."""
        with self._step_lock.hold(timeout_s=_MODEL_UPDATE_S):
            return self.trainer.model_state_dict()

    def snapshot(self) -> bytes:
        """Returns the state from which other peers can start. Waits for the current step, or for the final round."""
        assert self._peer.swarm_client is not None
        engine = self._peer.swarm_client.gossip_engine
        with self._step_lock.hold():
            return serialize_snapshot(
                self.trainer,
                kept=engine.copy_averaging_state(),
                round=engine.network.last_started_round,
                samplers=next(iter(self._saved.positions), [])
                if self._queue is None
                else [self._queue.share.state_dict()],
            )

    def _join_swarm(self) -> None:
        config = self._config
        session = self._session
        trainer = self.trainer
        role = self._role
        trainer.wrap_in_ddp()
        restarts_swarm = role is not None and role.restarts_swarm
        if role is None or (role.incarnation and not restarts_swarm):
            own_step = trainer.local_step if self._has_snapshot else None
            trainer.skip_to_step(
                self._peer.call_on_rank_zero(lambda client: client.engine.join_running_swarm(own_step=own_step))
            )
        else:
            self._peer.call_on_rank_zero(lambda client: self._start_swarm(client, restarts=restarts_swarm))
        self._peer.local_step = session.state_step = trainer.local_step
        if session.identity.slot.incarnation or not session.is_supervised:  # the driver knows its initial peers
            session.queue_records(session.peer_started_record())
        is_first_start = role is not None and not role.incarnation and session.resume_source is None
        self._peer.begin_at(
            trainer.local_step,
            is_first_start=is_first_start,
            first_number=_LEDGER_NUMBER,
            is_current=self._has_snapshot,
            on_wait=self._serve_while_waiting,
        )
        trainer.take_progress()  # keeps the wait for the others out of the first rate
        for notice in self._dataset.notices if not session.is_supervised or session.peer_index == 0 else ():
            session.notify(notice)
        if config.swarm.gpus_per_peer > 0 and trainer.device.type == "cpu":
            reserved = f"swarm.gpus_per_peer={config.swarm.gpus_per_peer:g} is reserved"
            session.notify(f"{reserved}, but torch finds no GPU here: it trains on the CPU")
        elif config.swarm.gpus_per_peer > session.ranks.size:
            session.notify(
                f"it trains on {session.ranks.size} of its {config.swarm.gpus_per_peer:g} GPUs, one per process"
            )

    def _start_swarm(self, client: SwarmClient, *, restarts: bool) -> None:
        client.engine.join(
            num_initial_peers=self._session.num_initial_peers,
            local_step=self.trainer.local_step,
            has_swarm_model=restarts or self._session.resume_source is not None,
        )

    def _begin_shared_work(self, client: SwarmClient) -> float:
        """Returns the length of the work in swarm steps."""
        config, resumed = self._config, self._session.resume_source
        step_size = config.samples_per_swarm_step // config.swarm.num_peers
        num_peers = (
            self._session.identity.swarm_settings.num_peers
        )  # the config of a peer that joins need not name them
        num_train = self._dataset.num_train
        layout = batch_layout(num_train, seed=config.seed, shuffle=True, step_size=step_size, num_peers=num_peers)
        queue = client.work.add(layout, partial(BatchQueue, batch_size=step_size))
        if config.train.steps is not None:  # of the peers with which the run began
            num_steps = float(config.train.steps)
            num_samples = config.train.steps * (queue.share.layout.step_size or layout.step_size)
        else:
            num_samples = config.train.num_samples(num_train)
            num_steps = num_samples / layout.step_size
        self._num_swarm_steps = num_steps
        began_with_local_steps = bool(self._saved.positions) and not any(self._saved.positions)
        queue.begin(num_samples, num_done=resumed.swarm_samples if resumed and began_with_local_steps else 0)
        queue.begin_single_pass()
        self._queue = queue
        return num_steps

    def _serve_while_waiting(self) -> None:
        assert self._peer.swarm_client is not None
        with self._step_lock.hold():
            self._peer.swarm_client.serve_while_waiting(self.trainer.local_step)

    def _train_local_steps(self) -> int:
        """Takes this peer's own number of steps, and returns the last one."""
        trainer = self.trainer
        train = self._config.train
        assert train.local_steps is not None
        while trainer.local_step < train.local_steps:
            self._session.raise_if_stopping(may_save=False)
            self._step_and_save()
            if trainer.local_step % train.eval_every == 0 and trainer.local_step < train.local_steps:
                self._evaluate("peer", trainer.local_step)
        return trainer.local_step

    def _train_shared_work(self) -> int:
        """Trains until the swarm has done its work. Returns that in swarm steps, at which all peers evaluate."""
        peer = self._peer
        trainer = self.trainer
        eval_every = self._config.train.eval_every
        num_steps = peer.call_on_rank_zero(self._begin_shared_work)
        evaluated_step = None

        def take_samples(_: SwarmClient) -> list[int]:
            assert self._queue is not None
            delivery = self._queue.next_batch()
            return [] if delivery is None else delivery.upcoming[0]

        while True:
            self._session.raise_if_stopping(may_save=False)
            if not (indices := peer.call_on_rank_zero(take_samples)):
                return math.ceil(num_steps)
            step = (peer.status.progress or 0.0) * num_steps
            due_step = int(step + _ROUNDING) // eval_every * eval_every
            if evaluated_step is not None and evaluated_step < due_step < num_steps:
                self._evaluate("peer", due_step)
            evaluated_step = max(due_step, evaluated_step or 0)
            trainer.follow_swarm(step, num_steps)
            if self._shares_samples:
                trainer.batches.set_next_samples(indices)
            self._step_and_save()

    def _step_and_save(self) -> None:
        session = self._session
        self._reshard_if_members_changed()
        with self._step_lock.hold():
            self._step()
            if session.stopping.is_set():  # the driver counts the samples up to the last checkpoint
                self.trainer.collect_losses(wait=True)
                session.report_progress()
            session.checkpoint_if_due(self.trainer.local_step, self._checkpoint_state)
        self._forward_notices()

    def _step(self) -> None:
        """Takes a local step. If fp16 overflows at every scale, takes over the model of another peer and tries again.

        Raises:
            OverflowsError: that does not help, or no peer has a model to give.
            DivergedError: the parameters are not finite, and this peer was restored too often.
        """
        trainer = self.trainer
        peer = self._peer
        samples_before = self.trainer.samples
        while True:
            try:
                trainer.step()
                break
            except OverflowsError as overflows:
                self._restore_after_fp16_overflows(overflows)
        peer.step(samples=(trainer.samples - samples_before) // trainer.ranks.size)
        if peer.local_step != trainer.local_step:  # it has caught up after a long absence
            trainer.skip_to_step(peer.local_step)

    def _restore_after_fp16_overflows(self, overflows: OverflowsError) -> None:
        try:
            self._peer.call_on_rank_zero(
                lambda client: client.restore_from_peer(self.trainer.local_step, str(overflows))
            )
        except (DivergedError, UserError):  # engine=hivemind raises UserError, because it cannot take over a model
            raise overflows from None  # its message names more fixes

    def _average_and_evaluate(self, last_step: int) -> None:
        session = self._session
        peer = self._peer
        local_step = self.trainer.local_step
        with self._step_lock.hold():
            self.trainer.collect_losses(wait=True)
            peer.call_on_rank_zero(lambda client: client.finish_round(local_step))
        self._evaluate("peer", last_step)
        peer.call_on_rank_zero(lambda client: client.wait_for_driver_peers(local_step))
        with self._step_lock.hold():
            peer.final = final = peer.call_on_rank_zero(lambda client: client.run_final_round(local_step))
            batch_norm = self.trainer.finalize_batch_norm() if final.agreed else "none"  # SyncBatchNorm needs all ranks
        if peer.swarm_client is None:
            return
        if final.agreed:
            self._evaluate("merged", last_step, batch_norm=batch_norm)
        # A driver reports lost peers itself.
        if final.vanished_peers and not session.identity.swarm_settings.has_driver:
            session.notify(final.vanished_peers_warning)
        self._forward_notices()
        self._forward_last_external_records(peer.swarm_client)

    def _forward_last_external_records(self, client: SwarmClient) -> None:
        """Waits a moment for external peers, which end at the same time and report through the driver's peers."""
        swarm = client.network.identity.swarm_settings
        has_external = any(member.peer_index >= swarm.num_peers for member in client.network.view.members)
        is_relay = swarm.has_driver and self._session.peer_index < swarm.num_peers
        deadline = time.monotonic() + (_EXTERNAL_RECORDS_S if has_external and is_relay else 0.0)
        while True:
            self._session.queue_records(*client.engine.take_external_records())
            if time.monotonic() >= deadline:
                return
            time.sleep(_EXTERNAL_RECORDS_S / 10)

    def _checkpoint_on_stop(self) -> None:
        """Saves the last checkpoint if the driver wants one, even if the step took longer than it allows a loop."""
        session, client = self._session, self._peer.swarm_client
        session.ranks.disconnect()
        with self._step_lock.hold():
            if session.is_moving and client is not None:  # the snapshot for its next process includes the result
                client.finish_round(self.trainer.local_step, within_s=_LAST_ROUND_S)
            self.trainer.collect_losses(wait=True)
            session.report_progress()
            session.checkpoint_if_due(self.trainer.local_step, self._checkpoint_state)

    def _take_progress_and_check_loss(self) -> list[Progress]:
        """Returns the progress since the last call. If the loss has spiked, takes over the model of another peer."""
        trainer = self.trainer
        session = self._session
        client = self._peer.swarm_client
        share_done = client.swarm_progress if client is not None else None
        if not trainer.has_unreported_progress:
            return []
        progress = Progress(
            peer_index=session.peer_index,
            wall_time=time.time(),
            share_done=share_done,
            work=self._peer.sample_counts,
            swarm_step=None if share_done is None else math.ceil(share_done * self._num_swarm_steps - _ROUNDING),
            **trainer.take_progress()._asdict(),
        )
        why = self._spike_detector.describe_divergence(progress.loss) if progress.loss is not None else ""
        if why and client is not None and self._config.engine == "gossip" and not session.stopping.is_set():
            client.restore_from_peer(trainer.local_step, f"at local step {trainer.local_step} {why}")
        return [progress]

    def _evaluate(self, model: Literal["peer", "merged"], step: int, *, batch_norm: Statistics = "none") -> None:
        """Evaluates the model in rank 0. A long evaluation reports how far it is, and ends early at a stop."""
        session, trainer = self._session, self.trainer
        if self._peer.swarm_client is None:
            return
        # A schedule-free optimizer moves the parameters for an evaluation, so no other thread may read them.
        lock = self._step_lock.hold() if has_train_and_eval_modes(trainer.optimizer) else contextlib.nullcontext()
        with lock, contextlib.closing(trainer.evaluate_in_batches()) as evaluation:
            reported_at = time.monotonic()
            while True:
                try:
                    share_done = next(evaluation)
                except StopIteration as end:
                    measured: EvaluationResult = end.value
                    break
                if time.monotonic() - reported_at >= _EVALUATION_REPORT_S:
                    if session.stopping.is_set():
                        return
                    reported_at = time.monotonic()
                    session.queue_records(
                        Evaluating(
                            peer_index=session.peer_index, wall_time=time.time(), model=model, share_done=share_done
                        )
                    )
        session.queue_records(
            Evaluation(
                peer_index=session.peer_index,
                wall_time=time.time(),
                local_step=step,
                model=model,
                accuracy=measured.accuracy,
                loss=measured.loss,
                metrics=measured.metrics,
                batch_norm=batch_norm,
            )
        )

    def _shard_indices(self) -> Tensor:
        """Returns this peer's sample indices, [num_samples] int64: a function of the members, config and seed."""
        if self._shares_samples:
            return torch.arange(self._dataset.num_train, device="cpu")
        config, peers = self._config, self._sharded_among
        shards = data.deal(self._dataset.train_labels, len(peers), config=config.data, seed=config.seed)
        return shards[peers.index(self._session.peer_index)]

    def _reshard_if_members_changed(self) -> None:
        """Takes another shard if the swarm has grown or shrunk, so that every sample is still seen."""
        peers = self._peer.status.peers_with_data_shard
        own = self._session.peer_index
        if self._shares_samples or peers is None or peers == self._sharded_among or own not in peers:
            return
        self._sharded_among = peers
        with self._step_lock.hold():
            self.trainer.set_shard(self._shard_indices())
        self._spike_detector.reset()
        if own == peers[0]:  # one peer says it for all
            among = format_count(len(peers), "peer")
            self._session.notify(f"the data is now sharded among {among}: {self.trainer.num_samples:,} here")

    def _forward_notices(self) -> None:
        while self.trainer.notices:
            self._session.notify(self.trainer.notices.pop(0))

    def _checkpoint_state(self) -> dict[str, Any]:
        """The trainer saves the optimizer itself, because a resumed run takes its settings from the config."""
        with self.trainer.optimizer_eval_mode():
            state = self._peer.checkpoint_state({})
            if WITHOUT_FILE not in state:
                state |= copy_state_to_cpu(self.trainer.checkpoint_entries(), check=check_memory_for_copy)
        return state | {"dealt_to": list(self._sharded_among), "data_digest": self._data_digest}

    def _restore_state(self, client: SwarmClient | None) -> LoopCheckpointState:
        """Loads the snapshot or the checkpoint, if there is one, and seeds the random number generators."""
        session, trainer = self._session, self.trainer
        resumed, incarnation, rank = session.resume_source, session.identity.slot.incarnation, session.ranks.rank
        if resumed is not None:
            load = partial(self._load_trainer, resumed)
            saved = LoopCheckpointState.from_checkpoint(trainer.model, None, resumed, rank=rank, load_more=load)
        elif self._snapshot is not None:
            found = parse_snapshot(self._snapshot)
            self._snapshot = None
            positions, load = [saved_positions(found)], partial(trainer.load_state_dict)
            saved = LoopCheckpointState(trainer.model, None, state=found, positions=positions, load_more=load)
        else:
            saved = LoopCheckpointState(trainer.model, None)
            trainer.batches.skip(0 if self._role is None else self._role.samples)
        checkpoint_step = resumed.checkpoint_step if resumed is not None else 0
        seed_random_generators(self._config.seed, session.peer_index, incarnation, checkpoint_step, rank=rank)
        is_of_this_swarm = resumed is not None or incarnation
        if is_of_this_swarm and client is not None:
            saved.restore_averaging_state(client.gossip_engine)
        saved.check_memory = check_memory_for_copy
        return saved

    def _load_trainer(self, resumed: ResumeSource, state: Mapping[str, Any]) -> None:
        """If the same peers shard the data, the epoch goes on where it was."""
        if state.get("data_digest", self._data_digest) != self._data_digest:  # earlier versions saved none
            self.trainer.notices.append("the data has changed since the checkpoint: the run goes on with the new data")
        is_same_shard = resumed.is_same_shard and state["dealt_to"] == list(self._sharded_among)
        position = state["position"] if is_same_shard else 0
        self.trainer.load_state_dict({**state, "samples": resumed.samples, "position": position})


class _FairLock:
    """A lock that alternates between threads. A plain lock would mostly go back to the loop that has just freed it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._next_in_line = threading.Lock()

    @contextlib.contextmanager
    def hold(self, *, timeout_s: float = -1) -> Iterator[None]:
        """Holds the lock. After the timeout, if there is one, it goes on without."""
        with self._next_in_line:
            is_held = self._lock.acquire(timeout=timeout_s)
        try:
            yield
        finally:
            if is_held:
                self._lock.release()
