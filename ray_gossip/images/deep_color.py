"""Converts images of more than eight bits to eight. Their files do not say which part of the range they use.

Pillow has no mode for color in 16 bits, and keeps the high byte of each value. That leaves the 12 bits of a camera
nearly black. Decoding the file again in the other byte order gives the low bytes.
"""

from __future__ import annotations

import sys
from typing import IO, Any

from PIL import Image

_BITS, _PHOTOMETRIC, _NUM_CHANNELS, _PLANAR = 258, 262, 277, 284  # tags of TIFF
_WHITE_IS_ZERO = 0
_SEPARATE_PLANES = 2
_MAX_DARK_BYTE = 63  # the high byte of 14 bits


def is_deep_grey(image: Image.Image) -> bool:
    return image.mode.startswith(("I", "F"))


def is_deep_color(image: Any) -> bool:
    """Returns whether an image that is not yet loaded has 16 bits for each color."""
    if image.mode not in ("RGB", "RGBA"):
        return False
    if image.format == "PNG":
        return image.tile[0][3] in ("RGB;16B", "RGBA;16B")
    return bool(image.format == "TIFF" and 16 in image.tag_v2.get(_BITS, ()))


def stretch_grey(image: Image.Image) -> Image.Image:
    """Stretches an image from its darkest to its brightest pixel. `convert` would clip it at 255."""
    import numpy as np  # most workers never need it, and it doubles their memory

    values = np.nan_to_num(np.asarray(image, np.float64), posinf=0, neginf=0)
    is_inverted = _tiff_tag(image, _PHOTOMETRIC) == _WHITE_IS_ZERO
    stretched = _stretch(-values if is_inverted else values)
    stretched.info = {key: value for key, value in image.info.items() if key != "transparency"}
    return stretched


def decode_color(file: IO[bytes]) -> tuple[Image.Image, bool]:
    """Returns a file with 16 bits for each color, and whether it was stretched, because it uses at most 14."""
    import numpy as np

    image = _decode_bytes(file, low=False)
    high = np.asarray(image)[..., :3]
    if high.max() > _MAX_DARK_BYTE:
        return image, False

    low = np.asarray(_decode_bytes(file, low=True))[..., :3]
    stretched = _stretch(high.astype(np.float32) * 256 + low)
    if image.mode == "RGBA" and np.asarray(image)[..., 3].max() > _MAX_DARK_BYTE:  # otherwise a band such as infrared
        stretched.putalpha(image.getchannel("A"))
    stretched.info = {key: value for key, value in image.info.items() if key != "transparency"}
    return stretched, True


def describe_tiff(file: IO[bytes]) -> str | None:
    """Returns the kind of a TIFF's pixels, such as "13 x 16 bits in a pixel", or None if the file does not say."""
    from PIL.TiffImagePlugin import ImageFileDirectory_v2

    file.seek(0)
    header = file.read(16)
    tags = ImageFileDirectory_v2(header if b"+" in header[:4] else header[:8])  # "+" marks a BigTIFF
    file.seek(tags.next)
    tags.load(file)
    if _BITS not in tags:
        return None
    inverted = " and white as zero" if tags.get(_PHOTOMETRIC) == _WHITE_IS_ZERO else ""
    return f"{tags.get(_NUM_CHANNELS, 1)} x {tags[_BITS][0]} bits in a pixel{inverted}"


def _decode_bytes(file: IO[bytes], *, low: bool) -> Image.Image:
    """Returns the high or the low byte of each value. This also mends planes, which Pillow reads as eight bits."""
    image = Image.open(file, formats=["PNG", "TIFF"])
    tiles: list[Any] = []
    for tile in image.tile:
        arguments: Any = tile[3]
        if tile[0] == "libtiff":
            if low and _tiff_tag(image, _PLANAR) == _SEPARATE_PLANES:
                raise ValueError("Pillow cannot decode compressed planes with 9 to 14 bits: save it uncompressed")
            is_big_endian = sys.byteorder == "big"
        else:
            file.seek(0)
            is_big_endian = file.read(2) != b"II"

        ending = ";16B" if is_big_endian != low else ";16L"
        if image.format == "PNG":
            arguments = image.mode + ending
        else:
            arguments = (arguments[0].partition(";")[0] + ending, *arguments[1:])
        # Tiles are named tuples since Pillow 11.
        tiles.append(tile._replace(args=arguments) if hasattr(tile, "args") else (*tile[:3], arguments))

    image.tile = tiles
    image.load()
    return image


def _stretch(values: Any) -> Image.Image:
    above_darkest = values - values.min()
    return Image.fromarray((above_darkest * (255 / (above_darkest.max() or 1))).round().astype("uint8"))


def _tiff_tag(image: Image.Image, tag: int) -> Any:
    return getattr(image, "tag_v2", {}).get(tag)
