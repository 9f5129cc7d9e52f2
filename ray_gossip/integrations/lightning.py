"""A Lightning Trainer as a peer: `Trainer(..., callbacks=[GossipCallback()])`."""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, cast

from ray_gossip.errors import UserError
from ray_gossip.integrations.callback import Membership, check_processes, own_folder, size_of
from ray_gossip.loop import shard_of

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

    Args:
        options: arguments of `ray_gossip.join`, such as `initial_peers`, for a script that no driver has started.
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
        for callback in trainer.callbacks:
            if isinstance(callback, _classes("callbacks", "BaseFinetuning")):
                raise UserError(
                    f"{type(callback).__name__} unfreezes parameters during training, and a peer averages those that "
                    "train when it begins: leave this callback out, and unfreeze them before Trainer.fit"
                )
        self._has_begun = False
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
        self._membership.begin(pl_module, None if others else first, num_processes=trainer.world_size)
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
        self._end(trainer, agree=True)

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Joins for the final round if training resumed at its end, where `on_train_start` is not called."""
        if not self._has_begun:
            self.on_train_start(trainer, pl_module)
            self.on_train_end(trainer, pl_module)

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        self._end(trainer, agree=False)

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
