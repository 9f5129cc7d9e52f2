"""On what a peer trains, and the way there from host memory."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn

from ray_gossip.config import Config
from ray_gossip.data import Dataset
from ray_gossip.errors import SwarmError


def reserved_device(gpus: float) -> torch.device:
    """Of a peer for which so many GPUs are reserved. Where there are none, as on a cluster that only says so, the CPU.

    Raises:
        SwarmError: the GPU is there and cannot be used: on the CPU, this peer would be waited for by all others.
    """
    if gpus > 0 and torch.cuda.is_available():
        return torch.device("cuda:0")
    if gpus > 0 and torch.cuda.device_count():  # which asks the driver, and not the GPU
        raise SwarmError("the GPU of this peer cannot be used: see nvidia-smi on its machine, and the driver's version")
    return torch.device("cpu")


def synchronize(model: nn.Module) -> None:
    """Wait for what its GPU has yet to do, if it is on one."""
    device = next(model.parameters()).device
    if device.type == "cuda":
        torch.cuda.synchronize(device)


def free_device() -> torch.device:
    """Of a process for which nobody has reserved any: the present GPU, or that of its rank under torchrun or srun."""
    if not torch.cuda.is_available():
        return torch.device("cpu")
    rank = os.environ.get("LOCAL_RANK") or os.environ.get("SLURM_LOCALID") or "0"
    if not rank.isdecimal() or not int(rank):  # also in every batch script, which may have chosen another by itself
        return torch.device("cuda")
    return torch.device("cuda", int(rank) % torch.cuda.device_count())


def layout_of(config: Config, dataset: Dataset, device: torch.device) -> torch.memory_format:
    """Of images and of what convolves them: on a GPU that in which convolutions are fastest, for models that come by
    name. One of the user's own may flatten images by `view`, which knows the usual layout only."""
    is_fast = device.type == "cuda" and dataset.has_images and config.model.factory is None
    return torch.channels_last if is_fast else torch.contiguous_format


_LOAD = 2**26  # elements, 256 MB
_MOST_PINNED = 2**28  # elements, 1 GB


def loads(sizes: Sequence[int]) -> Iterator[tuple[slice, slice]]:
    """Which tensors of these sizes go at once, and where they lie in the vector. Many small ones are one transfer; all
    of a large model at once would need as much memory on the device again."""
    first = begin = end = 0
    for index, size in enumerate(sizes):
        if end > begin and end + size - begin > _LOAD:
            yield slice(first, index), slice(begin, end)
            first, begin = index, end
        end += size
    yield slice(first, len(sizes)), slice(begin, end)


def download(tensors: Sequence[Tensor], out: Tensor) -> None:
    """Copy them into `out`, [size] float32 in host memory, one after the other. Waits for what the device is doing."""
    device = tensors[0].device
    pieces = [tensor.reshape(-1).to(device, torch.float32) for tensor in tensors]
    if device == out.device:
        torch.cat(pieces, out=out)
    else:
        out.copy_(torch.cat(pieces) if pieces[1:] else pieces[0])  # one transfer


class Upload:
    """Brings flat vectors to the device. To a GPU by way of pinned memory: from the averager's buffer itself, the
    transfer would wait for all local steps that are queued."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._pinned: Tensor | None = None
        self._done = torch.cuda.Event() if device.type == "cuda" else None  # type: ignore[no-untyped-call]

    def __call__(self, flat: Tensor, loads: Sequence[slice]) -> Iterator[Tensor]:
        """These parts of it, one after the other: the memory of one can be used for the next."""
        if self._done is None:
            yield from (flat[where].to(self.device) for where in loads)
            return
        # all at once, since the second load would wait for the first; but memory that is pinned serves nothing else
        stages = [slice(0, len(flat))] if len(flat) <= _MOST_PINNED else loads
        most = max(stage.stop - stage.start for stage in stages)
        if self._pinned is None or len(self._pinned) < most:
            self._pinned = torch.empty_like(flat[:most], pin_memory=True)
        for stage in stages:
            self._done.synchronize()  # the transfers before have left the pinned memory
            staged = self._pinned[: stage.stop - stage.start].copy_(flat[stage])
            for where in loads if stages is not loads else [stage]:
                part = staged[where.start - stage.start : where.stop - stage.start].to(self.device, non_blocking=True)
                self._done.record(torch.cuda.current_stream(self.device))  # before the caller, which may raise
                yield part
