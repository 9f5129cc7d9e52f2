"""The data loaders of a peer: one that shares the training with the other peers, and one for evaluation."""

from __future__ import annotations

import inspect
import math
import threading
from collections.abc import Callable, Generator, Iterator, Mapping, Sized
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from operator import methodcaller
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, IterableDataset

from ray_gossip.checkpoints.position import NO_POSITION
from ray_gossip.config.error_text import suggest_names
from ray_gossip.errors import UserError, first_line
from ray_gossip.loop.work.batch_queue import BatchQueue, Delivery, batch_layout
from ray_gossip.loop.work.batch_reader import BatchReader, Feed, move_to_device
from ray_gossip.loop.work.lockstep_queue import LockstepQueue
from ray_gossip.loop.work.peer_work import PeerWork
from ray_gossip.loop.work.sample_order import cumulate_weights, sample_indices
from ray_gossip.loop.work.share import check_amount
from ray_gossip.state.ranks.rank_group import RankGroup

FAILED_IN_OTHER_RANK = object()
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
    """A DataLoader that loads the batches of indices in its `Feed`, and can move them to a device."""

    def __init__(self, call: str, dataset: Any, batch_size: int | None, device: Any, options: dict[str, Any]) -> None:
        self._num_samples = check_dataset(call, dataset)
        if batch_size is not None:
            check_amount(f"{call}(batch_size={{}})", batch_size, is_whole=True, minimum=1)
        known = inspect.signature(DataLoader).parameters.keys()
        for name, value in options.items():
            if name not in known:
                raise UserError(f"{call}({name}=...) is unknown; {suggest_names(name, [*known, 'device'])}")
            if name in ("sampler", "batch_sampler") and value is not None:
                fix = "pass weights= to peer.loader, or build yours on peer.sampler"
                raise UserError(f"{call}({name}=...): it chooses the samples itself; {fix}")
            if name == "generator" and not isinstance(value, torch.Generator | None):
                raise UserError(f"{call}(generator=...): give a torch.Generator")
            if name == "in_order" and not value:
                raise UserError(f"{call}(in_order=False): it must know which batch the loop gets; leave it out")
        self._feed = Feed(is_batched=batch_size is not None)
        source = {"sampler": self._feed, "batch_size": None} if batch_size is None else {"batch_sampler": self._feed}
        try:
            self.device = None if device is None else torch.device(device)
            super().__init__(dataset, **(options | source))
        except (ValueError, TypeError, RuntimeError) as error:
            raise UserError(f"{call}: {first_line(error)}") from error
        vars(self)["batch_size"] = batch_size  # scripts read it, but DataLoader hides it when it has a batch sampler


class ReservedBatch(NamedTuple):
    """A batch that this peer has taken from the swarm. Load it before you take the next one of its pass."""

    load: Callable[[], Any]
    is_last: bool


class _Batches(filter):  # type: ignore[type-arg]
    """Loads reserved batches. Unlike a generator, `map` and `filter` go on after an error, as a DataLoader does."""

    close: Callable[[], None]

    def __new__(cls, reserved: Generator[ReservedBatch, None, None]) -> _Batches:
        loaded = map(methodcaller("load"), reserved)
        batches = super().__new__(cls, lambda batch: batch is not FAILED_IN_OTHER_RANK, loaded)
        batches.close = reserved.close
        return batches


