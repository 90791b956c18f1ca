"""Detect small print and other thin strokes, which scaling a picture down would destroy."""

from __future__ import annotations

from math import ceil

import numpy as np
from PIL.Image import Image

MAX_PIXELS = 9_000_000
"""Larger pictures are reduced first. A 4K screenshot is not."""
HARMLESS_SHRINK = 1.3
MIN_CONTRAST = 40
"""Gray levels between a stroke and both of its sides. Sensor noise and JPEG artifacts have less."""
MIN_STROKE_PIXELS = 60
"""About one short word in 16-pixel text."""


def has_fine_detail(picture: Image, shrink: float) -> bool:
    """Return whether the picture has strokes under two pixels wide once its sides are divided by `shrink`."""
    if shrink <= HARMLESS_SHRINK:
        return False
    factor = ceil((picture.width * picture.height / MAX_PIXELS) ** 0.5)
    gray = np.asarray(picture.convert("L").reduce(factor), np.int16)
    reach = ceil(shrink / factor)
    return any(_count_stroke_pixels(each, reach) >= MIN_STROKE_PIXELS for each in (gray, gray.T))


def _count_stroke_pixels(gray: np.ndarray, reach: int) -> int:
    """Count pixels that are darker, or lighter, than both neighbors at a distance. An edge differs from only one."""
    left = gray[:, : -2 * reach]
    middle = gray[:, reach:-reach]
    right = gray[:, 2 * reach :]
    dark = np.count_nonzero(np.minimum(left, right) - middle > MIN_CONTRAST)
    light = np.count_nonzero(middle - np.maximum(left, right) > MIN_CONTRAST)
    return int(dark + light)
