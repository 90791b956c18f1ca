"""Image files as phones and editors write them, unreadable formats, and fuzzed files."""

import io
import random
import struct
import zlib
from collections import Counter
from contextlib import closing

import numpy as np
import pytest
from PIL import ExifTags, Image, ImageOps

from dsdplab.bench._pictures import draw_picture
from dsdpmodels._vision import MAX_FILE_BYTES, ImageEncoder, ImageError, _encoder
from dsdpmodels._vision._config import BICUBIC, QWEN, Geometry
from dsdpmodels._vision._decode import READABLE, decode

PICTURE = Image.open(io.BytesIO(draw_picture(0, (96, 64)))).convert("RGB")


def encode_image(picture, kind, orientation=1, **options):
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = orientation
    file = io.BytesIO()
    picture.save(file, kind, **{"exif": exif.tobytes(), "quality": 98, "lossless": True} | options)
    return file.getvalue()


def png(width, height, depth=8, rows=b""):
    """Return an RGB file that Pillow could not write."""
    chunks = b"IHDR" + struct.pack(">IIBB3x", width, height, depth, 2), b"IDAT" + zlib.compress(rows), b"IEND"
    return b"\x89PNG\r\n\x1a\n" + b"".join((len(x) - 4).to_bytes(4) + x + zlib.crc32(x).to_bytes(4) for x in chunks)


def assert_decodes_to(data, expected):
    assert np.abs(np.asarray(decode(data), int) - np.asarray(expected.convert("RGB"))).mean() < 2


def expect_image_error(function, data):
    with pytest.raises(ImageError) as caught:
        function(data)
    return caught.value


def decoder():
    """Return an encoder without a model: it returns the first tile."""
    encoder = ImageEncoder(None, Geometry(QWEN, BICUBIC, 32), None, None)
    encoder._encoder.call = lambda parts: parts[1]
    return closing(encoder)


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "WEBP"])
def test_exif_orientation(kind):
    for orientation in range(10):
        data = encode_image(PICTURE, kind, orientation)
        assert_decodes_to(data, ImageOps.exif_transpose(Image.open(io.BytesIO(data))))
    assert decode(encode_image(PICTURE, kind, 6)).size == (64, 96)
    assert_decodes_to(encode_image(PICTURE, kind, exif=b"Exif\0\0damaged metadata"), PICTURE)


def test_transparency_is_flattened_onto_white():
    for kind, mode, color in [("PNG", "RGBA", (0, 0, 0, 64)), ("WEBP", "RGBA", (0, 0, 0, 64)), ("PNG", "LA", (0, 64))]:
        assert decode(encode_image(Image.new(mode, (4, 4), color), kind)).getpixel((0, 0)) == (191, 191, 191)
    for kind, mode, key in [("GIF", "P", 0), ("PNG", "P", 0), ("PNG", "RGB", (0, 0, 0)), ("PNG", "I;16", 0)]:
        assert decode(encode_image(Image.new(mode, (4, 4)), kind, transparency=key)).getpixel((0, 0)) == (255, 255, 255)


@pytest.mark.parametrize(("kind", "mode"), [("JPEG", "CMYK"), ("JPEG", "L"), ("PNG", "1"), ("BMP", "P")])
def test_color_modes(kind, mode):
    assert_decodes_to(encode_image(PICTURE.convert(mode), kind), PICTURE.convert(mode))


@pytest.mark.parametrize(("inks", "level"), [(["white"], 0), (["navy"], 255), (["white", "black"], 128), ([], 255)])
def test_background_contrasts_with_the_content(inks, level):
    picture = Image.new("RGBA", (40, 20))
    for index, ink in enumerate(inks):
        picture.paste(ink, (5 + 20 * index, 5, 15 + 20 * index, 15))
    assert decode(encode_image(picture, "PNG")).getpixel((0, 0)) == (level,) * 3


def test_worker_process_survives_a_damaged_file():
    with decoder() as encoder:
        assert expect_image_error(encoder.encode, b"damaged").reason == "invalid_image"
        assert np.allclose(encoder.encode(encode_image(Image.new("RGB", (64, 64), "blue"), "PNG")), (0, 0, 255))


def test_avif():
    assert_decodes_to(encode_image(PICTURE, "AVIF", 6, subsampling="4:4:4"), PICTURE.rotate(-90, expand=True))


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "size"), [("JPEG", (8160, 6120)), ("JPEG", (16320, 12240)), ("AVIF", (2048, 1536))])
def test_large_photos_decode_within_the_admitted_memory(kind, size, monkeypatch):
    monkeypatch.setattr(_encoder, "DECODE_MEMORY_BYTES", 280 << 20)
    with decoder() as encoder:
        tile = encoder.encode(encode_image(Image.new("RGB", size, "blue"), kind, 6, speed=10))
    assert np.allclose(tile, (0, 0, 255), atol=3)


