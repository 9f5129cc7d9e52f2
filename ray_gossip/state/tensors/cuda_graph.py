"""Records the kernels of a function once, so that the host launches all of them with one call."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Callable, Iterator, Sequence

import torch
from torch import Tensor, nn

# A graph keeps its working memory to itself. Evaluations, rounds and the optimizer, which otherwise take turns in that
# memory, need their own then. A function that needs more than this share is slow enough to hide its launches.
_MAX_MEMORY_SHARE = 0.25

_Function = Callable[..., Sequence[Tensor]]


def supports_graphs(device: torch.device) -> bool:
    """Returns whether it is a GPU of NVIDIA. ROCm's devices also have the type cuda."""
    return device.type == "cuda" and not torch.version.hip


class CudaGraph:
    """Replays a function from tensors to tensors. A replay runs no Python, and overwrites the previous one's results.

    Args:
        gpu_share: the part of the device that belongs to this process.
    """

    def __init__(self, device: torch.device, *, gpu_share: float = 1.0) -> None:
        self._device = device
        self._gpu_share = gpu_share
        self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self._graph: torch.cuda.CUDAGraph | None = None
        self._inputs: Sequence[Tensor] = ()
        self._outputs: Sequence[Tensor] = ()
        self._model_tensors: list[Tensor] = []
        self._addresses: list[int] = []

    def capture(self, function: _Function, inputs: Sequence[Tensor], *, model: nn.Module | None = None) -> None:
        """Records a call in place of the earlier one, unless memory is short. It waits for the device.

        Args:
            function: must not wait for the device, draw random numbers, or change anything but the model's buffers.
            model: what the function reads. Its buffers keep their values.
        """
        self._release()
        inputs = [each.clone() for each in inputs]
        buffers = [] if model is None else [*model.buffers()]

        with torch.cuda.device(self._device):
            with _restoring(buffers):
                needed_bytes = self._warm_up(function, inputs)
            torch.cuda.empty_cache()  # no other stream could use the memory of the warm-up
            free_bytes, total_bytes = torch.cuda.mem_get_info(torch.cuda.current_device())
            if needed_bytes >= _MAX_MEMORY_SHARE * min(free_bytes, self._gpu_share * total_bytes):
                return

            # The default mode would forbid the peer's other threads to wait for their events meanwhile.
            graph = torch.cuda.CUDAGraph()
            with _pausing_gc(), torch.cuda.graph(graph, stream=self._stream, capture_error_mode="thread_local"):
                self._outputs = function(*inputs)

        self._graph = graph
        self._inputs = inputs
        self._model_tensors = [] if model is None else [*model.parameters(), *buffers]
        self._addresses = [*map(Tensor.data_ptr, self._model_tensors)]

    def can_replay(self) -> bool:
        """Returns whether it has a graph. It drops one whose model has moved, as by `parameter.data = ...`."""
        if self._addresses != [*map(Tensor.data_ptr, self._model_tensors)]:
            self._release()
        return self._graph is not None

    def replay(self, inputs: Sequence[Tensor]) -> Sequence[Tensor]:
        """Queues the function for inputs of the captured shapes, and returns its results."""
        assert self._graph is not None
        for captured, given in zip(self._inputs, inputs, strict=True):
            captured.copy_(given)
        self._graph.replay()
        return self._outputs

    def _warm_up(self, function: _Function, inputs: Sequence[Tensor]) -> int:
        """Calls the function on the stream of the capture, and returns the bytes that a call needs."""
        self._stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(self._stream):
            function(*inputs)  # it compiles, and cuDNN tries its algorithms: a capture allows neither
            torch.cuda.empty_cache()
            reserved_bytes = torch.cuda.memory_reserved()
            function(*inputs)
        torch.cuda.current_stream().wait_stream(self._stream)
        return torch.cuda.memory_reserved() - reserved_bytes

    def _release(self) -> None:
        self._graph = None
        self._inputs = self._outputs = ()
        self._model_tensors = []
        self._addresses = []


@contextlib.contextmanager
def _restoring(tensors: Sequence[Tensor]) -> Iterator[None]:
    copies = [each.clone() for each in tensors]
    yield
    for tensor, copy in zip(tensors, copies, strict=True):
        tensor.copy_(copy)


@contextlib.contextmanager
def _pausing_gc() -> Iterator[None]:
    """A finalizer that frees another graph or pinned memory would make the capture fail."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
