"""Lets the network process have the mean of its slice computed on the peer's accelerator.

The network process has no access to the device. It receives the parts into shared memory, and asks a thread of the
training process, which works on a stream of its own and so also during a local step. If that thread refuses or is late,
the network process computes the mean itself: a peer whose trainer or device hangs does not hold up its group.
"""

from __future__ import annotations

import math
import queue
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from ray_gossip.errors import ResourceError
from ray_gossip.gossip.round_memory import workspace_bytes
from ray_gossip.gossip.shared_memory import SharedBuffers
from ray_gossip.gossip.slice_mean import MeanResult, MeanTask, SliceAverager
from ray_gossip.training.host_link import DeviceLink

_PATIENCE_S = 0.5  # a device needs milliseconds for a block, and a core a tenth of a second


class MeanRequest(NamedTuple):
    """A task whose parts are in shared memory. Its answers go to the beginning of `SharedBuffers.outbox`."""

    number: int
    task: MeanTask
    parts: Sequence[tuple[int, tuple[int, ...]]]  # the offset and the shape of each
    answers_shape: tuple[int, ...]
    drops_residuals: bool  # they may stem from other parts than those of their tasks


class DeviceMeanClient:
    """The side of the network process.

    Attributes:
        is_offered: the training process has a `DeviceMeanServer`.
    """

    def __init__(self, memory: SharedBuffers, send: Callable[[MeanRequest], None]) -> None:
        self.is_offered = False
        self._whole, self._outbox = memory.whole.numpy(), memory.outbox.numpy()
        self._send = send
        self._lock = threading.Lock()  # there is one outbox
        self._pending: tuple[int, Future[MeanResult | None]] | None = None
        self._was_late = False

    def average(
        self, task: MeanTask, parts: Sequence[NDArray[np.uint8]], answers: Sequence[NDArray[np.uint8]]
    ) -> MeanResult | None:
        """Does what `SliceAverager.average` does, or returns None and leaves the answers alone."""
        with self._lock:
            if self._pending is not None:  # a late one may still write to the outbox
                return None
            end = len(answers) * answers[0].nbytes
            places = []
            for part in parts:
                if not np.may_share_memory(part, self._whole):  # such as the mean of an earlier stage
                    self._outbox[end:][: part.nbytes] = part.reshape(-1)
                    part, end = self._outbox[end:][: part.nbytes].reshape(part.shape), end + part.nbytes
                places.append((part.ctypes.data - self._whole.ctypes.data, part.shape))
            number, reply = self._pending = time.monotonic_ns(), Future[MeanResult | None]()
            self._send(MeanRequest(number, task, places, (len(answers), *answers[0].shape), self._was_late))
            self._was_late = not wait([reply], timeout=_PATIENCE_S).done
            if self._was_late or (result := reply.result()) is None:
                return None
            for index, answer in enumerate(answers):
                answer[:] = self._outbox[index * answer.nbytes :][: answer.nbytes].reshape(answer.shape)
            return result

    def on_reply(self, number: int, result: MeanResult | None) -> None:
        """Handles the server's reply. It may be meant for a previous network process."""
        if (pending := self._pending) is not None and pending[0] == number:
            self._pending = None
            pending[1].set_result(result)


class DeviceMeanServer:
    """The side of the training process.

    Args:
        reply: gets the number of a request and its result, or None if the device cannot compute it.
        on_refusal: gets the reason for the first such request.
    """

    def __init__(
        self,
        link: DeviceLink,
        memory: SharedBuffers,
        *,
        reply: Callable[[int, MeanResult | None], object],
        on_refusal: Callable[[str], None],
    ) -> None:
        self._link = link
        self._memory = memory
        self._averager = SliceAverager(link.device)
        self._requests = queue.SimpleQueue[MeanRequest | None]()
        self.thread = threading.Thread(target=self._serve, args=[reply, on_refusal], name="mean", daemon=True)
        self.thread.start()

    def submit(self, request: MeanRequest | None) -> None:
        """Queues a request. None ends the thread."""
        self._requests.put(request)

    def _serve(self, reply: Callable[[int, MeanResult | None], object], on_refusal: Callable[[str], None]) -> None:
        has_refused = False
        while (request := self._requests.get()) is not None:
            result = None
            try:
                with self._link.on_side_stream():
                    result = self._average(request)
            except (ResourceError, RuntimeError) as error:  # memory, or an operation that this device lacks
                if not has_refused:
                    on_refusal(str(error).partition("\n")[0])
                has_refused = True
                self._averager = SliceAverager(self._link.device)
            reply(request.number, result)

    def _average(self, request: MeanRequest) -> MeanResult:
        link, memory = self._link, self._memory
        if request.drops_residuals:
            self._averager = SliceAverager(link.device)
        num_bytes = self._averager.count_residual_bytes(request.task.residual)
        num_bytes += workspace_bytes(memory.snapshot.nbytes)
        if num_bytes > link.spare_bytes:
            raise ResourceError(
                f"it needs {num_bytes / 1e6:,.0f} MB on {link.device}, where {link.spare_bytes / 1e6:,.0f} MB are left"
            )
        parts = [link.to_device([memory.whole[at:][: math.prod(shape)].view(shape)]) for at, shape in request.parts]
        answers = torch.empty(request.answers_shape, dtype=torch.uint8, device=link.device)
        result = self._averager.average(request.task, parts, answers.unbind())
        link.to_host(answers, [memory.outbox[: answers.nbytes].view(answers.shape)])
        return result