def test_16_bit_values_are_scaled():
    gray = PICTURE.convert("L")
    assert_decodes_to(encode_image(Image.fromarray(np.asarray(gray, np.uint16) * 257), "PNG"), gray)
    rows = b"".join(b"\0" + (row * 256).astype(">u2").tobytes() for row in np.asarray(PICTURE, int))
    assert_decodes_to(png(*PICTURE.size, 16, rows), PICTURE)


@pytest.mark.parametrize("kind", ["GIF", "PNG", "WEBP", "MPO"])
def test_first_frame_is_used(kind):
    assert_decodes_to(encode_image(PICTURE, kind, save_all=True, append_images=[ImageOps.invert(PICTURE)]), PICTURE)


def test_video_after_a_motion_photo_is_ignored():
    assert_decodes_to(encode_image(PICTURE, "JPEG") + b"\0\0\0\x18ftypmp42" + bytes(99), PICTURE)


UNREADABLE = {
    "HEIC": b"\0\0\0\x18ftypheic\0\0\0\0mif1heic",
    "AVIF image is damaged": b"\0\0\0\x18ftypmif1\0\0\0\0mif1avif",
    "video": b"\0\0\0\x14ftypqt  ",
    "JPEG XL": b"\0\0\0\x0cJXL \r\n\x87\n",
    "SVG": b'<?xml version="1.0"?>\n<svg/>',
    "TIFF": b"II*\0\x08\0\0\0",
    "PDF": b"%PDF-1.7",
    "PostScript": encode_image(PICTURE, "EPS"),
    "unknown": b"",
    "JPEG image is damaged": encode_image(PICTURE, "JPEG")[:-500],
}


@pytest.mark.parametrize("name", UNREADABLE)
def test_unreadable_format_is_named(name):
    error = expect_image_error(decode, UNREADABLE[name])
    assert error.reason == "invalid_image"
    assert name in str(error)


@pytest.mark.parametrize("size", [(9000, 9000), (60000, 60000), (201, 1), (2, 401)])
def test_size_is_checked_before_decoding(size):
    assert expect_image_error(decode, png(*size)).reason == "too_large"


def test_file_size_limit():
    with decoder() as encoder:
        assert expect_image_error(encoder.encode, bytes(MAX_FILE_BYTES + 1)).reason == "too_large"


@pytest.mark.filterwarnings("ignore")
@pytest.mark.usual("200")
@pytest.mark.parametrize("count", [200, 5000])
def test_fuzzed_files(count, monkeypatch):
    monkeypatch.setattr("dsdpmodels._vision._decode.MAX_PIXELS", 10**6)
    monkeypatch.setattr("dsdpmodels._vision._decode.MAX_JPEG_PIXELS", 10**6)
    files = [encode_image(PICTURE, kind, 6) for kind in READABLE]
    outcomes = Counter()
    for seed in range(count):
        print("seed", seed)
        rng = random.Random(seed)
        data = bytearray(rng.choice(files))
        for _ in range(rng.randint(1, 4)):
            start = rng.randrange(rng.choice([100, len(data)]))
            data[start : start + 1] = rng.randbytes(rng.choice([0, 1, 1, 1, 4]))
        try:
            outcomes[decode(bytes(data)).mode] += 1
        except ImageError as error:
            outcomes[error.reason] += 1
    assert outcomes.keys() - {"too_large"} == {"RGB", "invalid_image"}


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "mode"), [("JPEG", "RGB"), ("PNG", "RGBA")])
def test_48_megapixels_fit_the_limits(kind, mode):
    with decoder() as encoder:
        tile = encoder.encode(encode_image(Image.new(mode, (8064, 6048), "blue"), kind, 6, compress_level=1))
    assert tile.shape == (18 * 32, 13 * 32, 3)
    assert np.allclose(tile, (0, 0, 255), atol=2)


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "value"), [("DECODE_CPU_S", 0.15), ("DECODE_MEMORY_BYTES", 250 << 20)])
def test_decoder_recovers_from_an_exceeded_limit(limit, value, monkeypatch):
    monkeypatch.setattr(_encoder, limit, value)
    with decoder() as encoder:
        assert (
            expect_image_error(encoder.encode, encode_image(Image.new("L", (8900, 8900)), "PNG", 6)).reason
            == "too_large"
        )
        assert encoder.encode(encode_image(PICTURE, "PNG")).shape == (224, 320, 3)
