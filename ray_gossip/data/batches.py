"""Endless batches from one shard, built on the device."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from ray_gossip.config.data import DataConfig
from ray_gossip.data.augment import Augmenter, Normaliser, UnaugmentedInputs, augmentation, copy_to_device
from ray_gossip.data.dataset import Dataset, Scale
from ray_gossip.data.host_augment import HostAugmenter
from ray_gossip.data.images import Images
from ray_gossip.data.resized_crops import ResizedCropper
from ray_gossip.images.transforms import Augmentation
from ray_gossip.state.tensors.tensor_memory import tensor_to_bytes

Batch = tuple[Tensor, Tensor]  # inputs [batch_size, *in_shape], labels [batch_size, *label_shape]
_WHOLE = slice(None)
_NUM_PREFETCHED = 2  # batches that the host reads ahead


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
    """Returns batches of the training samples whose indices are in `shard`, [num_samples] int64."""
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
        images=dataset.images,
    )


class Batches(Iterator[Batch]):
    """An endless iterator over batches of constant size from one shard, which it holds on the device.

    The samples are reshuffled for each epoch. The remainder of an epoch starts the first batch of the next, so every
    sample is seen equally often, and a shard may be smaller than a batch.

    Args:
        inputs: [num_samples, *in_shape]; uint8 images if there is a scale.
        labels: [num_samples, *label_shape].
        augmentation: applied to images. Default: none.
        scale: normalises images. Default: no normalisation.
        layout: the memory format of normalised images.
        part: the samples of each batch that this process gets, if several processes train one model.
        images: see `Dataset.images`. The shard then stays on the host.

    Attributes:
        num_prefetched: for how many later steps `set_next_samples` should get the samples.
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
        images: Images | None = None,
    ) -> None:
        if not len(labels):
            raise ValueError("a shard without samples has no batches")
        self.samples = 0  # returned so far
        self.seed = seed
        self.batch_size = batch_size
        self._part = part
        self.num_prefetched = 0 if images is None else _NUM_PREFETCHED
        self._device = device
        self._labels = labels.to(device) if images is None else labels
        self._peer_seed = zlib.crc32(tensor_to_bytes(labels[:256]))  # peers have the same seed, but other samples
        self._later: list[Tensor] = []  # like `_upcoming`, for the following calls of `set_next_samples`
        self._is_drawing_epochs = True
        normalise = Normaliser(scale, device=device, layout=layout)
        self._inputs: Augmenter | ResizedCropper | UnaugmentedInputs | HostAugmenter
        if images is not None:
            self._inputs = HostAugmenter(images, inputs, augmentation or Augmentation(), normalise, device=device)
        elif augmentation is not None and augmentation.min_crop_area is not None:
            self._inputs = ResizedCropper(inputs, augmentation, normalise, device=device)
        elif augmentation is not None and augmentation.is_active:
            self._inputs = Augmenter(inputs, augmentation, normalise, device=device)
        else:
            self._inputs = UnaugmentedInputs(inputs, normalise, device=device)
        self._upcoming = self._draw_epoch_order_and_augmentation(0)  # indices and random numbers of the next samples

    @property
    def num_samples(self) -> int:
        """The size of the shard."""
        return len(self._labels)

    @property
    def data_epoch(self) -> float:
        """The number of passes over the shard so far."""
        return self.samples / self.num_samples

    @property
    def batch_seed(self) -> tuple[int, ...]:
        """A seed for the latest batch. It differs between peers and ranks, and is the same after resuming."""
        return self.seed, self.samples, self._peer_seed, self._part.start or 0

    def __next__(self) -> Batch:
        draws = self.take_draws()
        if not isinstance(self._inputs, HostAugmenter):
            return self.build(draws)

        num_next = self.batch_size * self.num_prefetched
        ahead = torch.cat([self._upcoming[:, :num_next], *self._later], dim=1)[:, :num_next]
        self._inputs.prefetch([draws, *(each[:, self._part] for each in torch.split(ahead, self.batch_size, dim=1))])
        inputs, indices = self._inputs.read(draws)
        return inputs, copy_to_device(self._labels[indices], self._device)

    def take_draws(self) -> Tensor:
        """Advances by a batch. Returns its indices and random numbers, [1 + draws per sample, batch_size] int64."""
        size, num_ahead = self.batch_size, self.num_prefetched if self._is_drawing_epochs else 0
        while (num_ready := self._upcoming.shape[1]) < size * (1 + num_ahead):
            draws = self._draw_epoch_order_and_augmentation((self.samples + num_ready) // self.num_samples)
            self._upcoming = torch.cat((self._upcoming, draws), dim=1)
        draws = self._upcoming[:, :size][:, self._part]
        self._upcoming = self._upcoming[:, size:]
        self.samples += size
        return draws

    def build(self, draws: Tensor) -> Batch:
        """Returns the batch for a result of `take_draws`, from a shard on the device. A CUDA graph can capture it."""
        assert not isinstance(self._inputs, HostAugmenter)
        return self._inputs(draws[0], draws[1:]), self._labels.index_select(0, draws[0])

    def set_next_samples(self, indices: Sequence[int], *later: Sequence[int]) -> None:
        """Makes the next batches consist of these samples of the shard. If they run out, random ones follow.

        Args:
            later: the samples that the following calls will probably give, so that their images can be read ahead.
        """
        draws, position = [], self.samples
        for each in (indices, *later):
            generator = self._new_generator(position, each[0])
            draws.append(self._add_augmentation(torch.from_numpy(np.array(each, dtype=np.int64)), generator))
            position += len(each)
        self._upcoming, *self._later = draws
        self._peer_seed = indices[0]
        self._is_drawing_epochs = False

    def skip(self, num_samples: int) -> None:
        """Advances by `num_samples` without building their batches."""
        self.samples += num_samples
        epoch, position = divmod(self.samples, self.num_samples)
        self._upcoming = self._draw_epoch_order_and_augmentation(epoch)[:, position:]

    def _draw_epoch_order_and_augmentation(self, epoch: int) -> Tensor:
        """Returns the order and augmentation of one epoch on the device, [1 + draws per sample, num_samples] int64.

        Each epoch has its own seed, so that resuming at any epoch draws only that one. Drawing on the CPU gives the
        same batches on every device.
        """
        generator = self._new_generator(epoch)
        return self._add_augmentation(torch.randperm(self.num_samples, generator=generator, device="cpu"), generator)

    def _new_generator(self, *entropy: int) -> torch.Generator:
        seed = int(np.random.SeedSequence([self.seed, *entropy]).generate_state(1, np.uint64)[0])
        return torch.Generator().manual_seed(seed)

    def _add_augmentation(self, indices: Tensor, generator: torch.Generator) -> Tensor:
        draws = torch.stack([indices, *self._inputs.draw_random_parameters(len(indices), generator)])
        return copy_to_device(draws, self._labels.device)
