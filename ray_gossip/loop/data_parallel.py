"""`GossipDataParallel`: takes the place of `DistributedDataParallel` in a script, without any other change."""

from __future__ import annotations

import contextlib
import functools
import gc
import inspect
import multiprocessing.util
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any, Literal

import torch
from torch import distributed, nn
from torch.distributed.algorithms.join import JoinHook
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from ray_gossip.config.error_text import suggest_names
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.loading import to_config
from ray_gossip.config.schema import Config
from ray_gossip.errors import UserError
from ray_gossip.events.records import Notice
from ray_gossip.loop.join_swarm import join
from ray_gossip.loop.session import current_session
from ray_gossip.loop.stderr_reporter import print_notice
from ray_gossip.loop.torch_job import PeerDataParallel, TorchJob, check_model_and_peer_per
from ray_gossip.loop.wrapped_peer import JobJoinHook, WrappedPeer
from ray_gossip.state.sharded_state import is_sharded
from ray_gossip.state.torch_names import check_torch_targets
from ray_gossip.text import format_count

_JOIN_OPTIONS = inspect.signature(join).parameters.keys() - {"model", "process_group"}
_DDP_SIGNATURE = inspect.signature(DistributedDataParallel)
_peers: list[WrappedPeer] = []  # of this process, in the same order in all ranks


class GossipDataParallel(PeerDataParallel):
    """A `DistributedDataParallel` whose machines gossip instead of averaging their gradients at every step.

    Example:
        torch.distributed.init_process_group()
        model = ray_gossip.GossipDataParallel(model, device_ids=[local_rank])

    Each machine of the default process group is a peer, and its ranks average their gradients as under DDP. The peers
    average their weights after the steps of whichever optimizers train the model, and keep their steps equal.
    `destroy_process_group()` takes the final average, unless the script has changed the model since its last step.
    Without that call, the peer leaves when the script ends.

    Args:
        module, args: as for `DistributedDataParallel`.
        peer_per: "machine" or "process". None: each machine is a peer, but on a single machine each process is.
        average: sets `gossip.average`. With "gradients", each backward pass ends with the mean gradient of all ranks,
            as under DDP, but in fewer bytes.
        options: other arguments of `DistributedDataParallel`, and those of `ray_gossip.join`, such as `config`.

    Attributes:
        peer: the `LoopPeer`.
        process_group: the ranks of this peer.

    Raises:
        UserError: there is no process group, or an argument is invalid or not supported.
        SwarmError: as in `join`.
    """

    def __init__(
        self,
        module: nn.Module,
        *args: Any,
        peer_per: Literal["machine", "process"] | None = None,
        average: Literal["weights", "gradients"] | None = None,
        **options: Any,
    ) -> None:
        join_options = {name: options.pop(name) for name in _JOIN_OPTIONS & options.keys()}
        join_options["config"] = _with_patient_final_average(
            _with_average(to_config(join_options.get("config")), average)
        )
        averages_gradients = join_options["config"].gossip.averages_gradients
        check_model_and_peer_per(module, peer_per or "machine", fix="pass the plain model")
        ddp_options = _check_ddp_arguments(module, args, options)

        check_torch_targets(distributed, "distributed_c10d._get_default_store")
        job = TorchJob(
            distributed.distributed_c10d._get_default_store(), peer_per, like=ddp_options.get("process_group")
        )
        _end_peers_of_dropped_wrappers(job)
        has_sync_batch_norm = job.limit_sync_batch_norm_to_peer(module)
        if distributed.get_rank() == 0:
            layout = _describe_job(job, has_sync_batch_norm=has_sync_batch_norm, averages_gradients=averages_gradients)
            print_notice(Notice.create(layout, code="job_layout"), join_options["config"].silence)
        super().__init__(**(ddp_options | {"process_group": job.peer_group}))

        earlier = [each for each in _peers if each.is_member]
        with _in_training_mode(module):
            self.peer = job.join(self, **join_options)
        if join_options.get("optimizer") is None:
            self.peer.runtime.step_hooks.count_all_optimizers(module, has_equal_gradients=averages_gradients)

        for each in earlier:
            if not each.is_member:
                each.hand_over_to(module)
        self._wrapped_peer = WrappedPeer(self, self.peer.runtime, index=job.index)
        _peers[:] = [each for each in (*earlier, self._wrapped_peer) if each.is_member]
        _install_step_hooks()
        _install_exit_hooks()

    def train(self, mode: bool = True) -> GossipDataParallel:
        """Sets the mode, as for any module."""
        super().train(mode)  # type: ignore[no-untyped-call]
        if not mode and self._wrapped_peer.decisions is not None:
            self._wrapped_peer.decisions.begin_validation()
        return self

    def join_hook(self, **options: Any) -> JoinHook:
        """Returns the hook for `Join`, after which all ranks hold the model of those that trained longest."""
        hook = super().join_hook(**options)
        return hook if self.peer.runtime.averages_gradients else JobJoinHook(hook, self._wrapped_peer, self)

    def register_comm_hook(self, state: object, hook: Any) -> None:
        """Registers a hook for the gradients within this peer. Raises UserError if it would span all peers."""
        group = getattr(state, "process_group", state)
        if group is None or group is distributed.group.WORLD:
            raise UserError(
                "this communication hook would average the gradients of all peers at every step: leave it out, because "
                "rounds are compressed already, or give it model.process_group"
            )
        super().register_comm_hook(state, hook)


