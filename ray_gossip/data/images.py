"""Images that the host reads and resizes one by one: files, or the rows of tensors."""

from __future__ import annotations

import bisect
import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from PIL import Image, ImageOps, UnidentifiedImageError
from torch import Tensor

from ray_gossip.errors import DataError, first_line

MAX_PIXELS = 89_000_000  # that are decoded of one image; Pillow warns above that
_FORMATS = ("JPEG", "PNG", "WEBP", "AVIF", "BMP", "GIF", "TIFF", "PPM", "JPEG2000")  # others may run programs
_CACHE_ENTRY_BYTES = 300  # beside the pixels
_IS_STRETCHED = "is_stretched"  # a key of `Image.info`
_MAX_THREADS = 16


class Images(ABC):
    """The numbered images of a data set.

    Args:
        shape: the (channels, height, width) in which the model gets them.
        eval_crop: the value of `data.eval_crop`.
        digest: is equal in peers that have the same images.

    Attributes:
        notices: a sentence for each image that was skipped. The caller removes those that it has shown.
    """

    def __init__(self, shape: tuple[int, ...], *, eval_crop: float, digest: str) -> None:
        self.shape = shape
        self.eval_crop = eval_crop
        self.digest = digest
        self.notices: list[str] = []
        # Pillow releases the GIL while it decodes and resizes, and forking a Ray worker is unsafe.
        self.num_threads = min(_MAX_THREADS, len(os.sched_getaffinity(0)))
        self.threads = ThreadPoolExecutor(self.num_threads, thread_name_prefix="images")

    @abstractmethod
    def read(self, number: int) -> Image.Image | None:
        """Returns an image in its own size, or None if it cannot be read. Safe in any thread."""

    def read_for_evaluation(self, numbers: Tensor) -> tuple[Tensor, list[int]]:
        """Returns the readable images, [num_images, *shape] uint8, and their positions among `numbers`."""

        def read(number: int) -> Image.Image | None:
            image = self.read(number)
            return None if image is None else crop_center(image, self.shape, self.eval_crop)

        images = enumerate(self.threads.map(read, numbers.tolist()))
        readable = {position: image for position, image in images if image is not None}
        return stack_images([*readable.values()], self.shape), [*readable]


class TensorImages(Images):
    """The images of a training split and then those of a test split, [num_images, channels, height, width] uint8."""

    def __init__(self, train: Tensor, test: Tensor, shape: tuple[int, ...], *, eval_crop: float, digest: str) -> None:
        super().__init__(shape, eval_crop=eval_crop, digest=digest)
        self._train = train.numpy()
        self._test = test.numpy()

    def read(self, number: int) -> Image.Image:
        pixels = self._train[number] if number < len(self._train) else self._test[number - len(self._train)]
        return Image.fromarray(pixels[0] if len(pixels) == 1 else pixels.transpose(1, 2, 0))


class FileList:
    """A compact list of paths. Each takes the bytes of its name plus eight, a fraction of a Python string."""

    def __init__(self) -> None:
        self._starts = [0]  # the first number of each folder, and the total
        self._folders: list[tuple[Path, bytes, NDArray[np.int64]]] = []  # its joined names, and their offsets

    def add(self, folder: Path, names: Sequence[str]) -> range:
        """Appends files of a folder, and returns their numbers."""
        offsets = np.cumsum([0, *(len(os.fsencode(name)) for name in names)])
        self._folders.append((folder, os.fsencode("".join(names)), offsets))
        self._starts.append(len(self) + len(names))
        return range(*self._starts[-2:])

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, number: int) -> Path:
        return Path(*self.locate(number))

    def locate(self, number: int) -> tuple[Path, str]:
        """Returns the folder and the name that were given to `add`."""
        index = bisect.bisect_right(self._starts, number) - 1
        folder, names, offsets = self._folders[index]
        position = number - self._starts[index]
        return folder, os.fsdecode(names[offsets[position] : offsets[position + 1]])


