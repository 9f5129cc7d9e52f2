"""Keeps flawed metadata from costing an image. Pillow parses all of it, and refuses the file if any part is wrong."""

from __future__ import annotations

import struct
from typing import IO, NamedTuple

from PIL import Image

_ORIENTATION = 0x0112
_TURNS = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
_MAX_FILE_BYTES = 2**29
_PNG_PIXEL_CHUNKS = (b"IHDR", b"PLTE", b"tRNS", b"IDAT", b"IEND")
_JPEG_START_OF_SCAN, _JPEG_FIRST_METADATA = 0xDA, 0xE0
_ADOBE_SEGMENT_BYTES = 16  # this segment names the color space
_TIFF_RESOLUTION_TAGS = (282, 283, 296)
_TIFF_LAST_PIXEL_TAG = 532  # XMP, EXIF, GPS and color profiles come later
_TIFF_ENTRY_BYTES = 12


class Stripped(NamedTuple):
    content: bytes
    exif: bytes = b""


def turn_upright(image: Image.Image) -> Image.Image:
    """Applies the orientation of a loaded image. `ImageOps.exif_transpose` also rewrites all tags, which may fail."""
    try:
        turn = _TURNS.get(image.getexif().get(_ORIENTATION, 1))
    except Exception:  # Pillow raises many types for flawed tags; viewers show such an image as it is stored
        return image
    return image if turn is None else image.transpose(turn)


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
    return _strip_tiff(content) if content.startswith((b"II*\0", b"MM\0*")) else None


def _strip_png(content: bytes) -> Stripped:
    position = 8
    kept, exif = [content[:position]], b""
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
    kept, exif = [content[:position]], b""
    while position + 4 <= len(content):
        prefix, marker, length = struct.unpack_from(">BBH", content, position)
        if prefix != 0xFF or marker in (0xFF, _JPEG_START_OF_SCAN):
            break
        segment = content[position : position + 2 + length]
        if marker < _JPEG_FIRST_METADATA or (segment[4:9] == b"Adobe" and len(segment) >= _ADOBE_SEGMENT_BYTES):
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
