"""A Hugging Face Trainer as a peer: `prepare_trainer(trainer)`, as with Ray Train, or the callback alone."""

from __future__ import annotations

import functools
import json
import math
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from accelerate.state import GradientState
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.optimization import GreedyLR

from ray_gossip.errors import UserError
from ray_gossip.integrations.trainer_loader import TrainerLoader
from ray_gossip.integrations.trainer_peer import TrainerPeer, check_data_parallel, peer_folder_name
from ray_gossip.loop.session import current_session, note_sign_of_life
from ray_gossip.loop.shard import shard_of
from ray_gossip.system.patch_targets import check_patch_targets

# Suffixes of the metrics about speed, which get no curves.
_SPEED_METRICS = ("_runtime", "_per_second", "total_flos")
_POSITION = "ray_gossip"  # its key among the callbacks' states in the trainer's own checkpoints
_check_targets = functools.partial(check_patch_targets, tested_with="transformers==5.20.*")


def prepare_trainer(trainer: Trainer, *, share_work: bool = False, **options: Any) -> Trainer:
    """Makes a trainer a peer, and returns it. Under torchrun, all processes form one peer.

    The trainer gets this peer's part of `train_dataset`, a folder of its own in `output_dir`, and a `GossipCallback`
    ahead of the callbacks that log. If training fails or is interrupted, the peer leaves.

    Under a driver, `train(resume_from_checkpoint=True)` resumes from the latest checkpoint that any peer has saved in
    `output_dir`, or starts anew if there is none.

    Args:
        share_work: take the batches from `peer.loader` in place of a fixed part, so that a fast peer takes over work of
            a slow or lost one. The scheduler follows the swarm, and the trainer resumes from the run's checkpoints.
        options: arguments of `ray_gossip.join`, such as `initial_peers`. Under a driver, only `extra_tensors`.

    Raises:
        UserError: it uses DeepSpeed, or several devices without DDP or FSDP2, is prepared already, or has fewer samples
            than peers.
    """
    _check_trainer_parallelism(trainer.args)
    if any(isinstance(callback, GossipCallback) for callback in trainer.callback_handler.callbacks):
        raise UserError("this trainer has a GossipCallback already: prepare it once, and leave the callback out")
    callback = GossipCallback(**options)
    callbacks: list[TrainerCallback] = [callback]
    if share_work:
        callback.trainer_peer = TrainerPeer(options, how_to_shard=None)
        callbacks.append(_WorkSharingCallback(trainer, callback.trainer_peer))
    elif trainer.train_dataset is not None:  # no callback could do this: the Trainer fixes max_steps before any runs
        trainer.train_dataset = shard_of(trainer.train_dataset)
    folder = peer_folder_name()
    of_all = Path(trainer.args.output_dir)
    if folder is not None:
        trainer.args.output_dir = str(of_all / folder)
    trainer.callback_handler.callbacks[:0] = callbacks
    trainer.train = _wrap_trainer_train_method(trainer.train, callback, of_all)
    return trainer


def _check_trainer_parallelism(args: TrainingArguments) -> None:
    if args.deepspeed_plugin is not None:  # from `deepspeed=`, or from `accelerate launch`
        raise UserError("this trainer uses DeepSpeed, which a peer cannot: use TrainingArguments(fsdp=True) (FSDP2)")
    is_supported = args.n_gpu <= 1  # several GPUs in one process are DataParallel
    check_data_parallel(max(args.world_size, args.n_gpu), is_supported=is_supported, fix="start it with torchrun")


def _wrap_trainer_train_method(
    train: Callable[..., Any], callback: GossipCallback, output_dir: Path
) -> Callable[..., Any]:
    """Wraps `Trainer.train` to leave the swarm after an error, and to find the checkpoints of all peers.

    The trainer tells no callback of an error, and would look only in this peer's folder, which is new in each run.

    Args:
        output_dir: the folder that holds those of all peers.
    """

    @functools.wraps(train)
    def wrapped_train(*args: Any, **kwargs: Any) -> Any:
        wanted = args[0] if args else kwargs.get("resume_from_checkpoint")
        if wanted is True and (session := current_session()) is not None:
            there = _latest_checkpoint(output_dir)
            begins = f"its trainer begins: there is no checkpoint in {output_dir.absolute()}"
            session.notifier.say("resume", f"its trainer goes on from {there}" if there else begins)
            if args:
                args = (there, *args[1:])
            else:
                kwargs["resume_from_checkpoint"] = there
        try:
            return train(*args, **kwargs)
        except BaseException:
            callback.trainer_peer.leave_swarm(agree=False)
            raise

    return wrapped_train


