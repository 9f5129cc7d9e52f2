"""Splits an iterable data set among peers, their ranks, and the workers of a DataLoader."""

from __future__ import annotations

import random
import re
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, TypeVar

import numpy as np
import torch
from torch.utils.data import IterableDataset, get_worker_info
from torch.utils.data._utils import worker as torch_worker

from ray_gossip.swarm.link.network_client import NetworkClient

Item = TypeVar("Item")

_MAX_WORKERS = 1024  # of one DataLoader
_NUM_COMPARED_ITEMS = 8
_NUM_COMPARED_STREAMS = 8
NOTE_PREFIX = b"stream "
_NOTE = struct.Struct("<4q")  # the sender's index, the number of its stream, and that stream's digest
_END: Any = object()


def is_instance_of(value: object, package: str, name: str) -> bool:
    """Returns whether a value is an instance of a class of this package and name, without importing the package."""
    return any(kind.__name__ == name and kind.__module__.startswith(f"{package}.") for kind in type(value).__mro__)


def split_by_files(stream: Any, *, index: int, num_parts: int) -> Any | None:
    """Returns a part of the files of a Hugging Face stream, or None if the stream cannot be split in this way."""
    if not is_instance_of(stream, "datasets", "IterableDataset") or stream.num_shards < num_parts:
        return None
    if num_parts == 1:
        return stream
    if any(type(stage).__name__.startswith(("Skip", "Take")) for stage in _pipeline_stages(stream._ex_iterable)):
        return None  # each part would skip its own first rows, and train on those that were held out
    part = stream.shard(num_shards=num_parts, index=index, contiguous=False)
    part.set_epoch(stream.epoch)
    return part


def describe_shuffling(stream: Any) -> str:
    """Returns the states of the random generators that determine the order of a Hugging Face stream."""
    generators = [getattr(stage, "generator", None) for stage in _pipeline_stages(stream._ex_iterable)]
    return repr([each.bit_generator.state for each in generators if isinstance(each, np.random.Generator)])


def _pipeline_stages(stage: Any) -> Iterator[Any]:
    """Yields a stage of a Hugging Face stream, and all those before it."""
    yield stage
    for source in [stage.ex_iterable] if hasattr(stage, "ex_iterable") else getattr(stage, "ex_iterables", ()):
        yield from _pipeline_stages(source)


class StreamOrder:
    """The order of one stream: a seed for each pass, and a digest by which peers check that their orders agree.

    Its state is in shared memory, because a DataLoader worker has only a copy of this object.

    Args:
        seed: the same in all peers.
        number: how many streams this peer has split before. A stream that is created anew gets a new order.
    """

    def __init__(self, seed: int, number: int) -> None:
        self._seed = seed
        shared = torch.zeros(2 + _MAX_WORKERS, dtype=torch.int64, device="cpu")
        shared.share_memory_()  # type: ignore[no-untyped-call]
        self._digest = shared[:2]  # the pass, and a checksum of its beginning
        self._passes = shared[2:]  # the number of each worker's next pass
        self.set_epoch(number << 32)

    @property
    def digest(self) -> tuple[int, int] | None:
        """The number of the first pass that was read, and a checksum of its beginning. None until then."""
        first_pass, checksum = self._digest.tolist()
        return (first_pass, checksum) if checksum else None

    def set_epoch(self, epoch: int) -> None:
        self._passes.fill_(epoch)

    def begin_pass(self, worker_id: int) -> int:
        """Returns the seed for a worker's next pass."""
        number = int(self._passes[worker_id])
        self._passes[worker_id] += 1
        return random.Random(f"{self._seed} {number}").getrandbits(31) + worker_id

    def record_digest(self, description: str) -> None:
        """Sets the digest, unless an earlier pass has."""
        if self.digest is None:
            without_addresses = re.sub(r"0x[0-9a-fA-F]+|cuda:\d+", "", description)
            self._digest[0] = self._passes[0]
            self._digest[1] = 1 + zlib.crc32(ascii(without_addresses).encode())


