"""Ties a peer's life to that of its `GossipDataParallel`, because a DDP script never calls `leave`."""

from __future__ import annotations

import sys
import weakref
from typing import Any

import torch
from torch import distributed, nn
from torch.distributed.algorithms.join import JoinHook
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from ray_gossip.errors import RayGossipError, UserError
from ray_gossip.loop.rank_decisions import RankDecisions
from ray_gossip.loop.runtime import PeerRuntime
from ray_gossip.loop.uncounted_steps import trainable_parameter_ids
from ray_gossip.state.eval_mode import has_train_and_eval_modes
from ray_gossip.state.tensors.device import is_capturing_graph
from ray_gossip.state.tensors.hidden_state import hide_hook
from ray_gossip.state.tensors.late_changes import LateChanges
from ray_gossip.swarm.gossip.engine import GossipEngine
from ray_gossip.system.current_exception import current_exception

_KEEPS_MODEL = (
    "the script has changed this peer's model after its last step, so the peer keeps it and leaves without the final "
    "average: to get that, call model.peer.leave() before the change"
)
_DROPPED = "the script trains on without its GossipDataParallel, so this peer has left and each rank has its own model"


class WrappedPeer:
    """One rank's peer. It does not keep the wrapper alive."""

    def __init__(self, wrapper: DistributedDataParallel, runtime: PeerRuntime, *, index: int) -> None:
        self.index = index  # of its `TorchJob`
        self.runtime = runtime
        engine = None if runtime.swarm_client is None else runtime.swarm_client.engine
        self.decisions = RankDecisions(runtime, engine) if isinstance(engine, GossipEngine) else None
        self._wrapper = weakref.ref(wrapper)
        self._parameter_ids = {*map(id, runtime.model.parameters())}
        self._has_trained_wrapper = False
        self._late_changes = LateChanges(runtime.averaged)
        self._accepted_step = runtime.local_step  # whose weights `_late_changes` knows
        self._begun_step = -1

    @property
    def is_member(self) -> bool:
        return not self.runtime.has_left and not self.runtime.is_forked

    @property
    def is_dropped(self) -> bool:
        """A script that has kept only `GossipDataParallel(model).peer` from the start still wants that peer."""
        return self._has_trained_wrapper and self._wrapper() is None

    def before_optimizer_step(self, optimizer: Optimizer) -> None:
        if not self._is_trained_by(optimizer):
            return
        if self.is_dropped:
            self.runtime.notifier.say("dropped_wrapper", _DROPPED)
            self.runtime.leave_at_exit()
            return

        self._has_trained_wrapper = self._wrapper() is not None
        if self._begun_step != self.runtime.local_step:  # several optimizers may take turns
            self._begun_step = self.runtime.local_step
            self._late_changes.begin_step()
        if self.decisions is not None:
            self.decisions.begin_step()

    def after_optimizer_step(self, optimizer: Optimizer) -> None:
        """Call it after the step's round."""
        if self._is_trained_by(optimizer):
            self._accept_weights()

    def hand_over_to(self, model: nn.Module) -> None:
        """Call it if a new wrapper of `model` has ended this peer. Refuses to train what nobody averages now."""
        wrapper = self._wrapper()
        if wrapper is not None and trainable_parameter_ids(wrapper) - trainable_parameter_ids(model):
            handle = wrapper.register_forward_pre_hook(torch.compiler.disable(_refuse_training))
            hide_hook(wrapper._forward_pre_hooks, handle.id)

    def end_join_block(self, num_steps: int) -> None:
        """Gives all ranks of the job the mean of those that took the most steps. Peers that share work stay apart."""
        runtime = self.runtime
        if (
            runtime.has_left
            or runtime.call_on_rank_zero(lambda client: client.pacer and client.pacer.share) == "shared"
        ):
            return
        runtime.call_on_rank_zero(lambda client: client.forward_reports(client.engine.finish_round(runtime.local_step)))

        if self.decisions is not None:
            self.decisions.expect_wait()
        steps = torch.zeros(distributed.get_world_size(), dtype=torch.int64, device="cpu")
        steps[distributed.get_rank()] = num_steps
        steps = steps.to(runtime.averaged.device)
        distributed.all_reduce(steps)
        all_steps = steps.tolist()

        with torch.no_grad(), runtime.state.optimizer_eval_mode():
            for tensor in runtime.averaged.current_tensors():
                total = tensor.new_zeros(tensor.shape, dtype=torch.promote_types(tensor.dtype, torch.float32))
                if num_steps == max(all_steps):
                    total.copy_(tensor)
                distributed.all_reduce(total)
                tensor.copy_(total.div_(all_steps.count(max(all_steps))))
        runtime.averaged.drop_remainders()
        self._accept_weights()

    def clean_up(self) -> None:
        """Leaves, with the final average unless that would harm the model. As DDP's clean-up, it does not raise."""
        runtime = self.runtime
        if not self.is_member:
            runtime.leave(agree=False)
        elif (failure := _current_failure()) is not None:
            runtime.notifier.say(
                "final_average",
                f"this peer leaves without the final average, because of a {type(failure).__name__}: if that is the "
                "regular end of training, call model.peer.leave() first",
            )
            runtime.leave(agree=False)
        elif self._has_script_changed_model():
            if not runtime.averages_gradients:  # or its last step has given it the swarm's model already
                runtime.notifier.say("final_average", _KEEPS_MODEL)
            if runtime.swarm_client is not None:
                runtime.swarm_client.drift_check = None  # it would blame training for the change
            runtime.leave_at_exit()
        else:
            try:
                runtime.leave()
            except RayGossipError as error:  # the script may have yet to save its model
                runtime.notifier.say("final_average", f"the final average has failed, so the model stays: {error}")

    def _is_trained_by(self, optimizer: Optimizer) -> bool:
        held = (id(each) for group in optimizer.param_groups for each in group["params"])
        return self.is_member and not self._parameter_ids.isdisjoint(held) and not is_capturing_graph()

    def _accept_weights(self) -> None:
        if not has_train_and_eval_modes(self.runtime.state.optimizer):  # its `eval` would look like a change
            self._late_changes.accept()
            self._accepted_step = self.runtime.local_step

    def _has_script_changed_model(self) -> bool:
        """Returns whether it has done so in any rank of the peer."""
        changes, knows_last_step = self._late_changes, self._accepted_step == self.runtime.local_step
        has_changed = changes.has_other_tensors() or (knows_last_step and changes.has_other_values())
        if sys.exc_info()[1] is not None:  # the other ranks may never come, and `leave` does not wait for them either
            return has_changed
        return bool(self.runtime.ranks.all_reduce_sum(torch.tensor([int(has_changed)], device="cpu")))


