"""Picks the device of a peer, and copies flat vectors between it and host memory."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn

from ray_gossip.config import Config
from ray_gossip.data import Dataset
from ray_gossip.errors import ResourceError, SwarmError


def reserved_device(config: Config, *, rank: int = 0) -> torch.device:
    """Returns the device of a rank of a peer. It is the CPU if the machine has no GPU, whatever Ray has reserved.

    Raises:
        ResourceError: the peer has more processes with a GPU each than the machine has GPUs.
        SwarmError: the GPU cannot be used. On the CPU, this peer would hold up all others.
    """
    gpus, num_ranks = math.ceil(config.swarm.gpus_per_peer), config.processes_per_peer
    if not gpus or not torch.cuda.device_count():  # which asks the driver, and not the GPU
        return torch.device("cpu")
    if not torch.cuda.is_available():
        raise SwarmError("the GPU of this peer cannot be used: see nvidia-smi on its machine, and the driver's version")
    if num_ranks > 1 and gpus > torch.cuda.device_count():
        raise ResourceError(f"swarm.gpus_per_peer={gpus} but torch sees {torch.cuda.device_count()}: lower it")
    return torch.device("cuda", rank * gpus // num_ranks)


def synchronize(model: nn.Module) -> None:
    """Waits for the queued work of the model's GPU, if it is on one."""
    device = next(model.parameters()).device
    if device.type == "cuda":
        torch.cuda.synchronize(device)


def free_device() -> torch.device:
    """Returns the device of a process without a driver: the current GPU, or its rank's under torchrun or srun."""
    if not torch.cuda.is_available():
        return torch.device("cpu")
    rank = os.environ.get("LOCAL_RANK") or os.environ.get("SLURM_LOCALID") or "0"
    if not rank.isdecimal() or not int(rank):  # rank 0 may be a plain batch script that has set its own device
        return torch.device("cuda")
    return torch.device("cuda", int(rank) % torch.cuda.device_count())


def layout_of(config: Config, dataset: Dataset, device: torch.device) -> torch.memory_format:
    """Returns channels_last for built-in image models on a GPU. A user's model may call `view`, which fails on it."""
    is_fast = device.type == "cuda" and dataset.has_images and config.model.factory is None
    return torch.channels_last if is_fast else torch.contiguous_format


_LOAD = 2**26  # elements, 256 MB
_MOST_PINNED = 2**28  # elements, 1 GB


def loads(sizes: Sequence[int]) -> Iterator[tuple[slice, slice]]:
    """Yields the tensors that are copied together, and their range in the flat vector.

    Many small tensors take one transfer. A large model takes several, so that the device needs no second copy of it.
    """
    first = begin = end = 0
    for index, size in enumerate(sizes):
        if end > begin and end + size - begin > _LOAD:
            yield slice(first, index), slice(begin, end)
            first, begin = index, end
        end += size
    yield slice(first, len(sizes)), slice(begin, end)


def download(tensors: Sequence[Tensor], out: Tensor) -> None:
    """Concatenates the tensors into `out`, [size] float32 in host memory. Waits for the device."""
    device = tensors[0].device
    pieces = [tensor.reshape(-1).to(device, torch.float32) for tensor in tensors]
    if device == out.device:
        torch.cat(pieces, out=out)
    else:
        out.copy_(torch.cat(pieces) if pieces[1:] else pieces[0])  # one transfer


class Upload:
    """Copies flat vectors to a device. Stages them in pinned memory, so that it need not wait for queued steps."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._pinned: Tensor | None = None
        self._done = torch.cuda.Event() if device.type == "cuda" else None  # type: ignore[no-untyped-call]

    def __call__(self, flat: Tensor, loads: Sequence[slice]) -> Iterator[Tensor]:
        """Yields these ranges of the vector on the device, one at a time, so that they can share memory."""
        if self._done is None:
            yield from (flat[where].to(self.device) for where in loads)
            return
        # Staging all at once spares the second load a wait for the first, but pinned memory is scarce.
        stages = [slice(0, len(flat))] if len(flat) <= _MOST_PINNED else loads
        most = max(stage.stop - stage.start for stage in stages)
        if self._pinned is None or len(self._pinned) < most:
            self._pinned = torch.empty_like(flat[:most], pin_memory=True)
        for stage in stages:
            self._done.synchronize()  # earlier transfers are done with the pinned memory
            staged = self._pinned[: stage.stop - stage.start].copy_(flat[stage])
            for where in loads if stages is not loads else [stage]:
                part = staged[where.start - stage.start : where.stop - stage.start].to(self.device, non_blocking=True)
                self._done.record(torch.cuda.current_stream(self.device))  # before the caller, which may raise
                yield part
