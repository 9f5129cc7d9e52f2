"""The data loaders of a peer: one that shares the training with the other peers, and one for evaluation."""

from __future__ import annotations

import inspect
import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sized
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from operator import methodcaller
from typing import Any

import torch
from torch.utils._pytree import tree_map
from torch.utils.data import DataLoader, IterableDataset

from ray_gossip.checkpoints.position import NO_POSITION
from ray_gossip.config.error_text import suggest_names
from ray_gossip.errors import UserError, first_line
from ray_gossip.training.ranks import RankGroup
from ray_gossip.work.batch_queue import BatchQueue, Delivery, batch_layout
from ray_gossip.work.peer_work import PeerWork
from ray_gossip.work.share import check_amount

_END = object()
_TO_LOOK = "to look at the data without training on it, use peer.eval_loader(dataset)"


def check_dataset(call: str, dataset: Any) -> int:
    """Returns the length of a map-style data set. Raises UserError for anything else, or if it is empty."""
    if isinstance(dataset, DataLoader):
        raise UserError(f"{call}(dataset): this is a DataLoader; give its data set and its arguments")
    if isinstance(dataset, IterableDataset) or not isinstance(dataset, Sized):
        kind = type(dataset).__name__
        raise UserError(f"{call}(dataset): a {kind} has no length or no indices; use peer.shard_of(...) for a stream")
    if not len(dataset):
        raise UserError(f"{call}(dataset): the data set has no samples")
    return len(dataset)


class _Loader(DataLoader[Any]):
    """A DataLoader that loads the batches of indices in its `_Feed`, and can move them to a device."""

    def __init__(self, call: str, dataset: Any, batch_size: int | None, device: Any, options: dict[str, Any]) -> None:
        self._num_samples = check_dataset(call, dataset)
        if batch_size is not None:
            check_amount(f"{call}(batch_size={{}})", batch_size, is_whole=True, minimum=1)
        known = inspect.signature(DataLoader).parameters.keys()
        for name, value in options.items():
            if name not in known:
                raise UserError(f"{call}({name}=...) is unknown; {suggest_names(name, [*known, 'device'])}")
            if name in ("sampler", "batch_sampler") and value is not None:
                raise UserError(f"{call}({name}=...): it chooses the samples itself; build yours on peer.sampler")
            if name == "in_order" and not value:
                raise UserError(f"{call}(in_order=False): it must know which batch the loop gets; leave it out")
        self._feed = _Feed(is_batched=batch_size is not None)
        source = {"sampler": self._feed, "batch_size": None} if batch_size is None else {"batch_sampler": self._feed}
        try:
            self.device = None if device is None else torch.device(device)
            super().__init__(dataset, **(options | source))
        except (ValueError, TypeError, RuntimeError) as error:
            raise UserError(f"{call}: {first_line(error)}") from error
        vars(self)["batch_size"] = batch_size  # scripts read it, but DataLoader hides it when it has a batch sampler

    def _move_to_device(self, batch: Any) -> Any:
        def move(value: Any) -> Any:
            if isinstance(value, torch.Tensor):
                return value.to(self.device, non_blocking=True)
            return value.to(self.device) if hasattr(value, "to") else value  # such as a tokenizer's output

        return batch if self.device is None else tree_map(move, batch)


class _Feed:
    """The sampler of the DataLoader. It ends when it has run empty."""

    def __init__(self, *, is_batched: bool) -> None:
        self.batches: Iterator[list[int]] = iter(())
        self._is_batched = is_batched

    def __iter__(self) -> Iterator[Any]:
        return self.batches if self._is_batched else (index for (index,) in self.batches)