class FileImages(Images):
    """Decodes files when they are needed.

    It caches images until `cache_bytes` is full, and never evicts one. Each epoch reads each image once, so no image is
    more worth caching than another.
    """

    def __init__(self, files: FileList, size: int, *, cache_bytes: float, eval_crop: float, digest: str) -> None:
        super().__init__((3, size, size), eval_crop=eval_crop, digest=digest)
        self.files = files
        self._free_bytes = cache_bytes
        self._cache: dict[int, tuple[tuple[int, int], bytes]] = {}
        self._unreadable: set[int] = set()
        self._has_stretched = False
        self._lock = threading.Lock()

    def read(self, number: int) -> Image.Image | None:
        if (cached := self._cache.get(number)) is not None:
            return Image.frombytes("RGB", *cached)
        try:
            image = open_image(self.files[number], self.shape)
        except DataError as error:  # the next epoch tries again, because a network disk may be back
            with self._lock:
                if number not in self._unreadable:
                    self._unreadable.add(number)
                    self.notices.append(f"skipping {error}")
            return None
        if image.info.get(_IS_STRETCHED) and not self._has_stretched:
            self._has_stretched = True
            self.notices.append(
                f"each grey image of 16 or 32 bits, such as {self.files[number]}, is stretched from its darkest to its "
                "brightest pixel: convert them to eight bits if their absolute brightness matters"
            )
        num_bytes = 3 * image.width * image.height + _CACHE_ENTRY_BYTES
        with self._lock:
            if num_bytes <= self._free_bytes and number not in self._cache:
                self._free_bytes -= num_bytes
                self._cache[number] = (image.size, image.tobytes())
        return image


def open_image(path: Path | str, shape: tuple[int, ...]) -> Image.Image:
    """Decodes a file as `convert_image` describes. Raises DataError, whose text begins with the path."""
    Image.init()
    formats = [each for each in _FORMATS if each in Image.OPEN]
    try:
        # Given a path, Pillow maps an uncompressed TIFF, and then turns it wrongly.
        with Path(path).open("rb") as file, Image.open(file, formats=formats) as image:
            side = 2 * max(shape[1:])
            image.draft(None, (side, side))  # a JPEG decodes several times faster at a fraction of its size
            if image.width * image.height > MAX_PIXELS:
                raise ValueError(f"{image.width}x{image.height} is above the limit of {MAX_PIXELS:,} pixels")
            return convert_image(image, shape)
    except UnidentifiedImageError:
        raise DataError(f"{path}: it is damaged, or none of {', '.join(_FORMATS)}") from None
    except Exception as error:  # Pillow raises many types for a damaged file
        raise DataError(f"{path}: {first_line(error)}") from None


def convert_image(image: Image.Image, shape: tuple[int, ...]) -> Image.Image:
    """Returns an image as a viewer shows it: upright, on white, in eight bits, with the channels of `shape`.

    A large one shrinks, but keeps twice the size of `shape`, so that a crop of it is still sharp.
    """
    image = ImageOps.exif_transpose(image)
    if image.mode.startswith(("I", "F")):  # `convert` would clip them at 255, and the file does not say their range
        values = np.nan_to_num(np.asarray(image, np.float64), posinf=0, neginf=0)
        image = Image.fromarray(((values - values.min()) * (255 / (np.ptp(values) or 1))).round().astype(np.uint8))
        image.info[_IS_STRETCHED] = True
    if image.mode in ("RGBA", "LA", "PA") or "transparency" in image.info:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    image = image.convert("RGB")
    factor = min(image.size) // (2 * max(shape[1:]))
    image = image.reduce(factor) if factor > 1 else image
    return image.convert("L") if shape[0] == 1 else image


def crop_center(image: Image.Image, shape: tuple[int, ...], share: float) -> Image.Image:
    """Returns the centre of an image in the size of `shape`. It spans this share of the image's shorter side."""
    return ImageOps.fit(image, (shape[2], shape[1]), Image.Resampling.BILINEAR, bleed=(1 - share) / 2)


def stack_images(images: Sequence[Image.Image], shape: tuple[int, ...]) -> Tensor:
    """Returns [num_images, *shape] uint8."""
    pixels = np.frombuffer(bytearray().join(each.tobytes() for each in images), np.uint8)
    return torch.from_numpy(pixels.reshape(len(images), shape[1], shape[2], shape[0])).permute(0, 3, 1, 2)
