"""A Lightning Trainer as a peer: `Trainer(..., callbacks=[GossipCallback(share_work=True)])`."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Mapping
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

import torch

from ray_gossip.errors import UserError
from ray_gossip.integrations.trainer_loader import TrainerLoader, refuse_sharing
from ray_gossip.integrations.trainer_peer import (
    TrainerPeer,
    check_data_parallel,
    infer_batch_size,
    peer_folder_name,
)
from ray_gossip.loop import shard_of
from ray_gossip.loop.session import note_sign_of_life
from ray_gossip.training.named_tensors import NamedTensor, iter_named_tensors
from ray_gossip.training.sharded_state import reshard

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

__all__ = ["GossipCallback", "shard_of"]

# Lightning is published under two names, each with its own copy of every class. A script may use either.
_PACKAGES = [name for name in ("lightning.pytorch", "pytorch_lightning") if find_spec(name.partition(".")[0])]
if not _PACKAGES:
    raise ModuleNotFoundError("ray_gossip.integrations.lightning needs Lightning: pip install lightning")


def _lightning_classes(module: str, *names: str) -> tuple[Any, ...]:
    """Returns these classes of a module of Lightning, from each package that has them."""
    modules = [importlib.import_module(f"{package}.{module}") for package in _PACKAGES]
    return tuple(getattr(each, name) for each in modules for name in names if hasattr(each, name))


class GossipCallback(*_lightning_classes("callbacks", "Callback")):  # type: ignore[misc]
    """Joins the swarm when training begins, and runs the final round when it ends.

    It counts optimizer steps, so accumulated batches are one step, and a step that a gradient scaler skips is none.
    With several optimizers it counts those of the first. With a `ddp` strategy, or with `fully_shard` under
    `ModelParallelStrategy`, all processes form one peer.

    It reports what the module logs, and adds `gossip/peers`, `gossip/megabytes_sent` and `gossip/rounds_…` to the
    trainer's own loggers.

    With a fine-tuning callback, it also averages the layers that this may unfreeze.

    Args:
        share_work: take the batches of the training's DataLoader from `peer.loader`, so that a fast peer takes over
            work of a slow or lost one. Schedulers follow the swarm, and the trainer resumes from the run's checkpoints.
        options: arguments of `ray_gossip.join`, such as `initial_peers`. Under a driver, only `extra_tensors`.
    """

    def __init__(self, *, share_work: bool = False, **options: Any) -> None:
        self._trainer_peer = TrainerPeer(
            options, how_to_shard=None if share_work else "GossipCallback(share_work=True)"
        )
        self._sharing_callback = _WorkSharingCallback(self._trainer_peer) if share_work else None
        self._logger = _PeerLogger(self._trainer_peer)
        self._num_steps = 0  # with several optimizers: in this batch
        self._step_hook: Any = None
        self._has_begun = False  # the current training

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuses what a peer cannot do, and gives the trainer folders of its own."""
        if stage != "fit":  # it evaluates the averaged model
            self._attach_logger(trainer)
            return
        fix = 'use Trainer(strategy="ddp"), or ModelParallelStrategy with fully_shard'
        for name, strategy in (("DeepSpeed", "DeepSpeedStrategy"), ("FSDP1", "FSDPStrategy")):
            if isinstance(trainer.strategy, _lightning_classes("strategies", strategy)):
                raise UserError(f"this trainer uses {name}, which a peer cannot: {fix}")
        supported = _lightning_classes("strategies", "DDPStrategy", "ModelParallelStrategy")
        check_data_parallel(trainer.world_size, is_supported=isinstance(trainer.strategy, supported), fix=fix)
        self._has_begun = False
        self._order_after_weight_averaging_callbacks(trainer)
        if (sharing := self._sharing_callback) is not None:
            sharing.prepare(trainer, pl_module)
            others = [callback for callback in trainer.callbacks if callback is not sharing]
            others.insert(others.index(self) + 1, sharing)
            trainer.callbacks = others
        folder = peer_folder_name()
        if folder is not None:
            _redirect_output_to_folder(trainer, folder)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._has_begun = True
        reshard(pl_module)  # the sanity check leaves other parameters in the model than the optimizer's
        own = {id(parameter) for parameter in pl_module.parameters()}
        groups = [group for optimizer in trainer.optimizers for group in optimizer.param_groups]
        if not any(id(parameter) in own for group in groups for parameter in group["params"]):
            raise UserError(
                "configure_optimizers gives no optimizer, and a peer counts an optimizer's steps: return one"
            )
        first, *others = trainer.optimizers
        # With several optimizers, a forward pass may precede a step and its backward pass follow it. So a round may
        # change the parameters only at the end of a batch.
        self._trainer_peer.join_swarm(
            pl_module,
            None if others else first,
            num_processes=trainer.world_size,
            trained_later=_finetuned_tensor_names(trainer, pl_module),
        )
        self._num_steps = 0
        self._step_hook = first.register_step_post_hook(self._on_optimizer_step) if others else None
        self._attach_logger(trainer)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        if (size := infer_batch_size(batch)) is not None:
            self._trainer_peer.count_samples(size)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        for _ in range(self._num_steps):
            self._trainer_peer.step()
        self._num_steps = 0

    def on_validation_batch_end(self, *_: Any, **__: Any) -> None:
        """Shows that the peer does not hang: an evaluation takes no step, and logs only at its end."""
        note_sign_of_life()

    on_test_batch_end = on_predict_batch_end = on_validation_batch_end

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        self._detach_logger(trainer)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Runs the final round. `WeightAveraging` has copied its weights into the model by now."""
        self._leave_swarm(trainer, agree=True)
        for callback in trainer.callbacks:
            if isinstance(callback, _lightning_classes("callbacks", "WeightAveraging")):
                # It validates and saves its own copy.
                callback._average_model.module.load_state_dict(pl_module.state_dict())

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Joins for the final round if training resumed at its end, where `on_train_start` is not called."""
        if self._has_begun:
            return
        # Lightning has moved the model to the CPU by now, but NCCL broadcasts only tensors on the GPU.
        resting_device = pl_module.device
        _move_model_and_optimizers(trainer, pl_module, trainer.strategy.root_device)
        try:
            self.on_train_start(trainer, pl_module)
            self._leave_swarm(trainer, agree=True)
        finally:
            _move_model_and_optimizers(trainer, pl_module, resting_device)

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        self._leave_swarm(trainer, agree=False)

    def _order_after_weight_averaging_callbacks(self, trainer: Trainer) -> None:
        """Moves EMA and SWA ahead of this callback, or they would replace the final average by this peer's weights."""
        averaging = _lightning_classes("callbacks", "WeightAveraging", "StochasticWeightAveraging")
        index = trainer.callbacks.index(self)
        rest = sorted(trainer.callbacks[index:], key=lambda callback: not isinstance(callback, averaging))
        trainer.callbacks = trainer.callbacks[:index] + rest  # a new list: the trainer is iterating over the old one

    def _leave_swarm(self, trainer: Trainer, *, agree: bool) -> None:
        self._detach_logger(trainer)
        if self._step_hook is not None:
            self._step_hook.remove()
            self._step_hook = None
        self._trainer_peer.leave_swarm(agree=agree)

    def _on_optimizer_step(self, optimizer: Any, *_: Any) -> None:
        if not getattr(optimizer, "found_inf", None):  # a fused optimizer skips the step by itself after an overflow
            self._num_steps += 1

    def _attach_logger(self, trainer: Trainer) -> None:
        self._logger.other_loggers = list(trainer.loggers)
        self._logger.folder = trainer.default_root_dir
        trainer.loggers = [*trainer.loggers, self._logger]

    def _detach_logger(self, trainer: Trainer) -> None:
        trainer.loggers = [logger for logger in trainer.loggers if logger is not self._logger]


