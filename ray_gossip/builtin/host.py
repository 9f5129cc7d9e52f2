"""Builds the config's data, model and peer for the built-in loop, and answers its `Worker` while that runs."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any

from torch import Tensor

from ray_gossip import data, models
from ray_gossip.builtin.batch_preview import can_preview, preview_batch
from ray_gossip.builtin.loop import finish_averaged_model, train
from ray_gossip.builtin.optimizer import build_optimizer
from ray_gossip.builtin.trainer import Trainer, build_model_state, select_shard
from ray_gossip.checkpoints.manifest import ResumeSource
from ray_gossip.config.factory import Factories
from ray_gossip.config.schema import Config
from ray_gossip.data.description import DataDescription
from ray_gossip.errors import ConfigError
from ray_gossip.events.records import Progress
from ray_gossip.loop.checkpoint_state import LoopCheckpointState
from ray_gossip.loop.join_session import connect_session, create_session_peer, enter_session_swarm
from ray_gossip.loop.session import Session, StopRequested
from ray_gossip.loop.swarm_client import SwarmClient
from ray_gossip.models.inputs import with_expected_scale
from ray_gossip.models.weights import load_weights
from ray_gossip.state.checkpoint_state import parse_snapshot, seed_random_generators, serialize_snapshot
from ray_gossip.state.tensors.device import is_gpu_initialized
from ray_gossip.swarm.access.identity import InitialPeer
from ray_gossip.swarm.link.network_client import preloading_fork_server

_LEDGER_NUMBER = -1  # identifies the built-in loop's data; a user's loop in the same swarm numbers its loaders from 0
_EXTERNAL_RECORDS_S = 2.0
_LAST_ROUND_S = 2.0  # a peer that moves to another node waits this long for its round
_MODEL_UPDATE_S = 2.0  # to apply the final mean and recalibrate BatchNorm


class BuiltinLoop:
    """Hosts the built-in loop. Creating it loads the data and builds the model on the CPU; see `WorkerSpec`.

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
        self._snapshot = snapshot
        self._has_snapshot = snapshot is not None
        self._is_late = role is None or (role.incarnation > 0 and not role.restarts_swarm)
        is_new = not self._is_late and snapshot is None and resumed is None
        with preloading_fork_server():
            dataset = data.load(config.data, factory=factories.data)
            self._model = models.build(
                config.model,
                **dataset.shapes,
                seed=config.seed,
                factory=factories.model,
                loads_pretrained=is_new and config.model.weights is None,
            )
        self._dataset = with_expected_scale(dataset, config, self._model)
        self._weight_notices: list[str] = []
        if is_new and config.model.weights is not None:
            self._weight_notices = load_weights(self._model, config.model.weights)
        self._optimizer = build_optimizer(config.optimizer, self._model)
        self._averaged = build_model_state(config, self._model, self._optimizer[0])
        self._unevaluated_step: int | None = None  # set while the averaged model still awaits its evaluation
        if config.engine == "hivemind" and is_gpu_initialized():
            raise ConfigError(
                "data.factory or model.factory has used the GPU before engine=hivemind forks: leave all on the CPU"
            )

    def set_up_for_session(self, session: Session) -> None:
        """Moves the model to its device, restores its state and creates the peer. engine=hivemind forks here."""
        config, dataset = self._config, self._dataset
        self._session = session
        client = connect_session(session, self._averaged, data=dataset.digest())
        peers = tuple(sorted({*range(session.identity.swarm_settings.num_peers), session.peer_index}))
        shard = select_shard(config, dataset, session.peer_index, among=peers)
        session.shard_size = len(shard)
        session.class_counts = data.class_counts(dataset.train_labels[shard], num_classes=dataset.num_classes)
        self._trainer = Trainer(
            config,
            model=self._model,
            dataset=dataset,
            shard=shard,
            sharded_among=peers,
            device=session.device,
            optimizer=self._optimizer,
            ranks=session.ranks,
        )
        self._saved = self._restore_state()
        self._peer = create_session_peer(session, self._trainer, client, self._saved)
        self._peer.runtime.backward_hooks.is_accumulating = lambda: self._trainer.is_accumulating
        if config.gossip.averages_gradients:
            self._trainer.on_replayed_backward = self._peer.runtime.backward_hooks.end_synchronized_pass
        session.earlier_samples = self._trainer.samples
        session.take_progress = self._take_progress_and_check_loss
        session.get_checkpoint_state = lambda: self._peer.runtime.copy_state({}, is_checkpoint=True)

    def run(self) -> None:
        """Joins the swarm, and runs the loop. Raises StopRequested if the driver asks it to end."""
        session, peer = self._session, self._peer
        self._trainer.wrap_in_ddp()
        enter_session_swarm(
            session,
            peer,
            self._saved,
            is_late=self._is_late,
            is_current=self._has_snapshot,
            first_number=_LEDGER_NUMBER,
        )
        session.state_step = peer.local_step
        self._show_first_notices()
        if self._speaks_for_run and can_preview(self._dataset):
            self._trainer.on_next_batch = self._report_batch
        try:
            last_step = train(self._trainer, peer, session)
        except StopRequested:
            self._checkpoint_on_stop()
            raise
        assert peer.final is not None
        self._unevaluated_step = last_step if peer.final.agreed else None
        if self._speaks_for_run:  # the driver asks another peer only if this one is lost
            self.finish_model()
        if peer.final.vanished_peers and not session.identity.swarm_settings.has_driver:  # a driver says that itself
            session.notifier.say("final_average", peer.final.vanished_peers_warning)
        if peer.runtime.swarm_client is not None:
            self._forward_last_external_records(peer.runtime.swarm_client)

    def finish_model(self) -> None:
        """Prepares and evaluates the averaged model, unless that is done or there is none."""
        step, self._unevaluated_step = self._unevaluated_step, None
        if step is not None:
            finish_averaged_model(self._trainer, self._session, step)

    def describe_data(self) -> bytes:
        """Returns the content of `model.json`."""
        return DataDescription.of(self._dataset, self._config.data).to_json()

    def model_state_dict(self) -> dict[str, Any]:
        """Returns a copy of the model's state_dict. Waits for a change to end, but not for the other peers."""
        with self._trainer.lock.hold(timeout_s=_MODEL_UPDATE_S):
            return self._trainer.model_state_dict()

    def snapshot(self) -> bytes:
        """Returns the state from which other peers can start. Waits for the current step, or for the final round."""
        with self._trainer.lock.hold():
            return serialize_snapshot(self._peer.state_dict())

    @property
    def _speaks_for_run(self) -> bool:
        """Whether this peer reports for the whole run: the driver's first peer, or any peer without a driver."""
        return not self._session.is_supervised or self._session.peer_index == 0

    def _restore_state(self) -> LoopCheckpointState:
        """Loads the snapshot or the checkpoint, if there is one, and seeds the random number generators."""
        session, trainer = self._session, self._trainer
        resumed, incarnation, rank = session.resume_source, session.identity.slot.incarnation, session.ranks.rank
        if resumed is not None:
            saved = LoopCheckpointState.from_checkpoint(trainer.model, None, resumed, rank=rank, trainer=trainer)
        elif self._snapshot is not None:
            saved = LoopCheckpointState.from_snapshot(trainer, parse_snapshot(self._snapshot), is_own=incarnation > 0)
            self._snapshot = None
        else:
            saved = LoopCheckpointState(trainer.model, None, trainer=trainer)
            trainer.batches.skip(session.earlier_samples)
        checkpoint_step = resumed.checkpoint_step if resumed is not None else 0
        seed_random_generators(self._config.seed, session.peer_index, incarnation, checkpoint_step, rank=rank)
        return saved

    def _show_first_notices(self) -> None:
        session, num_gpus = self._session, self._config.swarm.gpus_per_peer
        if self._speaks_for_run:  # these are the same in all peers
            for text in self._dataset.notices:
                session.notifier.say("data", text)
            for text in self._weight_notices:
                session.notifier.say("model_weights", text)
        if num_gpus > 0 and session.device.type == "cpu":
            reserved = f"swarm.gpus_per_peer={num_gpus:g} is reserved"
            session.notifier.say("unused_gpus", f"{reserved}, but torch finds no GPU here: it trains on the CPU")
        elif num_gpus > session.ranks.size:
            session.notifier.say(
                "unused_gpus", f"it trains on {session.ranks.size} of its {num_gpus:g} GPUs, one per process"
            )

    def _report_batch(self, inputs: Tensor, labels: Tensor, own_weight: float) -> None:
        session = self._session
        session.queue_records(preview_batch(self._dataset, inputs, labels, own_weight, peer_index=session.peer_index))

    def _take_progress_and_check_loss(self) -> list[Progress]:
        """Adds the loss to the peer's progress. If it has spiked, takes over the model of another peer."""
        trainer, peer, is_stopping = self._trainer, self._peer, self._session.stopping.is_set()
        if (loss := trainer.losses.take_mean(wait=is_stopping or peer.runtime.has_finished_steps)) is None:
            if peer.runtime.has_finished_steps and self._session.latest_progress is None:
                # It has resumed without work left, and only its progress tells the driver how much was asked for.
                return [replace(each, samples_per_s=0.0) for each in peer.runtime.take_progress()]
            return []
        records = [
            replace(each, loss=loss, lr=trainer.lr, data_epoch=trainer.data_epoch)
            for each in peer.runtime.take_progress()
        ]
        why = trainer.spike_detector.describe_divergence(loss)
        if why and peer.runtime.swarm_client is not None and self._config.engine == "gossip" and not is_stopping:
            peer.runtime.swarm_client.restore_from_peer(peer.local_step, f"at local step {peer.local_step} {why}")
        return records

    def _checkpoint_on_stop(self) -> None:
        """Saves the last checkpoint if the driver wants one, even after the deadline that a user's loop has."""
        session, peer = self._session, self._peer
        session.ranks.disconnect()
        with self._trainer.lock.hold():
            if (
                session.is_moving and peer.runtime.swarm_client is not None
            ):  # the snapshot for its next process has the result
                peer.runtime.swarm_client.finish_round(peer.local_step, within_s=_LAST_ROUND_S)
            peer.checkpoint()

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
