"""Passes a peer's state to its network process for a round, and applies the result.

On an accelerator the training thread only queues work. Another thread waits for the copy to the host, starts the round,
and stages its result in pinned memory.
"""

from __future__ import annotations

import functools
import math
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ray_gossip.config import Config
from ray_gossip.events.records import Notice
from ray_gossip.gossip.network_client import NetworkClient
from ray_gossip.gossip.quantizer import Quantizer
from ray_gossip.gossip.round_memory import count_references, device_memory_bytes, quantizer_memory_bytes
from ray_gossip.gossip.round_result import MissedMean, RoundResult
from ray_gossip.gossip.snapshot import Snapshot
from ray_gossip.mixing.rescaling import OptimizerUpdate
from ray_gossip.protocol.messages import Encoding
from ray_gossip.system.usage import check_memory
from ray_gossip.training.device import CPU, HostLink, HostLinkError, set_current_device


class StateExchange:
    """Carries the tensors of one round at a time.

    Attributes:
        sent_at_s: when the network process got the round in flight, on the monotonic clock. Infinite until then.
    """

    def __init__(self, config: Config, network: NetworkClient, snapshot: Snapshot, quantizer: Quantizer) -> None:
        self._gossip = config.gossip
        self._num_peers = config.swarm.num_peers
        self._network, self._memory = network, network.memory
        self._snapshot = snapshot
        self._quantizer = quantizer
        self._device: torch.device | None = None  # of the model at the latest round
        self._link: HostLink | None = None  # None: the arithmetic runs on the host
        self.sent_at_s = math.inf

    def start(self, *, is_shared: bool = False) -> None:
        """Starts averaging from the snapshot; see `Quantizer.start`."""
        num_axes = count_references(self._gossip, self._count_peers())
        self._quantizer.start(self._snapshot.values, num_axes=num_axes, is_shared=is_shared)

    def begin_round(self, encoding: Encoding, update: OptimizerUpdate | None, **arguments: Any) -> Future[RoundResult]:
        """Starts a round on the current state. The future fails with CallInterruptedError if the process dies.

        Args:
            encoding: the latest choice of the quantizer's `chooser`.
            arguments: of `RoundRunner.run`.
        """
        state, quantizer = self._snapshot.live_state, self._quantizer
        if state.device != self._device:
            self._prepare_for_device(state.device)
        self.sent_at_s = math.inf
        self._snapshot.invalidate()
        message = self._message_buffer(quantizer.layout.message_bytes(encoding))
        quantizer.encode(state, message, update)
        send = functools.partial(self._send, encoding=encoding, update=update, **arguments)
        return send() if self._link is None else self._send_from_device(self._link, message, send)

    def end_round(self, result: RoundResult) -> None:
        """Changes the state if the round has averaged."""
        self.apply_missed_means(result.missed)
        answer = None
        if result.outcome == "averaged":
            num_bytes = self._answer_bytes(result)
            answer = self._memory.answer[:num_bytes] if self._link is None else self._link.copy_to_device(num_bytes)
        self._quantizer.end_round(result, self._snapshot.live_state, answer)

    def apply_missed_means(self, missed: Sequence[MissedMean]) -> None:
        if missed:
            memory, layout = self._memory.missed_answers, self._quantizer.layout
            means = ((each.encoding, memory[each.offset :][: layout.message_bytes(each.encoding)]) for each in missed)
            self._quantizer.apply_missed_means(self._snapshot.live_state, means)

    def _send(self, **arguments: Any) -> Future[RoundResult]:
        self.sent_at_s = time.monotonic()
        return self._network.call("gossip_round", **arguments)

    def _send_from_device(
        self, link: HostLink, message: Tensor, send: Callable[[], Future[RoundResult]]
    ) -> Future[RoundResult]:
        future, num_bytes = Future[RoundResult](), len(message)
        wait_for_copy = link.start_copy_to_host(message)

        def run() -> None:
            try:
                set_current_device(link.device)  # a new thread has GPU 0, on which CUDA could create a context
                wait_for_copy()
                _copy_bytes(link.pinned, self._memory.message, num_bytes)
                result = send().result()
                if result.outcome == "averaged":
                    _copy_bytes(self._memory.answer, link.pinned, self._answer_bytes(result))
                future.set_result(result)
            except Exception as error:  # the training thread raises it
                future.set_exception(error)

        threading.Thread(target=run, name="round", daemon=True).start()
        return future

    def _message_buffer(self, num_bytes: int) -> Tensor:
        if self._link is None:
            return self._memory.message[:num_bytes]
        return torch.empty(num_bytes, dtype=torch.uint8, device=self._link.device)

    def _answer_bytes(self, result: RoundResult) -> int:
        assert result.encoding is not None
        return self._quantizer.layout.message_bytes(result.encoding)

    def _count_peers(self) -> int:
        return max(self._num_peers, len(self._network.view.present))

    def _prepare_for_device(self, device: torch.device) -> None:
        """Runs at a round and not before, because only a local step shows how much device memory training needs."""
        self._device = device
        self._link = None
        gossip, state_bytes = self._gossip, self._memory.snapshot.nbytes
        num_peers = self._count_peers()
        if device.type != "cpu" and not self._snapshot.live_state.is_sharded:
            reserve_bytes = device_memory_bytes(gossip, state_bytes, num_peers=num_peers)
            try:
                self._link = HostLink(device, len(self._memory.message), reserve_bytes=reserve_bytes)
            except HostLinkError as error:
                text = f"its rounds compute on the CPU and pause the local steps, because {error}"
                self._network.notices.append(Notice.create(text))
        if self._link is None:
            num_bytes = quantizer_memory_bytes(gossip, state_bytes, num_peers=num_peers) - self._quantizer.host_bytes
            check_memory(num_bytes, what=f"quantizing {state_bytes / 1e6:,.0f} MB")
        self._quantizer.move_to(CPU if self._link is None else device)


def _copy_bytes(source: Tensor, target: Tensor, num_bytes: int) -> None:
    np.copyto(target[:num_bytes].numpy(), source[:num_bytes].numpy())  # torch would start a pool for each new thread
