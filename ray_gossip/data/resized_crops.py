"""torchvision's RandomResizedCrop for whole batches on the device. The class would give all images the same crop."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from ray_gossip.data.augment import Normaliser, apply_cutout
from ray_gossip.images.transforms import CROP_ATTEMPTS, MAX_CROP_RATIO, Augmentation

# Each sample takes one of this many crops, which are drawn in advance. Drawing anew costs the host a quarter more.
_NUM_CROPS = 2**17


class ResizedCropper:
    """Holds a shard's images on the device, and returns batches of random crops in the size of the images.

    A crop is only ever enlarged, so bilinear sampling needs no antialiasing.

    Args:
        images: [num_samples, channels, height, width] uint8.
    """

    def __init__(
        self, images: Tensor, augmentation: Augmentation, normalise: Normaliser, *, device: torch.device
    ) -> None:
        self._images = images.to(device)
        self._augmentation = augmentation
        self._normalise = normalise
        self._height, self._width = images.shape[2:]
        self._rows = _sampling_points(self._height)[:, :, None].to(device)
        columns = _sampling_points(self._width)[:, None, :]
        self._columns = torch.cat([columns, columns.flip(2)]).to(device)
        self._crops = draw_crops(self._height, self._width, augmentation).to(device)

    def draw_random_parameters(self, num_images: int, generator: torch.Generator) -> list[Tensor]:
        """Draws the number of a crop for each image."""
        return [torch.randint(_NUM_CROPS, (num_images,), generator=generator, device="cpu")]

    def __call__(self, indices: Tensor, draws: Tensor) -> Tensor:
        """Returns the images at `indices`, [batch_size] int64, augmented by `draws`, [1, batch_size] int64."""
        height, width, top, left, flipped, cutout_y, cutout_x = self._crops.index_select(1, draws[0]).unbind()
        rows = self._rows.index_select(0, height)
        columns = self._columns.index_select(0, width.add(flipped, alpha=self._width + 1))
        rows.add_(top.view(-1, 1, 1), alpha=2 / self._height)
        columns.add_(left.view(-1, 1, 1), alpha=2 / self._width)
        grid = torch.stack([columns.expand(-1, self._height, -1), rows.expand(-1, -1, self._width)], dim=3)

        images = self._images.index_select(0, indices).float()
        crops = self._normalise(F.grid_sample(images, grid, padding_mode="border", align_corners=False))
        if self._augmentation.cutout:
            apply_cutout(crops, cutout_y, cutout_x, size=self._augmentation.cutout)
        return crops


def draw_crops(height: int, width: int, settings: Augmentation) -> Tensor:
    """Returns [7, num_crops] int64: a crop's height, width, top and left, its flip, and cutout's row and column."""
    assert settings.min_crop_area is not None
    random = np.random.RandomState(0)  # unlike a Generator, it draws the same in every version of numpy

    # A crop is an attempt that fits, or else the largest one that has an allowed ratio.
    heights = np.full(_NUM_CROPS, min(height, round(width * MAX_CROP_RATIO)))
    widths = np.full(_NUM_CROPS, min(width, round(height * MAX_CROP_RATIO)))
    for _ in range(CROP_ATTEMPTS):
        areas = height * width * random.uniform(settings.min_crop_area, 1, _NUM_CROPS)
        ratios = MAX_CROP_RATIO ** random.uniform(-1, 1, _NUM_CROPS)
        new_heights, new_widths = np.rint(np.sqrt([areas / ratios, areas * ratios]))
        fits = (new_heights * new_widths > 0) & (new_heights <= height) & (new_widths <= width)
        heights[fits] = new_heights[fits]
        widths[fits] = new_widths[fits]

    largest = height - heights, width - widths, int(settings.flip), height - settings.cutout, width - settings.cutout
    places = [random.randint(np.asarray(bound) + 1, size=_NUM_CROPS) for bound in largest]
    return torch.from_numpy(np.stack([heights, widths, *places]))


def _sampling_points(size: int) -> Tensor:
    """Returns [size + 1, size]. Row n has the points, in -1..1, that enlarge the first n pixels of an axis to all."""
    lengths = torch.arange(size + 1, dtype=torch.float32, device="cpu")[:, None]
    centres = (lengths[:-1].T + 0.5) * lengths / size
    return centres.clamp(min=0.5).minimum(lengths - 0.5) * (2 / size) - 1
