"""Times on this machine what a round costs a peer, with the code that peers run."""

from __future__ import annotations

import functools
import gc
import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import torch

from ray_gossip.cli.plan.lone_codec import LoneWeightExchange, prepare_gradient_round
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.events.notifier import Notifier
from ray_gossip.events.records import Notice
from ray_gossip.state.tensors.device import CPU, describe_device, standalone_device
from ray_gossip.swarm.codec.kernel_cache import CACHE
from ray_gossip.swarm.codec.kernels import BLOCK
from ray_gossip.swarm.codec.quantization import BlockLayout, block_bytes
from ray_gossip.swarm.protocol.round_plan import MessageFormat, RoundKind

# Of a larger model, only a part is timed. These are more than a cache holds.
_MAX_CPU_VALUES = 2**23
_MAX_GPU_VALUES = 2**27

_GROUP_SIZE = 4
_SMALL_MESSAGE_VALUES = 2**14  # only the calls count
_LARGE_MESSAGE_BITS = 2**25

_MIN_TRIES = 2
_MIN_TIMED_S = 0.1


class _GpuTime(NamedTuple):
    """A line through the times of rounds of four bits with 11, 124 and 1,000 million parameters."""

    fixed_s: float
    parameter_s: float


# Measured on one NVIDIA H200; docs/plan.md lists the times.
_H200_KERNELS = _GpuTime(0.0, 6.6e-12)  # without the copies of the message and the answer
_H200_COPY_BYTES_PER_S = 55e9
_H200_TORCH = _GpuTime(1.7e-3, 84e-12)  # with the copies
_H200_LOW_RANK = _GpuTime(4.7e-3, 16e-12)  # the same


class AllReduceCost(NamedTuple):
    """The processor time that an all-reduce takes a peer, in all its threads."""

    groupmate_s: float  # for each groupmate, whatever the size of the message
    byte_s: float  # for each byte of its message. Larger groups send more of it, but round less of the mean


class Costs:
    """Times each kind of round when it is first asked for it.

    Args:
        shapes: of the model's parameters.
    """

    def __init__(
        self, gossip: GossipConfig, shapes: Sequence[tuple[int, ...]], *, has_gpu: bool, is_sharded: bool = False
    ) -> None:
        self._gossip = GossipConfig() if gossip.averages_gradients else gossip  # of the rounds with weights
        self._shapes = shapes
        self._is_sharded = is_sharded
        self._device = standalone_device() if has_gpu else CPU
        self._lacks_gpu = has_gpu and self._device == CPU
        self._has_cpu_kernels = CACHE.wait()
        self._notices: list[Notice] = []  # such as that a GPU cannot run the kernels
        self._notifier = Notifier(self._notices.append)

        # A plan asks for the same rounds many times.
        self._value_s: dict[object, float] = {}
        self._time_allreduce = functools.cache(_time_allreduce)

    @property
    def source(self) -> str:
        """Says where the costs so far come from, and why they may be higher than usual."""
        if self._lacks_gpu:
            where = "measured on an NVIDIA H200, since this machine has no GPU; those of the host were measured here"
        elif self._device == CPU:
            where = "measured here, on one core"
        else:
            where = f"measured here, on {describe_device(self._device)}"

        if not self._has_cpu_kernels:
            where += f", without the fused kernels ({CACHE.failure or 'they are still compiling'})"
        remarks = dict.fromkeys(notice.text for notice in self._notices)
        return "; ".join([where, *remarks])

    def work_s(self, format: MessageFormat, num_values: float) -> float:
        """Returns the seconds to encode and to apply a round, for a rank that holds so many values."""
        if self._lacks_gpu:
            return self._h200_work_s(format, num_values)

        key = format.kind, format.bits, format.share, format.rank
        if key not in self._value_s:
            self._value_s[key] = self._time_codec(format)
            gc.collect()  # an exchange has reference cycles, and a GPU may have no room for the next one
        return num_values * self._value_s[key]

    def allreduce(self, format: MessageFormat, *, remote_share: float) -> AllReduceCost:
        """Returns the cost if this share of the groupmates is on other nodes. The others share memory with the peer."""
        groupmate_s = 0.0
        byte_s = 0.0
        for shares_memory, weight in ((False, remote_share), (True, 1 - remote_share)):
            if weight:
                cost = self._time_allreduce(format.kind, format.bits, format.is_low_rank, shares_memory)
                groupmate_s += weight * cost.groupmate_s
                byte_s += weight * cost.byte_s
        return AllReduceCost(groupmate_s, byte_s)

    def _h200_work_s(self, format: MessageFormat, num_values: float) -> float:
        has_outer_momentum = self._gossip.outer != "none" and format.kind != "gradients"
        copies_s = 0.0
        if format.is_low_rank:
            measured = _H200_LOW_RANK
        elif self._is_sharded or has_outer_momentum:  # the kernels cover neither
            measured = _H200_TORCH
        else:
            measured = _H200_KERNELS
            message_bytes = format.share * num_values * block_bytes(format.bits) / BLOCK
            copies_s = 2 * message_bytes / _H200_COPY_BYTES_PER_S
        return measured.fixed_s + num_values * measured.parameter_s + copies_s

    def _time_codec(self, format: MessageFormat) -> float:
        """Returns the seconds of such a round for each value of the model."""
        max_values = _MAX_CPU_VALUES if self._device == CPU else _MAX_GPU_VALUES
        shapes = _sample_shapes(self._shapes, max_values)
        model = torch.nn.ParameterList(torch.randn(shape, dtype=torch.float32, device=self._device) for shape in shapes)

        if format.kind == "gradients":
            run_round = prepare_gradient_round(model, format.bits, self._notifier)
        else:
            exchange = LoneWeightExchange(self._gossip, model, format, self._notifier, is_sharded=self._is_sharded)
            run_round = exchange.run_round
        return _time_shortest(run_round, time.perf_counter) / sum(map(math.prod, shapes))


