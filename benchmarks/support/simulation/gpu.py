"""Makes the steps and rounds of a simulation take the times of a model on a GPU."""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from ray_gossip.swarm.gossip.exchange import StateExchange
from ray_gossip.swarm.network.rounds import RoundRunner
from ray_gossip.swarm.protocol.round_plan import RoundPlan

TURN_S = 0.002  # for which a process has a GPU that others wait for
SMALLEST_ALLREDUCE_S = 0.002


class Times(NamedTuple):
    """Milliseconds on a GPU and its host."""

    step: float  # on the GPU
    arithmetic: float  # encoding and applying stripes
    low_rank: float  # the same in low rank
    allreduce: float  # of four bits for each parameter, if no link limits it
    launches: float = 0.0  # for which the host launches the kernels of a step


class Gpu:
    """Lets the processes that use it work in turns."""

    def __init__(self) -> None:
        self._queue = deque[threading.Event]()

    def work(self, seconds: float) -> None:
        num_turns = math.ceil(seconds / TURN_S)
        for _ in range(num_turns):
            self._queue.append(turn := threading.Event())
            if len(self._queue) > 1:
                turn.wait()
            time.sleep(seconds / num_turns)
            self._queue.popleft()
            if self._queue:
                self._queue[0].set()


def charge_rounds(times: Times, find_gpu: Callable[[], Gpu]) -> None:
    """Makes the rounds of this simulation take these times."""
    encode, apply, allreduce = StateExchange._encode, StateExchange._apply, RoundRunner._allreduce

    def after_arithmetic(method: Callable[..., None]) -> Callable[..., None]:
        def call(exchange: StateExchange, *arguments: Any) -> None:
            method(exchange, *arguments)
            is_low_rank = exchange._codec.planner.plan.format.is_low_rank
            find_gpu().work((times.low_rank if is_low_rank else times.arithmetic) / 2000)

        return call

    def slow_allreduce(runner: RoundRunner, slices: Any, header: Any, proposed: Any, agreed: RoundPlan | None) -> Any:
        bits = 32 if agreed is None else agreed.format.bits_per_parameter
        ends_at = time.monotonic() + SMALLEST_ALLREDUCE_S + (times.allreduce / 1000 - SMALLEST_ALLREDUCE_S) * bits / 4
        causes = allreduce(runner, slices, header, proposed, agreed)
        time.sleep(max(0.0, ends_at - time.monotonic()))  # the link and the cores work at the same time
        return causes

    StateExchange._encode = after_arithmetic(encode)  # type: ignore[method-assign]
    StateExchange._apply = after_arithmetic(apply)  # type: ignore[method-assign]
    RoundRunner._allreduce = slow_allreduce  # type: ignore[method-assign,assignment]