class JobJoinHook(JoinHook):
    """Extends the hook of a peer's ranks, so that a `Join` block ends with one model in all peers."""

    def __init__(self, peer_hook: JoinHook, peer: WrappedPeer, wrapper: DistributedDataParallel) -> None:
        self._peer_hook = peer_hook
        self._peer = peer
        self._wrapper = wrapper
        self._first_step = peer.runtime.local_step

    def main_hook(self) -> None:
        self._peer_hook.main_hook()

    def post_hook(self, is_last_joiner: bool) -> None:
        self._peer_hook.post_hook(is_last_joiner)
        if not self._wrapper._join_config.throw_on_early_termination:  # a peer that has thrown would never come
            self._peer.end_join_block(self._peer.runtime.local_step - self._first_step)
        self._first_step = self._peer.runtime.local_step


def _refuse_training(wrapper: nn.Module, _: Any) -> None:
    if wrapper.training and torch.is_grad_enabled():
        raise UserError(
            "a later GossipDataParallel has taken over some parameters of this one, whose others are no longer "
            "averaged: wrap one module that holds both models, or wrap the shared part and each head by itself"
        )


def _current_failure() -> BaseException | None:
    """Returns the exception that the script handles or has died of, unless it is a regular way to end a loop."""
    error = current_exception()
    is_regular = isinstance(error, StopIteration) or (isinstance(error, SystemExit) and not error.code)
    return None if is_regular else error
