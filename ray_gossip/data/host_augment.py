"""Augments images one by one, in threads of the host, while earlier batches train.

Each image has its own seed. So a batch does not depend on the threads, or on how far they have read ahead.
"""

from __future__ import annotations

import math
import random
from concurrent.futures import Future
from functools import cache

import torch
from PIL import Image
from torch import Tensor

from ray_gossip.data.augment import Augmentation, Normaliser, apply_cutout, copy_to_device
from ray_gossip.data.images import Images, crop_center, stack_images
from ray_gossip.errors import DataError

_MAX_RATIO = 4 / 3  # of a crop's sides
_CROP_ATTEMPTS = 10
_NUM_MAGNITUDES = 31  # of each operation of torchvision's TrivialAugmentWide and RandAugment
_RAND_AUGMENT_OPERATIONS = 2  # with the next, the defaults of torchvision
_RAND_AUGMENT_MAGNITUDE = 9
_MAX_UNREADABLE = 100  # in a row
_MIN_PIXELS_PER_TASK = 2**17  # smaller tasks would only compete for the GIL

_Samples = tuple[tuple[int, int], ...]  # each an index into the shard, and a seed
_Task = Future[list[tuple[int, Image.Image]]]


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
        self._tasks: dict[_Samples, list[_Task]] = {}  # of the upcoming batches
        if augmentation.auto_augment != "none":  # imports torchvision, which is unsafe in several threads at once
            _list_operations(augmentation.auto_augment, images.shape[1:])

    def draw_random_parameters(self, num_images: int, generator: torch.Generator) -> list[Tensor]:
        """Draws a seed for each image."""
        return [torch.randint(2**62, (num_images,), generator=generator, device="cpu")]

    def prefetch(self, batches: list[Tensor]) -> None:
        """Starts to read these batches, each [index and seed, batch_size] int64, and forgets all others."""
        self._tasks = {key: self._tasks.get(key) or self._start(key) for key in map(_to_samples, batches)}

    def read(self, batch: Tensor) -> tuple[Tensor, list[int]]:
        """Returns a prefetched batch on the device, and its indices: another image replaces an unreadable one."""
        indices, images = zip(
            *(each for task in self._tasks[_to_samples(batch)] for each in task.result()), strict=True
        )
        pixels = stack_images(images, self._images.shape).permute(0, 2, 3, 1)  # contiguous, for the transfer
        inputs = self._normalise(copy_to_device(pixels, self._device).permute(0, 3, 1, 2))
        if size := self._augmentation.cutout:
            _, height, width = self._images.shape
            seeds = copy_to_device(batch[1], self._device)
            apply_cutout(inputs, seeds % (height - size + 1), (seeds >> 31) % (width - size + 1), size=size)
        return inputs, list(indices)

    def _start(self, samples: _Samples) -> list[_Task]:
        num_pixels = math.prod(self._images.shape[1:])
        size = max(math.ceil(len(samples) / self._images.num_threads), _MIN_PIXELS_PER_TASK // num_pixels)
        parts = [samples[start : start + size] for start in range(0, len(samples), size)]
        return [
            self._images.threads.submit(lambda part: [self._read_one(*each) for each in part], one) for one in parts
        ]

    def _read_one(self, index: int, seed: int) -> tuple[int, Image.Image]:
        generator = random.Random(seed)
        for _ in range(_MAX_UNREADABLE):
            if (image := self._images.read(int(self._numbers[index]))) is not None:
                return index, self._augment(image, generator)
            index = generator.randrange(len(self._numbers))
        raise DataError(f"data.root: {_MAX_UNREADABLE} random images in a row cannot be read: check the files and disk")

    def _augment(self, image: Image.Image, generator: random.Random) -> Image.Image:
        settings = self._augmentation
        _, height, width = shape = self._images.shape
        if settings.min_crop_area is None:
            image = crop_center(image, shape, self._images.eval_crop)
        else:
            box = draw_crop(image.size, settings.min_crop_area, generator)
            image = image.resize((width, height), Image.Resampling.BILINEAR, box)
        if settings.padding:
            left, top = (generator.randint(-settings.padding, settings.padding) for _ in range(2))
            image = image.crop((left, top, left + width, top + height))
        if settings.flip and generator.random() < 0.5:
            image = image.transpose(Image.Transpose.FLIP_LEFT_RIGHT)
        return image if settings.auto_augment == "none" else auto_augment(image, settings.auto_augment, generator)


def draw_crop(size: tuple[int, int], min_area: float, generator: random.Random) -> tuple[int, int, int, int]:
    """Draws a box as RandomResizedCrop does. That class cannot be used, because it takes no generator."""
    for _ in range(_CROP_ATTEMPTS):
        area = math.prod(size) * generator.uniform(min_area, 1)
        ratio = _MAX_RATIO ** generator.uniform(-1, 1)
        width, height = round(math.sqrt(area * ratio)), round(math.sqrt(area / ratio))
        if 0 < width <= size[0] and 0 < height <= size[1]:
            break
    else:  # an image that is too long for that area; torchvision would always take its centre
        width = height = min(size)
    left, top = generator.randint(0, size[0] - width), generator.randint(0, size[1] - height)
    return left, top, left + width, top + height


def auto_augment(image: Image.Image, policy: str, generator: random.Random) -> Image.Image:
    """Applies the operations of torchvision's TrivialAugmentWide or RandAugment, but draws them from `generator`."""
    from torchvision.transforms import InterpolationMode, autoaugment

    for _ in range(1 if policy == "trivial" else _RAND_AUGMENT_OPERATIONS):
        name, magnitudes, is_signed = generator.choice(_list_operations(policy, (image.height, image.width)))
        magnitude = generator.choice(magnitudes) if policy == "trivial" else magnitudes[_RAND_AUGMENT_MAGNITUDE]
        sign = generator.choice((-1, 1)) if is_signed else 1
        image = autoaugment._apply_op(image, name, sign * magnitude, InterpolationMode.NEAREST, None)
    return image


@cache
def _list_operations(policy: str, size: tuple[int, ...]) -> list[tuple[str, list[float], bool]]:
    """Returns the name of each operation, its magnitudes, and whether they may be negative."""
    from torchvision.transforms import RandAugment, TrivialAugmentWide

    if policy == "trivial":
        space = TrivialAugmentWide()._augmentation_space(_NUM_MAGNITUDES)
    else:
        space = RandAugment()._augmentation_space(_NUM_MAGNITUDES, size)
    return [(name, values.expand(_NUM_MAGNITUDES).tolist(), is_signed) for name, (values, is_signed) in space.items()]


def _to_samples(batch: Tensor) -> _Samples:
    return tuple(zip(*batch.tolist(), strict=True))