def _check_ddp_arguments(module: nn.Module, args: tuple[Any, ...], options: dict[str, Any]) -> dict[str, Any]:
    """Returns the arguments of DDP by name. Raises UserError for those with which peers cannot work."""
    known = _DDP_SIGNATURE.parameters.keys()
    for name in options.keys() - known:
        if name in GossipConfig.model_fields:
            raise UserError(f'{name} is a key of the config: pass config={{"gossip": {{"{name}": ...}}}} instead')
        names = [*known, *_JOIN_OPTIONS, "peer_per", "average"]
        raise UserError(f"GossipDataParallel({name}=...) is unknown; {suggest_names(name, names)}")
    arguments = _DDP_SIGNATURE.bind(module, *args, **options).arguments

    if current_session() is not None:
        raise UserError("this loop was started by a driver, which has a swarm for it: call ray_gossip.join instead")
    if not distributed.is_initialized():
        raise UserError("GossipDataParallel needs a process group: call torch.distributed.init_process_group first")
    if is_sharded(module):
        raise UserError("GossipDataParallel cannot wrap a sharded model: call ray_gossip.join_torchrun(model) instead")
    for name in ("process_group", "device_mesh"):
        if arguments.get(name) is not None and arguments[name].size() != distributed.get_world_size():
            raise UserError(
                f"GossipDataParallel divides all ranks into peers: leave {name} out, or call ray_gossip.join"
            )
    if arguments.get("mixed_precision") is not None:
        raise UserError("GossipDataParallel does not support mixed_precision: use torch.autocast instead")
    return {name: value for name, value in arguments.items() if name != "device_mesh"}


def _with_average(config: Config, average: str | None) -> Config:
    if average is None:
        return config
    if "average" in config.gossip.model_fields_set and average != config.gossip.average:
        raise UserError(
            f"average={average!r} contradicts gossip.average={config.gossip.average}: leave one of them out"
        )
    given = {name: getattr(config.gossip, name) for name in config.gossip.model_fields_set}
    return config.model_copy(update={"gossip": to_config({"gossip": given | {"average": average}}).gossip})


def _with_patient_final_average(config: Config) -> Config:
    """Lets the others wait for a rank that evaluates after its last step as long as for one that does so earlier."""
    if "final_s" in config.swarm.model_fields_set:
        return config
    final_s = max(config.swarm.final_s, config.gossip.max_pause_s)
    return config.model_copy(update={"swarm": config.swarm.model_copy(update={"final_s": final_s})})


def _describe_job(job: TorchJob, *, has_sync_batch_norm: bool, averages_gradients: bool) -> str:
    machines, peers = format_count(job.num_machines, "machine"), format_count(len(job.peers), "peer")
    text = f"each {job.peer_per} is a peer (peer_per): {peers} on {machines}"
    if len({len(ranks) for ranks in job.peers}) > 1 and not averages_gradients:
        text += "; all peers have the same weight, although their numbers of processes differ"
    if has_sync_batch_norm:
        text += "; SyncBatchNorm sees only the batch of its own peer"
    return text


@contextlib.contextmanager
def _in_training_mode(model: nn.Module) -> Iterator[None]:
    """Makes `join` average all running statistics, because DDP shares them in any mode. It calls no `train` method."""
    in_eval_mode = [each for each in model.modules() if not each.training and hasattr(each, "running_mean")]
    for each in in_eval_mode:
        each.training = True
    try:
        yield
    finally:
        for each in in_eval_mode:
            each.training = False


def _end_peers_of_dropped_wrappers(job: TorchJob) -> None:
    """Frees their processes and memory, as in a script with one model for each fold. A collective call."""
    if _peers:
        gc.collect()
    dropped = {each.index: each for each in _peers if each.is_dropped}
    for index in job.common_to_all_ranks("dropped", [*dropped]):
        dropped[index].clean_up()


@functools.cache
def _install_step_hooks() -> None:
    """Call it after `join`, so that the second hook follows the one that runs the round."""

    def before_step(optimizer: Optimizer, *_: Any) -> None:
        for peer in _peers:
            peer.before_optimizer_step(optimizer)

    def after_step(optimizer: Optimizer, *_: Any) -> None:
        for peer in _peers:
            peer.after_optimizer_step(optimizer)

    register_optimizer_step_pre_hook(torch.compiler.disable(before_step))
    register_optimizer_step_post_hook(torch.compiler.disable(after_step))


@functools.cache
def _install_exit_hooks() -> None:
    """Makes the peers leave before the script destroys its process group, and when its process ends.

    torch has no hook for the first, so this replaces the function in each module that has imported it.
    """
    original = distributed.destroy_process_group

    @functools.wraps(original)
    def destroy_process_group(group: distributed.ProcessGroup | None = None) -> None:
        while _peers and (group is None or group is distributed.group.WORLD):
            _peers.pop(0).clean_up()
        original(group)

    for module in list(sys.modules.values()):
        if type(module) is ModuleType and vars(module).get("destroy_process_group") is original:
            vars(module)["destroy_process_group"] = destroy_process_group
    multiprocessing.util.Finalize(None, _leave_at_exit, exitpriority=0)  # a forked process runs no `atexit`


def _leave_at_exit() -> None:
    for peer in _peers:
        peer.runtime.leave_at_exit()
