"""torchvision's RandomResizedCrop for whole batches on the device. The class would give all images the same crop."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from ray_gossip.data.augment import Normaliser, apply_cutout
from ray_gossip.images.transforms import CROP_ATTEMPTS, MAX_CROP_RATIO, Augmentation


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

    def draw_random_parameters(self, num_images: int, generator: torch.Generator) -> list[Tensor]:
        """Draws a crop's height, width, top and left, the flip, cutout's row and column: [7, num_images] int64."""
        settings = self._augmentation
        assert settings.min_crop_area is not None
        # On the few numbers of one batch, numpy is several times faster than torch.
        uniform = torch.rand(2 * CROP_ATTEMPTS + 5, num_images, generator=generator, device="cpu").numpy()
        for_areas, for_ratios, for_places = uniform[:CROP_ATTEMPTS], uniform[CROP_ATTEMPTS:-5], uniform[-5:]

        # Each image takes its first attempt that fits, or else the largest crop that has an allowed ratio.
        areas = self._height * self._width * (1 - (1 - settings.min_crop_area) * for_areas)
        ratios = MAX_CROP_RATIO ** (2 * for_ratios - 1)
        heights, widths = np.rint(np.sqrt(areas / ratios)), np.rint(np.sqrt(areas * ratios))
        fits = (heights * widths > 0) & (heights <= self._height) & (widths <= self._width)
        first = fits.argmax(0), np.arange(num_images)
        height = np.where(fits[first], heights[first], min(self._height, round(self._width * MAX_CROP_RATIO)))
        width = np.where(fits[first], widths[first], min(self._width, round(self._height * MAX_CROP_RATIO)))

        largest = (
            self._height - height,
            self._width - width,
            int(settings.flip),
            self._height - settings.cutout,
            self._width - settings.cutout,
        )
        places = [share * (bound + 1) for share, bound in zip(for_places.astype(np.float64), largest, strict=True)]
        return [torch.from_numpy(np.array([height, width, *places], np.int64))]

    def __call__(self, indices: Tensor, draws: Tensor) -> Tensor:
        """Returns the images at `indices`, [batch_size] int64, augmented by `draws`, [7, batch_size] int64."""
        height, width, top, left, flipped, cutout_y, cutout_x = draws.unbind()
        # The host takes much longer to launch an indexing with [] than an index_select.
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


def _sampling_points(size: int) -> Tensor:
    """Returns [size + 1, size]. Row n has the points, in -1..1, that enlarge the first n pixels of an axis to all."""
    lengths = torch.arange(size + 1, dtype=torch.float32, device="cpu")[:, None]
    centres = (lengths[:-1].T + 0.5) * lengths / size
    return centres.clamp(min=0.5).minimum(lengths - 0.5) * (2 / size) - 1