class StreamOrders:
    """The orders of a peer's streams. It warns if another peer reads one in another order, which loses items."""

    def __init__(self) -> None:
        self._num_streams = 0
        self._orders: list[StreamOrder] = []
        self._sent: set[int] = set()
        self._received: dict[int, tuple[int, int, int]] = {}  # by stream: the sender's index and digest
        self._warnings: list[str] = []

    def add(self, stream: object, *, seed: int) -> StreamOrder:
        """Returns the order for the next stream. All peers split their streams in the same sequence."""
        order = StreamOrder(seed, self._num_streams)
        if self._num_streams < _NUM_COMPARED_STREAMS:
            self._orders.append(order)
            if is_instance_of(stream, "ray.data", "_IterableFromIterator"):
                self._warnings.append(
                    "Ray Data yields its batches in any order, so shard_of(batches) may lose some: put "
                    "dataset.materialize() into train_loop_config, and read shard_of(dataset).iter_torch_batches()"
                )
        self._num_streams += 1
        return order

    def on_note(self, payload: bytes) -> None:
        """Stores another peer's digest. Safe in any thread."""
        if len(payload) == len(NOTE_PREFIX) + _NOTE.size:
            sender, number, *digest = _NOTE.unpack(payload.removeprefix(NOTE_PREFIX))
            if 0 <= number < _NUM_COMPARED_STREAMS:
                self._received[number] = (sender, *digest)

    def compare_with_peers(self, network: NetworkClient) -> list[str]:
        """Sends each digest once to the next peer, and returns new warnings."""
        own = network.identity.peer_index
        for number, order in enumerate(self._orders):
            if (number in self._sent and number not in self._received) or (digest := order.digest) is None:
                continue
            others = [member for member in network.view.present if member.peer_index != own]
            if others and number not in self._sent:
                self._sent.add(number)
                following = min(others, key=lambda member: (member.peer_index < own, member.peer_index))
                network.send_note(following.peer_id, NOTE_PREFIX + _NOTE.pack(own, number, *digest))
            if number in self._received:
                sender, first_pass, checksum = self._received.pop(number)
                if first_pass == digest[0] and checksum != digest[1]:
                    self._warnings.append(
                        f"its stream begins differently from that of peer {sender}, so shard_of may lose items and "
                        "repeat others: give the stream the same seed, and its DataLoader the same num_workers, in "
                        "all peers"
                    )
        warnings = self._warnings
        self._warnings = []
        return warnings


