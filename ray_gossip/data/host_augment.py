"""Has the workers augment the next batches while earlier ones train.

Each image has its own seed. So a batch does not depend on the workers, or on how far they have read ahead.
"""

from __future__ import annotations

import random

import torch
from torch import Tensor

from ray_gossip.data.augment import Normaliser, apply_cutout, copy_to_device
from ray_gossip.data.images import Images
from ray_gossip.errors import DataError
from ray_gossip.images.pool import Request
from ray_gossip.images.transforms import Augmentation

_MAX_UNREADABLE = 100  # in a row


class HostAugmenter:
    """Returns augmented batches of a shard whose images stay on the host.

    Args:
        numbers: the shard's numbers in `images`, [num_samples] int64.
    """

    def __init__(
        self,
        images: Images,
        numbers: Tensor,
        augmentation: Augmentation,
        normalise: Normaliser,
        *,
        device: torch.device,
    ) -> None:
        self._images = images
        self._numbers = numbers.numpy()
        self._augmentation = augmentation
        self._normalise = normalise
        self._device = device
        self._requests: dict[bytes, Request] = {}  # of the upcoming batches

    def draw_random_parameters(self, num_images: int, generator: torch.Generator) -> list[Tensor]:
        """Draws a seed for each image."""
        return [torch.randint(2**62, (num_images,), generator=generator, device="cpu")]

    def prefetch(self, batches: list[Tensor]) -> None:
        """Starts to read these batches, each [index and seed, batch_size] int64, and forgets all others."""
        earlier, self._requests = self._requests, {}
        for batch in batches:
            key = batch.numpy().tobytes()
            self._requests[key] = earlier.get(key) or self._submit(*batch.tolist())

    def read(self, batch: Tensor) -> tuple[Tensor, list[int]]:
        """Returns a prefetched batch on the device, and its indices: another image replaces an unreadable one."""
        request = self._requests[batch.numpy().tobytes()]
        pixels, unreadable = self._images.collect(request)
        indices = batch[0].tolist()
        for row in unreadable:
            indices[row], pixels[row] = self._read_replacement(int(batch[1, row]))

        inputs = self._normalise(copy_to_device(pixels, self._device).permute(0, 3, 1, 2))
        if size := self._augmentation.cutout:
            _, height, width = self._images.shape
            seeds = copy_to_device(batch[1], self._device)
            apply_cutout(inputs, seeds % (height - size + 1), (seeds >> 31) % (width - size + 1), size=size)
        return inputs, indices

    def _submit(self, indices: list[int], seeds: list[int]) -> Request:
        return self._images.submit(self._numbers[indices].tolist(), seeds, self._augmentation)

    def _read_replacement(self, seed: int) -> tuple[int, Tensor]:
        generator = random.Random(seed)
        for _ in range(_MAX_UNREADABLE):
            index = generator.randrange(len(self._numbers))
            pixels, unreadable = self._images.collect(self._submit([index], [seed]))
            if not unreadable:
                return index, pixels[0]
        raise DataError(f"data.root: {_MAX_UNREADABLE} random images in a row cannot be read: check the files and disk")
