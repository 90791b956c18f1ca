"""Argument types that several benchmark commands share."""

from __future__ import annotations

import argparse
import math
from contextlib import suppress


def rate(text: str) -> float:
    """Parse a finite number above 0, for argparse."""
    with suppress(ValueError):
        if 0 < (value := float(text)) < math.inf:
            return value
    raise argparse.ArgumentTypeError(f"{text!r} is not a rate above 0, such as 0.1 or 10")