class PeerLoader(_Loader):
    """A DataLoader that shares each epoch with the other peers. Create it with `peer.loader(dataset, ...)`.

    Write `for epoch in loader.epochs(n):` around `for batch in loader:`, or iterate `loader.steps(n)`. One run of the
    inner loop is a *pass*. A fast peer gets more batches in a pass than a slow one.

    Each call of `epochs` or `steps` adds to the work of earlier calls. In a peer of several processes, all ranks make
    the same calls. `LoopPeer.loader` describes the arguments that a script passes.

    Args:
        order: selects one of the seed's shuffled orders. If the options have a generator, that draws the number.
        call: runs an action in rank 0, and returns its result in all ranks. It must not refer to the loader, whose
            persistent workers would then live until the garbage collector runs.
        while_working: a context that is open during each loop over `epochs` or `steps`.
        while_loading: a context that is open while the loop waits for a batch. It gets the advice for long waits.
    """

    def __init__(
        self,
        dataset: Any,
        *,
        batch_size: int | None,
        accumulate: int,
        drop_last: bool,
        shuffle: bool,
        seed: int,
        order: int,
        weights: Any,
        sort_key: Callable[[int], Any] | None,
        device: Any,
        options: dict[str, Any],
        num_peers: int,
        ranks: RankGroup,
        call: Callable[[str, Callable[[], Any]], Any],
        while_working: Callable[[PeerLoader], AbstractContextManager[Any]] = nullcontext,
        while_loading: Callable[[str], AbstractContextManager[Any]] = nullcontext,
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
        if weights is not None and not shuffle:
            raise UserError("peer.loader(weights=...) draws its samples at random: leave shuffle out")
        self._cumulative_weights = None if weights is None else cumulate_weights(weights, self._num_samples)
        self._sort_key = sort_key
        if shuffle and self.generator is not None:
            order = int(torch.randint(2**53, (), generator=self.generator, device=self.generator.device))
        self._proposed_layout = batch_layout(
            self._num_samples,
            seed=seed,
            shuffle=shuffle,
            step_size=self._step_size,
            num_peers=num_peers,
            is_sorted=sort_key is not None,
        )._replace(epoch_size=num_steps * self._step_size, order=order)
        self.queue: BatchQueue | None = None  # in rank 0
        self._length = math.ceil(num_steps / num_peers) * int(accumulate)
        self._num_peers = num_peers
        self._ranks = ranks
        self._call_on_rank_zero = call
        self._while_working = while_working
        self._while_loading = while_loading
        self._pass_state = "none"  # or open, or over
        self._num_iterations = 0
        self._epochs = range(0)  # of a call of `epochs` that asks for whole ones
        self._epoch = 0

    def join_work(self, work: PeerWork, *, is_lockstep: bool = False) -> None:
        """Connects the loader to the swarm's work. `LoopPeer.loader` calls it in rank 0; scripts do not."""
        kind: Callable[..., BatchQueue] = (
            partial(LockstepQueue, step_size=self._step_size) if is_lockstep else BatchQueue
        )
        make = partial(
            kind,
            batch_size=(self.batch_size or 1) * self._ranks.size,
            sort_key=self._sort_key,
            cumulative_weights=self._cumulative_weights,
        )
        self.queue = work.add(self._proposed_layout, make)

    def __len__(self) -> int:
        """Returns the number of batches in an epoch if all peers are equally fast. A pass yields more or fewer."""
        return self._length

    def epochs(self, num_epochs: float, *, start: float = 0, max_steps: int | None = None) -> Iterator[int]:
        """Yields the numbers of the epochs until the swarm has done `num_epochs`. Iterate the loader in each.

        It leaves out the epochs that the others have finished, as for a peer that is slow, joins late or resumes. If
        the loop leaves a pass early, this peer's own remaining samples of that epoch are skipped, with a notice.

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

        This equals `max_steps` under DDP. With four peers, `steps(100)` yields the batches of 400 optimizer steps in
        all, and fast peers get more of them.

        Args:
            start: the steps that count as done, for a script that resumes without the loader's `state_dict`.
        """
        check_amount("steps({})", num_steps, is_whole=True)
        check_amount("steps(start={})", start, is_whole=True)
        return _Batches(self._iterate_steps(int(num_steps), int(start)))

    def progress_in_epochs(self, num_epochs: float) -> float | None:
        """Returns the share of the epochs that the loop has finished, or None unless it runs exactly `num_epochs`.

        `LoopPeer.follow_progress` uses it for schedules with one step for each epoch; scripts do not need it.
        """
        if num_epochs != len(self._epochs):
            return None
        return (self._epoch - self._epochs.start + (self._pass_state == "over")) / num_epochs

    def state_dict(self) -> dict[str, Any]:
        """Returns which samples the swarm has trained on so far. Ranks other than 0 return an empty position."""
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
        return _Batches(self.reserve_batches()) if self._pass_state == "open" else self._peek()

    def reserve_batches(self, *, finds_last: bool = False) -> Generator[ReservedBatch, None, None]:
        """Yields the batches of the current pass without loading them, for the integrations of trainers.

        It makes one call to rank 0 for each batch. Prefetching uses only batches that this peer has already reserved.

        Args:
            finds_last: see `BatchQueue.next_batch`.
        """
        self._num_iterations = iteration = self._num_iterations + 1
        self._call("iterate", methodcaller("restart"))
        depth = 1 + self.num_workers * (self.prefetch_factor or 0)
        next_batch = methodcaller("next_batch", depth, finds_last=finds_last)
        reader = BatchReader(self, self._feed)
        with self._release_if_left(iteration):
            while (delivery := self._call("next batch", next_batch)) is not None:
                yield ReservedBatch(partial(self._load, reader, delivery), delivery.is_last)
                if iteration != self._num_iterations:
                    raise UserError(f"the loader was iterated again within its own loop; {_TO_LOOK}")
        self._end_pass(reader)

    def _call(self, name: str, action: Callable[[Any], Any]) -> Any:
        """Runs an action on the queue, which only rank 0 has."""
        return self._call_on_rank_zero(name, partial(action, self.queue))

    def _peek(self) -> Iterator[Any]:
        """Yields one batch for `next(iter(loader))`, without the other peers or ranks."""
        layout, size = self._proposed_layout, self.batch_size or 1
        start = self._num_iterations * layout.epoch_size  # each look shows another batch, if the loader shuffles
        self._num_iterations += 1
        self._feed.batches = iter([sample_indices(layout, start, start + size, self._cumulative_weights)])
        yield move_to_device(next(super().__iter__()), self.device)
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
            while (epoch := self._call("next epoch", methodcaller("next_epoch"))) is not None:
                self._epoch, self._pass_state = epoch, "open"
                yield epoch

    def _iterate_steps(self, num_steps: int, start: int) -> Generator[ReservedBatch, None, None]:
        def begin(queue: BatchQueue) -> None:
            step_size = self._swarm_step_size(queue)
            queue.begin(num_steps * step_size, num_done=start * step_size)
            queue.begin_single_pass()

        self._call("steps", begin)
        with self._work():
            yield from self.reserve_batches()
            self._call("next epoch", methodcaller("next_epoch"))

    def _swarm_step_size(self, queue: BatchQueue) -> int:
        """Returns the samples in one step of all peers at the run's first start, so resuming keeps the work equal."""
        return queue.share.layout.step_size or self._step_size * self._num_peers

    @contextmanager
    def _work(self) -> Iterator[None]:
        """Surrounds a loop over `epochs` or `steps`. Its exit is not collective, since a rank may leave early alone."""
        try:
            with self._while_working(self):
                yield
        finally:
            self._epochs, self._pass_state = range(0), "none"
            if self.queue is not None:
                self.queue.share.is_in_use = False

    @contextmanager
    def _release_if_left(self, iteration: int) -> Iterator[None]:
        """Gives the reserved batches back as soon as the loop leaves a pass early.

        The next epoch would be too late: this loop may validate first, and the passes of other peers end meanwhile.
        """
        queue, thread = self.queue, threading.get_native_id()
        num_steps = 0 if queue is None else queue.num_steps
        try:
            yield
        except GeneratorExit:
            # The garbage collector may close an old iteration, also in another thread or in a forked worker.
            is_current = iteration == self._num_iterations and thread == threading.get_native_id()
            # A loop that has taken no step yet, as with next(iter(loader)), may still train on its batch.
            if is_current and queue is not None and queue.num_steps > num_steps:
                queue.release_untrained()
            raise

    def _load(self, reader: BatchReader, delivery: Delivery) -> Any:
        """Returns the batch, or `FAILED_IN_OTHER_RANK`: all ranks must leave out the same batches to stay in step."""
        reader.extend(indices[self._ranks.rank :: self._ranks.size] for indices in delivery.upcoming)
        for _ in range(delivery.num_lost):
            reader.discard()
        try:
            with self._while_loading(self._advice_for_slow_data()):
                batch = move_to_device(reader.read(), self.device)
        except Exception as error:
            self._agree_on_failure(_describe_error(error))
            raise
        return FAILED_IN_OTHER_RANK if self._agree_on_failure("") else batch

    def _advice_for_slow_data(self) -> str:
        advice = (
            f"raise the loader's num_workers={self.num_workers}, with a core for each (on Ray: swarm.cpus_per_peer)"
        )
        if self.num_workers and not self.persistent_workers:
            return f"{advice}; if epochs are short, set persistent_workers=True"
        return advice

    def _agree_on_failure(self, error: str) -> bool:
        """Returns whether any rank has failed to load the latest batch, and tells the queue if so."""
        if self._ranks.size > 1:
            failed = [rank for rank, (flag,) in enumerate(self._ranks.start_all_gather(bool(error))()) if flag]
            if failed and not error:
                error = f"an error in rank {failed[0]}"
        if error and self.queue is not None:
            self.queue.fail_batch(error)
        return bool(error)

    def _end_pass(self, reader: BatchReader) -> None:
        reader.close()
        if self._pass_state == "open":
            self._pass_state = "over"
        length = len(self.dataset)  # type: ignore[arg-type]
        if length != self._num_samples and self.queue is not None:
            self.queue.share.notifier.say_once(
                "dataset_length",
                f"its data set has {length:,} samples now, but the peers go on sharing the first "
                f"{self._num_samples:,}: create a new loader for a new length",
                about=self._num_samples,
            )


def _describe_error(error: Exception) -> str:
    """Returns the last line, because the message of a worker's error is a traceback."""
    name = type(error).__name__
    last_line = str(error).strip().rpartition("\n")[2]
    return last_line if name in last_line else f"{name}: {last_line}"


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
        return map(self._deliver, super().__iter__())  # a generator would end with the first error

    def _deliver(self, batch: Any) -> Any:
        self._on_batch()
        return move_to_device(batch, self.device)

    def _own_share(self) -> range:
        place, num_peers = self._own_place()
        return range(place, self._num_samples, num_peers)
