"""Lets a trainer take its batches from `peer.loader`, although it wants its loader before the peer has joined."""

from __future__ import annotations

import math
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NoReturn

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    WeightedRandomSampler,
)

from ray_gossip.errors import SwarmError, UserError
from ray_gossip.loop.loop_peer import LoopPeer
from ray_gossip.loop.session import check_not_a_shard
from ray_gossip.loop.work.loader import FAILED_IN_OTHER_RANK, PeerLoader, ReservedBatch
from ray_gossip.loop.work.schedule_follower import ScheduleFollower
from ray_gossip.loop.work.streams import is_instance_of

# The other arguments of a DataLoader choose the samples, or their order.
_OPTIONS = (
    *("batch_size", "collate_fn", "pin_memory", "timeout"),
    *("num_workers", "worker_init_fn", "multiprocessing_context", "prefetch_factor", "persistent_workers"),
)
_OPTIONS_OF_EPOCH = ("collate_fn", "worker_init_fn", "generator")  # a hook may replace them


def refuse_sharing(what: str, fix: str = "leave share_work out, for fixed shards") -> NoReturn:
    raise UserError(f"share_work=True does not work with {what}: {fix}")


class TrainerLoader:
    """Stands in for a trainer's DataLoader, and has its attributes. Its length is an equal share of an epoch.

    A trainer must know in advance which step is the last of an epoch, but with shared work that depends on the other
    peers. So the trainer reads from `batches`, which never ends. After each step, a callback calls `look_ahead`, and
    ends the trainer's epoch if that has no batch left. `look_ahead` only reserves the next batch. It is loaded when the
    trainer asks for it, so hooks that run in between can still change the data.

    Args:
        accumulate: the batches of one step.
        num_processes: of all initial peers together.
        seed: of the order, if the trainer has one.
        finds_last: set `is_last_batch`.

    Attributes:
        epoch: the epoch that the trainer is in.
        next_epoch: the epoch of the next batch. None: the swarm has done its work.
        total_epochs: the amount of that work, after `begin`.
        is_last_batch: the batch that the trainer has just got is the last of its pass.

    Raises:
        UserError: `peer.loader` cannot take the place of this loader.
    """

    def __init__(
        self, original: Any, *, accumulate: int, num_processes: int, seed: int | None = None, finds_last: bool = False
    ) -> None:
        self._order = _read_order(original)
        if seed is not None:
            self._order["generator"] = torch.Generator().manual_seed(seed)
        self._finds_last = finds_last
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
        self.is_last_batch = False
        self._reserved: ReservedBatch | None = None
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
        batch, prepared_epoch = None, None
        while True:
            if prepared_epoch != self.epoch:
                prepared_epoch = self.epoch
                self._apply_changes_of_hooks()
            self._reserve()
            if self._reserved is not None:  # else the pass has ended within a step, which its last batch fills up
                reserved, self._reserved = self._reserved, None
                self.is_last_batch = reserved.is_last
                batch = reserved.load()
            if batch is FAILED_IN_OTHER_RANK:
                raise SwarmError("another rank of this peer could not load its batch: see the error of that rank")
            yield batch

    def begin(
        self,
        peer: LoopPeer,
        *,
        num_epochs: float | None,
        max_steps: int | None,
        read_settings: Callable[[], dict[str, Any]],
        position: Mapping[str, Any] | None = None,
        start: int = 0,
        device: Any = None,
    ) -> None:
        """Asks the swarm for the work.

        Args:
            num_epochs, max_steps: the smaller one counts. One may be None.
            read_settings: returns the trainer's settings on which the work depends. A change gets a notice.
            position: from the trainer's own checkpoint.
            start: the epochs that such a checkpoint has done, if it has no position.
        """
        options = {name: getattr(self, name) for name in _OPTIONS}
        self._peer = peer
        self._read_settings = lambda: read_settings() | _read_sampling_settings(self._original)
        self._settings = self._read_settings()
        self._loader = peer.loader(self.dataset, accumulate=self._accumulate, device=device, **self._order, **options)
        if peer.resumed is not None:  # `join` has replaced the weights by those of the run's checkpoint
            position, start = None, 0
        if position is not None:
            self._loader.load_state_dict(position)
        elif start:
            peer.runtime.notifier.say(
                "missing_position",
                f"its trainer's checkpoint holds no position of the swarm, so it begins with epoch {start}",
            )
        if num_epochs is None:
            num_epochs = sys.maxsize
        self._epochs = self._loader.epochs(num_epochs, start=0 if position else start, max_steps=max_steps)
        num_steps = math.ceil(round(num_epochs * self.steps_per_epoch, 6))
        self.total_epochs = min(num_steps, math.inf if max_steps is None else max_steps) / self.steps_per_epoch
        self._open_next_pass()
        self.look_ahead()

    @property
    def epochs_done(self) -> float:
        """The swarm's progress in epochs, clamped to the epoch that the trainer is in."""
        end = min(self.epoch + 1, max(self.total_epochs, self.epoch))
        done = (self._peer.swarm_progress or 0) * self.total_epochs
        return min(max(done, self.epoch), end) if self.next_epoch == self.epoch else end

    def follow_progress(self, scheduler: LRScheduler, *, total_steps: float, starts_here: bool = False) -> None:
        """Steps this scheduler from now on. The trainer must not.

        Args:
            starts_here: the scheduler is new, although a part of the work is done.
        """
        self._followers.append(self._peer.follow_progress(scheduler, total_steps=total_steps))
        if starts_here:
            self._followers[-1].start_here()
        self._step_schedulers()

    def position(self) -> dict[str, Any]:
        """Returns what a trainer's own checkpoint holds of the loader."""
        return {} if self._loader is None else self._loader.state_dict()

    def begin_epoch(self) -> int | None:
        """Returns the trainer's next epoch, or None."""
        self.end_epoch()
        if self.next_epoch is not None:
            self.epoch = self.next_epoch
            self._step_schedulers()  # a slow peer leaves out epochs
        return self.next_epoch

    def end_epoch(self) -> None:
        """Skips the rest of the epoch, if the trainer has left it early."""
        if self.next_epoch == self.epoch:
            self._open_next_pass()
            self.look_ahead()

    def look_ahead(self) -> None:
        """Reserves the next batch, which sets `next_epoch`. After the last one, it waits until the swarm is done."""
        self._reserve()
        self._step_schedulers()  # hooks and loggers read the next rate before the next step
        while self._reserved is None and self.next_epoch is not None:
            self._open_next_pass()
            self._reserve()

    def end(self) -> None:
        """Gives the schedulers back to the trainer, which may train again."""
        self._warn_of_changed_settings()
        for follower in self._followers:
            follower.has_ended = follower.is_replaced = True

    def _reserve(self) -> None:
        if self._reserved is None:
            self._reserved = next(self._pass, None)

    def _step_schedulers(self) -> None:
        for follower in self._followers:
            follower.step()

    def _open_next_pass(self) -> None:
        assert self._loader is not None
        self._reserved = None
        self._pass: Iterator[ReservedBatch] = iter(())  # closes the previous one before the next has any batch
        self.next_epoch = next(self._epochs, None)
        if self.next_epoch is not None:
            self._pass = self._loader.reserve_batches(finds_last=self._finds_last)

    def _apply_changes_of_hooks(self) -> None:
        for name in _OPTIONS_OF_EPOCH:
            setattr(self._loader, name, getattr(self, name))
        self._warn_of_changed_settings()

    def _warn_of_changed_settings(self) -> None:
        for name, value in self._read_settings().items():
            if self._settings.get(name, value) != value:
                del self._settings[name]
                self._peer.runtime.notifier.say(
                    "trainer_changed",
                    f"its script has changed {name}, but share_work=True goes on with the work and the schedules that "
                    "it has planned at the start: leave share_work out, for fixed shards",
                )


def _read_sampling_settings(loader: Any) -> dict[str, Any]:
    weights = torch.as_tensor(getattr(loader.sampler, "weights", ()), dtype=torch.float64, device="cpu")
    return {
        "the batch size": getattr(loader.batch_sampler, "batch_size", None),
        "the sampler's weights": zlib.crc32(weights.detach().numpy().tobytes()),
    }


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
        generator = torch.Generator().manual_seed(sampler.seed) if sampler.seed else None
        return {"shuffle": sampler.shuffle, "generator": generator}
    if hasattr(sampler, "__len__") and len(sampler) == len(loader.dataset):  # type: ignore[arg-type]
        if type(sampler) is SequentialSampler:
            return {"shuffle": False}
        if type(sampler) is RandomSampler and not sampler.replacement:
            return {"generator": sampler.generator}
        if type(sampler) is WeightedRandomSampler and sampler.replacement:
            return {"generator": sampler.generator, "weights": sampler.weights}
        if is_instance_of(sampler, "transformers", "LengthGroupedSampler"):
            return {"generator": sampler.generator, "sort_key": sampler.lengths.__getitem__}
    refuse_sharing(f"this {type(sampler).__name__}")