class PeerStream(IterableDataset[Item]):
    """Yields this process's share of an iterable data set. Created by `shard_of`, with the same stream in every peer.

    Of n peers, each gets every n-th file of a Hugging Face stream, and every n-th item of other streams. That needs
    the same order everywhere, so the stream draws from global random generators that all peers seed alike.

    It keeps no position, so items may be repeated or skipped when peers join or leave during a pass.

    Args:
        members: returns the indices of the live peers.
        rank: each of `num_ranks` ranks gets equally many items, for which a few are repeated at the end.
    """

    def __init__(
        self,
        stream: Iterable[Item],
        *,
        own: int,
        members: Callable[[], Sequence[int]],
        order: StreamOrder,
        rank: int = 0,
        num_ranks: int = 1,
    ) -> None:
        self._stream = stream
        self._own = own
        self._members = members
        self._order = order
        self._rank = rank
        self._num_ranks = num_ranks

    def __iter__(self) -> Iterator[Item]:
        worker = get_worker_info()
        worker_id = 0 if worker is None else worker.id
        seed = self._order.begin_pass(worker_id)
        info = _WatchedWorkerInfo(worker, seed=seed, dataset=self._stream)
        items = self._items_of_rank(self._items_of_peer(info, worker_id))
        return _iterate_with_own_random_state(items, seed, None if worker is None else info)

    def __getstate__(self) -> dict[str, Any]:
        """Freezes the current members for a DataLoader worker."""
        return {**self.__dict__, "_members": partial(tuple, sorted(self._members()))}

    def set_epoch(self, epoch: int) -> None:
        """Sets the order of the next pass, and passes the epoch on to a stream that shuffles by it."""
        self._order.set_epoch(epoch)
        if hasattr(self._stream, "set_epoch"):
            self._stream.set_epoch(epoch)

    def _position_among_peers(self) -> tuple[int, int]:
        """Returns the position of this peer among the live peers, and their number."""
        members = sorted({self._own, *self._members()})
        return members.index(self._own), len(members)

    def _items_of_peer(self, info: _WatchedWorkerInfo, worker_id: int) -> Iterator[Item]:
        index, num_peers = self._position_among_peers()
        files = split_by_files(self._stream, index=index, num_parts=num_peers)
        if files is not None:
            if worker_id == 0:
                self._order.record_digest(describe_shuffling(self._stream))
            yield from files
            return
        beginning = []
        for position, item in enumerate(self._stream):
            if not info.is_read:  # the stream does not split itself among the workers, so the first one reads it all
                if worker_id > 0:
                    return
                info.changes["num_workers"] = 1  # for a later part of the stream that does
            if worker_id == 0 and position < _NUM_COMPARED_ITEMS:
                beginning.append(repr(item))
                if len(beginning) == _NUM_COMPARED_ITEMS:
                    self._order.record_digest(f"{info.num_readers()} {beginning}")
            index, num_peers = self._position_among_peers()
            if (position + worker_id) % num_peers == index:  # the offset spreads the workers' remainders over the peers
                yield item

    def _items_of_rank(self, items: Iterator[Item]) -> Iterator[Item]:
        while group := list(islice(items, self._num_ranks)):
            yield group[self._rank % len(group)]


class SizedPeerStream(PeerStream[Item]):
    """A PeerStream over a stream of known length, for one rank."""

    def __len__(self) -> int:
        index, num_peers = self._position_among_peers()
        stream: Any = self._stream
        return len(range(index, len(stream), num_peers))


class _WatchedWorkerInfo:
    """Stands in for the result of `get_worker_info()`, and records whether the stream has read it."""

    def __init__(self, worker: Any, **changes: Any) -> None:
        self.worker = worker
        self.changes = changes
        self.is_read = False

    def __getattr__(self, name: str) -> Any:
        self.is_read = True
        return self.changes.get(name, getattr(self.worker, name))

    def num_readers(self) -> int:
        """Returns the number of workers among which the stream is split."""
        return int(self.num_workers) if self.is_read else 1


def _iterate_with_own_random_state(items: Iterator[Item], seed: int, worker_info: Any) -> Iterator[Item]:
    """Runs an iterator with its own global random generators and worker info. It adds about 70 µs to each item."""
    states = (random.Random(seed).getstate(), np.random.MT19937(seed), torch.Generator().manual_seed(seed).get_state())
    while True:
        real_info = torch_worker._worker_info
        torch_worker._worker_info = worker_info
        states = _swap_random_states(*states)
        try:
            item = next(items, _END)
        finally:
            states = _swap_random_states(*states)
            torch_worker._worker_info = real_info
        if item is _END:
            return
        yield item


def _swap_random_states(python_state: Any, numpy_generator: Any, torch_state: torch.Tensor) -> tuple[Any, Any, Any]:
    """Replaces the states of the global random generators of the CPU, and returns the previous ones."""
    numpy_random: Any = np.random  # its stubs lack these two functions
    previous = random.getstate(), numpy_random.get_bit_generator(), torch.get_rng_state()
    random.setstate(python_state)
    numpy_random.set_bit_generator(numpy_generator)
    torch.set_rng_state(torch_state)
    return previous
