"""The processes of one peer, which train one model with DistributedDataParallel or FSDP2."""

from __future__ import annotations

import contextlib
import datetime
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, TypeVar, cast

import torch
from torch import Tensor, distributed

from ray_gossip.errors import RayGossipError, SwarmError, UserError, to_masked_printable_line
from ray_gossip.state.tensors.tensor_memory import map_file, narrow_expanded_dims, split_into_pieces, untracked
from ray_gossip.system.linux import create_memfd

_Target = TypeVar("_Target")
_Result = TypeVar("_Result")

# The other ranks wait while rank 0 evaluates or waits for slower peers. A rank that dies ends the wait at once.
COLLECTIVE_TIMEOUT = datetime.timedelta(days=14)
_PIECE_BYTES = 2**26  # the most that one broadcast sends, and the extra memory that it takes in each rank


class RankGroup:
    """Lets rank 0 act for all ranks of a process group. Without a group, this process is the only rank.

    Creating it is a collective call. Messages travel over a gloo group of their own, so that they never wait for a GPU.

    Attributes:
        before_call: called in every rank at the start of `call_on_rank_zero`.
        on_notification: called in the other ranks with what rank 0 passes to `notify_other_ranks`.
        has_received_error: whether this rank has raised an error of rank 0.
        are_uneven: whether some ranks have run out of batches inside torch's `Join`, and do not listen.
    """

    def __init__(self, group: distributed.ProcessGroup | None = None) -> None:
        members = [0] if group is None else distributed.get_process_group_ranks(group)
        self.group = group
        self.size = len(members)
        self.rank = 0 if group is None else distributed.get_rank(group)
        self.before_call: Callable[[], None] = lambda: None
        self.on_notification: Callable[[Any], None] = lambda _: None
        self.has_received_error = False
        self.are_uneven = False
        self._members = members  # their global ranks
        self._message_group: Any = None
        if self.size > 1:
            is_subgroup = self.size < distributed.get_world_size()
            self._message_group = distributed.new_group(
                members, timeout=COLLECTIVE_TIMEOUT, backend="gloo", use_local_synchronization=is_subgroup
            )

    @property
    def is_connected(self) -> bool:
        """Whether there are other ranks that listen to rank 0."""
        return self._message_group is not None

    def call_on_rank_zero(
        self, target: _Target | None, action: Callable[[_Target], _Result], *, name: str = ""
    ) -> _Result:
        """Calls `action(target)` in rank 0, and returns its result or raises its error in every rank.

        Args:
            target: an object that only rank 0 has. None in the other ranks.
            name: tells the calls of loaders and samplers apart, which a rank may leave out by mistake.

        Raises:
            UserError: the ranks are no longer connected, make different calls, or some have run out of batches.
        """
        if self.size > 1 and not self.is_connected:
            raise UserError("this peer has left its swarm: use its samplers before leave()")
        if self.are_uneven:
            raise UserError(
                "another rank has run out of batches inside model.join(), but peer.sampler and leave() need all ranks: "
                "iterate the sampler to its end in every rank, or use a sampler of your own"
            )
        self.before_call()
        if target is None:
            received: tuple[str, _Result] = self._receive_from_rank_zero()
            if received[0] != name:
                raise UserError(
                    f"rank {self.rank} is at {name or 'a step or leave()'}, but rank 0 at "
                    f"{received[0] or 'a step or leave()'}: all ranks must iterate a loader or sampler equally far"
                )
            return received[1]
        with self.forward_errors_to_other_ranks():
            result = action(target)
        self._send_to_other_ranks("result", (name, result))
        return result

    @contextlib.contextmanager
    def forward_errors_to_other_ranks(self) -> Iterator[None]:
        """Makes the other ranks raise an error of this block from their current or next call. For rank 0."""
        try:
            yield
        except BaseException as error:
            summary = SwarmError(
                to_masked_printable_line(f"rank 0 of this peer raised {type(error).__name__}: {error}")
            )
            with contextlib.suppress(RuntimeError):  # the other ranks are gone, which may be the cause
                self._send_to_other_ranks("error", error if isinstance(error, RayGossipError) else summary)
            raise

    def notify_other_ranks(self, value: Any) -> None:
        """Runs `on_notification(value)` in the other ranks, during their current or next call. For rank 0."""
        self._send_to_other_ranks("notification", value)

    @torch.no_grad()
    def broadcast(self, tensors: Sequence[Tensor], *, source: int = 0) -> None:
        """Overwrites the dense tensors of every rank with those of `source`, in pieces of bounded size.

        A tensor that any rank holds on the CPU travels over gloo, because NCCL takes no such tensors.
        """
        on_device = torch.tensor([not tensor.is_cpu for tensor in tensors], dtype=torch.int32, device="cpu")
        distributed.all_reduce(on_device, distributed.ReduceOp.MIN, group=self._message_group)
        alike: dict[tuple[torch.dtype, bool], list[Tensor]] = {}
        for tensor, is_on_device in zip(map(untracked, tensors), on_device.tolist(), strict=True):
            alike.setdefault((tensor.dtype, is_on_device), []).extend(split_into_pieces(tensor, max_bytes=_PIECE_BYTES))
        for (_, is_on_device), pieces in alike.items():
            for bucket in _group_tensors_into_buckets(pieces):
                if is_on_device:
                    self._broadcast_bucket(bucket, source, bucket[0].device, self.group)
                else:
                    self._broadcast_bucket(bucket, source, torch.device("cpu"), self._message_group)

    def broadcast_value_from_rank(self, source: int, value: _Result) -> _Result:
        """Returns the value that the rank `source` passes. It is pickled, so it must be small."""
        message = [value]
        distributed.broadcast_object_list(message, self._members[source], group=self._message_group)
        return message[0]

    def send(self, tensor: Tensor, *, to: int) -> None:
        """Sends a tensor of any device to a rank that calls `receive`."""
        if tensor.numel():
            distributed.send(tensor.to("cpu").contiguous(), self._members[to], group=self._message_group)

    def receive(self, shape: torch.Size, dtype: torch.dtype, *, source: int) -> Tensor:
        """Returns, on the CPU, the tensor that the rank `source` sends."""
        tensor = torch.empty(shape, dtype=dtype, device="cpu")
        if tensor.numel():
            distributed.recv(tensor, self._members[source], group=self._message_group)
        return tensor

    def do_all_ranks_arrive(self, *, within_s: float) -> bool:
        """Returns False in rank 0 if another rank does not call this in time. The ranks are disconnected then."""
        if self.rank > 0:
            self.send(torch.zeros(1, dtype=torch.float32, device="cpu"), to=0)
            return True
        try:
            for member in self._members[1:]:
                work: Any = distributed.irecv(
                    torch.zeros(1, dtype=torch.float32, device="cpu"), member, group=self._message_group
                )
                work.wait(datetime.timedelta(seconds=within_s))
        except RuntimeError as error:
            if "Timed out" not in str(error):
                raise
            self.disconnect()
            return False
        return True

    def start_all_gather(self, *numbers: int) -> Callable[[], list[list[int]]]:
        """Starts to exchange a few numbers. Returns a function that waits for those of all ranks."""
        table = torch.zeros(self.size, len(numbers), dtype=torch.int64, device="cpu")
        table[self.rank] = torch.tensor(numbers, device="cpu")
        work = distributed.all_reduce(table, group=self._message_group, async_op=True)

        def wait() -> list[list[int]]:
            work.wait()
            return table.tolist()

        return wait

    def all_reduce_mean(self, value: Tensor) -> Tensor:
        """Returns the mean of a tensor over the ranks. On a GPU it only queues work."""
        if self.size == 1:
            return value
        share = value / self.size
        distributed.all_reduce(share, group=self.group)
        return share

    def all_reduce_sum(self, values: Tensor) -> Tensor:
        """Sums a tensor over the ranks, in place, and returns it. On a GPU it only queues work."""
        if self.size > 1:
            distributed.all_reduce(values, group=self._message_group if values.is_cpu else self.group)
        return values

    def wait_for_all(self) -> None:
        self.all_reduce_sum(torch.zeros(1, dtype=torch.float32, device="cpu"))

    def share_file(self, file: int | None) -> int:
        """Returns a descriptor of the open file that rank 0 passes. The other ranks pass None, and own the result.

        Raises:
            UserError: a rank cannot see the files of rank 0.
        """
        if self.size == 1 and file is not None:
            return file
        own = None if file is None else (f"/proc/{os.getpid()}/fd/{file}", os.fstat(file))
        path, status = cast(tuple[str, os.stat_result], self.broadcast_value_from_rank(0, own))
        with contextlib.suppress(OSError):
            if file is None and os.path.samestat(Path(path).stat(), status):
                file = os.open(path, os.O_RDWR)
        if self.all_reduce_sum(torch.tensor([int(file is None)], device="cpu")) or file is None:
            raise UserError("the ranks of a sharded peer cannot share memory: run them as one user, in one container")
        return file

    def share_vector(self, size: int) -> Tensor:
        """Returns float32 [size] in memory that all ranks share."""
        file = None
        if self.rank == 0:
            file = create_memfd("ray_gossip ranks")
            os.ftruncate(file, 4 * max(1, size))
        file = self.share_file(file)
        try:
            return map_file(file).view(torch.float32)[:size]
        finally:
            os.close(file)

    def disconnect(self) -> None:
        """Stops sending to the other ranks, because they may no longer listen. Not a collective call."""
        self._message_group = None

    def _broadcast_bucket(self, bucket: list[Tensor], source: int, device: torch.device, group: Any) -> None:
        sizes = [tensor.numel() for tensor in bucket]
        if self.rank == source:
            flat = torch.cat([tensor.reshape(-1).to(device) for tensor in bucket])
        else:
            flat = torch.empty(sum(sizes), dtype=bucket[0].dtype, device=device)
        distributed.broadcast(flat.view(torch.uint8), self._members[source], group=group)
        if self.rank != source:
            pairs = zip(torch.split(flat, sizes), bucket, strict=True)
            received = [narrow_expanded_dims(piece.view(own.shape), like=own) for piece, own in pairs]
            torch._foreach_copy_([*map(narrow_expanded_dims, bucket)], received)

    def _send_to_other_ranks(self, kind: Literal["result", "error", "notification"], value: Any) -> None:
        if self._message_group is not None:
            self.broadcast_value_from_rank(0, (kind, value))

    def _receive_from_rank_zero(self) -> Any:
        while True:
            message: Any = self.broadcast_value_from_rank(0, None)
            kind, value = message
            if kind == "result":
                return value
            if kind == "error":
                self.has_received_error = True
                raise value
            self.on_notification(value)


def _group_tensors_into_buckets(pieces: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Yields lists of at most `_PIECE_BYTES`, so that many small tensors travel as one."""
    bucket, num_bytes = list[Tensor](), 0
    for piece in pieces:
        if num_bytes + piece.nbytes > _PIECE_BYTES:
            yield bucket
            bucket, num_bytes = [], 0
        bucket.append(piece)
        num_bytes += piece.nbytes
    if bucket:
        yield bucket
