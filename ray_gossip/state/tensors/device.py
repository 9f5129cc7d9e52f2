"""Picks a peer's device, reads from it late, and times it.

Only this module, `host_link.py` and `cuda_graph.py` talk to an accelerator.

It asks torch for the accelerator's module, so CUDA, ROCm, XPU and backends outside of torch are all the same to it.
"""

from __future__ import annotations

import functools
import math
import os
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, TypeVar, cast

import torch
from torch import Tensor, distributed, nn

from ray_gossip.config.schema import Config
from ray_gossip.errors import ConfigError, ResourceError, SwarmError

CPU = torch.device("cpu")

_Function = TypeVar("_Function", bound=Callable[..., Any])


def _accelerator() -> Any:
    """Returns the module of the accelerator that torch was built for, such as torch.cuda. It may have no device."""
    module = torch.get_device_module()
    return torch.cuda if module is torch.cpu else module  # torch 2.4 answers torch.cpu if the GPU is broken


def _accelerator_type() -> str:
    return str(_accelerator().__name__).rpartition(".")[2]


def gpu_count() -> int:
    """Returns the number of devices that this process can use."""
    return int(_accelerator().device_count()) if _accelerator().is_available() else 0


def is_gpu_initialized() -> bool:
    """Returns whether this process has used its accelerator. A process that is forked after that cannot."""
    return bool(_accelerator().is_initialized())