def _latest_checkpoint(output_dir: Path) -> str | None:
    """Returns the latest checkpoint of any peer, or None. All peers load the same one, so none downloads a model."""
    whole = "checkpoint-*/trainer_state.json"  # written last; a lone peer has no folder of its own
    folders = [state.parent for state in (*output_dir.glob(whole), *output_dir.glob(f"*/{whole}"))]
    steps = {str(folder): folder.name.removeprefix("checkpoint-") for folder in folders}
    saved = [(int(step), folder) for folder, step in steps.items() if step.isdecimal()]  # else a person has renamed it
    return max(saved)[1] if saved else None


class GossipCallback(TrainerCallback):
    """Joins the swarm when training begins, and runs the final round when it ends.

    It counts optimizer steps, so accumulated batches are one step, and a step that a gradient scaler skips is none.
    It reports what the trainer logs, and adds `gossip/peers`, `gossip/megabytes_sent` and `gossip/rounds_…` to the logs
    of the callbacks after it.

    Args:
        options: arguments of `ray_gossip.join`. Under a driver, only `extra_tensors`.
    """

    def __init__(self, **options: Any) -> None:
        self.trainer_peer = TrainerPeer(options, how_to_shard="prepare_trainer(trainer, share_work=True)")

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        _check_trainer_parallelism(args)
        if args.auto_find_batch_size and current_session() is not None:
            raise UserError("auto_find_batch_size trains again and again, and a peer joins once: switch it off")
        kwargs["model"].train()  # as the Trainer does next: running statistics are averaged of layers that train
        self.trainer_peer.join_swarm(
            kwargs["model"],
            kwargs["optimizer"],
            num_processes=args.world_size,
            is_accumulating=lambda: not GradientState().sync_gradients,
        )

    def on_pre_optimizer_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self.trainer_peer.count_samples(args.train_batch_size)

    def on_substep_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self.trainer_peer.count_samples(args.train_batch_size)  # a last batch that is smaller counts as a whole one

    def on_prediction_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Shows that the peer does not hang: an evaluation takes no step, and logs only at its end."""
        note_sign_of_life()

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        logs: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        if logs is None:
            return
        ours = self.trainer_peer.report({name: logs[name] for name in logs if not name.endswith(_SPEED_METRICS)})
        if "loss" in logs:  # not an evaluation, whose logs a hyperparameter search would add up
            logs.update(ours)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self.trainer_peer.leave_swarm(agree=True)


class _WorkSharingCallback(TrainerCallback):
    """Runs the trainer's epochs on a `TrainerLoader`, and saves and restores the trainer with the run's checkpoints.

    It comes right after `GossipCallback`, so the peer has joined, and the trainer's own flow sees what it changes.
    """

    def __init__(self, trainer: Trainer, trainer_peer: TrainerPeer) -> None:
        _check_targets(Trainer, "_run_epoch", "set_initial_training_values")
        self._trainer = trainer
        self._trainer_peer = trainer_peer
        self._get_original_loader = trainer.get_train_dataloader
        self._count_equal_share = trainer.set_initial_training_values
        trainer.get_train_dataloader = self._get_loader
        trainer.set_initial_training_values = self._count_steps
        self._run_trainer_epoch = trainer._run_epoch
        trainer._run_epoch = self._run_epoch

    def _get_loader(self) -> TrainerLoader:
        accelerator, args = self._trainer.accelerator, self._trainer.args
        accelerator.prepare = lambda loader: loader  # it would split the data among the ranks
        try:
            original = self._get_original_loader()
        finally:
            del accelerator.prepare
        args.ignore_data_skip = True  # the loader resumes by itself
        num_processes = self._trainer_peer.num_initial_peers * args.world_size
        accumulate = args.gradient_accumulation_steps
        return TrainerLoader(original, accumulate=accumulate, num_processes=num_processes, seed=args.data_seed)

    def _count_steps(self, args: TrainingArguments, loader: TrainerLoader) -> tuple[Any, ...]:
        """Keeps `max_steps` of an equal share for the scheduler, and lifts the limits on epochs and their length."""
        self._loader = loader
        self._num_epochs, _, *counts, _, max_steps = self._count_equal_share(args, loader)
        return (sys.maxsize, sys.maxsize, *counts, sys.maxsize, max_steps)

    def _run_epoch(self, **kwargs: Any) -> None:
        """Runs an epoch only if work is left, because the trainer takes a step before it checks whether to stop."""
        trainer, loader = self._trainer, self._loader
        if loader.next_epoch is not None:
            if hasattr(loader.dataset, "set_epoch"):  # as accelerate's loader does
                loader.dataset.set_epoch(loader.epoch)
            self._run_trainer_epoch(**kwargs | {"train_dataloader": loader.batches()})
        if not trainer.control.should_training_stop:  # else other peers take over the rest
            loader.end_epoch()
            trainer.control.should_training_stop = loader.next_epoch is None

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        trainer, peer, loader = self._trainer, self._trainer_peer.joined_peer, self._loader
        state.num_train_epochs = self._num_epochs
        is_plateau = isinstance(trainer.lr_scheduler, (ReduceLROnPlateau, GreedyLR))
        parts = {
            "trainer": _SavedTrainerState(state),
            "scaler": trainer.accelerator.scaler,
            "scheduler": trainer.lr_scheduler if is_plateau else None,
        }
        self._trainer_peer.restore_and_save({name: part for name, part in parts.items() if part is not None})
        state.global_step = max(state.global_step, peer.local_step)
        _check_targets(trainer, "_globalstep_last_logged", "_initial_global_step")
        trainer._globalstep_last_logged = trainer._initial_global_step = state.global_step
        max_steps = args.max_steps if args.max_steps > 0 else None
        loader.begin(
            peer,
            num_epochs=args.num_train_epochs if max_steps is None else None,
            max_steps=max_steps,
            read_settings=lambda: {"gradient_accumulation_steps": args.gradient_accumulation_steps},
            position=state.stateful_callbacks.get(_POSITION),
            start=math.floor(state.epoch or 0),
            device=args.device,
        )
        if not is_plateau:
            loader.follow_progress(trainer.lr_scheduler, total_steps=max(1, state.max_steps))
            trainer.lr_scheduler = _FollowedScheduler(trainer.lr_scheduler)

    def on_epoch_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        following = self._loader.epoch + 1
        if (epoch := self._loader.begin_epoch()) is not None and epoch > following:
            state.epoch = max(epoch, state.epoch or 0)

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        loader = self._loader
        self._trainer_peer.checkpoint()
        loader.look_ahead()
        control.should_epoch_stop = loader.next_epoch != loader.epoch
        state.epoch = loader.epochs_done
        # At `max_steps` the trainer evaluates, saves and stops. A fast peer goes beyond an equal share.
        is_done = loader.next_epoch is None
        state.max_steps = state.global_step if is_done else max(state.max_steps, state.global_step + 1)
        if args.save_strategy != "no":
            state.stateful_callbacks[_POSITION] = loader.position()

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self._loader.end()
        if isinstance(self._trainer.lr_scheduler, _FollowedScheduler):
            self._trainer.lr_scheduler = self._trainer.lr_scheduler.scheduler


class _FollowedScheduler:
    """A scheduler that follows the swarm, as the trainer sees it: it reads and saves it, but cannot step it."""

    def __init__(self, scheduler: LRScheduler) -> None:
        self.scheduler = scheduler

    def __getattr__(self, name: str) -> Any:
        return getattr(self.scheduler, name)

    def step(self) -> None:
        """Does nothing."""


class _SavedTrainerState:
    """What a checkpoint of the run holds of a `TrainerState`."""

    _COUNTS = ("log_history", "total_flos", "num_input_tokens_seen")
    _BEST = ("best_metric", "best_global_step", "best_model_checkpoint")

    def __init__(self, state: TrainerState) -> None:
        self._state = state

    def state_dict(self) -> dict[str, str]:
        values = {name: getattr(self._state, name) for name in (*self._COUNTS, *self._BEST)}
        return {"json": json.dumps(values, default=lambda value: value.tolist())}  # logs may hold values of numpy

    def load_state_dict(self, saved: dict[str, str]) -> None:
        values = json.loads(saved["json"])
        is_best_gone = (folder := values["best_model_checkpoint"]) is not None and not Path(folder).is_dir()
        for name in self._COUNTS if is_best_gone else values:
            setattr(self._state, name, values[name])
