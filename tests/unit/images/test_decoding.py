"""A file gives its picture, or the true reason."""

import io
import random
import struct
import zlib

import numpy as np
import pytest
from PIL import Image

from ray_gossip.errors import DataError
from ray_gossip.images.decoding import convert_image, decode

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # of Pillow, about metadata


def gradient():
    return np.tile(np.linspace(0, 255, 24, dtype=np.uint8), (16, 1))


@pytest.mark.parametrize(
    "kind", ["L.jpg", "CMYK.jpg", "P.gif", "LA.png", "RGBA.webp", "RGB.bmp", "I;16.png", "I;16.tif", "F.tif"]
)
def test_every_colour_mode_gives_the_same_pixels(tmp_path, kind):
    mode = kind.partition(".")[0]
    values = {"I;16": gradient().astype(np.uint16) * 16, "F": gradient().astype(np.float32) / 250}
    Image.fromarray(values.get(mode, gradient())).convert(mode).save(tmp_path / kind)
    found = np.asarray(decode(tmp_path / kind, (3, 16, 16)).image, int)
    assert np.abs(found - gradient()[..., None]).max() <= 6


@pytest.mark.parametrize("name", ["a.jpg", "a.tif"])
def test_photo_is_turned_upright_and_transparency_is_white(tmp_path, name):
    exif = Image.Exif()
    exif[0x0112] = 6
    Image.fromarray(gradient()).transpose(Image.Transpose.ROTATE_90).save(tmp_path / name, exif=exif)
    assert np.abs(np.asarray(decode(tmp_path / name, (1, 16, 16)).image, int) - gradient()).max() <= 6
    assert convert_image(Image.new("RGBA", (4, 4)), (3, 8, 8)).getpixel((0, 0)) == (255, 255, 255)


