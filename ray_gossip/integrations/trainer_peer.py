"""What the callbacks for Lightning and Hugging Face share: joining, reporting and leaving."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor, distributed, nn
from torch.optim import Optimizer

from ray_gossip.config.error_text import suggest_names
from ray_gossip.errors import UserError
from ray_gossip.loop.join_swarm import join
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.session import current_session

PREFIX = "gossip/"  # of the metrics for a trainer's own loggers
_OPTIONS = [name for name in inspect.signature(join).parameters if name not in ("model", "optimizer")]


def check_data_parallel(num_processes: int, *, is_supported: bool, fix: str) -> None:
    """Raises UserError unless a trainer runs in one process, or in the processes of a peer with DDP or FSDP2.

    Args:
        fix: how to make this trainer use one of them.
    """
    if num_processes > 1 and not is_supported:
        raise UserError(f"this trainer uses {num_processes} devices without DistributedDataParallel or FSDP2: {fix}")
    session = current_session()
    if session is not None and num_processes not in (1, session.ranks.size):
        raise UserError(
            f"this trainer uses {num_processes} processes, but a peer of this run has {session.ranks.size}: set "
            f"swarm.gpus_per_peer={num_processes}, or swarm.processes_per_peer={num_processes} on CPUs"
        )


def peer_folder_name() -> str | None:
    """Returns a folder name that no other peer or run uses, or None if no other peer writes files."""
    session = current_session()
    if session is None or session.num_peers == 1:
        return None
    return f"{session.identity.swarm_settings.run_id}-peer-{session.peer_index:02d}"


def infer_batch_size(batch: Any) -> int | None:
    """Returns the length of the first tensor in a batch, or None. Lightning's own function would exhaust iterators."""
    if isinstance(batch, Tensor):
        return len(batch) if batch.dim() else None
    parts = batch.values() if isinstance(batch, Mapping) else batch if isinstance(batch, (list, tuple)) else ()
    sizes = map(infer_batch_size, parts)
    return next((size for size in sizes if size is not None), None)


class TrainerPeer:
    """A trainer's peer, from the beginning of a training to its end.

    Args:
        options: arguments of `ray_gossip.join`.
        how_to_shard: the code that gives each peer its part of the data, for a warning. None: they share the work.
    """

    def __init__(self, options: Mapping[str, Any], *, how_to_shard: str | None) -> None:
        for name in options.keys() - _OPTIONS:
            raise UserError(f"the option {name} is unknown; {suggest_names(name, [*_OPTIONS, 'share_work'])}")
        self._options = dict(options)
        self._how_to_shard = how_to_shard
        self.peer: LoopPeer | None = None
        self._saved_parts: Mapping[str, Any] = {}
        self._finished_peer: LoopPeer | None = None  # under a driver, it reports evaluations of the averaged model

    @property
    def num_initial_peers(self) -> int:
        """It is known before the peer joins."""
        session = current_session()
        return int(self._options.get("founders", 1)) if session is None else session.num_peers

    def join_swarm(
        self,
        model: nn.Module,
        optimizer: Optimizer | None,
        *,
        num_processes: int = 1,
        trained_later: Sequence[str] = (),
        is_accumulating: Callable[[], bool] | None = None,
    ) -> None:
        """Joins the swarm. All processes of the trainer form one peer.

        Args:
            optimizer: its steps are counted. None: `step` counts them.
            trained_later: names of tensors to average besides the user's `extra_tensors`.
            is_accumulating: see `BackwardHooks`.

        Raises:
            UserError, SwarmError: as `join` does.
        """
        if self.peer is not None:  # an earlier training has failed
            self.leave_swarm(agree=False)
        group = distributed.group.WORLD if num_processes > 1 else None
        options: dict[str, Any] = {"process_group": group, **self._options}
        if trained_later:
            given = options.get("extra_tensors", ())
            options["extra_tensors"] = [*([given] if isinstance(given, str) else given), *trained_later]
        self.peer = join(model, optimizer=optimizer, **options)
        self.peer.runtime.backward_hooks.is_accumulating = is_accumulating
        session = current_session()
        if session is not None and session.num_peers > 1 and self._how_to_shard and not session.shards:
            session.notifier.say(
                "unsharded_data",
                "it trains on the whole data set, as all peers do, and with one seed for all on the same batches: "
                f"{self._how_to_shard} gives each its part",
            )

    @property
    def joined_peer(self) -> LoopPeer:
        assert self.peer is not None
        return self.peer

    def restore_and_save(self, parts: Mapping[str, Any]) -> None:
        """Loads these objects from the run's checkpoint, if it resumes. From now on `checkpoint` saves them."""
        self._saved_parts = parts
        for name, state in (self.joined_peer.resumed or {}).items():
            if state and name in parts:
                parts[name].load_state_dict(state)

    def checkpoint(self) -> None:
        """Saves the peer if a checkpoint of the run is due."""
        self.joined_peer.checkpoint(**self._saved_parts)

    def step(self) -> None:
        """Counts a local step, for a trainer with several optimizers."""
        if self.peer is not None:
            self.peer.step()

    def count_samples(self, samples: int) -> None:
        """Counts samples of this process toward the next step."""
        if self.peer is not None:
            self.peer.saw(samples)

    def report(self, metrics: Mapping[str, Any]) -> dict[str, float]:
        """Reports what the trainer logs. Returns metrics of the peer's rounds for it to log, while it trains."""
        peer = self.peer or self._finished_peer
        if peer is None:
            return {}
        peer.report({name: value for name, value in metrics.items() if not name.startswith(PREFIX)})
        if self.peer is None:
            return {}
        return {
            f"{PREFIX}peers": float(self.peer.world_size),
            f"{PREFIX}megabytes_sent": self.peer.bytes_sent / 1e6,
            **{f"{PREFIX}rounds_{outcome}": float(num) for outcome, num in sorted(self.peer.rounds.items())},
        }

    def leave_swarm(self, *, agree: bool) -> None:
        """Leaves the swarm, after the final round if `agree`."""
        if self.peer is not None:
            peer = self.peer
            self.peer = None
            peer.leave(agree=agree)
            self._finished_peer = peer if agree and current_session() is not None else None
