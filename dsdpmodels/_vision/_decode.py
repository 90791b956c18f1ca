"""The worker process that decodes untrusted image files, under limits on CPU time and memory."""

from __future__ import annotations

import io
import re
import struct
from collections.abc import Callable
from contextlib import suppress

import numpy as np
from PIL import ExifTags, Image

from dsdpmodels._worker_process import serve
from dsdpsystem._limits import cap_memory, limit_cpu_time

from ._base import MAX_ASPECT_RATIO, MAX_PIXELS, Detail, ImageError
from ._config import Geometry
from ._layout import layout

READABLE = ("JPEG", "PNG", "WebP", "GIF", "BMP")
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


def decode(data: bytes) -> Image.Image:
    """Return a file's first frame as upright 8-bit RGB, on a white background. Raises ImageError."""
    kind = next((name for name, start in SIGNATURES.items() if re.match(start, data[:1024], re.DOTALL)), "unknown")
    if kind not in READABLE:
        raise ImageError(f"the image's format is {kind}; convert it to one of {', '.join(READABLE)}", "invalid_image")
    try:
        picture = Image.open(io.BytesIO(data), formats=[kind.upper()])
        if picture.width * picture.height > MAX_PIXELS:
            raise Image.DecompressionBombError
        if max(picture.size) > MAX_ASPECT_RATIO * min(picture.size):
            raise ImageError(f"the image's aspect ratio is over {MAX_ASPECT_RATIO}:1; crop it", "too_large")
        picture.load()
        turn = None
        with suppress(SyntaxError, ValueError, struct.error):  # Viewers also ignore damaged metadata.
            turn = UPRIGHT.get(picture.getexif().get(ExifTags.Base.Orientation, 1))
        rgb = _to_rgb(picture)
        return rgb if turn is None else rgb.transpose(turn)
    except (ImageError, MemoryError):
        raise
    except Image.DecompressionBombError as error:
        raise ImageError(f"the image has over {MAX_PIXELS // 10**6} megapixels; scale it down", "too_large") from error
    except Exception as error:  # Pillow's parsers raise many types.
        raise ImageError(f"the {kind} image is damaged or incomplete; export it again", "invalid_image") from error


def _to_rgb(picture: Image.Image) -> Image.Image:
    if picture.mode.startswith("I"):  # Pillow would clip 16-bit gray values instead of scaling them.
        values = np.asarray(picture)
        gray = (values >> 8).astype(np.uint8)
        gray[values == picture.info.get("transparency", -1)] = 255
        picture = Image.fromarray(gray)
    if not picture.has_transparency_data:
        return picture if picture.mode == "RGB" else picture.convert("RGB")
    foreground = picture if picture.mode == "RGBA" else picture.convert("RGBA")
    background = Image.new("RGB", picture.size, "white")
    background.paste(foreground, mask=foreground)
    return background


def load(geometry: Geometry, cpu_s: float, memory_bytes: int) -> Callable[[bytes, Detail], list[str | np.ndarray]]:
    """Limit this process, and return a function from a file to its framing text and tiles: uint8 [height, width, 3]."""
    cap_memory(memory_bytes)

    def prepare(data: bytes, detail: Detail) -> list[str | np.ndarray]:
        limit_cpu_time(cpu_s, 3)
        try:
            parts = layout(decode(data), geometry, detail)
            return [part if isinstance(part, str) else np.array(part) for part in parts]
        finally:
            limit_cpu_time(0, 0)

    return prepare


if __name__ == "__main__":
    serve(load, ImageError)
