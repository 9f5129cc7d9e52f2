"""Decodes an image file into the picture that a viewer shows, or says why it cannot."""

from __future__ import annotations

import contextlib
import io
import warnings
from importlib.util import find_spec
from pathlib import Path
from typing import IO, NamedTuple

from PIL import Image, UnidentifiedImageError

from ray_gossip.errors import DataError, first_line
from ray_gossip.images import deep_color
from ray_gossip.images.metadata import strip_metadata, turn_upright

MAX_PIXELS = 89_000_000  # that are decoded of one image; Pillow warns above that
OVERSAMPLING = 2  # a large image keeps this many times the model's size, so that a crop of it is still sharp

# Other formats may run programs. Those after PPM make Pillow import all its plugins.
_FORMATS = ["JPEG", "PNG", "BMP", "GIF", "PPM", "WEBP", "TIFF", "JPEG2000"]
if find_spec("PIL.AvifImagePlugin"):
    _FORMATS.append("AVIF")


class Decoded(NamedTuple):
    image: Image.Image
    original_size: tuple[int, int]
    is_jpeg: bool
    is_stretched: bool  # from its darkest to its brightest value


def decode(path: Path | str, shape: tuple[int, ...]) -> Decoded:
    """Decodes a file as `convert_image` describes. Raises DataError, whose text begins with the path."""
    try:
        # Given a path, Pillow maps an uncompressed TIFF, and then turns it wrongly.
        with open(path, "rb") as file:  # noqa: PTH123 - a Path costs a tenth of a small image
            try:
                return _decode(file, shape)
            except Exception:
                if (stripped := strip_metadata(file)) is None:
                    raise
                return _decode(io.BytesIO(stripped.content), shape, exif=stripped.exif)
    except Exception as error:  # Pillow raises many types for a damaged file
        raise DataError(f"{path}: {first_line(error)}") from None


def convert_image(image: Image.Image, shape: tuple[int, ...]) -> Image.Image:
    """Returns an image as a viewer shows it: upright, on white, in eight bits, with the channels of `shape`.

    A large one shrinks by a whole factor, but keeps `OVERSAMPLING` times the size of `shape`.
    """
    image.load()
    if deep_color.is_deep_grey(image):
        image = deep_color.stretch_grey(image)
    image = turn_upright(image)
    if image.mode in ("RGBA", "LA", "PA") or "transparency" in image.info:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    if image.mode != "RGB":
        image = image.convert("RGB")

    factor = min(image.size) // (OVERSAMPLING * max(shape[1:]))
    image = image.reduce(factor) if factor > 1 else image
    return image.convert("L") if shape[0] == 1 else image


def read_size(path: Path) -> tuple[int, int] | None:
    """Returns the size in a file's header, or None if that cannot be read. `decode` gives the reason."""
    with contextlib.suppress(Exception), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        with Image.open(path, formats=_FORMATS) as image:
            return image.size
    return None


def _decode(file: IO[bytes], shape: tuple[int, ...], *, exif: bytes = b"") -> Decoded:
    try:
        opened = Image.open(file, formats=_FORMATS)
    except UnidentifiedImageError:
        raise ValueError(_explain_unidentified(file)) from None
    if exif:
        opened.info["exif"] = exif

    original_size = opened.size
    side = OVERSAMPLING * max(shape[1:])
    opened.draft(None, (side, side))  # a JPEG decodes several times faster at a fraction of its size
    if opened.width * opened.height > MAX_PIXELS:
        raise ValueError(f"{opened.width}x{opened.height} is above the limit of {MAX_PIXELS:,} pixels")

    image: Image.Image = opened
    is_stretched = deep_color.is_deep_grey(opened)
    if deep_color.is_deep_color(opened):
        image, is_stretched = deep_color.decode_color(file)
    return Decoded(convert_image(image, shape), original_size, opened.format in ("JPEG", "MPO"), is_stretched)


def _explain_unidentified(file: IO[bytes]) -> str:
    """Returns why Pillow has refused a file. `Image.open` hides the reason, which only the format's class gives."""
    file.seek(0)
    start = file.read(16)
    if not start:
        return "it is empty"
    if start[4:11] in (b"ftyphei", b"ftypmif"):
        return "it is a HEIC image, which Pillow cannot decode: convert it to JPEG"

    for name in _FORMATS:
        image_class, accepts = Image.OPEN[name]
        if accepts is None or accepts(start) is not True:
            continue
        try:
            file.seek(0)
            image_class(file, "")
        except SyntaxError as error:
            if name == "TIFF" and (pixels := deep_color.describe_tiff(file)):
                return f"Pillow cannot decode a TIFF with {pixels} ({error}): convert it to 8-bit RGB"
            return f"Pillow cannot decode this {name} ({error})"
    return f"it is none of {', '.join(_FORMATS)}"
