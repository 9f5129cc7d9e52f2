"""A Lightning Trainer as a peer: `Trainer(..., callbacks=[GossipCallback()])`."""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, cast

import torch

from ray_gossip.errors import UserError
from ray_gossip.integrations.callback import Membership, check_processes, own_folder, size_of
from ray_gossip.loop import shard_of
from ray_gossip.training.named_tensors import NamedTensor, walk

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

__all__ = ["GossipCallback", "shard_of"]

# Lightning is published under two names, each with its own copy of every class. A script may use either.
_PACKAGES = [name for name in ("lightning.pytorch", "pytorch_lightning") if find_spec(name.partition(".")[0])]
if not _PACKAGES:
    raise ModuleNotFoundError("ray_gossip.integrations.lightning needs Lightning: pip install lightning")


def _classes(module: str, *names: str) -> tuple[Any, ...]:
    """Returns these classes of a module of Lightning, from each package that has them."""
    modules = [importlib.import_module(f"{package}.{module}") for package in _PACKAGES]
    return tuple(getattr(each, name) for each in modules for name in names if hasattr(each, name))


class GossipCallback(*_classes("callbacks", "Callback")):  # type: ignore[misc]
    """Joins the swarm when training begins, and runs the final round when it ends.

    It counts optimizer steps, so accumulated batches are one step, and a step that a gradient scaler skips is none.
    With several optimizers it counts those of the first. With a `ddp` strategy, all processes form one peer.

    It reports what the module logs, and adds `gossip/peers`, `gossip/megabytes_sent` and `gossip/rounds_…` to the
    trainer's own loggers.

    With a fine-tuning callback, it also averages the layers that this may unfreeze.

    Args:
        options: arguments of `ray_gossip.join`, such as `initial_peers`. Under a driver, only `extra_tensors`.
    """

    def __init__(self, **options: Any) -> None:
        self._membership = Membership(options, how_to_shard="DataLoader(shard_of(dataset), ...)")
        self._reporter = _Reporter(self._membership)
        self._num_steps, self._counting = 0, cast(Any, None)  # with several optimizers: in this batch
        self._has_begun = False  # the current training

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuses what a peer cannot do, and gives the trainer folders of its own."""
        if stage != "fit":  # it evaluates the averaged model
            self._listen(trainer)
            return
        is_ddp = isinstance(trainer.strategy, _classes("strategies", "DDPStrategy"))
        is_sharded = isinstance(trainer.strategy, _classes("strategies", "DeepSpeedStrategy"))
        check_processes(trainer.world_size, is_ddp=is_ddp and not is_sharded, fix='use Trainer(strategy="ddp")')
        self._has_begun = False
        self._run_after_weight_averaging(trainer)
        folder = own_folder()
        if folder is not None:
            _keep_apart(trainer, folder)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self._has_begun = True
        own = {id(parameter) for parameter in pl_module.parameters()}
        groups = [group for optimizer in trainer.optimizers for group in optimizer.param_groups]
        if not any(id(parameter) in own for group in groups for parameter in group["params"]):
            raise UserError(
                "configure_optimizers gives no optimizer, and a peer counts an optimizer's steps: return one"
            )
        first, *others = trainer.optimizers
        # With several optimizers, a forward pass may precede a step and its backward pass follow it. So a round may
        # change the parameters only at the end of a batch.
        self._membership.begin(
            pl_module,
            None if others else first,
            num_processes=trainer.world_size,
            trained_later=_finetuned_tensors(trainer, pl_module),
        )
        self._num_steps, self._counting = 0, first.register_step_post_hook(self._stepped) if others else None
        self._listen(trainer)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        if (size := size_of(batch)) is not None:
            self._membership.saw(size)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        for _ in range(self._num_steps):
            self._membership.step()
        self._num_steps = 0

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        self._forget(trainer)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Runs the final round. `WeightAveraging` has copied its weights into the model by now."""
        self._end(trainer, agree=True)
        for callback in trainer.callbacks:
            if isinstance(callback, _classes("callbacks", "WeightAveraging")):  # it validates and saves its own copy
                callback._average_model.module.load_state_dict(pl_module.state_dict())

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Joins for the final round if training resumed at its end, where `on_train_start` is not called."""
        if self._has_begun:
            return
        # Lightning has moved the model to the CPU by now, but NCCL broadcasts only tensors on the GPU.
        resting_device = pl_module.device
        _move(trainer, pl_module, trainer.strategy.root_device)
        try:
            self.on_train_start(trainer, pl_module)
            self._end(trainer, agree=True)
        finally:
            _move(trainer, pl_module, resting_device)

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        self._end(trainer, agree=False)

    def _run_after_weight_averaging(self, trainer: Trainer) -> None:
        """Moves EMA and SWA ahead of this callback, or they would replace the final average by this peer's weights."""
        averaging = _classes("callbacks", "WeightAveraging", "StochasticWeightAveraging")
        index = trainer.callbacks.index(self)
        rest = sorted(trainer.callbacks[index:], key=lambda callback: not isinstance(callback, averaging))
        trainer.callbacks = trainer.callbacks[:index] + rest  # a new list: the trainer is iterating over the old one

    def _end(self, trainer: Trainer, *, agree: bool) -> None:
        self._forget(trainer)
        if self._counting is not None:
            self._counting.remove()
            self._counting = None
        self._membership.end(agree=agree)

    def _stepped(self, optimizer: Any, *_: Any) -> None:
        if not getattr(optimizer, "found_inf", None):  # a fused optimizer skips the step by itself after an overflow
            self._num_steps += 1

    def _listen(self, trainer: Trainer) -> None:
        self._reporter.others, self._reporter.folder = list(trainer.loggers), trainer.default_root_dir
        trainer.loggers = [*trainer.loggers, self._reporter]

    def _forget(self, trainer: Trainer) -> None:
        trainer.loggers = [logger for logger in trainer.loggers if logger is not self._reporter]


