"""A Hugging Face Trainer as a peer: `prepare_trainer(trainer)`, as with Ray Train, or the callback alone."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from ray_gossip.errors import UserError
from ray_gossip.integrations.trainer_peer import TrainerPeer, check_data_parallel, peer_folder_name
from ray_gossip.loop import shard_of
from ray_gossip.loop.session import current_session, note_sign_of_life

# Suffixes of the metrics about speed, which get no curves.
_SPEED_METRICS = ("_runtime", "_per_second", "total_flos")


def prepare_trainer(trainer: Trainer, **options: Any) -> Trainer:
    """Makes a trainer a peer, and returns it. Under torchrun, all processes form one peer.

    The trainer gets this peer's part of `train_dataset`, a folder of its own in `output_dir`, and a `GossipCallback`
    ahead of the callbacks that log. If training fails or is interrupted, the peer leaves.

    Under a driver, `train(resume_from_checkpoint=True)` resumes from the latest checkpoint that any peer has saved in
    `output_dir`, or starts anew if there is none.

    Args:
        options: arguments of `ray_gossip.join`, such as `initial_peers`. Under a driver, only `extra_tensors`.

    Raises:
        UserError: it uses DeepSpeed, or several devices without DDP or FSDP2, is prepared already, or has fewer samples
            than peers.
    """
    _check_trainer_parallelism(trainer.args)
    if any(isinstance(callback, GossipCallback) for callback in trainer.callback_handler.callbacks):
        raise UserError("this trainer has a GossipCallback already: prepare it once, and leave the callback out")
    if trainer.train_dataset is not None:  # no callback could do this: the Trainer fixes max_steps before it calls any
        trainer.train_dataset = shard_of(trainer.train_dataset)
    folder = peer_folder_name()
    of_all = Path(trainer.args.output_dir)
    if folder is not None:
        trainer.args.output_dir = str(of_all / folder)
    callback = GossipCallback(**options)
    trainer.callback_handler.callbacks.insert(0, callback)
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
            session.notify(f"its trainer goes on from {there}" if there else begins)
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
        self.trainer_peer = TrainerPeer(options, how_to_shard="prepare_trainer(trainer)")

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        _check_trainer_parallelism(args)
        if args.auto_find_batch_size and current_session() is not None:
            raise UserError("auto_find_batch_size trains again and again, and a peer joins once: switch it off")
        optimizer = kwargs["optimizer"]
        kwargs["model"].train()  # as the Trainer does next: running statistics are averaged of layers that train
        optimizer = getattr(optimizer, "optimizer", optimizer)  # accelerate wraps it
        self.trainer_peer.join_swarm(kwargs["model"], optimizer, num_processes=args.world_size)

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
