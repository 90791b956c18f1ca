"""Tables of rotary positions, with the same bits on every processor.

Libraries compute powers, sines and cosines with other last bits on other processors, and one bit in a table gives other
logits. Here powers are rounded correctly, and the rest is made of products and sums, which IEEE 754 defines.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from decimal import Context, Decimal
from fractions import Fraction
from typing import Any

import numpy as np

_AT_ONCE = 512
"""Positions. All at once would take ten times the memory of the tables on the way."""
_DIGITS = Context(prec=60)
_HALF_PI = Fraction("1.570796326794896619231321691639751442098584699687552910487472296153908203143")


def tables(rope: Mapping[str, Any], head_dim: int, positions: int) -> tuple[np.ndarray, np.ndarray]:
    """(cos, sin), each float32 [positions, head_dim / 2]; computed in float64, rounded once.

    `rope`: rope_type, rope_theta and the type's own parameters, as config.json names them.
    """
    frequency = _powers(float(rope["rope_theta"]), head_dim)
    if rope["rope_type"] == "linear":
        frequency = frequency / float(rope["factor"])
    if rope["rope_type"] == "llama3":
        frequency = _llama3(frequency, rope)
    cosine, sine = (np.empty((positions, len(frequency)), np.float32) for _ in range(2))
    for start in range(0, positions, _AT_ONCE):
        some = np.arange(start, min(start + _AT_ONCE, positions), dtype=np.float64)
        rows = slice(start, start + _AT_ONCE)
        sine[rows], cosine[rows] = _sine_and_cosine(some[:, None] * frequency[None, :])
    return cosine, sine


def _powers(theta: float, size: int) -> np.ndarray:
    """theta ** -(i / size) for even i: float64 [size / 2], correctly rounded.

    The exponents are float64 numbers, as they always were.
    """
    base = _DIGITS.ln(Decimal(theta))
    exponents = [Decimal(-i / size) for i in range(0, size, 2)]
    return np.array([float(_DIGITS.exp(_DIGITS.multiply(base, exponent))) for exponent in exponents])


def _llama3(frequency: np.ndarray, rope: Mapping[str, Any]) -> np.ndarray:
    """Long waves are slowed down by `factor`, short ones kept, those between blended (Llama 3.1)."""
    factor, low, high = (float(rope[name]) for name in ("factor", "low_freq_factor", "high_freq_factor"))
    turns = float(rope["original_max_position_embeddings"]) * frequency / (2 * math.pi)
    blend = np.clip((turns - low) / (high - low), 0.0, 1.0)
    return frequency * (blend + (1 - blend) / factor)


def _parts(value: Fraction, bits: int, count: int) -> list[float]:
    """`value` as a sum of numbers of so many bits, so that their products with small whole numbers are exact."""
    found = []
    for _ in range(count):
        scale = Fraction(2) ** (bits - 1 - math.floor(math.log2(value)))
        found.append(float(Fraction(int(value * scale)) / scale))
        value -= Fraction(found[-1])
    return found


def _sine_and_cosine(angle: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Of angles in 0..10**6, float64, to about a unit in the last place."""
    quarters = np.rint(angle * (2 / math.pi))
    rest = angle
    for part in _parts(_HALF_PI, 32, 4):
        rest = rest - quarters * part
    square = rest * rest
    sine, cosine = np.ones_like(rest), np.ones_like(rest)
    for power in range(18, 0, -2):  # Taylor's series from its end; the next term is below 1e-19
        sine = 1 - sine * square * (1 / (power * (power + 1)))
        cosine = 1 - cosine * square * (1 / (power * (power - 1)))
    sine *= rest
    quadrant = quarters.astype(np.int64) % 4
    odd = quadrant % 2 == 1
    return (
        np.where(odd, cosine, sine) * np.where(quadrant >= 2, -1, 1),
        np.where(odd, sine, cosine) * np.where((quadrant == 1) | (quadrant == 2), -1, 1),
    )