def _finetuned_tensors(trainer: Trainer, pl_module: LightningModule) -> list[str]:
    """Returns the names of the parameters and running statistics that a fine-tuning callback may unfreeze."""
    callbacks = [each for each in trainer.callbacks if isinstance(each, _classes("callbacks", "BaseFinetuning"))]
    if not callbacks:
        return []
    is_backbone_only = all(type(each) in _classes("callbacks", "BackboneFinetuning") for each in callbacks)
    unfrozen = pl_module.backbone if is_backbone_only else pl_module  # a subclass may unfreeze anything
    modules = set(unfrozen.modules())
    return [found.name for found in walk(pl_module) if found.module in modules and _can_train(found)]


def _can_train(found: NamedTensor) -> bool:
    """Returns False for constants such as masks, and for quantized weights."""
    is_parameter = isinstance(found.tensor, torch.nn.Parameter)
    is_statistic = found.is_persistent and found.attribute in ("running_mean", "running_var")
    return (is_parameter or is_statistic) and found.can_be_averaged


def _move(trainer: Trainer, pl_module: LightningModule, device: torch.device) -> None:
    """Moves the model and the state of its optimizers."""
    if pl_module.device != device:
        pl_module.to(device)
        for optimizer in trainer.optimizers:
            optimizer.load_state_dict(optimizer.state_dict())  # puts the state on the device of each parameter


def _keep_apart(trainer: Trainer, folder: str) -> None:
    """Makes loggers and checkpoints write to this folder, unless the script has named a logger's version.

    All peers of a machine would pick the same next version number, and delete each other's checkpoints.
    """
    for logger in trainer.loggers:
        has_versions = isinstance(logger, _classes("loggers", "TensorBoardLogger", "CSVLogger"))
        if has_versions and not isinstance(logger.version, str):
            logger._version, logger._experiment = folder, None
    for callback in trainer.checkpoint_callbacks:
        has_own_folder = getattr(callback, "dirpath", None) or not trainer.loggers  # else it uses the logger's
        if isinstance(callback, _classes("callbacks", "ModelCheckpoint")) and has_own_folder:
            callback.dirpath = f"{callback.dirpath or f'{trainer.default_root_dir}/checkpoints'}/{folder}"


class _Reporter(*_classes("loggers.logger", "DummyLogger")):  # type: ignore[misc]
    """Receives what the module logs. As a DummyLogger, it accepts any call that a script makes to all its loggers."""

    name = "ray_gossip"
    version = ""
    folder = ""

    @property
    def save_dir(self) -> str:
        """The folder to which a Trainer without loggers writes."""
        return self.folder

    def __init__(self, membership: Membership) -> None:
        super().__init__()
        self._membership = membership
        self.others: list[Any] = []

    def log_metrics(self, metrics: Mapping[str, float], step: int | None = None) -> None:
        ours = self._membership.report(metrics)
        for logger in self.others if ours else ():
            logger.log_metrics(ours, step)

    def log_hyperparams(self, *_: Any, **__: Any) -> None:
        """Ignores them."""