def reserved_device(config: Config, *, rank: int = 0) -> torch.device:
    """Returns the device of a rank of a peer. It is the CPU if the machine has no GPU, whatever Ray has reserved.

    Raises:
        ResourceError: the peer has more processes with a GPU each than the machine has GPUs.
        SwarmError: the GPU cannot be used. On the CPU, this peer would hold up all others.
    """
    gpus = math.ceil(config.swarm.gpus_per_peer)
    num_ranks = config.processes_per_peer
    if not gpus or not _accelerator().device_count():  # `device_count` also counts a broken GPU
        return CPU
    if not gpu_count():
        raise SwarmError("the GPU of this peer cannot be used: see nvidia-smi on its machine, and the driver's version")
    if num_ranks > 1 and gpus > gpu_count():
        raise ResourceError(f"swarm.gpus_per_peer={gpus} but torch sees {gpu_count()}: lower it")
    return torch.device(_accelerator_type(), rank * gpus // num_ranks)


def standalone_device() -> torch.device:
    """Returns the device of a process without a driver: the current GPU, or its rank's under torchrun or srun."""
    if not gpu_count():
        return CPU
    rank = os.environ.get("LOCAL_RANK") or os.environ.get("SLURM_LOCALID") or "0"
    if not rank.isdecimal() or not int(rank):  # rank 0 may be a plain batch script that has set its own device
        return torch.device(_accelerator_type())
    return torch.device(_accelerator_type(), int(rank) % gpu_count())


def set_current_device(device: torch.device) -> None:
    """Makes this the device of `.cuda()` and of Triton's kernels. Each thread has its own current device."""
    if device.type != "cpu" and device.index is not None:
        torch.get_device_module(device).set_device(device)


def describe_device(device: torch.device) -> str:
    """Returns "cpu", or a text such as "cuda:0 (NVIDIA H200)"."""
    return "cpu" if device.type == "cpu" else f"{device} ({torch.get_device_module(device).get_device_name(device)})"


def peak_memory_bytes(device: torch.device) -> int:
    """Returns the most memory that torch has reserved on a GPU."""
    return int(torch.get_device_module(device).max_memory_reserved(device))


def collective_backend(device: torch.device) -> str:
    """Returns the backend of torch.distributed for ranks that each have such a device: nccl for CUDA."""
    return distributed.Backend.default_device_backend_map.get(device.type, "gloo")


def supports_bfloat16(device: torch.device) -> bool:
    """Returns whether the device computes in bfloat16. A T4 or V100 only emulates it, more slowly than float32."""
    if device.type == "cuda":  # `is_bf16_supported` knows the current device only
        return bool(torch.version.hip) or torch.cuda.get_device_capability(device)[0] >= 8
    is_supported = getattr(torch.get_device_module(device), "is_bf16_supported", None)
    return is_supported is None or bool(is_supported())


def advise_without_bfloat16(device: torch.device) -> str:
    """Returns what to do instead. A build of torch may have no kernels at all for so old a GPU."""
    if device.type == "cuda" and (built_for := [each for each in torch.cuda.get_arch_list() if each.startswith("sm_")]):
        major, minor = torch.cuda.get_device_capability(device)
        if 10 * major + minor < min(int(each[3:].rstrip("af")) for each in built_for):
            return f"torch {torch.__version__} has no kernels for it at all: install one for CUDA 12.6, and use fp16"
    return "use fp16"


def check_precision(config: Config, device: torch.device) -> None:
    """Raises ConfigError if the device lacks `train.precision`."""
    if config.train.precision == "bf16" and not supports_bfloat16(device):
        problem = f"train.precision=bf16, but {describe_device(device)} has no bfloat16"
        raise ConfigError(f"{problem}: {advise_without_bfloat16(device)}")


def profiled(phase: str) -> Callable[[_Function], _Function]:
    """Shows a function as the range `ray_gossip::<phase>` in torch's profiler, and under `emit_nvtx`.

    It opens no range while no profiler runs, because that would take microseconds.
    """

    def decorate(function: _Function) -> _Function:
        @functools.wraps(function)
        def call(*arguments: Any, **options: Any) -> Any:
            # torch.autograd._profiler_enabled() would miss a profiler of all threads.
            if not torch.autograd.profiler._is_profiler_enabled:
                return function(*arguments, **options)
            with torch.profiler.record_function(f"ray_gossip::{phase}"):
                return function(*arguments, **options)

        return cast(_Function, call)

    return decorate


def without_cpu_autocast() -> AbstractContextManager[Any]:
    """Suspends a script's autocast on the CPU, under which `torch.cat` refuses the other type of 16 bits."""
    return torch.autocast("cpu", enabled=False) if torch.is_autocast_enabled("cpu") else nullcontext()


def autocast(config: Config, device: torch.device) -> AbstractContextManager[Any]:
    """Returns the context of `train.precision` for a forward pass. The loss and the parameters stay float32."""
    dtype = {"bf16": torch.bfloat16, "fp16": torch.float16}.get(config.train.precision)
    return nullcontext() if dtype is None else torch.autocast(device.type, dtype=dtype)


def is_capturing_graph() -> bool:
    """Returns whether the current stream records a CUDA graph instead of running its work."""
    is_capturing = getattr(_accelerator(), "is_current_stream_capturing", None)
    return is_capturing is not None and is_gpu_initialized() and bool(is_capturing())


class HostCopy:
    """A copy of a small dense tensor in host memory. It is queued behind the work of the tensor's device."""

    def __init__(self, tensor: Tensor) -> None:
        self._event: Any = None
        if tensor.is_cpu:
            self._values = tensor.clone()
            return
        module = torch.get_device_module(tensor.device)
        self._values = torch.empty(tensor.shape, dtype=tensor.dtype, device=CPU).pin_memory()
        self._values.copy_(tensor, non_blocking=True)
        self._event = module.Event()
        self._event.record(module.current_stream(tensor.device))

    @property
    def has_arrived(self) -> bool:
        return self._event is None or bool(self._event.query())

    def result(self) -> Tensor:
        """Returns the copy. Waits for the device unless it has arrived."""
        if not self.has_arrived:
            self._event.synchronize()
        return self._values


def gpu_random_states() -> dict[str, list[Tensor]]:
    """Returns the states of the GPUs' generators under the accelerator's name, or none if no GPU is in use."""
    return {_accelerator_type(): _accelerator().get_rng_state_all() if is_gpu_initialized() else []}


def set_gpu_random_states(saved: Mapping[str, Any]) -> None:
    """Loads a result of `gpu_random_states`, if this process has as many GPUs of the same kind."""
    states = saved.get(_accelerator_type())
    if states and len(states) == gpu_count():
        _accelerator().init()  # initialize first, or a seed that torch has deferred would overwrite these states
        _accelerator().set_rng_state_all(states)


def convert_to_channels_last(model: nn.Module) -> None:
    """Converts the tensors with four dimensions. `model.to(memory_format=...)` raises for those with five."""
    for tensor in [*model.parameters(), *model.buffers()]:
        if tensor.dim() == 4:
            tensor.data = tensor.data.to(memory_format=torch.channels_last)


_LOAD = 2**26  # elements, 256 MB


def tensor_buckets_for_transfer(sizes: Sequence[int], *, max_size: int | None = None) -> Iterator[tuple[slice, slice]]:
    """Yields the tensors that are copied together, and their range in the flat vector.

    Many small tensors take one transfer. A large model takes several, so that the device needs no second copy of it.
    """
    first = begin = end = 0
    for index, size in enumerate(sizes):
        if end > begin and end + size - begin > (max_size or _LOAD):
            yield slice(first, index), slice(begin, end)
            first, begin = index, end
        end += size
    yield slice(first, len(sizes)), slice(begin, end)


class _TimeMark:
    """A point in the work of a device."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._host_s = time.monotonic()
        self._event: Any = None
        if device != CPU and device.type != "cpu":  # the first test is faster, but misses "cpu:0"
            module = torch.get_device_module(device)
            self._event = module.Event(enable_timing=True)
            self._event.record(module.current_stream(device))

    @property
    def is_reached(self) -> bool:
        return self._event is None or bool(self._event.query())

    def wait(self) -> None:
        if not self.is_reached:
            self._event.synchronize()

    def seconds_since(self, earlier: _TimeMark) -> float:
        if self._event is None or earlier.device != self.device:
            return self._host_s - earlier._host_s
        return float(earlier._event.elapsed_time(self._event)) / 1000


class DeviceStopwatch:
    """Times work by the clock of its device, without waiting for it. The host may be several steps ahead."""

    def __init__(self) -> None:
        self._start = _TimeMark(CPU)
        self._laps = deque[tuple[_TimeMark, _TimeMark]]()

    def start(self, device: torch.device) -> None:
        self._start = _TimeMark(device)

    def stop(self, device: torch.device) -> None:
        self._laps.append((self._start, _TimeMark(device)))

    def is_behind(self, num_laps: int) -> bool:
        """Returns whether the device has more than `num_laps` laps still to finish."""
        return len(self._laps) > num_laps and not self._laps[-1 - num_laps][1].is_reached

    def wait(self) -> None:
        """Waits until the device has finished all laps."""
        if self._laps:
            self._laps[-1][1].wait()

    def take_laps(self) -> list[float]:
        """Returns the seconds of the laps that the device has finished since the last call."""
        finished = []
        while self._laps and self._laps[0][0].is_reached and self._laps[0][1].is_reached:
            start, stop = self._laps.popleft()
            finished.append(stop.seconds_since(start))
        return finished
