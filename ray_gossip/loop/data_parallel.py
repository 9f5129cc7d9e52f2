"""`GossipDataParallel`: takes the place of `DistributedDataParallel` in a script, without any other change."""

from __future__ import annotations

import functools
import inspect
import multiprocessing.util
import sys
from types import ModuleType
from typing import Any, Literal

from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

from ray_gossip.config import Config, to_config
from ray_gossip.config.error_text import suggest_names
from ray_gossip.errors import UserError
from ray_gossip.events.records import Notice
from ray_gossip.loop.join_swarm import join
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.session import current_session
from ray_gossip.loop.stderr_reporter import print_notice
from ray_gossip.loop.torch_job import PeerDataParallel, TorchJob, check_model_and_peer_per
from ray_gossip.state.sharded_state import is_sharded
from ray_gossip.text import format_count

_JOIN_OPTIONS = inspect.signature(join).parameters.keys() - {"model", "process_group"}
_DDP_SIGNATURE = inspect.signature(DistributedDataParallel)
_peers: list[LoopPeer] = []  # of this process, in the same order in all ranks


class GossipDataParallel(PeerDataParallel):
    """A `DistributedDataParallel` whose machines gossip instead of averaging their gradients at every step.

    Example:
        torch.distributed.init_process_group()
        model = ray_gossip.GossipDataParallel(model, device_ids=[local_rank])

    Each machine of the default process group is a peer, and its ranks average their gradients as under DDP. The peers
    average their weights after the steps of whichever optimizers train the model, and keep their steps equal.
    `destroy_process_group()` takes the final average. Otherwise the peer leaves when the script ends.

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
        check_model_and_peer_per(module, peer_per or "machine", fix="pass the plain model")
        ddp_options = _check_ddp_arguments(module, args, options)

        job = TorchJob(distributed.distributed_c10d._get_default_store(), peer_per)
        has_sync_batch_norm = job.limit_sync_batch_norm_to_peer(module)
        if distributed.get_rank() == 0:
            layout = _describe_job(job, has_sync_batch_norm=has_sync_batch_norm)
            print_notice(Notice.create(layout, code="job_layout"), join_options["config"].silence)
        super().__init__(**(ddp_options | {"process_group": job.peer_group}))

        self.peer = job.join(self, **join_options)
        if join_options.get("optimizer") is None:
            self.peer.runtime.step_hooks.count_all_optimizers(module)
        _peers[:] = [each for each in (*_peers, self.peer) if not each.has_left]
        _install_exit_hooks()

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


def _describe_job(job: TorchJob, *, has_sync_batch_norm: bool) -> str:
    machines, peers = format_count(job.num_machines, "machine"), format_count(len(job.peers), "peer")
    text = f"each {job.peer_per} is a peer (peer_per): {peers} on {machines}"
    if len({len(ranks) for ranks in job.peers}) > 1:
        text += "; all peers have the same weight, although their numbers of processes differ"
    if has_sync_batch_norm:
        text += "; SyncBatchNorm sees only the batch of its own peer"
    return text


@functools.cache
def _install_exit_hooks() -> None:
    """Makes the peers leave before the script destroys its process group, and when its process ends.

    torch has no hook for the first, so this replaces the function in each module that has imported it.
    """
    original = distributed.destroy_process_group

    @functools.wraps(original)
    def destroy_process_group(group: distributed.ProcessGroup | None = None) -> None:
        while _peers and (group is None or group is distributed.group.WORLD):
            peer, failure = _peers.pop(0), _current_failure()
            if failure is not None and not peer.has_left:
                peer.runtime.notifier.say(
                    "final_average",
                    f"this peer leaves without the final average, because of a {type(failure).__name__}: if that is "
                    "the regular end of training, call model.peer.leave() first",
                )
            peer.leave(agree=failure is None)
        original(group)

    for module in list(sys.modules.values()):
        if type(module) is ModuleType and vars(module).get("destroy_process_group") is original:
            vars(module)["destroy_process_group"] = destroy_process_group
    multiprocessing.util.Finalize(None, _leave_at_exit, exitpriority=0)  # a forked process runs no `atexit`


def _current_failure() -> BaseException | None:
    """Returns the exception that the script handles or has died of, unless it is a regular way to end a loop."""
    error = sys.exc_info()[1] or getattr(sys, "last_value", None)  # the latter at exit
    is_regular = isinstance(error, StopIteration) or (isinstance(error, SystemExit) and not error.code)
    return None if is_regular else error


def _leave_at_exit() -> None:
    for peer in _peers:
        peer.runtime.leave_at_exit()
