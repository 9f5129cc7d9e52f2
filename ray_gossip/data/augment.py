"""Crops, flips, normalises and masks whole batches with a few tensor operations.

The random numbers are drawn on the CPU, so CPU and CUDA give the same batches for a seed. `batches.py` copies them to
the device without waiting: a whole epoch at once, or with shared work the samples that a peer has taken.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn import functional as F

from ray_gossip.config.data import DataConfig
from ray_gossip.data.dataset import Scale
from ray_gossip.errors import ConfigError
from ray_gossip.images.transforms import Augmentation


def augmentation(config: DataConfig, *, in_shape: tuple[int, ...]) -> Augmentation:
    """Returns the augmentation that the config asks for, for samples of shape `in_shape`.

    Raises:
        ConfigError: the samples are not images, or the crop or cutout could remove a whole image.
    """
    if not config.has_augmentation:
        return Augmentation(auto_augment=config.auto_augment)
    if len(in_shape) != 3:
        raise ConfigError(
            f"data.augment={config.augment} is for images [channels, height, width], but samples are {list(in_shape)}: "
            "set data.augment=none"
        )
    size = min(in_shape[1:])
    is_standard = config.resolved_augment == "standard"
    cutout = size // 4 if config.cutout is None and is_standard else config.cutout or 0
    if cutout >= size:
        raise ConfigError(f"data.cutout={cutout} covers whole images of {in_shape[1]}x{in_shape[2]}: lower it")
    if config.crop_padding >= size:
        raise ConfigError(
            f"data.crop_padding={config.crop_padding} could crop images of {in_shape[1]}x{in_shape[2]} away: lower it"
        )
    return Augmentation(
        padding=config.crop_padding if is_standard else 0,
        flip=config.flip,
        cutout=cutout,
        min_crop_area=None if is_standard else config.min_crop_area,
        auto_augment=config.auto_augment,
    )


def copy_to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Copies from pinned memory, which does not wait for the work that a GPU has queued."""
    return tensor if device.type == "cpu" else tensor.pin_memory().to(device, non_blocking=True)


class Normaliser:
    """Converts uint8 images to float32 with mean 0 and variance 1.

    Without a scale, it only converts float64, the default of numpy and pandas, to float32. The constants are kept on
    the device, because the GPU would otherwise wait for a transfer in every batch.
    """

    def __init__(
        self, scale: Scale | None, *, device: torch.device, layout: torch.memory_format = torch.contiguous_format
    ) -> None:
        self._scale = scale
        self._layout = layout  # the conversion to float32 changes the layout at no cost
        if scale is not None:
            # Separate operations round alike on all devices; a fused multiply-add would not.
            self._mean = 255 * torch.tensor(scale.mean, device=device).view(-1, 1, 1)
            self._factor = 1 / (255 * torch.tensor(scale.std, device=device).view(-1, 1, 1))

    def __call__(self, images: Tensor) -> Tensor:
        """Normalises images [batch_size, channels, height, width], or any samples if there is no scale."""
        if self._scale is None:
            return images.float() if images.dtype == torch.float64 else images
        as_floats = images.to(torch.float32, memory_format=self._layout, copy=True)
        return as_floats.sub_(self._mean).mul_(self._factor)


class UnaugmentedInputs:
    """Holds a shard on the device and returns batches without augmentation."""

    def __init__(self, inputs: Tensor, normalise: Normaliser, *, device: torch.device) -> None:
        self._inputs = inputs.to(device)
        self._normalise = normalise

    def draw_random_parameters(self, num_samples: int, generator: torch.Generator) -> list[Tensor]:
        """Returns no random numbers; see `Augmenter.draw_random_parameters`."""
        return []

    def __call__(self, indices: Tensor, draws: Tensor) -> Tensor:
        """Returns the samples at `indices`, [batch_size] int64."""
        return self._normalise(self._inputs[indices])


class Augmenter:
    """Holds a shard's images on the device and returns augmented batches.

    The padded images are one tensor, and every possible crop is a strided window into its memory. Selecting windows by
    their offsets is ten times faster than indexing by row and column.

    Args:
        images: [num_samples, channels, height, width], of any dtype.
    """

    def __init__(
        self, images: Tensor, augmentation: Augmentation, normalise: Normaliser, *, device: torch.device
    ) -> None:
        self._augmentation = augmentation
        self._normalise = normalise
        self._height, self._width = images.shape[2:]
        # [num_samples, channels, height + 2 * padding, width + 2 * padding]
        padded = F.pad(images, [augmentation.padding] * 4).contiguous().to(device)
        num_channels = images.shape[1]
        self._image_stride, channel_stride, self._row_stride, _ = padded.stride()
        last = channel_stride * (num_channels - 1) + self._row_stride * (self._height - 1) + self._width - 1
        self._crops = padded.as_strided(  # [num_offsets, channels, height, width]
            (padded.numel() - last, num_channels, self._height, self._width), (1, channel_stride, self._row_stride, 1)
        )

    def draw_random_parameters(self, num_images: int, generator: torch.Generator) -> list[Tensor]:
        """Draws crop row and column, flip, and cutout row and column: five CPU tensors of [num_images] int64."""
        settings = self._augmentation
        size = self._augmentation.cutout
        places = 2 * settings.padding + 1
        bounds = (places, places, 2, self._height - size + 1, self._width - size + 1)
        return [torch.randint(bound, (num_images,), generator=generator, device="cpu") for bound in bounds]

    def __call__(self, indices: Tensor, draws: Tensor) -> Tensor:
        """Returns the images at `indices`, [batch_size] int64, augmented by `draws`, [5, batch_size] int64."""
        crop_y, crop_x, flipped, cutout_y, cutout_x = draws
        offsets = indices * self._image_stride + crop_y * self._row_stride + crop_x
        images = self._crops.index_select(0, offsets)
        if self._augmentation.flip:
            images = _flip_selected_images(images, flipped)
        images = self._normalise(images)
        if self._augmentation.cutout:
            apply_cutout(images, cutout_y, cutout_x, size=self._augmentation.cutout)
        return images


def _flip_selected_images(images: Tensor, flipped: Tensor) -> Tensor:
    """Flips the images for which `flipped`, [batch_size], is 1.

    On a CPU, a ^ ((a ^ b) & mask) is five times faster than torch.where.
    """
    mask = flipped.to(torch.uint8).neg_().view(-1, 1, 1, 1)  # 255 or 0
    bits = images.view(torch.uint8)
    return images.flip(3).view(torch.uint8).bitwise_xor_(bits).bitwise_and_(mask).bitwise_xor_(bits).view(images.dtype)


def apply_cutout(images: Tensor, top: Tensor, left: Tensor, *, size: int) -> None:
    """Sets a square of every image to zero, the mean colour, in place."""
    num_images, channels, height, width = images.shape
    n, c, y, x = images.stride()
    squares = images.as_strided(
        (num_images, height - size + 1, width - size + 1, channels, size, size), (n, y, x, c, y, x)
    )
    places = (torch.arange(num_images, device=images.device), top, left)
    squares.index_put_(places, images.new_zeros(()))  # a Python scalar would need a blocking copy to the GPU
