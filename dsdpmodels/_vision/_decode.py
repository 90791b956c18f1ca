"""The worker process that decodes untrusted image files, under limits on CPU time and memory."""

from __future__ import annotations

import io
import re
import struct
from collections.abc import Callable
from contextlib import suppress
from math import ceil, sqrt
from typing import get_args

import numpy as np
from PIL import AvifImagePlugin, ExifTags, Image, ImageChops, ImageFilter

from dsdpmodels._worker_process import serve
from dsdpsystem._limits import cap_memory, limit_cpu_time

from ._base import MAX_ASPECT_RATIO, MAX_JPEG_PIXELS, MAX_PIXELS, Detail, ImageError
from ._config import Geometry
from ._layout import layout, outline

READABLE = ("JPEG", "PNG", "WebP", "GIF", "BMP", "AVIF")
"""Pillow's other decoders never see a file. Some are rarely audited, and one runs Ghostscript."""
SIGNATURES = {
    "JPEG": rb"\xff\xd8\xff",
    "PNG": rb"\x89PNG",
    "WebP": rb"RIFF....WEBP",
    "GIF": rb"GIF8",
    "BMP": rb"BM",
    "AVIF": rb"....ftyp(....){0,6}avi[fs]",
    "HEIC": rb"....ftyp(he[iv].|m[is]f1)",
    "TIFF or camera RAW": rb"II[*+]\0|MM\0[*+]|....ftypcrx",
    "MP4 or QuickTime video": rb"....ftyp",
    "JPEG XL": rb"\xff\x0a|....JXL ",
    "JPEG 2000": rb"\xff\x4f\xff\x51|....jP  ",
    "PDF": rb"%PDF",
    "PostScript": rb"%!PS",
    "Photoshop": rb"8BPS",
    "ICO": rb"\0\0\x01\0",
    "SVG": rb".*<svg",
}
UPRIGHT = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
"""By EXIF orientation. `ImageOps.exif_transpose` also rewrites the other tags, and fails on malformed ones."""
USEFUL_PIXELS = 1 << 22
"""No supported model reads more of one picture."""
BACKGROUNDS = (255, 0, 128)
"""Gray levels to put behind a transparent picture, in order of preference."""
MIN_CONTRAST = 64
MAX_HIDDEN_SHARE = 0.02


def decode(data: bytes) -> Image.Image:
    """Return a file's first frame as upright 8-bit RGB, on a contrasting background. Raises ImageError."""
    kind = next((name for name, start in SIGNATURES.items() if re.match(start, data[:1024], re.DOTALL)), "unknown")
    if kind not in READABLE:
        raise ImageError(f"the image's format is {kind}; convert it to one of {', '.join(READABLE)}", "invalid_image")
    max_pixels = MAX_JPEG_PIXELS if kind == "JPEG" else MAX_PIXELS
    try:
        picture = Image.open(io.BytesIO(data), formats=[kind.upper()])
        if picture.width * picture.height > max_pixels:
            raise Image.DecompressionBombError
        if max(picture.size) > MAX_ASPECT_RATIO * min(picture.size):
            raise ImageError(f"the image's aspect ratio is over {MAX_ASPECT_RATIO}:1; crop it", "too_large")
        scale = min(1, sqrt(USEFUL_PIXELS / (picture.width * picture.height)))
        picture.draft(None, (ceil(picture.width * scale), ceil(picture.height * scale)))  # Only JPEG supports this.
        picture.load()
        turn = None
        with suppress(SyntaxError, ValueError, struct.error):  # Viewers also ignore damaged metadata.
            turn = UPRIGHT.get(picture.getexif().get(ExifTags.Base.Orientation, 1))
        rgb = _to_rgb(picture)
        return rgb if turn is None else rgb.transpose(turn)
    except (ImageError, MemoryError):
        raise
    except Image.DecompressionBombError as error:
        raise ImageError(f"the image has over {max_pixels // 10**6} megapixels; scale it down", "too_large") from error
    except Exception as error:  # Pillow's parsers raise many types.
        raise ImageError(f"the {kind} image is damaged or incomplete; export it again", "invalid_image") from error


def _to_rgb(picture: Image.Image) -> Image.Image:
    if picture.mode.startswith("I"):  # Pillow would clip 16-bit gray values instead of scaling them.
        values = np.asarray(picture)
        key = picture.info.get("transparency")
        picture = Image.fromarray((values >> 8).astype(np.uint8))
        if key is not None:
            picture.putalpha(Image.fromarray(values != key))
    if not picture.has_transparency_data:
        return picture if picture.mode == "RGB" else picture.convert("RGB")
    foreground = picture if picture.mode == "RGBA" else picture.convert("RGBA")
    background = Image.new("RGB", picture.size, (_background(foreground),) * 3)
    background.paste(foreground, mask=foreground)
    return background


def _background(picture: Image.Image) -> int:
    """Return the gray level that hides the fewest of the visible pixels that touch the background."""
    alpha = picture.getchannel("A")
    touching = alpha.filter(ImageFilter.BoxBlur(1)).point(lambda value: 255 * (value < 255))
    counts = picture.convert("L").histogram(ImageChops.darker(alpha, touching))

    def hidden(level: int) -> float:
        similar = counts[max(level - MIN_CONTRAST, 0) : level + MIN_CONTRAST]
        return max(sum(similar), MAX_HIDDEN_SHARE * sum(counts))

    return min(BACKGROUNDS, key=hidden)


def load(geometry: Geometry, cpu_s: float, memory_bytes: int) -> Callable[[bytes, Detail | None], object]:
    """Limit this process, and return a function from a file to its framing text and tiles: uint8 [height, width, 3].

    Without a detail, that function returns `ImageOutline.parts`.
    """
    cap_memory(memory_bytes)
    Image.MAX_IMAGE_PIXELS = MAX_JPEG_PIXELS
    AvifImagePlugin.DEFAULT_MAX_THREADS = 1  # Each thread's stack would count against the memory limit.

    def prepare(data: bytes, detail: Detail | None) -> object:
        limit_cpu_time(cpu_s, 3)
        try:
            picture = decode(data)
            if detail is None:
                return {each: outline(picture, geometry, each) for each in get_args(Detail)}
            return [part if isinstance(part, str) else np.array(part) for part in layout(picture, geometry, detail)]
        finally:
            limit_cpu_time(0, 0)

    return prepare


if __name__ == "__main__":
    serve(load, ImageError)
