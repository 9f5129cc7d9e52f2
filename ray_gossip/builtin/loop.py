"""The built-in training loop. It uses its `LoopPeer` as a user's loop does; `host.py` builds what it needs."""

from __future__ import annotations

import contextlib
import time
from typing import Literal

from torch.optim.lr_scheduler import LambdaLR

from ray_gossip.builtin.evaluation import find_samples
from ray_gossip.builtin.optimizer import lr_schedule
from ray_gossip.builtin.trainer import Trainer
from ray_gossip.builtin.work import BuiltinWork
from ray_gossip.errors import DivergedError, OverflowsError, UserError
from ray_gossip.events.records import Confusion, Evaluating, Evaluation, Statistics
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.session import Session
from ray_gossip.state.eval_mode import has_train_and_eval_modes

_EVALUATION_REPORT_S = 1.0  # between two reports of how far an evaluation is


def train(trainer: Trainer, peer: LoopPeer, session: Session) -> int:
    """Trains for the config's length, and takes the final average. Returns the step of the last evaluation.

    Raises:
        StopRequested: the driver has asked the loop to end.
    """
    config = session.config
    work = BuiltinWork(trainer, peer, session)
    scheduler = LambdaLR(trainer.own_optimizer, lr_schedule(config.optimizer, work.num_steps))
    peer.follow_progress(scheduler, total_steps=work.num_steps)

    _show_notices(trainer, session)
    evaluated_step = None
    for step in work.steps():
        # The swarm's step may jump, but all peers report their evaluations at the same steps.
        due_step = step - step % config.train.eval_every
        if evaluated_step is not None and evaluated_step < due_step:
            _evaluate(trainer, session, "peer", due_step)
        evaluated_step = max(due_step, evaluated_step or 0)
        with trainer.lock.hold():
            num_samples = _take_step(trainer, peer)
            trainer.update_ema()
            peer.step(samples=num_samples)
            peer.checkpoint()
        _show_notices(trainer, session)

    peer.runtime.finish_round()
    _evaluate(trainer, session, "peer", work.last_step)
    peer.runtime.take_final_average()
    return work.last_step


def finish_averaged_model(trainer: Trainer, session: Session, step: int) -> None:
    """Chooses the statistics of BatchNorm, and evaluates on all samples. For the peer whose model is saved."""
    with trainer.lock.hold():
        batch_norm = trainer.finalize_batch_norm()
    _evaluate(trainer, session, "merged", step, batch_norm=batch_norm)


def _take_step(trainer: Trainer, peer: LoopPeer) -> int:
    """Returns the samples that this process has used. If fp16 always overflows, it tries another peer's model.

    Raises:
        OverflowsError: that does not help, or no peer has a model to give.
    """
    samples_before = trainer.samples
    while True:
        try:
            trainer.step()
            return (trainer.samples - samples_before) // trainer.ranks.size
        except OverflowsError as overflows:
            _restore_after_overflows(peer, overflows)


def _restore_after_overflows(peer: LoopPeer, overflows: OverflowsError) -> None:
    try:
        peer.runtime.call_on_rank_zero(lambda client: client.restore_from_peer(peer.local_step, str(overflows)))
    except (DivergedError, UserError):  # engine=hivemind raises UserError, because it cannot take over a model
        raise overflows from None  # its message names more fixes


def _evaluate(
    trainer: Trainer, session: Session, model: Literal["peer", "merged"], step: int, *, batch_norm: Statistics = "none"
) -> None:
    """Evaluates in rank 0. A long evaluation reports how far it is, and ends early at a stop."""
    if session.ranks.rank > 0:
        return
    if model == "peer":
        session.report_progress()  # so that the training loss beside this evaluation ends at its step
    index, split, reported_at = session.peer_index, session.config.data.evaluated_split, time.monotonic()

    def report_progress(share_done: float) -> None:
        nonlocal reported_at
        if time.monotonic() - reported_at >= _EVALUATION_REPORT_S:
            if session.stopping.is_set():
                raise InterruptedError
            reported_at = time.monotonic()
            session.queue_records(
                Evaluating(peer_index=index, wall_time=time.time(), model=model, share_done=share_done)
            )

    # A schedule-free optimizer moves the parameters for an evaluation, so no other thread may read them.
    lock = trainer.lock.hold() if has_train_and_eval_modes(trainer.optimizer) else contextlib.nullcontext()
    with lock, contextlib.suppress(InterruptedError):
        result = trainer.evaluate(split, is_final=model == "merged", on_batch=report_progress)._asdict()
        num_sampled = session.config.train.eval_samples
        if model == "peer" and num_sampled is not None and num_sampled < len(find_samples(trainer.dataset, split)[1]):
            result["num_samples"] = num_sampled
        counts = trainer.confusion_counts if model == "merged" else ()
        if model == "merged" and split == "validation":
            tested = trainer.evaluate("test", is_final=True, on_batch=report_progress)
            result |= {"test_accuracy": tested.accuracy, "test_loss": tested.loss}
        result["clock"] = session.end_evaluation()
        session.queue_records(
            Evaluation(
                peer_index=index, wall_time=time.time(), local_step=step, model=model, batch_norm=batch_norm, **result
            )
        )
        if counts:
            names = trainer.dataset.class_names or tuple(map(str, range(trainer.dataset.num_outputs)))
            session.queue_records(
                Confusion(peer_index=index, wall_time=time.time(), class_names=names, counts=counts, split=split)
            )
    _show_notices(trainer, session)


def _show_notices(trainer: Trainer, session: Session) -> None:
    for notice in trainer.take_notices():
        session.report_notice(notice)
