"""Copies between an accelerator and memory that processes share, without waiting for either."""

from __future__ import annotations

import contextlib
import os
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from ray_gossip.training.device import CPU, set_current_device

_PINNED_BYTES = 2**23  # memory is pinned in pieces of this size, as far as it is used
_MEMORY_MARGIN = 1.1  # the allocator cannot use all gaps


class HostLinkError(Exception):
    """A device cannot hold the tensors of a round, or its copies are faulty."""


class HostLink:
    """The link of a peer whose rounds compute on the CPU."""

    device = CPU

    def to_device(self, sources: Sequence[Tensor]) -> Tensor:
        """Returns contiguous tensors of the host, joined along their first dimension. Do not change the result."""
        return torch.cat([*sources]) if sources[1:] else sources[0]

    def to_host(self, source: Tensor, targets: Sequence[Tensor]) -> None:
        """Copies a contiguous tensor to contiguous tensors of the host: the reverse of `to_device`."""
        for target, part in zip(targets, _split_like(source, targets), strict=True):
            target.copy_(part)

    def mark_queued_work(self) -> Callable[[], None]:
        """Returns a function that waits for the work that the current stream has now. Any thread may call it."""
        return lambda: None

    @property
    def is_pinned(self) -> bool:
        """Whether copies are only queued. Otherwise each waits for the device."""
        return True


class DeviceLink(HostLink):
    """The link of a peer whose rounds compute on its accelerator. Copies are queued on the current stream.

    Args:
        memory: uint8, which holds all tensors of the host that it gets. No other code may use this mapping with the
            device, because CUDA refuses a copy that is pinned only in part.
        trial: a small part of `memory`, for a check of the copies.
        lasting_bytes: the device memory that the caller needs at all times.
        passing_bytes: what it needs further between two steps, when training leaves some unused.

    Attributes:
        needed_bytes: by how much these will raise the most that torch has needed so far.
        spare_bytes: what is left then.

    Raises:
        HostLinkError: memory is short, or a trial copy arrives changed.
    """

    def __init__(
        self, device: torch.device, memory: Tensor, *, trial: Tensor, lasting_bytes: int, passing_bytes: int = 0
    ) -> None:
        self.device = device
        self._module = module = torch.get_device_module(device)
        self._memory = memory
        self._pinned: set[int] = set()  # the addresses of pieces
        self._is_pinned = hasattr(module, "cudart")
        self._lock = threading.Lock()
        weakref.finalize(self, _unpin, device, memory, self._pinned, os.getpid()).atexit = False
        try:
            peak_bytes = module.max_memory_allocated(device)
            free_bytes = module.mem_get_info(device)[0] + module.memory_reserved(device) - peak_bytes
            passing_bytes = max(0, passing_bytes - (peak_bytes - module.memory_allocated(device)))
            self.needed_bytes = int(_MEMORY_MARGIN * (lasting_bytes + passing_bytes))
            self.spare_bytes = free_bytes - self.needed_bytes
            if self.spare_bytes < 0:
                raise HostLinkError(
                    f"they need {self.needed_bytes / 1e6:,.0f} MB on {device}, where training leaves "
                    f"{free_bytes / 1e6:,.0f} MB"
                )
            self._stream = module.Stream(device, priority=-1)  # its kernels overtake those of a local step
            self._compare_with_blocking_copies(trial)
        except (AttributeError, RuntimeError) as error:  # an accelerator that lacks one of these calls, or memory
            cause = str(error).partition("\n")[0] or type(error).__name__
            raise HostLinkError(f"{device} cannot copy beside its work: {cause}") from None

    @property
    def is_pinned(self) -> bool:
        return self._is_pinned

    def to_device(self, sources: Sequence[Tensor]) -> Tensor:
        target = sources[0].new_empty(
            (sum(each.shape[0] for each in sources), *sources[0].shape[1:]), device=self.device
        )
        pieces = [piece for source in sources for piece in self._split(source)]
        for part, piece in zip(_split_like(_bytes(target), pieces), pieces, strict=True):
            part.copy_(piece, non_blocking=self.is_pinned)
        return target

    def to_host(self, source: Tensor, targets: Sequence[Tensor]) -> None:
        pieces = [piece for target in targets for piece in self._split(target)]
        for piece, part in zip(pieces, _split_like(_bytes(source), pieces), strict=True):
            piece.copy_(part, non_blocking=self.is_pinned)

    def mark_queued_work(self) -> Callable[[], None]:
        event = self._module.Event(**({"blocking": True} if self.device.type == "cuda" else {}))  # it does not spin
        event.record(self._module.current_stream(self.device))

        def wait() -> None:
            set_current_device(self.device)  # a new thread has GPU 0, on which CUDA could create a context
            event.synchronize()

        return wait

    @contextlib.contextmanager
    def on_side_stream(self) -> Iterator[None]:
        """Runs work beside that of training, and waits for it at the end. It must share no tensor of the device."""
        # Leaving a stream selects the device that was current before, on which CUDA would create a context.
        with self._module.device(self.device), self._module.stream(self._stream):
            try:
                yield
            finally:
                self.mark_queued_work()()

    def _split(self, tensor: Tensor) -> Iterator[Tensor]:
        """Yields the bytes of a tensor, piece by piece, and pins these pieces."""
        begin = tensor.data_ptr() - self._memory.data_ptr()
        end = begin + tensor.nbytes
        for piece in range(begin - begin % _PINNED_BYTES, end, _PINNED_BYTES) if tensor.nbytes else ():
            self._pin(piece)
            yield self._memory[max(begin, piece) : min(end, piece + _PINNED_BYTES)]

    def _pin(self, offset: int) -> None:
        address = self._memory.data_ptr() + offset
        with self._lock:
            if address in self._pinned or not self._is_pinned:
                return
            with self._module.device(self.device):
                num_bytes = min(_PINNED_BYTES, len(self._memory) - offset)
                self._is_pinned = not int(self._module.cudart().cudaHostRegister(address, num_bytes, 0))
                if self._is_pinned:
                    self._pinned.add(address)
                    return
                with contextlib.suppress(RuntimeError):  # CUDA reports the error once more, at the next kernel
                    torch.ones(1, device=self.device)

    def _compare_with_blocking_copies(self, trial: Tensor) -> None:
        """Compares a copy in each direction with a blocking one."""
        trial.zero_()
        with self.on_side_stream():
            source = torch.arange(len(trial), dtype=torch.int32, device=self.device).remainder_(251).byte()
            self.to_host(source, [trial])
            returned = self.to_device([trial])
        if not torch.equal(trial, source.cpu()) or not torch.equal(trial, returned.cpu()):
            raise HostLinkError(f"a copy on a side stream of {self.device} differed from a blocking one")


def _split_like(tensor: Tensor, parts: Sequence[Tensor]) -> Sequence[Tensor]:
    return tensor.split_with_sizes([each.shape[0] for each in parts]) if parts[1:] else [tensor][: len(parts)]


def _bytes(tensor: Tensor) -> Tensor:
    return tensor.view(-1).view(torch.uint8)


def _unpin(device: torch.device, memory: Tensor, addresses: set[int], pid: int) -> None:
    """Keeps `memory` mapped until then, or CUDA would take later memory at its address for pinned."""
    module: Any = torch.get_device_module(device)
    if addresses and pid == os.getpid():  # a forked child has no access to the device
        with module.device(device):
            module.synchronize(device)
            for address in addresses:
                module.cudart().cudaHostUnregister(address)