def _time_allreduce(kind: RoundKind, bits: int, is_low_rank: bool, shares_memory: bool) -> AllReduceCost:
    """Returns the line through the processor times of a small and a large all-reduce."""
    from ray_gossip.cli.plan.lone_group import Member, connect_group  # loads hivemind, which a codec does not need

    def time_member(num_values: int) -> tuple[float, int]:
        layout = BlockLayout(num_values, num_values)
        format = layout.whole_format(bits, kind)._replace(is_low_rank=is_low_rank)
        with (
            connect_group(_GROUP_SIZE, layout, format, shares_memory=shares_memory) as members,
            ThreadPoolExecutor(_GROUP_SIZE) as threads,
        ):
            group_s = _time_shortest(lambda: list(threads.map(Member.run_allreduce, members)), time.process_time)
        return group_s / _GROUP_SIZE, layout.blocks_bytes(format)

    small_s, small_bytes = time_member(_SMALL_MESSAGE_VALUES)
    large_s, large_bytes = time_member(_LARGE_MESSAGE_BITS // max(4, bits))
    return AllReduceCost(small_s / (_GROUP_SIZE - 1), (large_s - small_s) / (large_bytes - small_bytes))


def _sample_shapes(shapes: Sequence[tuple[int, ...]], max_values: int) -> list[tuple[int, ...]]:
    """Returns some shapes of each size, with about `max_values` values in all, or all shapes of a smaller model."""
    stride = math.ceil(sum(map(math.prod, shapes)) / max_values)
    sample = []
    for shape in sorted(shapes, key=math.prod, reverse=True)[::stride]:
        if math.prod(shape) > max_values:
            num_rows = max(1, max_values // math.prod(shape[1:]))
            sample.append((num_rows, *shape[1:]))
        else:
            sample.append(shape)
    return sample


def _time_shortest(work: Callable[[], object], clock: Callable[[], float]) -> float:
    """Returns the seconds of the fastest try, in which torch uses one core. Load only ever adds time."""
    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        work()  # allocates the memory, and compiles the kernels
        durations_s: list[float] = []
        while len(durations_s) < _MIN_TRIES or sum(durations_s) < _MIN_TIMED_S:
            started_s = clock()
            work()
            durations_s.append(clock() - started_s)
    finally:
        torch.set_num_threads(num_threads)
    return min(durations_s)
