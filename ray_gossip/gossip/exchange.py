"""Passes a peer's state to its network process for a round, and applies the result.

On an accelerator the training thread only queues work. Another thread waits for the copy to the host, starts the round,
and stages its result in pinned memory.
"""

from __future__ import annotations

import functools
import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ray_gossip.config import Config
from ray_gossip.events.records import Notice
from ray_gossip.gossip.network_client import NetworkClient
from ray_gossip.gossip.quantization import BlockLayout
from ray_gossip.gossip.quantizer import Quantizer
from ray_gossip.gossip.round_memory import count_references, device_memory_bytes
from ray_gossip.gossip.round_result import RoundResult
from ray_gossip.gossip.snapshot import Snapshot
from ray_gossip.system.usage import check_memory
from ray_gossip.training.device import CPU, HostLink, HostLinkError, set_current_device


class StateExchange:
    """Carries the tensors of one round at a time.

    Attributes:
        quantizer: None unless rounds are quantized, and before the first round.
        sent_at_s: when the network process got the round in flight, on the monotonic clock. Infinite until then.
    """

    def __init__(self, config: Config, network: NetworkClient, snapshot: Snapshot) -> None:
        self._gossip = config.gossip
        self._num_peers = config.swarm.num_peers
        self._network = network
        self._snapshot = snapshot
        self._layout = BlockLayout(network.shape.size, network.shape.num_parameters)
        self._device: torch.device | None = None  # of the model at the latest round
        self._link: HostLink | None = None  # None: the arithmetic runs on the host
        self._is_quantized = False  # the round in flight
        self.quantizer: Quantizer | None = None
        self.sent_at_s = math.inf

    def begin_round(self, round: int, *, local_step: int, within_s: float, **arguments: Any) -> Future[RoundResult]:
        """Starts a round on the current state. The future fails with CallInterruptedError if the process dies.

        Args:
            within_s: how long an all-reduce may take with `gossip.compression=auto`.
            arguments: of `RoundRunner.run`.
        """
        state, network = self._snapshot.live_state, self._network
        if state.device != self._device:
            self._prepare_for_device(state.device)
        quantizer = None if self._gossip.is_exact_round(round) else self.quantizer
        self._is_quantized = quantizer is not None
        self.sent_at_s = math.inf
        send = functools.partial(self._send, round, local_step=local_step, **arguments)
        if quantizer is None and self._link is None:
            self._snapshot.capture(local_step)
            return send()
        self._snapshot.invalidate()
        if quantizer is None:
            message = self._message_buffer(network.snapshot.nbytes)
            state.read_state(message.view(torch.float32))
        else:
            encoding = quantizer.choose_encoding(round, within_s=within_s)
            message = self._message_buffer(self._layout.message_bytes(encoding))
            quantizer.encode(state, message)
            send = functools.partial(send, encoding=encoding)
        return send() if self._link is None else self._send_from_device(self._link, message, send)

    def end_round(self, result: RoundResult) -> None:
        """Changes the state if the round has averaged."""
        state, answer = self._snapshot.live_state, None
        if result.outcome == "averaged":
            num_bytes = self._answer_bytes(result)
            answer = self._network.answer[:num_bytes] if self._link is None else self._link.copy_to_device(num_bytes)
        if self._is_quantized:
            assert self.quantizer is not None
            self.quantizer.end_round(result, state, answer)
        elif answer is not None:
            state.add_to_state(answer.view(torch.float32))
        if answer is not None:
            self._network.mark_round_applied(result)

    def drop_references(self) -> None:
        """Call it when the model is replaced: its distance from them would be rounded too coarsely."""
        if self.quantizer is not None:
            self.quantizer.references.clear()

    def _send(self, round: int, **arguments: Any) -> Future[RoundResult]:
        self.sent_at_s = time.monotonic()
        return self._network.gossip_round(round, **arguments)

    def _send_from_device(
        self, link: HostLink, message: Tensor, send: Callable[[], Future[RoundResult]]
    ) -> Future[RoundResult]:
        future, num_bytes = Future[RoundResult](), len(message)
        wait_for_copy = link.start_copy_to_host(message)

        def run() -> None:
            try:
                set_current_device(link.device)  # a new thread has GPU 0, on which CUDA could create a context
                wait_for_copy()
                _copy_bytes(link.pinned, self._network.message, num_bytes)
                result = send().result()
                if result.outcome == "averaged":
                    _copy_bytes(self._network.answer, link.pinned, self._answer_bytes(result))
                future.set_result(result)
            except Exception as error:  # the training thread raises it
                future.set_exception(error)

        threading.Thread(target=run, name="round", daemon=True).start()
        return future

    def _message_buffer(self, num_bytes: int) -> Tensor:
        if self._link is None:
            return self._network.message[:num_bytes]
        return torch.empty(num_bytes, dtype=torch.uint8, device=self._link.device)

    def _answer_bytes(self, result: RoundResult) -> int:
        return self._network.delta.nbytes if result.encoding is None else self._layout.message_bytes(result.encoding)

    def _prepare_for_device(self, device: torch.device) -> None:
        """Runs at a round and not before, because only a local step shows how much device memory training needs."""
        self._device = device
        self._link = self.quantizer = None
        gossip, state_bytes = self._gossip, self._network.snapshot.nbytes
        num_peers = max(self._num_peers, len(self._network.view.present))
        if device.type != "cpu" and not self._snapshot.live_state.is_sharded:
            reserve_bytes = device_memory_bytes(gossip, state_bytes, num_peers=num_peers)
            try:
                self._link = HostLink(device, len(self._network.message), reserve_bytes=reserve_bytes)
            except HostLinkError as error:
                text = f"its rounds compute on the CPU and pause the local steps, because {error}"
                self._network.notices.append(Notice.create(text))
        if gossip.is_quantized:
            if self._link is None:
                num_copies = 1 + count_references(gossip, num_peers)
                check_memory(num_copies * state_bytes, what=f"quantizing {state_bytes / 1e6:,.0f} MB")
            self.quantizer = Quantizer(gossip, self._layout, CPU if self._link is None else device)


def _copy_bytes(source: Tensor, target: Tensor, num_bytes: int) -> None:
    np.copyto(target[:num_bytes].numpy(), source[:num_bytes].numpy())  # torch would start a pool for each new thread
