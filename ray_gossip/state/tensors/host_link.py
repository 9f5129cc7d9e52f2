"""Copies between an accelerator and memory that processes share, without waiting for either."""

from __future__ import annotations

import contextlib
import os
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from ray_gossip.state.tensors.device import CPU, set_current_device

_PINNED_BYTES = 2**23  # memory is pinned in pieces of this size, as far as it is used
_MEMORY_MARGIN = 1.1  # the allocator cannot use all gaps
_COMMON_POOL = (0, 0)

OutOfMemoryError = torch.cuda.OutOfMemoryError  # of any accelerator; torch 2.4 has no other name for it


class HostLinkError(Exception):
    """A device cannot hold the tensors of a round, or its copies or kernels are faulty."""


class MemoryCheck:
    """Decides whether a device has room for rounds beside training. Use it between two steps.

    After a refusal, the next check ignores earlier peaks of memory. Otherwise a single peak, such as cuDNN's search for
    an algorithm, would keep rounds off the device for ever. It does not reset torch's peak statistics, because the
    user's loop may report them.

    Attributes:
        needed_bytes: how much the latest request would add to the peak memory of training.
    """

    def __init__(self) -> None:
        self.needed_bytes = 0
        # The allocator's total of released memory, at the latest refusal.
        self._released_bytes: dict[torch.device, int] = {}

    def require(self, device: torch.device, *, lasting_bytes: int, passing_bytes: int, step_bytes: int = 0) -> None:
        """Raises HostLinkError unless the device has this memory.

        Args:
            lasting_bytes: what the caller needs at all times.
            passing_bytes: what it needs further between two steps, when training leaves some unused.
            step_bytes: the size of a copy of the parameters that it keeps during the optimizer's step.
        """
        module = torch.get_device_module(device)
        with _as_link_error(f"{device} does not report its memory"):
            index = module.current_device() if device.index is None else device.index  # torch 2.4 needs one
            reserved_bytes, peak_bytes = module.memory_reserved(index), module.max_memory_allocated(index)
            if (earlier := self._released_bytes.get(device)) is not None:
                # The memory of a later peak is still reserved, or the allocator has released it since.
                peak_bytes = min(peak_bytes, reserved_bytes + _released_bytes(module, index) - earlier)
            held_bytes = module.memory_allocated(index) + _idle_private_bytes(module, index)
            peak_bytes = max(peak_bytes, held_bytes)
            free_bytes = module.mem_get_info(index)[0] + reserved_bytes - peak_bytes
            idle_bytes = peak_bytes - held_bytes
            # In the optimizer's step, the gradients and its temporary tensors may each be as large as the copy.
            idle_in_step_bytes = max(0, idle_bytes - 2 * step_bytes)
            further_bytes = max(0, passing_bytes - idle_bytes, step_bytes - idle_in_step_bytes)
            self.needed_bytes = int(_MEMORY_MARGIN * (lasting_bytes + further_bytes))
            if self.needed_bytes <= free_bytes:
                return
            if hasattr(module, "memory_stats") and _has_native_allocator(module):
                with module.device(index):
                    module.empty_cache()
                self._released_bytes[device] = _released_bytes(module, index)
        raise HostLinkError(
            f"they need {self.needed_bytes / 1e6:,.0f} MB on {device}, where training leaves {free_bytes / 1e6:,.0f} MB"
        )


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
        """Returns a function, for any thread, that waits for the current stream's present work, and for a download."""
        return lambda: None

    def as_current_device(self) -> contextlib.AbstractContextManager[object]:
        """Returns the context for Triton's launches and for the next three methods. It selects the link's device."""
        return contextlib.nullcontext()

    def copy_private(self, source: Tensor) -> Tensor:
        """Returns a small tensor of this process on the device, without waiting for it."""
        return source

    def download(self, source: Tensor, target: Tensor) -> None:
        """Copies bytes to the host after the work that is queued now, and beside later work.

        Call `upload` or `follow_download` before any work that changes or frees `source`, or that uses `target`.
        """
        target.copy_(source)

    def upload(self, source: Tensor, target: Tensor) -> None:
        """Copies bytes to the device before later work, and beside all that was queued since the latest `download`.

        That work must not use `target`.
        """
        target.copy_(source)

    def follow_download(self) -> None:
        """Makes later work of the current stream wait for the latest `download`."""


