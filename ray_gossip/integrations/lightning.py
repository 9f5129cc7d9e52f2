"""A Lightning Trainer as a peer: `Trainer(..., callbacks=[GossipCallback()])`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import BaseFinetuning, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger, Logger, TensorBoardLogger
from lightning.pytorch.loggers.logger import DummyLogger

from ray_gossip.errors import UserError
from ray_gossip.integrations.callback import Membership, check_one_device, own_folder, size_of
from ray_gossip.loop import shard_of

__all__ = ["GossipCallback", "shard_of"]


class GossipCallback(Callback):
    """Joins the swarm when training begins, with the model on its device and the optimizer made; counts the optimizer's
    steps, so that accumulated batches are one, and steps that a gradient scaler skips are none; takes the final average
    when training ends. What the module logs is reported, at the steps at which Lightning logs it; its own loggers get
    `gossip/peers`, `gossip/megabytes_sent` and `gossip/rounds_…` at the same steps.

    Of several optimizers, as with manual optimization, the first one's steps are counted, and rounds end with a batch.

    Args:
        options: of `ray_gossip.join`, such as `initial_peers`, for a script that no driver has started.
    """

    def __init__(self, **options: Any) -> None:
        self._membership = Membership(options, how_to_deal="DataLoader(shard_of(dataset), ...)")
        self._reporter = _Reporter(self._membership)
        self._num_steps, self._counting = 0, cast(Any, None)  # of several optimizers, the first one's in this batch
        self._has_begun = False  # the present training

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Before anything is made: refuse what a peer cannot do, and keep apart what the peers' trainers write."""
        if stage != "fit":  # after a training, what is measured is of the merged model
            self._listen(trainer)
            return
        check_one_device(trainer.world_size, "Trainer(devices=1, num_nodes=1)")
        for callback in trainer.callbacks:
            if isinstance(callback, BaseFinetuning):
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
        # of several, a loss may have gone forward before one steps and backward after it: a round ends with the batch
        self._membership.begin(pl_module, None if others else first)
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
        """A training that goes on from its own end has no `on_train_start`, and the others wait for this peer."""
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
        if not getattr(optimizer, "found_inf", None):  # a fused one leaves out what a gradient scaler found infinite
            self._num_steps += 1

    def _listen(self, trainer: Trainer) -> None:
        self._reporter.others, self._reporter.folder = list(trainer.loggers), trainer.default_root_dir
        trainer.loggers = [*trainer.loggers, self._reporter]

    def _forget(self, trainer: Trainer) -> None:
        trainer.loggers = [logger for logger in trainer.loggers if logger is not self._reporter]


def _keep_apart(trainer: Trainer, folder: str) -> None:
    """Have loggers and checkpoints write to folders of this peer's own: the next free number is the same for all peers
    of a machine, and each would delete the checkpoints of the others. A version that is a text stays: the script has
    chosen it."""
    for logger in trainer.loggers:
        if isinstance(logger, (TensorBoardLogger, CSVLogger)) and not isinstance(logger.version, str):
            logger._version, logger._experiment = folder, None
    for callback in trainer.checkpoint_callbacks:
        if isinstance(callback, ModelCheckpoint) and (callback.dirpath or not trainer.loggers):  # else: the logger's
            callback.dirpath = f"{callback.dirpath or f'{trainer.default_root_dir}/checkpoints'}/{folder}"


class _Reporter(DummyLogger):
    """Hears what the module logs, when Lightning logs it; a script that goes through its loggers may ask it for
    anything."""

    name = "ray_gossip"
    version = ""
    folder = ""

    @property
    def save_dir(self) -> str:
        """Where a Trainer without loggers writes."""
        return self.folder

    def __init__(self, membership: Membership) -> None:
        super().__init__()
        self._membership = membership
        self.others: list[Logger] = []

    def log_metrics(self, metrics: Mapping[str, float], step: int | None = None) -> None:
        ours = self._membership.report(metrics)
        for logger in self.others if ours else ():
            logger.log_metrics(ours, step)

    def log_hyperparams(self, *_: Any, **__: Any) -> None:
        """They are in the script."""
