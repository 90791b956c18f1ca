"""Drawn pictures, for the image benchmark."""

from __future__ import annotations

import io
import random

from PIL import Image, ImageDraw

COLORS = ("red", "green", "blue", "orange", "purple", "black", "yellow")
SIGNS = ("Open until 9", "Gate 42", "Fresh bread", "No parking", "Meeting at noon")


def draw_picture(seed: int, size: tuple[int, int] = (1024, 1024)) -> bytes:
    """Return a JPEG file with a few shapes and a caption."""
    rng = random.Random(seed)
    picture = Image.new("RGB", size, rng.choice(("white", "lightblue", "beige")))
    draw = ImageDraw.Draw(picture)
    unit = max(2, min(size) // 8)
    for color in rng.sample(COLORS, 4):
        circle = rng.uniform(0.1, 0.9) * size[0], rng.uniform(0.35, 0.9) * size[1], unit
        draw.regular_polygon(circle, rng.choice((3, 4, 60)), fill=color)
    draw.text((unit // 2, unit // 2), rng.choice(SIGNS), "black", font_size=0.8 * unit)
    file = io.BytesIO()
    picture.save(file, "JPEG", quality=90)
    return file.getvalue()