class DeviceLink(HostLink):
    """The link of a peer whose rounds compute on its accelerator.

    `download` and `upload` have a side stream, so that they overlap training. Other copies use the current stream.

    Args:
        memory: uint8, which holds all tensors of the host that it gets. No other code may use this mapping with the
            device, because CUDA refuses a copy that is pinned only in part.
        trial: a small part of `memory`, for a check of the copies.

    Attributes:
        is_pinned: copies are only queued. Otherwise each waits for the device.

    Raises:
        HostLinkError: a trial copy fails, or arrives changed.
    """

    def __init__(self, device: torch.device, memory: Tensor, *, trial: Tensor) -> None:
        self.device = device
        self._module = module = torch.get_device_module(device)
        self._memory = memory
        self._pinned: set[int] = set()  # the addresses of pieces
        self._side_stream: Any = None
        self._downloaded: Any = None  # the event of a download that the current stream does not follow yet
        self.is_pinned = hasattr(module, "cudart")
        weakref.finalize(self, _unpin, device, memory, self._pinned, os.getpid()).atexit = False
        with _as_link_error(f"{device} cannot copy beside its work"):
            self._compare_with_blocking_copies(trial)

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

    def as_current_device(self) -> contextlib.AbstractContextManager[object]:
        context: contextlib.AbstractContextManager[object] = self._module.device(self.device)
        return context

    def copy_private(self, source: Tensor) -> Tensor:
        return source.pin_memory().to(self.device, non_blocking=True)

    def download(self, source: Tensor, target: Tensor) -> None:
        side, current = self._get_side_stream(), self._module.current_stream(self.device)
        side.wait_stream(current)
        pieces = [*self._split(target)]
        self._copy_on_side_stream(pieces, _split_like(source, pieces), current=current)
        self._downloaded = self._record_event(side)

    def upload(self, source: Tensor, target: Tensor) -> None:
        side, current = self._get_side_stream(), self._module.current_stream(self.device)
        if self._downloaded is None:  # otherwise the side stream already follows all that has read the previous upload
            side.wait_stream(current)
        pieces = [*self._split(source)]
        self._copy_on_side_stream(_split_like(target, pieces), pieces, current=current)
        current.wait_stream(side)
        self._downloaded = None

    def follow_download(self) -> None:
        if self._downloaded is not None:
            self._module.current_stream(self.device).wait_event(self._downloaded)
            self._downloaded = None

    def mark_queued_work(self) -> Callable[[], None]:
        events = [self._record_event(self._module.current_stream(self.device))]
        if self._downloaded is not None:
            events.append(self._downloaded)

        def wait() -> None:
            set_current_device(self.device)  # a new thread has GPU 0, on which CUDA could create a context
            for event in events:
                event.synchronize()

        return wait

    def wait_for_queued_work(self) -> None:
        """Waits in the training thread, whose current device it leaves as it is."""
        self._module.current_stream(self.device).synchronize()
        if self._side_stream is not None:
            self._side_stream.synchronize()

    def _get_side_stream(self) -> Any:
        if self._side_stream is None:
            self._side_stream = self._module.Stream(self.device)
        return self._side_stream

    def _copy_on_side_stream(self, targets: Sequence[Tensor], sources: Sequence[Tensor], *, current: Any) -> None:
        try:
            self._module.set_stream(self._side_stream)  # torch's context for this takes longer than the copy's launch
            for target, source in zip(targets, sources, strict=True):
                target.copy_(source, non_blocking=self.is_pinned)
        finally:
            self._module.set_stream(current)

    def _record_event(self, stream: Any) -> Any:
        event = self._module.Event(**({"blocking": True} if self.device.type == "cuda" else {}))  # it does not spin
        event.record(stream)
        return event

    def _split(self, tensor: Tensor) -> Iterator[Tensor]:
        """Yields the bytes of a tensor, piece by piece, and pins these pieces."""
        begin = tensor.data_ptr() - self._memory.data_ptr()
        end = begin + tensor.nbytes
        for piece in range(begin - begin % _PINNED_BYTES, end, _PINNED_BYTES) if tensor.nbytes else ():
            self._pin(piece)
            yield self._memory[max(begin, piece) : min(end, piece + _PINNED_BYTES)]

    def _pin(self, offset: int) -> None:
        address = self._memory.data_ptr() + offset
        if address in self._pinned or not self.is_pinned:
            return
        with self._module.device(self.device):
            num_bytes = min(_PINNED_BYTES, len(self._memory) - offset)
            self.is_pinned = not int(self._module.cudart().cudaHostRegister(address, num_bytes, 0))
            if self.is_pinned:
                self._pinned.add(address)
                return
            with contextlib.suppress(RuntimeError):  # CUDA reports the error once more, at the next kernel
                torch.ones(1, dtype=torch.uint8, device=self.device)

    def _compare_with_blocking_copies(self, trial: Tensor) -> None:
        """Compares a copy in each direction with a blocking one."""
        trial.zero_()
        source = torch.arange(len(trial), dtype=torch.int32, device=self.device).remainder_(251).byte()
        self.to_host(source, [trial])
        returned = self.to_device([trial])
        self.wait_for_queued_work()
        if not torch.equal(trial, source.cpu()) or not torch.equal(trial, returned.cpu()):
            raise HostLinkError(f"a queued copy of {self.device} differed from a blocking one")


