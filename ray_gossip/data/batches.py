"""Endless batches from one shard, made on the device."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from ray_gossip.config import DataConfig
from ray_gossip.data.augment import Augmentation, Augmenter, Lookup, Normaliser, augmentation
from ray_gossip.data.dataset import Dataset, Scale

Batch = tuple[Tensor, Tensor]  # inputs [batch_size, *in_shape], labels [batch_size, *label_shape]
_WHOLE = slice(None)


def batches_of(
    dataset: Dataset,
    shard: Tensor,
    config: DataConfig,
    *,
    seed: int,
    device: torch.device,
    layout: torch.memory_format = torch.contiguous_format,
    rank: int = 0,
    num_ranks: int = 1,
) -> Batches:
    """Of these samples of the training split, [num_samples] int64, as the config asks for."""
    return Batches(
        dataset.train_inputs[shard],
        dataset.train_labels[shard],
        batch_size=config.batch_size * num_ranks,
        seed=seed,
        device=device,
        augmentation=augmentation(config, in_shape=dataset.in_shape),
        scale=dataset.scale,
        layout=layout,
        part=slice(rank, None, num_ranks),
    )


class Batches(Iterator[Batch]):
    """Endless batches of constant size from one shard, which it holds on the device.

    The samples are shuffled anew for each data_epoch. What one data_epoch leaves over opens the first batch
    of the next: nothing is dropped, so every sample is seen equally often; a shard smaller than a batch works.

    Args:
        inputs: [num_samples, *in_shape]; images in uint8 where there is a scale.
        labels: [num_samples, *label_shape].
        augmentation: what is done to images; default: nothing.
        scale: how to normalise images; None: nothing is normalised.
        layout: in which they are normalised.
        part: the samples of each batch that this process gets, where several train one model.
    """

    def __init__(
        self,
        inputs: Tensor,
        labels: Tensor,
        *,
        batch_size: int,
        seed: int,
        device: torch.device,
        augmentation: Augmentation | None = None,
        scale: Scale | None = None,
        layout: torch.memory_format = torch.contiguous_format,
        part: slice = _WHOLE,
    ) -> None:
        if not len(labels):
            raise ValueError("a shard without samples has no batches")
        self.samples, self.seed = 0, seed  # handed out so far; of their order
        self.batch_size, self._part = batch_size, part
        self._labels = labels.to(device)
        normalise = Normaliser(scale, device=device, layout=layout)
        self._inputs: Augmenter | Lookup
        if augmentation is not None and augmentation.is_active:
            self._inputs = Augmenter(inputs, augmentation, normalise, device=device)
        else:
            self._inputs = Lookup(inputs, normalise, device=device)
        self._upcoming = self._drawn(0)  # for samples yet to be handed out, in order

    @property
    def num_samples(self) -> int:
        """Size of the shard."""
        return len(self._labels)

    @property
    def data_epoch(self) -> float:
        """Passes over the shard so far."""
        return self.samples / self.num_samples

    def __next__(self) -> Batch:
        while (known := self._upcoming.shape[1]) < self.batch_size:
            drawn = self._drawn((self.samples + known) // self.num_samples)
            self._upcoming = torch.cat((self._upcoming, drawn), dim=1)
        upcoming, self._upcoming = self._upcoming[:, : self.batch_size], self._upcoming[:, self.batch_size :]
        self.samples += self.batch_size
        upcoming = upcoming[:, self._part]
        chosen = upcoming[0]
        return self._inputs(chosen, upcoming[1:]), self._labels[chosen]

    def skip(self, num_samples: int) -> None:
        """Go on as if so many had been handed out."""
        self.samples += num_samples
        epoch, position = divmod(self.samples, self.num_samples)
        self._upcoming = self._drawn(epoch)[:, position:]

    def _drawn(self, epoch: int) -> Tensor:
        """Order and augmentation of one data_epoch, [1 + random numbers of a sample, num_samples] int64 on device.

        From numbers of its own, so that who goes on after a million epochs draws one of them; on the CPU whatever the
        device is, so that CPU and CUDA give the same batches for a seed.
        """
        seed = int(np.random.SeedSequence([self.seed, epoch]).generate_state(1, np.uint64)[0])
        generator = torch.Generator().manual_seed(seed)
        order = torch.randperm(self.num_samples, generator=generator, device="cpu")
        drawn = torch.stack([order, *self._inputs.draw(self.num_samples, generator)])
        device = self._labels.device
        # from pinned memory, so that the transfer does not wait for what the GPU has yet to do
        return drawn.pin_memory().to(device, non_blocking=True) if device.type == "cuda" else drawn