class PeerLoader(_Loader):
    """Yields the batches that this process trains on. Created by `peer.loader(dataset, ...)`.

    Iterate it within `epochs`, or iterate `steps`. Each call of these asks for more work, after that of earlier calls.
    In a peer of several processes, all ranks make the same calls.

    Args:
        call: runs an action on the peer's `BatchQueue` in rank 0, and returns its result in all ranks.
        while_working: a context that is open during each loop over `epochs` or `steps`.
    """

    def __init__(
        self,
        dataset: Any,
        *,
        batch_size: int | None,
        accumulate: int,
        drop_last: bool,
        device: Any,
        options: dict[str, Any],
        num_peers: int,
        ranks: RankGroup,
        call: Callable[[str, Callable[[Any], Any]], Any],
        while_working: Callable[[PeerLoader], AbstractContextManager[Any]] = nullcontext,
    ) -> None:
        super().__init__("peer.loader", dataset, batch_size, device, options)
        check_amount("peer.loader(accumulate={})", accumulate, is_whole=True, minimum=1)
        vars(self)["drop_last"] = drop_last
        self._step_size = int((batch_size or 1) * ranks.size * accumulate)  # samples of one local step
        num_steps = len(dataset) // self._step_size if drop_last else math.ceil(len(dataset) / self._step_size)
        if not num_steps:
            raise UserError(
                f"peer.loader(drop_last=True): the data set has {len(dataset):,} samples, fewer than the "
                f"{self._step_size:,} of a step; lower batch_size"
            )
        self._epoch_size = num_steps * self._step_size
        self.queue: BatchQueue | None = None  # in rank 0
        self._length = math.ceil(num_steps / num_peers) * int(accumulate)
        self._num_peers = num_peers
        self._ranks = ranks
        self._call = call
        self._while_working = while_working
        self._pass_state = "none"  # or open, or over
        self._num_iterations = 0
        self._epochs = range(0)  # of a call of `epochs` that asks for whole ones
        self._epoch = 0

    def join_work(self, work: PeerWork, *, seed: int, shuffle: bool, sort_key: Callable[[int], Any] | None) -> None:
        """Creates the queue, in rank 0. Internal."""
        layout = batch_layout(
            self._num_samples,
            seed=seed,
            shuffle=shuffle,
            step_size=self._step_size,
            num_peers=self._num_peers,
            is_sorted=sort_key is not None,
        )
        make = partial(BatchQueue, batch_size=(self.batch_size or 1) * self._ranks.size, sort_key=sort_key)
        self.queue = work.add(layout._replace(epoch_size=self._epoch_size), make)

    def __len__(self) -> int:
        """Returns the batches in an equal share of an epoch. A pass yields more or fewer."""
        return self._length

    def epochs(self, num_epochs: float, *, start: float = 0, max_steps: int | None = None) -> Iterator[int]:
        """Yields the numbers of the epochs until the swarm has done `num_epochs`. Iterate the loader in each.

        It leaves out the epochs that the others have finished, as for a peer that is slow, joins late or resumes. If
        the loop leaves a pass early, this peer's remaining samples of that epoch are skipped.

        Args:
            num_epochs: may be a fraction.
            start: the epochs that count as done, for a script that resumes without the loader's `state_dict`.
            max_steps: end earlier, after the work of `steps(max_steps)`.
        """
        if max_steps is not None:
            check_amount("epochs(max_steps={})", max_steps, is_whole=True)
        check_amount("epochs({})", num_epochs)
        check_amount("epochs(start={})", start)
        return self._iterate_epochs(num_epochs, start, max_steps)

    def steps(self, num_steps: int, *, start: int = 0) -> Iterator[Any]:
        """Yields batches until the swarm has done the work of `num_steps` steps of each initial peer.

        Args:
            start: the steps that count as done, for a script that resumes without the loader's `state_dict`.
        """
        check_amount("steps({})", num_steps, is_whole=True)
        check_amount("steps(start={})", start, is_whole=True)
        return self._iterate_steps(int(num_steps), int(start))

    def progress_in_epochs(self, num_epochs: float) -> float | None:
        """Returns the share of its passes that the loop has finished, if it runs this many epochs. Internal."""
        if num_epochs != len(self._epochs):
            return None
        return (self._epoch - self._epochs.start + (self._pass_state == "over")) / num_epochs

    def state_dict(self) -> dict[str, Any]:
        """Returns the swarm's position as of the latest local step. The other ranks than 0 return an empty position."""
        return dict(NO_POSITION) if self.queue is None else self.queue.state_dict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restores a position that any peer has saved. Call it before the first batch.

        Raises:
            UserError: the state is damaged, or was saved with another data set or seed.
        """
        if self.queue is not None:
            self.queue.load_state_dict(state)

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        if self._pass_state == "over":
            raise UserError(f"the loader has no more batches in this epoch; {_TO_LOOK}")
        return self._iterate_pass() if self._pass_state == "open" else self._peek()

    def _peek(self) -> Iterator[Any]:
        """Yields one batch for `next(iter(loader))`, without the other peers or ranks."""
        self._num_iterations += 1
        self._feed.batches = iter([[index % self._num_samples for index in range(self.batch_size or 1)]])
        yield self._move_to_device(next(super().__iter__()))
        raise UserError(
            "the loader does not know how much work the swarm has: iterate it within `for epoch in loader.epochs(n):`, "
            f"or iterate loader.steps(n); {_TO_LOOK}"
        )

    def _iterate_epochs(self, num_epochs: float, start: float, max_steps: int | None) -> Iterator[int]:
        def begin(queue: BatchQueue) -> tuple[int, int]:
            epoch_size = queue.share.layout.epoch_size

            def to_samples(epochs: float) -> int:
                whole, fraction = divmod(epochs, 1)
                part = math.ceil(round(fraction * epoch_size / self._step_size, 6)) * self._step_size
                return int(whole) * epoch_size + min(part, epoch_size)

            num_samples = to_samples(num_epochs)
            if max_steps is not None:
                num_samples = min(num_samples, int(max_steps) * self._swarm_step_size(queue))
            first = queue.begin(num_samples, num_done=to_samples(start))
            is_whole = first % epoch_size == num_samples % epoch_size == 0
            return first // epoch_size, (first + num_samples * is_whole) // epoch_size

        self._epochs = range(*self._call("epochs", begin))
        with self._work():
            while (epoch := self._call("next epoch", BatchQueue.next_epoch)) is not None:
                self._epoch, self._pass_state = epoch, "open"
                yield epoch

    def _iterate_steps(self, num_steps: int, start: int) -> Iterator[Any]:
        def begin(queue: BatchQueue) -> None:
            step_size = self._swarm_step_size(queue)
            queue.begin(num_steps * step_size, num_done=start * step_size)
            queue.begin_single_pass()

        self._call("steps", begin)
        with self._work():
            yield from self._iterate_pass()
            self._call("next epoch", BatchQueue.next_epoch)

    def _swarm_step_size(self, queue: BatchQueue) -> int:
        """A run that resumes with other peers keeps the size of its first start, and so its amount of work."""
        return queue.share.layout.step_size or self._step_size * self._num_peers

    @contextmanager
    def _work(self) -> Iterator[None]:
        """Its end calls no other rank, because it also comes when a loop is left early."""
        try:
            with self._while_working(self):
                yield
        finally:
            self._epochs, self._pass_state = range(0), "none"
            if self.queue is not None:
                self.queue.share.is_in_use = False

    def _iterate_pass(self) -> Iterator[Any]:
        """One call to rank 0 for each batch. The DataLoader never waits for other peers, while it could prefetch."""
        self._num_iterations = iteration = self._num_iterations + 1
        self._call("iterate", BatchQueue.restart)
        next_batch = methodcaller("next_batch", 1 + self.num_workers * (self.prefetch_factor or 0))
        announced, loaded = deque[list[int]](), iter(list[Any]())
        delivery: Delivery | None
        while (delivery := self._call("next batch", next_batch)) is not None:
            announced.extend(indices[self._ranks.rank :: self._ranks.size] for indices in delivery.upcoming)
            for _ in range(delivery.num_lost + 1):
                if (batch := next(loaded, _END)) is _END:
                    self._feed.batches = _pop_until_empty(announced)
                    batch = next(loaded := super().__iter__())
            yield self._move_to_device(batch)
            if iteration != self._num_iterations:
                raise UserError(f"the loader was iterated again within its own loop; {_TO_LOOK}")
        if self._pass_state == "open":
            self._pass_state = "over"


def _pop_until_empty(batches: deque[list[int]]) -> Iterator[list[int]]:
    while batches:
        yield batches.popleft()


class EvalLoader(_Loader):
    """Yields this process's equal share of a data set, in order. Created by `peer.eval_loader(dataset, ...)`.

    Args:
        own_place: returns this peer's place among the live peers, and their number.
        on_batch: is called for each batch.
    """

    def __init__(
        self,
        dataset: Any,
        *,
        batch_size: int | None,
        device: Any,
        options: dict[str, Any],
        ranks: RankGroup,
        own_place: Callable[[], tuple[int, int]],
        on_batch: Callable[[], None] = lambda: None,
    ) -> None:
        for name in ("shuffle", "drop_last"):
            if options.pop(name, False):
                raise UserError(f"peer.eval_loader({name}=True): it yields all samples in order; leave it out")
        super().__init__("peer.eval_loader", dataset, batch_size, device, options)
        self._ranks = ranks
        self._own_place = own_place
        self._on_batch = on_batch

    def __len__(self) -> int:
        return math.ceil(len(self._own_share()) / self._ranks.size / (self.batch_size or 1))

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        share, size, batch_size = self._own_share(), self._ranks.size, self.batch_size or 1
        # A forward pass of a sharded model needs all ranks, so they repeat a sample to have equally many.
        places = range(self._ranks.rank, math.ceil(len(share) / size) * size, size)
        self._feed.batches = (
            [share[place % len(share)] for place in places[first : first + batch_size]]
            for first in range(0, len(places), batch_size)
        )
        for batch in super().__iter__():
            self._on_batch()
            yield self._move_to_device(batch)

    def _own_share(self) -> range:
        place, num_peers = self._own_place()
        return range(place, self._num_samples, num_peers)
