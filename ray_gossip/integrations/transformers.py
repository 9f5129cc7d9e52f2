"""A Hugging Face Trainer as a peer: `prepare_trainer(trainer)`, as with Ray Train, or the callback alone."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from ray_gossip.errors import UserError
from ray_gossip.integrations.callback import Membership, check_one_device, own_folder
from ray_gossip.loop import shard_of
from ray_gossip.loop.session import current

# what a trainer logs of its own speed, which is no curve of a peer
_OF_MACHINE = ("_runtime", "_per_second", "total_flos")


def prepare_trainer(trainer: Trainer, **options: Any) -> Trainer:
    """The same trainer, as a peer: with this peer's part of `train_dataset`, a folder of its own in `output_dir`, and
    the callback ahead of those that log, so that what the callback adds is logged by them. A training that fails or is
    interrupted ends the peer.

    In a run of a driver, `train(resume_from_checkpoint=True)` goes on from the checkpoint of the most steps that any
    peer has saved in `output_dir`, in this run or an earlier one, and begins where there is none.

    Args:
        options: of `ray_gossip.join`, such as `initial_peers`, for a script that no driver has started.

    Raises:
        UserError: it uses several devices, or is prepared already, or there are fewer samples than peers.
    """
    check_one_device(max(trainer.args.world_size, trainer.args.n_gpu), "start it in one process with one GPU")
    if any(isinstance(callback, GossipCallback) for callback in trainer.callback_handler.callbacks):
        raise UserError("this trainer has a GossipCallback already: prepare it once, and leave the callback out")
    if trainer.train_dataset is not None:
        trainer.train_dataset = shard_of(trainer.train_dataset)
    folder, of_all = own_folder(), Path(trainer.args.output_dir)
    if folder is not None:
        trainer.args.output_dir = str(of_all / folder)
    callback = GossipCallback(**options)
    trainer.callback_handler.callbacks.insert(0, callback)
    trainer.train = _as_peer(trainer.train, callback, of_all)
    return trainer


def _as_peer(train: Callable[..., Any], callback: GossipCallback, output_dir: Path) -> Callable[..., Any]:
    """`Trainer.train`, which tells no callback of an error, so that the others would go on waiting for this peer, and
    looks for checkpoints in this peer's own folder, which is new in each run.

    Args:
        output_dir: that of all peers.
    """

    @functools.wraps(train)
    def trains(*args: Any, **kwargs: Any) -> Any:
        wanted = args[0] if args else kwargs.get("resume_from_checkpoint")
        if wanted is True and (session := current()) is not None:
            there = _furthest(output_dir)
            begins = f"its trainer begins: there is no checkpoint in {output_dir.absolute()}"
            session.say(f"its trainer goes on from {there}" if there else begins)
            if args:
                args = (there, *args[1:])
            else:
                kwargs["resume_from_checkpoint"] = there
        try:
            return train(*args, **kwargs)
        except BaseException:
            callback.membership.end(agree=False)
            raise

    return trains


def _furthest(output_dir: Path) -> str | None:
    """The checkpoint of the most steps that any peer has saved there; None: there is none. All peers find the same one:
    with one model from the beginning, none has to fetch another's."""
    whole = "checkpoint-*/trainer_state.json"  # written last; a lone peer has no folder of its own
    folders = [state.parent for state in (*output_dir.glob(whole), *output_dir.glob(f"*/{whole}"))]
    steps = {str(folder): folder.name.removeprefix("checkpoint-") for folder in folders}
    saved = [(int(step), folder) for folder, step in steps.items() if step.isdecimal()]  # else a person has renamed it
    return max(saved)[1] if saved else None


class GossipCallback(TrainerCallback):
    """Joins the swarm when training begins, with the model on its device and the optimizer made; counts the optimizer's
    steps, so that accumulated batches are one, and steps that a gradient scaler skips are none; takes the final average
    when training ends. What the trainer logs is reported; callbacks behind this one log `gossip/peers`,
    `gossip/megabytes_sent` and `gossip/rounds_…`, too.

    Args:
        options: of `ray_gossip.join`.
    """

    def __init__(self, **options: Any) -> None:
        self.membership = Membership(options, how_to_deal="prepare_trainer(trainer)")

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        check_one_device(max(args.world_size, args.n_gpu), "start it in one process with one GPU")
        if args.auto_find_batch_size and current() is not None:
            raise UserError("auto_find_batch_size trains again and again, and a peer joins once: switch it off")
        optimizer = kwargs["optimizer"]
        kwargs["model"].train()  # as the Trainer does next: running statistics are averaged of layers that train
        # of accelerate's: it wraps the one whose steps they are
        self.membership.begin(kwargs["model"], getattr(optimizer, "optimizer", optimizer))

    def on_pre_optimizer_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self.membership.saw(args.train_batch_size)

    def on_substep_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self.membership.saw(args.train_batch_size)  # a last batch that is smaller counts as a whole one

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
        ours = self.membership.report({name: logs[name] for name in logs if not name.endswith(_OF_MACHINE)})
        if "loss" in logs:  # of training; what `evaluate` logs, it also returns, for a search to minimise
            logs.update(ours)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        self.membership.end(agree=True)
