"""Lets a trainer take its batches from `peer.loader`, although it wants its loader before the peer has joined."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator, Mapping
from typing import Any, NoReturn

from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from ray_gossip.errors import UserError
from ray_gossip.loop import LoopPeer
from ray_gossip.loop.session import check_not_a_shard
from ray_gossip.work.loader import PeerLoader
from ray_gossip.work.schedule_follower import ScheduleFollower
from ray_gossip.work.streams import is_instance_of

# The other arguments of a DataLoader choose the samples, or their order.
_OPTIONS = (
    *("batch_size", "collate_fn", "pin_memory", "timeout", "generator"),
    *("num_workers", "worker_init_fn", "multiprocessing_context", "prefetch_factor", "persistent_workers"),
)
_NO_BATCH = object()


def refuse_sharing(what: str, fix: str = "leave share_work out, for fixed shards") -> NoReturn:
    raise UserError(f"share_work=True does not work with {what}: {fix}")


class TrainerLoader:
    """Stands in for a trainer's DataLoader, whose attributes it has. Its length is that of an equal share.

    The trainer takes its batches from `batches`. That never ends, because a trainer must know beforehand which step is
    the last of an epoch: a callback calls `look_ahead` after each step, and ends the trainer's epoch.

    Args:
        accumulate: the batches of one step.
        num_processes: of all initial peers together.

    Attributes:
        epoch: the one that the trainer is in.
        next_epoch: that of the next batch. None: the swarm has done its work.
        total_epochs: the amount of that work, after `begin`.

    Raises:
        UserError: `peer.loader` cannot take the place of this loader.
    """

    def __init__(self, original: Any, *, accumulate: int, num_processes: int) -> None:
        self._order = _read_order(original)
        check_not_a_shard("share_work=True", original.dataset)
        self._original = original
        self._accumulate = accumulate
        num_batches = len(original.dataset) / (original.batch_size or 1)
        num_batches = int(num_batches) if original.drop_last else math.ceil(num_batches)
        # The trainers take a step on an incomplete accumulation too, so the loader fills that up.
        self._order["drop_last"] = original.drop_last and num_batches % accumulate == 0
        self.steps_per_epoch = math.ceil(num_batches / accumulate / num_processes)
        self.epoch = -1
        self.next_epoch: int | None = None
        self._batch: Any = _NO_BATCH
        self._last_batch: Any = None
        self._loader: PeerLoader | None = None
        self._followers: list[ScheduleFollower] = []

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._original, name)

    def __len__(self) -> int:
        return self.steps_per_epoch * self._accumulate

    def __iter__(self) -> Iterator[Any]:
        """Yields the original's batches, so a script that looks at its data takes no work."""
        yield from self._original

    def batches(self) -> Iterator[Any]:
        """Yields the batches to train on, across the epochs."""
        while True:
            self.look_ahead()
            if self.next_epoch is not None:  # else the work has ended within a step, which it fills up
                self._last_batch, self._batch = self._batch, _NO_BATCH
            yield self._last_batch

    def begin(
        self,
        peer: LoopPeer,
        *,
        num_epochs: float | None,
        max_steps: int | None,
        position: Mapping[str, Any] | None = None,
        start: int = 0,
        device: Any = None,
    ) -> None:
        """Asks the swarm for the work.

        Args:
            num_epochs, max_steps: the smaller one counts. One may be None.
            position: from the trainer's own checkpoint.
            start: the epochs that such a checkpoint has done, if it has no position.
        """
        options = {name: getattr(self, name) for name in _OPTIONS}
        self._peer = peer
        self._loader = peer.loader(self.dataset, accumulate=self._accumulate, device=device, **self._order, **options)
        if peer.resumed is not None:  # `join` has replaced the weights by those of the run's checkpoint
            position, start = None, 0
        if position is not None:
            self._loader.load_state_dict(position)
        elif start:
            peer.notify(f"its trainer's checkpoint holds no position of the swarm, so it begins with epoch {start}")
        if num_epochs is None:
            num_epochs = sys.maxsize
        self._epochs = self._loader.epochs(num_epochs, start=0 if position else start, max_steps=max_steps)
        self.total_epochs = min(num_epochs, math.inf if max_steps is None else max_steps / self.steps_per_epoch)
        self._open_next_pass()
        self.look_ahead()

    @property
    def epochs_done(self) -> float:
        """The swarm's progress, held within the trainer's epoch."""
        end = min(self.epoch + 1, max(self.total_epochs, self.epoch))
        done = (self._peer.swarm_progress or 0) * self.total_epochs
        return min(max(done, self.epoch), end) if self.next_epoch == self.epoch else end

    def follow_progress(self, scheduler: LRScheduler, *, total_steps: float) -> None:
        """Steps this scheduler from now on. The trainer must not."""
        self._followers.append(self._peer.follow_progress(scheduler, total_steps=total_steps))

    def position(self) -> dict[str, Any]:
        """Returns what a trainer's own checkpoint holds of the loader."""
        return {} if self._loader is None else self._loader.state_dict()

    def begin_epoch(self) -> int | None:
        """Returns the trainer's next epoch, or None. If the trainer has left the last one early, skips its rest."""
        if self.next_epoch == self.epoch:
            self._open_next_pass()
            self.look_ahead()
        if self.next_epoch is not None:
            self.epoch = self.next_epoch
        return self.next_epoch

    def look_ahead(self) -> None:
        """Loads the next batch, which sets `next_epoch`. After the last one, it waits until the swarm is done."""
        while self._batch is _NO_BATCH and self.next_epoch is not None:
            self._batch = next(self._pass, _NO_BATCH)
            if self._batch is _NO_BATCH:
                self._open_next_pass()

    def end(self) -> None:
        """Gives the schedulers back to the trainer, which may train again."""
        for follower in self._followers:
            follower.has_ended = follower.is_replaced = True

    def _open_next_pass(self) -> None:
        assert self._loader is not None
        self._batch = _NO_BATCH
        self.next_epoch = next(self._epochs, None)
        self._pass = iter(() if self.next_epoch is None else self._loader)


def _read_order(loader: Any) -> dict[str, Any]:
    """Returns the arguments of `peer.loader` that stand for the loader's sampler."""
    if not isinstance(loader, DataLoader) or type(loader).__iter__ is not DataLoader.__iter__:
        refuse_sharing(f"a {type(loader).__name__} in place of one DataLoader")
    if isinstance(loader.dataset, IterableDataset):
        refuse_sharing("a stream")
    if loader.batch_sampler is not None and (type(loader.batch_sampler) is not BatchSampler or not loader.batch_size):
        refuse_sharing("a batch_sampler")
    sampler: Any = loader.sampler
    if type(sampler) is DistributedSampler:
        return {"shuffle": sampler.shuffle}
    if len(sampler) == len(loader.dataset) and not getattr(sampler, "replacement", False):  # type: ignore[arg-type]
        if type(sampler) in (RandomSampler, SequentialSampler):
            return {"shuffle": type(sampler) is RandomSampler}
        if is_instance_of(sampler, "transformers", "LengthGroupedSampler"):
            return {"sort_key": sampler.lengths.__getitem__}
    refuse_sharing(f"this {type(sampler).__name__}")
