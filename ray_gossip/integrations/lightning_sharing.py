"""The part of `GossipCallback(share_work=True)` that steers Lightning's loops, and so depends on their internals."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from ray_gossip.integrations.lightning_classes import check_lightning_targets, lightning_classes
from ray_gossip.integrations.trainer_loader import TrainerLoader, refuse_sharing
from ray_gossip.integrations.trainer_peer import TrainerPeer

if TYPE_CHECKING:
    from lightning.pytorch import LightningModule, Trainer

_CHANGED_IN_FIT_LOOP = (
    "_combined_loader._flattened",
    "_data_fetcher.done",
    "_data_fetcher.length",
    "max_batches",
    "on_advance_start",
    "epoch_loop.max_steps",
    "epoch_loop._batches_that_stepped",
    "epoch_loop.batch_progress.is_last_batch",
    "epoch_loop.automatic_optimization.optim_progress.optimizer.step.total.completed",
    "epoch_loop.manual_optimization.optim_step_progress.total.completed",
)


class WorkSharingCallback(*lightning_classes("callbacks", "Callback")):  # type: ignore[misc]
    """Runs the trainer's epochs on a `TrainerLoader`, and saves and restores the trainer with the run's checkpoints.

    It comes right after `GossipCallback`. Scripts compute their schedules from the trainer's `max_steps` and the length
    of its epoch, so these keep the values for an equal share of the work. A limit is raised only when a fast peer
    reaches it.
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
            if isinstance(callback, lightning_classes("callbacks", "BaseFinetuning", "StochasticWeightAveraging")):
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
        self._is_second_fit = position is not None  # with new schedulers
        self._global_step = trainer.global_step

        check_lightning_targets(trainer.fit_loop, "_data_source.dataloader")
        source = trainer.fit_loop._data_source

        def build_loader() -> TrainerLoader:
            self._loader = TrainerLoader(
                type(source).dataloader(source),
                accumulate=trainer.accumulate_grad_batches,
                num_processes=self._trainer_peer.num_initial_peers * trainer.world_size,
                finds_last=True,
            )
            return self._loader

        source.dataloader = build_loader

    def on_save_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        if self._loader is not None and (position := self._loader.position()):
            checkpoint["ray_gossip"] = position

    def on_load_checkpoint(self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]) -> None:
        """Removes the counters of the trainer's loops from its checkpoint: they describe one peer, not the swarm."""
        if trainer.state.fn == "fit" and (loops := checkpoint.pop("loops", None)) is not None:
            num_epochs = loops["fit_loop"]["epoch_progress"]["current"]["processed"]
            self._own_checkpoint = {"position": checkpoint.get("ray_gossip"), "start": num_epochs}
            self._global_step = checkpoint["global_step"]
            self._is_second_fit = False

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        check_lightning_targets(trainer.fit_loop, *_CHANGED_IN_FIT_LOOP)
        peer, configs = self._trainer_peer.joined_peer, trainer.lr_scheduler_configs
        if configs and not pl_module.automatic_optimization:
            refuse_sharing("schedulers that the module steps by itself")
        modules = lightning_classes("core", "LightningModule")
        if not any(type(pl_module).lr_scheduler_step is each.lr_scheduler_step for each in modules):
            refuse_sharing("lr_scheduler_step")
        # Lightning's `max_steps` counts the steps of all optimizers, so the number of batches is unknown.
        if self._max_steps >= 0 and len(trainer.optimizers) > 1:
            refuse_sharing("max_steps and several optimizers", "set max_epochs instead")
        counts_steps = self._max_steps >= 0 or any(config.interval == "step" for config in configs)
        accumulation_schedulers = lightning_classes("callbacks", "GradientAccumulationScheduler")
        if counts_steps and any(isinstance(callback, accumulation_schedulers) for callback in trainer.callbacks):
            refuse_sharing("GradientAccumulationScheduler and max_steps or a scheduler of steps", "count in epochs")
        self._trainer_peer.restore_and_save(_stateful_parts(trainer))
        _set_global_step(trainer, max(self._global_step, peer.local_step * len(trainer.optimizers)))
        max_steps = None if self._max_steps < 0 else self._max_steps
        num_epochs = None if trainer.max_epochs is None or trainer.max_epochs < 0 else trainer.max_epochs
        settings = ["max_epochs", "accumulate_grad_batches"] if counts_steps else ["max_epochs"]
        self.loader.begin(
            peer,
            num_epochs=num_epochs,
            max_steps=max_steps,
            read_settings=lambda: {name: getattr(trainer, name) for name in settings},
            **self._own_checkpoint,
        )
        self._frequencies = [(config, config.frequency) for config in configs if not config.reduce_on_plateau]
        for config, frequency in self._frequencies:
            per_epoch = 1 / frequency
            if config.interval == "step":  # its frequency counts the batches of an epoch, but only those that step
                per_epoch = len(self.loader) // math.lcm(frequency, trainer.accumulate_grad_batches)
            if total_steps := round(self.loader.total_epochs * per_epoch, 6):
                self.loader.follow_progress(config.scheduler, total_steps=total_steps, starts_here=self._is_second_fit)
            config.frequency = sys.maxsize
        if isinstance(trainer.val_check_interval, float) and trainer.val_check_interval == 1:
            trainer.val_check_batch = float("inf")  # after the last batch, whichever that is
        trainer.fit_loop._combined_loader._flattened = [self._batches(trainer)]
        trainer.fit_loop.on_advance_start = partial(self._begin_epoch, trainer)
        iter(trainer.fit_loop._data_fetcher)
        self._allow_next_step(trainer)
        _set_epoch(trainer, self.loader.next_epoch or 0)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        loader = self.loader
        if (batch_idx + 1) % trainer.accumulate_grad_batches == 0 or trainer.is_last_batch:
            self._trainer_peer.checkpoint()
        loader.look_ahead()
        self._set_epoch_length(
            trainer, trainer.fit_loop._data_fetcher.fetched, is_over=loader.next_epoch != loader.epoch
        )
        if loader.next_epoch is not None:
            self._allow_next_step(trainer)
            return
        trainer.fit_loop.epoch_loop.max_steps = self._max_steps
        has_all_epochs = loader.epoch + 1 == trainer.max_epochs and batch_idx + 1 >= len(loader)
        if not (has_all_epochs and trainer.is_last_batch) and not 0 <= self._max_steps <= trainer.global_step:
            trainer.should_stop = True  # a slow peer never reaches max_steps or max_epochs; this also validates
            trainer.fit_loop._data_fetcher.done = True  # in spite of min_steps

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        if not trainer.should_stop:  # else other peers take over the rest
            self.loader.end_epoch()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.loader.end()
        del trainer.fit_loop.on_advance_start
        trainer.fit_loop.epoch_loop.max_steps = self._max_steps
        for config, frequency in self._frequencies:
            config.frequency = frequency

    def _begin_epoch(self, trainer: Trainer) -> None:
        """Runs before the hooks of all callbacks, so that each sees the right epoch if this peer leaves some out."""
        if (epoch := self.loader.begin_epoch()) is None:
            raise StopIteration  # Lightning's loop over the epochs ends with it
        _set_epoch(trainer, epoch)
        trainer.fit_loop.max_batches = len(self.loader)
        type(trainer.fit_loop).on_advance_start(trainer.fit_loop)

    def _batches(self, trainer: Trainer) -> Iterator[Any]:
        for batch in self.loader.batches():
            self._set_epoch_length(
                trainer, trainer.fit_loop._data_fetcher.fetched + 1, is_over=self.loader.is_last_batch
            )
            yield batch

    def _set_epoch_length(self, trainer: Trainer, num_fetched: int, *, is_over: bool) -> None:
        """Ends Lightning's epoch with the latest batch if the pass is over, and else keeps it going."""
        fit_loop, loader = trainer.fit_loop, self.loader
        is_cut_by_max_steps = loader.epoch < loader.total_epochs < loader.epoch + 1 and not trainer.fast_dev_run
        is_last = is_over and not (is_cut_by_max_steps and loader.next_epoch in (loader.epoch, None))
        length = num_fetched if is_last else max(len(loader), num_fetched + 1)
        fit_loop.max_batches = fit_loop._data_fetcher.length = length
        fit_loop.epoch_loop.batch_progress.is_last_batch = fit_loop._data_fetcher.done = is_last

    def _allow_next_step(self, trainer: Trainer) -> None:
        if self._max_steps >= 0:
            trainer.fit_loop.epoch_loop.max_steps = max(self._max_steps, trainer.global_step + 1)


def _stateful_parts(trainer: Trainer) -> dict[str, Any]:
    """Returns what a run's checkpoint holds of a trainer, besides the module and a single optimizer."""
    # A checkpoint callback knows the files of its folder, and a resumed run has a new folder.
    callbacks = [callback for callback in trainer.callbacks if callback not in trainer.checkpoint_callbacks]
    parts = {callback.state_key: callback for callback in callbacks} | {"precision": trainer.precision_plugin}
    for callback in callbacks:
        if isinstance(callback, lightning_classes("callbacks", "WeightAveraging")):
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