class _WorkSharingCallback(*_lightning_classes("callbacks", "Callback")):  # type: ignore[misc]
    """Runs the trainer's epochs on a `TrainerLoader`, and saves and restores the trainer with the run's checkpoints.

    It comes right after `GossipCallback`. The trainer keeps the lengths of an equal share, from which scripts compute
    their schedules. Each is raised only when a fast peer reaches it.
    """

    def __init__(self, trainer_peer: TrainerPeer) -> None:
        self._trainer_peer = trainer_peer
        self._loader: TrainerLoader | None = None
        self._frequencies: list[tuple[Any, int]] = []  # of the schedulers that follow the swarm

    @property
    def loader(self) -> TrainerLoader:
        assert self._loader is not None
        return self._loader

    def prepare(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Refuses what needs a fixed number of batches or every epoch, and replaces the loader."""
        for callback in trainer.callbacks:
            if isinstance(callback, _lightning_classes("callbacks", "BaseFinetuning", "StochasticWeightAveraging")):
                refuse_sharing(type(callback).__name__)
        is_limited = trainer.limit_train_batches != 1 or isinstance(trainer.limit_train_batches, int)
        if is_limited and not trainer.fast_dev_run:
            refuse_sharing("limit_train_batches or overfit_batches", "set max_steps, or pass a Subset")
        if trainer.reload_dataloaders_every_n_epochs:
            refuse_sharing("reload_dataloaders_every_n_epochs")
        if trainer.max_epochs == trainer.max_steps == -1:
            refuse_sharing("an unlimited training", "set max_epochs or max_steps")
        self._max_steps = trainer.max_steps
        position = None if self._loader is None or not trainer.current_epoch else self._loader.position()
        self._own_checkpoint = {"position": position, "start": trainer.current_epoch}  # a second `fit` goes on
        self._global_step = trainer.global_step
        source = trainer.fit_loop._data_source

        def build_loader() -> TrainerLoader:
            self._loader = TrainerLoader(
                type(source).dataloader(source),
                accumulate=trainer.accumulate_grad_batches,
                num_processes=self._trainer_peer.num_initial_peers * trainer.world_size,
            )
            return self._loader

        source.dataloader = build_loader

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        if self._loader is not None and (position := self._loader.position()):
            checkpoint["ray_gossip"] = position

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Takes the counters of the trainer's loops out of its checkpoint: they are those of one peer."""
        if trainer.state.fn == "fit" and (loops := checkpoint.pop("loops", None)) is not None:
            num_epochs = loops["fit_loop"]["epoch_progress"]["current"]["processed"]
            self._own_checkpoint = {"position": checkpoint.get("ray_gossip"), "start": num_epochs}
            self._global_step = checkpoint["global_step"]

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        peer, configs = self._trainer_peer.joined_peer, trainer.lr_scheduler_configs
        if configs and not pl_module.automatic_optimization:
            refuse_sharing("schedulers that the module steps by itself")
        modules = _lightning_classes("core", "LightningModule")
        if not any(type(pl_module).lr_scheduler_step is each.lr_scheduler_step for each in modules):
            refuse_sharing("lr_scheduler_step")
        if self._max_steps >= 0 and len(trainer.optimizers) > 1:  # it counts the steps of all, in any ratio
            refuse_sharing("max_steps and several optimizers", "set max_epochs instead")
        self._trainer_peer.restore_and_save(_stateful_parts(trainer))
        _set_global_step(trainer, max(self._global_step, peer.local_step * len(trainer.optimizers)))
        max_steps = None if self._max_steps < 0 else self._max_steps
        num_epochs = None if trainer.max_epochs is None or trainer.max_epochs < 0 else trainer.max_epochs
        self.loader.begin(peer, num_epochs=num_epochs, max_steps=max_steps, **self._own_checkpoint)
        self._frequencies = [(config, config.frequency) for config in configs if not config.reduce_on_plateau]
        for config, frequency in self._frequencies:
            per_epoch = self.loader.steps_per_epoch if config.interval == "step" else 1
            total_steps = round(self.loader.total_epochs * per_epoch / frequency, 6)
            self.loader.follow_progress(config.scheduler, total_steps=total_steps)
            config.frequency = sys.maxsize
        if isinstance(trainer.val_check_interval, float) and trainer.val_check_interval == 1:
            trainer.val_check_batch = float("inf")  # after the last batch, whichever that is
        trainer.fit_loop._combined_loader._flattened = [self.loader.batches()]
        iter(trainer.fit_loop._data_fetcher)
        self._prepare_next_batch(trainer, batch_idx=0)
        _set_epoch(trainer, self.loader.next_epoch or 0)

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if (epoch := self.loader.begin_epoch()) is None:
            raise StopIteration  # Lightning's loop over the epochs ends with it
        _set_epoch(trainer, epoch)
        trainer.fit_loop.max_batches = len(self.loader)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        self._prepare_next_batch(trainer, batch_idx=batch_idx + 1)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        self._prepare_next_batch(trainer, batch_idx=batch_idx + 1)
        if (batch_idx + 1) % trainer.accumulate_grad_batches == 0:
            self._trainer_peer.checkpoint()
            self.loader.look_ahead()
            if self.loader.next_epoch != self.loader.epoch:
                trainer.fit_loop.epoch_loop.batch_progress.is_last_batch = True
                trainer.fit_loop.max_batches = batch_idx + 1  # for the progress bar
            trainer.should_stop |= self.loader.next_epoch is None

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.loader.end()
        trainer.fit_loop.epoch_loop.max_steps = self._max_steps
        for config, frequency in self._frequencies:
            config.frequency = frequency

    def _prepare_next_batch(self, trainer: Trainer, *, batch_idx: int) -> None:
        """Keeps Lightning from ending the epoch or the training before this batch."""
        fit_loop = trainer.fit_loop
        fit_loop.max_batches = max(fit_loop.max_batches, batch_idx + 1)
        fit_loop._data_fetcher.done = fit_loop.epoch_loop.batch_progress.is_last_batch = False
        if self._max_steps >= 0:
            fit_loop.epoch_loop.max_steps = max(self._max_steps, trainer.global_step + 1)


def _stateful_parts(trainer: Trainer) -> dict[str, Any]:
    """Returns what a run's checkpoint holds of a trainer, besides the module and a single optimizer."""
    # A checkpoint callback knows the files of its folder, and a resumed run has a new folder.
    callbacks = [callback for callback in trainer.callbacks if callback not in trainer.checkpoint_callbacks]
    parts = {callback.state_key: callback for callback in callbacks} | {"precision": trainer.precision_plugin}
    for callback in callbacks:
        if isinstance(callback, _lightning_classes("callbacks", "WeightAveraging")):
            parts[f"{callback.state_key} model"] = callback._average_model
    for index, optimizer in enumerate(trainer.optimizers if len(trainer.optimizers) > 1 else ()):
        parts[f"optimizer {index}"] = optimizer
    for index, config in enumerate(trainer.lr_scheduler_configs):
        if config.reduce_on_plateau:
            parts[f"scheduler {index}"] = config.scheduler
    return parts if trainer.datamodule is None else parts | {"datamodule": trainer.datamodule}


def _set_global_step(trainer: Trainer, step: int) -> None:
    loop = trainer.fit_loop.epoch_loop
    loop.automatic_optimization.optim_progress.optimizer.step.total.completed = step
    loop.manual_optimization.optim_step_progress.total.completed = step
    loop._batches_that_stepped = step // len(trainer.optimizers)  # the step of the loggers


def _set_epoch(trainer: Trainer, epoch: int) -> None:
    num_skipped, progress = epoch - trainer.current_epoch, trainer.fit_loop.epoch_progress
    for counts in (progress.current, progress.total):
        for name in ("ready", "started", "processed", "completed"):
            setattr(counts, name, getattr(counts, name) + num_skipped)


def _finetuned_tensor_names(trainer: Trainer, pl_module: LightningModule) -> list[str]:
    """Returns the names of the parameters and running statistics that a fine-tuning callback may unfreeze."""
    callbacks = [
        each for each in trainer.callbacks if isinstance(each, _lightning_classes("callbacks", "BaseFinetuning"))
    ]
    if not callbacks:
        return []
    is_backbone_only = all(type(each) in _lightning_classes("callbacks", "BackboneFinetuning") for each in callbacks)
    unfrozen = pl_module.backbone if is_backbone_only else pl_module  # a subclass may unfreeze anything
    modules = set(unfrozen.modules())
    return [
        found.name for found in iter_named_tensors(pl_module) if found.module in modules and _is_trainable_tensor(found)
    ]


def _is_trainable_tensor(found: NamedTensor) -> bool:
    """Returns False for constants such as masks, and for quantized weights."""
    is_parameter = isinstance(found.tensor, torch.nn.Parameter)
    is_active_running_statistic = found.is_persistent and found.attribute_name in ("running_mean", "running_var")
    return (is_parameter or is_active_running_statistic) and found.can_be_averaged


def _move_model_and_optimizers(trainer: Trainer, pl_module: LightningModule, device: torch.device) -> None:
    """Moves the model and the state of its optimizers."""
    if pl_module.device != device:
        pl_module.to(device)
        for optimizer in trainer.optimizers:
            optimizer.load_state_dict(optimizer.state_dict())  # puts the state on the device of each parameter


def _redirect_output_to_folder(trainer: Trainer, folder: str) -> None:
    """Makes loggers and checkpoints write to this folder, unless the script has named a logger's version.

    All peers of a machine would pick the same next version number, and delete each other's checkpoints.
    """
    for logger in trainer.loggers:
        has_versions = isinstance(logger, _lightning_classes("loggers", "TensorBoardLogger", "CSVLogger"))
        if has_versions and not isinstance(logger.version, str):
            logger._version = folder
            logger._experiment = None
    for callback in trainer.checkpoint_callbacks:
        has_own_folder = getattr(callback, "dirpath", None) or not trainer.loggers  # else it uses the logger's
        if isinstance(callback, _lightning_classes("callbacks", "ModelCheckpoint")) and has_own_folder:
            callback.dirpath = f"{callback.dirpath or f'{trainer.default_root_dir}/checkpoints'}/{folder}"


class _PeerLogger(*_lightning_classes("loggers.logger", "DummyLogger")):  # type: ignore[misc]
    """Receives what the module logs. As a DummyLogger, it accepts any call that a script makes to all its loggers."""

    name = "ray_gossip"
    version = ""
    folder = ""

    @property
    def save_dir(self) -> str:
        """The folder to which a Trainer without loggers writes."""
        return self.folder

    def __init__(self, membership: TrainerPeer) -> None:
        super().__init__()
        self._trainer_peer = membership
        self.other_loggers: list[Any] = []

    def log_metrics(self, metrics: Mapping[str, float], step: int | None = None) -> None:
        ours = self._trainer_peer.report(metrics)
        for logger in self.other_loggers if ours else ():
            logger.log_metrics(ours, step)

    def log_hyperparams(self, *_: Any, **__: Any) -> None:
        """Ignores them."""
