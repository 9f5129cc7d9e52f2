"""A Lightning Trainer as a peer: `Trainer(..., callbacks=[GossipCallback(share_work=True)])`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import torch
from torch.nn.parallel import DistributedDataParallel

from ray_gossip.errors import UserError
from ray_gossip.integrations.lightning_classes import check_lightning_targets, lightning_classes
from ray_gossip.integrations.lightning_sharing import WorkSharingCallback
from ray_gossip.integrations.trainer_peer import (
    TrainerPeer,
    check_data_parallel,
    infer_batch_size,
    peer_folder_name,
)
from ray_gossip.loop.session import note_sign_of_life
from ray_gossip.loop.shard import shard_of
from ray_gossip.state.optimizers.eager import exclude_from_compilation
from ray_gossip.state.optimizers.overflows import OverflowFilter
from ray_gossip.state.sharded_state import reshard
from ray_gossip.state.tensors.named_tensors import NamedTensor, iter_named_tensors

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

__all__ = ["GossipCallback", "shard_of"]


class GossipCallback(*lightning_classes("callbacks", "Callback")):  # type: ignore[misc]
    """Joins the swarm when training begins, and runs the final round when it ends.

    It counts optimizer steps, so accumulated batches are one step, and a step that a gradient scaler skips is none.
    With several optimizers it counts those of the first. With a `ddp` strategy, or with `fully_shard` under
    `ModelParallelStrategy`, all processes form one peer.

    It reports what the module logs, and adds `gossip/peers`, `gossip/megabytes_sent` and `gossip/rounds_…` to the
    trainer's own loggers.

    If the trainer has a fine-tuning callback, the layers that this callback may unfreeze are averaged from the start.

    Args:
        share_work: take the batches of the training's DataLoader from `peer.loader`, so that a fast peer takes over
            work of a slow or lost one. Schedulers follow the swarm, and the trainer resumes from the run's checkpoints.
        options: arguments of `ray_gossip.join`, such as `initial_peers`. Under a driver, only `extra_tensors`.
    """

    def __init__(self, *, share_work: bool = False, **options: Any) -> None:
        self._trainer_peer = TrainerPeer(
            options, how_to_shard=None if share_work else "GossipCallback(share_work=True)"
        )
        self._sharing_callback = WorkSharingCallback(self._trainer_peer) if share_work else None
        self._logger = _PeerLogger(self._trainer_peer)
        self._num_steps = 0  # with several optimizers: in this batch
        self._step_hook: Any = None
        self._overflows = OverflowFilter()
        self._has_begun = False  # the current training

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuses what a peer cannot do, and gives the trainer folders of its own."""
        if stage != "fit":  # it evaluates the averaged model
            self._attach_logger(trainer)
            return
        fix = 'use Trainer(strategy="ddp"), or ModelParallelStrategy with fully_shard'
        for name, strategy in (("DeepSpeed", "DeepSpeedStrategy"), ("FSDP1", "FSDPStrategy")):
            if isinstance(trainer.strategy, lightning_classes("strategies", strategy)):
                raise UserError(f"this trainer uses {name}, which a peer cannot: {fix}")
        supported = lightning_classes("strategies", "DDPStrategy", "ModelParallelStrategy")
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
            is_accumulating=lambda: _is_accumulating(trainer),
        )
        self._num_steps = 0
        self._step_hook = (
            first.register_step_post_hook(exclude_from_compilation(self._on_optimizer_step)) if others else None
        )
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
            if isinstance(callback, lightning_classes("callbacks", "WeightAveraging")):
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
        averaging = lightning_classes("callbacks", "WeightAveraging", "StochasticWeightAveraging")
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
        if not self._overflows.is_skipped(optimizer):
            self._num_steps += 1

    def _attach_logger(self, trainer: Trainer) -> None:
        self._logger.other_loggers = list(trainer.loggers)
        self._logger.folder = trainer.default_root_dir
        trainer.loggers = [*trainer.loggers, self._logger]

    def _detach_logger(self, trainer: Trainer) -> None:
        trainer.loggers = [logger for logger in trainer.loggers if logger is not self._logger]


def _is_accumulating(trainer: Trainer) -> bool:
    if isinstance(trainer.model, DistributedDataParallel) and not trainer.model.require_backward_grad_sync:
        return True
    check_lightning_targets(trainer.fit_loop, "_should_accumulate")
    return bool(trainer.lightning_module.automatic_optimization and trainer.fit_loop._should_accumulate())


def _finetuned_tensor_names(trainer: Trainer, pl_module: LightningModule) -> list[str]:
    """Returns the names of the parameters and running statistics that a fine-tuning callback may unfreeze."""
    callbacks = [
        each for each in trainer.callbacks if isinstance(each, lightning_classes("callbacks", "BaseFinetuning"))
    ]
    if not callbacks:
        return []
    is_backbone_only = all(type(each) in lightning_classes("callbacks", "BackboneFinetuning") for each in callbacks)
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
        has_versions = isinstance(logger, lightning_classes("loggers", "TensorBoardLogger", "CSVLogger"))
        if has_versions and not isinstance(logger.version, str):
            check_lightning_targets(logger, "_version", "_experiment")
            logger._version = folder
            logger._experiment = None
    for callback in trainer.checkpoint_callbacks:
        has_own_folder = getattr(callback, "dirpath", None) or not trainer.loggers  # else it uses the logger's
        if isinstance(callback, lightning_classes("callbacks", "ModelCheckpoint")) and has_own_folder:
            callback.dirpath = f"{callback.dirpath or f'{trainer.default_root_dir}/checkpoints'}/{folder}"


class _PeerLogger(*lightning_classes("loggers.logger", "DummyLogger")):  # type: ignore[misc]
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
