"""Resizes and augments one image, as torchvision does for images of Pillow.

The classes of `transforms.v2` would prepare fewer than half as many small images a second
(`benchmarks/image_pipeline.py small`). They take no generator, and importing them would cost each worker seconds and
hundreds of megabytes. `tests/unit/data/test_host_augment.py` compares our crops and pixels with torchvision's.
"""

from __future__ import annotations

import math
import random
from dataclasses import dataclass

from PIL import Image, ImageEnhance, ImageOps

from ray_gossip.images.decoding import OVERSAMPLING

MAX_CROP_RATIO = 4 / 3  # of a crop's sides
CROP_ATTEMPTS = 10

_BILINEAR = Image.Resampling.BILINEAR
_MAX_MAGNITUDE = 30
_RAND_AUGMENT_OPERATIONS = 2  # with the next, the defaults of torchvision
_RAND_AUGMENT_MAGNITUDE = 9
OPERATIONS = (
    "Identity",
    "ShearX",
    "ShearY",
    "TranslateX",
    "TranslateY",
    "Rotate",
    "Brightness",
    "Color",
    "Contrast",
    "Sharpness",
    "Posterize",
    "Solarize",
    "AutoContrast",
    "Equalize",
)
_UNSIGNED_OPERATIONS = ("Identity", "Posterize", "Solarize", "AutoContrast", "Equalize")


@dataclass(frozen=True, kw_only=True)
class Augmentation:
    """The augmentation of training images. The default is none."""

    padding: int = 0  # black pixels added on each side before a random crop to the original size
    flip: bool = False  # flips an image horizontally with probability 0.5
    cutout: int = 0  # size in pixels of a random square that is set to the mean colour, always on the device
    min_crop_area: float | None = None  # of a random resized crop; None: no such crop
    auto_augment: str = "none"  # the value of `data.auto_augment`; only workers apply it

    @property
    def is_active(self) -> bool:
        return self.padding > 0 or self.flip or self.cutout > 0


@dataclass(frozen=True)
class Framing:
    """How an image of any size gets the model's (channels, height, width): see `data.fit` and `data.eval_crop`."""

    shape: tuple[int, ...]
    fit: str = "crop"
    eval_crop: float = 1.0

    @property
    def size(self) -> tuple[int, int]:
        """The width and the height."""
        return self.shape[2], self.shape[1]

    def frame(self, image: Image.Image) -> Image.Image:
        """Returns the image as evaluation sees it."""
        image = self._pad_or_stretch(image, zoom=1 / self.eval_crop)
        return ImageOps.fit(image, self.size, _BILINEAR, bleed=(1 - self.eval_crop) / 2)

    def prepare_for_crops(self, image: Image.Image) -> Image.Image:
        """Returns the image from which random resized crops are taken."""
        own_zoom = max(image.size) / max(self.size)
        return self._pad_or_stretch(image, zoom=min(own_zoom, OVERSAMPLING))

    def _pad_or_stretch(self, image: Image.Image, *, zoom: float) -> Image.Image:
        if self.fit == "crop":
            return image
        width, height = scale_size(self.size, zoom)
        if self.fit == "stretch":
            return image.resize((width, height), _BILINEAR)

        # ImageOps.pad fails if the shorter side rounds to zero.
        factor = min(width / image.width, height / image.height)
        inner = image.resize(scale_size(image.size, factor), _BILINEAR)
        padded = Image.new(image.mode, (width, height))
        padded.paste(inner, ((width - inner.width) // 2, (height - inner.height) // 2))
        return padded


def scale_size(size: tuple[int, int], factor: float) -> tuple[int, int]:
    return max(1, round(size[0] * factor)), max(1, round(size[1] * factor))


def augment(image: Image.Image, settings: Augmentation, size: tuple[int, int], seed: int) -> Image.Image:
    """Augments a result of `Framing.prepare_for_crops`, or of `Framing.frame` if there is no resized crop."""
    generator = random.Random(seed)
    if settings.min_crop_area is not None:
        box = draw_crop(image.size, settings.min_crop_area, generator)
        image = image.resize(size, _BILINEAR, box)
    if settings.padding:
        left = generator.randint(-settings.padding, settings.padding)
        top = generator.randint(-settings.padding, settings.padding)
        image = image.crop((left, top, left + image.width, top + image.height))
    if settings.flip and generator.random() < 0.5:
        image = image.transpose(Image.Transpose.FLIP_LEFT_RIGHT)
    if settings.auto_augment != "none":
        image = auto_augment(image, settings.auto_augment, generator)
    return image


def draw_crop(size: tuple[int, int], min_area: float, generator: random.Random) -> tuple[int, int, int, int]:
    """Draws a box as RandomResizedCrop does."""
    image_width, image_height = size
    for _ in range(CROP_ATTEMPTS):
        area = image_width * image_height * generator.uniform(min_area, 1)
        ratio = MAX_CROP_RATIO ** generator.uniform(-1, 1)
        width = round(math.sqrt(area * ratio))
        height = round(math.sqrt(area / ratio))
        if 0 < width <= image_width and 0 < height <= image_height:
            break
    else:  # an image that is too long for that area; torchvision would always take its centre
        width = min(image_width, round(image_height * MAX_CROP_RATIO))
        height = min(image_height, round(image_width * MAX_CROP_RATIO))

    left = generator.randint(0, image_width - width)
    top = generator.randint(0, image_height - height)
    return left, top, left + width, top + height


def auto_augment(image: Image.Image, policy: str, generator: random.Random) -> Image.Image:
    """Applies TrivialAugmentWide or RandAugment."""
    is_wide = policy == "trivial"
    for _ in range(1 if is_wide else _RAND_AUGMENT_OPERATIONS):
        name = generator.choice(OPERATIONS)
        magnitude = generator.randint(0, _MAX_MAGNITUDE) if is_wide else _RAND_AUGMENT_MAGNITUDE
        sign = 1 if name in _UNSIGNED_OPERATIONS else generator.choice((-1, 1))
        image = apply_operation(image, name, sign * magnitude / _MAX_MAGNITUDE, is_wide=is_wide)
    return image


def apply_operation(image: Image.Image, name: str, strength: float, *, is_wide: bool) -> Image.Image:
    """Applies one of `OPERATIONS`, at a strength in -1..1 of the range of TrivialAugmentWide or of RandAugment."""
    shear = strength * (0.99 if is_wide else 0.3)
    shift_x = int(strength * (32 if is_wide else 150 / 331 * image.width))
    shift_y = int(strength * (32 if is_wide else 150 / 331 * image.height))
    matrices = {
        "ShearX": (1, shear, 0, 0, 1, 0),
        "ShearY": (1, 0, 0, shear, 1, 0),
        "TranslateX": (1, 0, -shift_x, 0, 1, 0),
        "TranslateY": (1, 0, 0, 0, 1, -shift_y),
    }

    match name:
        case "ShearX" | "ShearY" | "TranslateX" | "TranslateY":
            image = image.transform(image.size, Image.Transform.AFFINE, matrices[name])
        case "Rotate":
            image = image.rotate(strength * (135 if is_wide else 30))
        case "Brightness" | "Color" | "Contrast" | "Sharpness":
            image = getattr(ImageEnhance, name)(image).enhance(1 + strength * (0.99 if is_wide else 0.9))
        case "Posterize":
            image = ImageOps.posterize(image, 8 - round(strength * (6 if is_wide else 4)))
        case "Solarize":
            image = ImageOps.solarize(image, 255 - int(255 * strength))
        case "AutoContrast":
            image = ImageOps.autocontrast(image)
        case "Equalize":
            image = ImageOps.equalize(image)
    return image
