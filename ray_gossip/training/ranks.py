"""The processes of one peer, which train one model with DistributedDataParallel."""

from __future__ import annotations

import contextlib
import datetime
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, TypeVar

import torch
from torch import Tensor, distributed

from ray_gossip.errors import RayGossipError, SwarmError, UserError, one_line
from ray_gossip.training.device import loads

_Target = TypeVar("_Target")
_Result = TypeVar("_Result")

# The other ranks wait while rank 0 evaluates or waits for slower peers. A rank that dies ends the wait at once.
COLLECTIVE_TIMEOUT = datetime.timedelta(days=14)


class Ranks:
    """Lets rank 0 act for all ranks of a process group. Without a group, this process is the only rank.

    Creating it is a collective call. Messages travel over a gloo group of their own, so that they never wait for a GPU.

    Attributes:
        on_notification: called in the other ranks with what rank 0 passes to `notify`.
        has_received_error: whether this rank has raised an error of rank 0.
    """

    def __init__(self, group: distributed.ProcessGroup | None = None) -> None:
        members = [0] if group is None else distributed.get_process_group_ranks(group)
        self.group, self.size = group, len(members)
        self.rank = 0 if group is None else distributed.get_rank(group)
        self.on_notification: Callable[[Any], None] = lambda _: None
        self.has_received_error = False
        self._source = members[0]  # the global rank of rank 0
        self._messages: Any = None
        if self.size > 1:
            is_subgroup = self.size < distributed.get_world_size()
            self._messages = distributed.new_group(
                members, timeout=COLLECTIVE_TIMEOUT, backend="gloo", use_local_synchronization=is_subgroup
            )

    @property
    def is_connected(self) -> bool:
        """Whether there are other ranks that listen to rank 0."""
        return self._messages is not None

    def call(self, target: _Target | None, action: Callable[[_Target], _Result]) -> _Result:
        """Calls `action(target)` in rank 0, and returns its result or raises its error in every rank.

        Args:
            target: an object that only rank 0 has. None in the other ranks.

        Raises:
            UserError: the ranks are no longer connected.
        """
        if self.size > 1 and not self.is_connected:
            raise UserError("this peer has left its swarm: use its samplers before leave()")
        if target is None:
            result: _Result = self._receive()
            return result
        with self.sharing_errors():
            result = action(target)
        self._send("result", result)
        return result

    @contextlib.contextmanager
    def sharing_errors(self) -> Iterator[None]:
        """Makes the other ranks raise an error of this block from their current or next `call`. For rank 0."""
        try:
            yield
        except BaseException as error:
            summary = SwarmError(one_line(f"rank 0 of this peer raised {type(error).__name__}: {error}"))
            with contextlib.suppress(RuntimeError):  # the other ranks are gone, which may be the cause
                self._send("error", error if isinstance(error, RayGossipError) else summary)
            raise

    def notify(self, value: Any) -> None:
        """Runs `on_notification(value)` in the other ranks, during their current or next `call`. For rank 0."""
        self._send("notification", value)

    @torch.no_grad()
    def broadcast(self, tensors: Sequence[Tensor]) -> None:
        """Overwrites the tensors of every rank with those of rank 0. Many small tensors travel as one."""
        for _, alike in itertools.groupby(tensors, key=lambda tensor: (tensor.dtype, tensor.device)):
            run = list(alike)
            for which, _ in loads([tensor.numel() for tensor in run]):
                bucket = run[which]
                flat = torch.cat([tensor.reshape(-1) for tensor in bucket])
                distributed.broadcast(flat.view(torch.uint8), self._source, group=self.group)
                if self.rank > 0:
                    pieces = torch.split(flat, [tensor.numel() for tensor in bucket])
                    shaped = [piece.view(tensor.shape) for piece, tensor in zip(pieces, bucket, strict=True)]
                    torch._foreach_copy_(bucket, shaped)

    def mean(self, value: Tensor) -> Tensor:
        """Returns the mean of a tensor over the ranks. On a GPU it only queues work."""
        if self.size == 1:
            return value
        share = value / self.size
        distributed.all_reduce(share, group=self.group)
        return share

    def disconnect(self) -> None:
        """Stops sending to the other ranks, because they may no longer listen. Not a collective call."""
        self._messages = None

    def _send(self, kind: Literal["result", "error", "notification"], value: Any) -> None:
        if self._messages is not None:
            distributed.broadcast_object_list([(kind, value)], self._source, group=self._messages)

    def _receive(self) -> Any:
        while True:
            message: list[Any] = [None]
            distributed.broadcast_object_list(message, self._source, group=self._messages)
            kind, value = message[0]
            if kind == "result":
                return value
            if kind == "error":
                self.has_received_error = True
                raise value
            self.on_notification(value)