@contextlib.contextmanager
def _as_link_error(problem: str) -> Iterator[None]:
    try:
        yield
    except (AttributeError, RuntimeError) as error:  # an accelerator that lacks one of the calls, or memory
        cause = str(error).partition("\n")[0] or type(error).__name__
        raise HostLinkError(f"{problem}: {cause}") from None


def _released_bytes(module: Any, index: int) -> int:
    return int(module.memory_stats(index)["reserved_bytes.all.freed"])


def _idle_private_bytes(module: Any, index: int) -> int:
    """Returns the memory that looks free, but belongs to a private pool, in which a CUDA graph has its activations."""
    if not hasattr(module, "memory_snapshot") or not _has_native_allocator(module):
        return 0
    segments = [each for each in module.memory_snapshot() if each["device"] == index]
    private = [each for each in segments if tuple(each.get("segment_pool_id", _COMMON_POOL)) != _COMMON_POOL]
    return sum(each["total_size"] - each["allocated_size"] for each in private)


def _has_native_allocator(module: Any) -> bool:
    """Returns whether torch's own allocator is in use. Others, such as cudaMallocAsync, lack the statistics."""
    return not hasattr(module, "get_allocator_backend") or module.get_allocator_backend() == "native"


def _split_like(tensor: Tensor, parts: Sequence[Tensor]) -> Sequence[Tensor]:
    return tensor.split_with_sizes([each.shape[0] for each in parts]) if parts[1:] else [tensor][: len(parts)]


def _bytes(tensor: Tensor) -> Tensor:
    return tensor.view(-1).view(torch.uint8)


def _unpin(device: torch.device, memory: Tensor, addresses: set[int], pid: int) -> None:
    """Unpins memory. It must stay mapped until now, or CUDA would take new memory at its address for pinned."""
    module: Any = torch.get_device_module(device)
    if addresses and pid == os.getpid():  # a forked child has no access to the device
        with module.device(device):
            module.synchronize(device)
            for address in addresses:
                module.cudart().cudaHostUnregister(address)
