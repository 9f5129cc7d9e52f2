"""Keeps flawed metadata from costing an image. Pillow parses all of it, and refuses the file if any part is wrong.

Pillow's only switch, `ImageFile.LOAD_TRUNCATED_IMAGES`, excuses the metadata of a PNG, but not of a JPEG or TIFF. It
also applies to the whole process, and accepts a JPEG that is cut short, which the run must name.
"""

from __future__ import annotations

import contextlib
import struct
from typing import IO, NamedTuple

from PIL import ExifTags, Image, ImageOps

_MAX_FILE_BYTES = 2**29
_PNG_PIXEL_CHUNKS = (b"IHDR", b"PLTE", b"tRNS", b"IDAT", b"IEND")
_JPEG_START_OF_SCAN = 0xDA
_JPEG_FIRST_METADATA = 0xE0
_ADOBE_SEGMENT_BYTES = 16
_TIFF_RESOLUTION_TAGS = (282, 283, 296)
_TIFF_LAST_PIXEL_TAG = 532  # XMP, EXIF, GPS and color profiles come later
_TIFF_ENTRY_BYTES = 12


class Stripped(NamedTuple):
    content: bytes
    exif: bytes = b""


def turn_upright(image: Image.Image) -> Image.Image:
    """Returns a loaded image in the orientation that its tags name, and leaves the given one as it is."""
    # Pillow raises many types for flawed tags. If it cannot read them, the image stays as stored, as in a viewer.
    with contextlib.suppress(Exception):
        if image.getexif().get(ExifTags.Base.Orientation, 1) != 1:
            image = image.copy()
            ImageOps.exif_transpose(image, in_place=True)  # in place, the turn survives a failure to rewrite the tags
    return image


def strip_metadata(file: IO[bytes]) -> Stripped | None:
    """Returns a PNG, JPEG or TIFF with only what its pixels need, or None for another or a huge file."""
    if file.seek(0, 2) > _MAX_FILE_BYTES:
        return None

    file.seek(0)
    content = file.read()
    if content.startswith(b"\x89PNG"):
        return _strip_png(content)
    if content.startswith(b"\xff\xd8"):
        return _strip_jpeg(content)
    if content.startswith((b"II*\0", b"MM\0*")):
        return _strip_tiff(content)
    return None


def _strip_png(content: bytes) -> Stripped:
    position = 8
    kept = [content[:position]]
    exif = b""
    while position + 8 <= len(content):
        length, kind = struct.unpack_from(">I4s", content, position)
        chunk = content[position : position + length + 12]  # with its length, kind and checksum
        if kind in _PNG_PIXEL_CHUNKS:
            kept.append(chunk)
        elif kind == b"eXIf":
            exif = chunk[8:-4]
        position += len(chunk)
    return Stripped(b"".join(kept), exif)


def _strip_jpeg(content: bytes) -> Stripped:
    position = 2
    kept = [content[:position]]
    exif = b""
    while position + 4 <= len(content):
        prefix, marker, length = struct.unpack_from(">BBH", content, position)
        if prefix != 0xFF or marker in (0xFF, _JPEG_START_OF_SCAN):
            break

        segment = content[position : position + 2 + length]
        names_color_space = segment[4:9] == b"Adobe" and len(segment) >= _ADOBE_SEGMENT_BYTES
        if marker < _JPEG_FIRST_METADATA or names_color_space:
            kept.append(segment)
        elif segment[4:8] == b"Exif":
            exif = exif or segment[4:]
        position += len(segment)
    return Stripped(b"".join([*kept, content[position:]]), exif)


def _strip_tiff(content: bytes) -> Stripped | None:
    order = "<" if content.startswith(b"II") else ">"
    try:
        (start,) = struct.unpack_from(f"{order}I", content, 4)
        (count,) = struct.unpack_from(f"{order}H", content, start)
        places = range(start + 2, start + 2 + count * _TIFF_ENTRY_BYTES, _TIFF_ENTRY_BYTES)
        entries = [struct.unpack_from(f"{order}H10s", content, place) for place in places]
    except struct.error:  # the file is cut short
        return None

    kept = [
        struct.pack(f"{order}H10s", tag, value)
        for tag, value in entries
        if tag <= _TIFF_LAST_PIXEL_TAG and tag not in _TIFF_RESOLUTION_TAGS
    ]
    table = struct.pack(f"{order}H", len(kept)) + b"".join(kept) + bytes(4)
    return Stripped(content[:start] + table + content[start + len(table) :])
