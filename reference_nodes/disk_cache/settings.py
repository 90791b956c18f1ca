"""The ``--disk-cache`` and ``--disk-cache-writes`` options."""

from __future__ import annotations

import re

AUTO, OFF = "auto", "off"
DAILY_WRITE_BYTES = 50 * 10**9
"""The default write budget, which adds up to 18 TB a year."""
_SIZE = re.compile(r"([0-9]{1,9}(?:\.[0-9]{1,9})?) ?([mgt])(i?)b?")


def parse_size(text: str) -> int | None:
    """Return the size in bytes: 0 for off, and None for auto. Raises ValueError."""
    word = text.strip().lower()
    if word == AUTO:
        return None
    if word in (OFF, "0"):
        return 0
    if (size := _SIZE.fullmatch(word)) is None:
        raise ValueError(f"{text!r} is not a size; use a number with a unit, such as 500MB or 20GB, or auto or off")
    number, unit, binary = size.groups()
    return round(float(number) * (1024 if binary else 1000) ** (2 + "mgt".index(unit)))