PICTURE = np.dstack([gradient(), gradient()[:, ::-1], gradient() // 2]).astype(int)


@pytest.fixture
def read(tmp_path):
    def decode_content(content):
        (tmp_path / "image").write_bytes(content)
        return np.asarray(decode(tmp_path / "image", (3, 16, 16)).image, int)

    return decode_content


def tiff(values, *, order="<", is_planar=False, is_compressed=False, more_tags=()):
    height, width, channels = values.shape
    strips = [each.astype(f"{order}u2").tobytes() for each in (np.moveaxis(values, 2, 0) if is_planar else [values])]
    strips = [*map(zlib.compress, strips)] if is_compressed else strips
    sizes = [*map(len, strips)]
    tags = {256: [width], 257: [height], 258: [16] * channels, 259: [8 if is_compressed else 1], 262: [2]}
    tags |= {273: np.cumsum([8, *sizes[:-1]]), 277: [channels], 278: [height], 279: sizes, 284: [1 + is_planar]}
    tags.update(more_tags)
    body, table = b"".join(strips), struct.pack(f"{order}H", len(tags))
    for tag, numbers in sorted(tags.items()):
        packed = struct.pack(f"{order}{len(numbers)}H", *numbers)
        value = packed if len(packed) <= 4 else struct.pack(f"{order}I", 8 + len(body))
        table += struct.pack(f"{order}HHI4s", tag, 3, len(numbers), value)
        body += packed
    return (b"II" if order == "<" else b"MM") + struct.pack(f"{order}HI", 42, 8 + len(body)) + body + table + bytes(4)


def chunk(kind, content):
    return struct.pack(">I", len(content)) + kind + content + struct.pack(">I", zlib.crc32(kind + content))


def png(values, before=b"", after=b""):
    header = chunk(b"IHDR", struct.pack(">II5B", values.shape[1], len(values), 16, 2, 0, 0, 0))
    pixels = chunk(b"IDAT", zlib.compress(b"".join(b"\0" + row.astype(">u2").tobytes() for row in values)))
    return b"\x89PNG\r\n\x1a\n" + header + before + pixels + after + chunk(b"IEND", b"")


def encode(kind, **options):
    Image.fromarray(PICTURE.astype(np.uint8)).save(file := io.BytesIO(), kind, **options)
    return file.getvalue()


@pytest.mark.parametrize("bits", [8, 10, 12, 14, 16])
@pytest.mark.parametrize("order", "<>")
def test_color_in_16_bits_is_the_picture(read, bits, order):
    values = PICTURE << (bits - 8)
    assert np.array_equal(read(png(values)), PICTURE)
    for options in ({}, {"is_planar": True}, {"is_compressed": True}):
        assert np.array_equal(read(tiff(values, order=order, **options)), PICTURE), options


def test_other_kinds_of_tiff_are_the_picture(read):
    assert np.array_equal(read(tiff(PICTURE << 8, is_planar=True, is_compressed=True)), PICTURE)
    assert np.array_equal(read(tiff(np.dstack([PICTURE, gradient()]) << 4)), PICTURE)
    assert np.array_equal(read(tiff(np.rot90(PICTURE) << 4, more_tags={274: [6]})), PICTURE)
    for is_compressed in (False, True):
        inverted = 65535 - (np.rot90(PICTURE)[..., :1] << 8)
        found = read(tiff(inverted, is_compressed=is_compressed, more_tags={262: [0], 274: [6]}))
        assert np.array_equal(found[..., 0], gradient())


UNREADABLE = {
    "a TIFF with 13 x 16 bits": tiff(np.zeros((4, 4, 13))),
    "a TIFF with 2 x 16 bits": tiff(np.zeros((4, 4, 2)), more_tags={262: [1]}),
    "compressed planes": tiff(PICTURE << 4, is_planar=True, is_compressed=True),
    "12-bit": encode("JPEG").replace(b"\xff\xc0\x00\x11\x08", b"\xff\xc1\x00\x11\x0c"),
    "truncated": encode("JPEG")[:-30],
    "HEIC": b"\0\0\0\x18ftypheic" + bytes(20),
    "empty": b"",
    "none of JPEG": b"<html>",
}


@pytest.mark.parametrize("reason", UNREADABLE)
def test_unreadable_file_gets_the_true_reason(read, reason):
    with pytest.raises(DataError, match=f"image: .*{reason}"):
        read(UNREADABLE[reason])


def test_flawed_metadata_costs_no_image(read):
    huge_text = chunk(b"zTXt", b"a\0\0" + zlib.compress(bytes(2**21)))
    for flaw in (huge_text, chunk(b"tEXt", b"a\0b")[:-1] + b"!", chunk(b"pHYs", b"1"), chunk(b"eXIf", b"junk" * 4)):
        assert np.array_equal(read(png(PICTURE << 8, before=flaw)), PICTURE)
        assert np.array_equal(read(png(PICTURE << 8, after=flaw)), PICTURE)
    for tag in (282, 700, 34665, 40965):
        assert np.array_equal(read(tiff(PICTURE << 8, more_tags={tag: [7, 7, 7]})), PICTURE)

    exif = Image.Exif()
    exif[0x0112] = 6
    turned = encode("JPEG", exif=exif)
    for flaw in (b"\xff\xe0\0\6JFIF", b"\xff\xee\0\7Adobe", b"\xff\xe2\0\x0eICC_PROFILE\0"):
        assert np.array_equal(read(turned[:2] + flaw + turned[2:]), read(turned))


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP"])
def test_photo_is_turned_although_another_tag_has_the_wrong_type(read, kind):
    exif = Image.Exif()
    exif.update({0x0112: 6, 0x010F: "a maker"})
    flawed = exif.tobytes().replace(b"\x01\x0f", b"\x01\x1a")  # the maker's text becomes the resolution
    assert np.array_equal(read(encode(kind, exif=flawed)), np.rot90(read(encode(kind)), -1))


def test_converting_leaves_the_callers_image_as_it_is():
    exif = Image.Exif()
    exif[0x0112] = 6
    image = Image.open(io.BytesIO(encode("JPEG", exif=exif)))
    assert convert_image(image, (3, 16, 16)).size == (16, 24)
    assert image.size == (24, 16)
    assert image.getexif()[0x0112] == 6


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP"])
def test_randomly_damaged_exif_costs_no_image(read, kind):
    exif, draw, total = Image.Exif(), random.Random(0), read(encode(kind)).sum()
    exif.update({0x0112: 6, 0x010F: "a maker", 0x011A: 72.0, 0x0128: 2})
    for _ in range(100):
        tags = bytearray(exif.tobytes())
        for _ in range(3):
            tags[draw.randrange(6, len(tags))] = draw.randrange(13)
        assert read(encode(kind, exif=bytes(tags))).sum() == total
