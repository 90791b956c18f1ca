"""Rotary position embedding (RoPE) tables that are bit-identical on every CPU.

The last bits of library powers, sines and cosines vary between CPUs, and one different bit in a table changes the
logits. Here powers are correctly rounded, and the rest uses only products and sums, which IEEE 754 defines exactly.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from decimal import Context, Decimal
from fractions import Fraction
from functools import lru_cache
from typing import Any

import numpy as np

_CHUNK_POSITIONS = 512
"""Positions per chunk. Computing all at once would temporarily take ten times the tables' memory."""
_MIN_FREQUENCY = 1e-20
"""A lower frequency is flushed to 0. Its sines would produce denormals, which are slow on some processors."""
_DECIMAL_CONTEXT = Context(prec=60)
_HALF_PI = Fraction("1.570796326794896619231321691639751442098584699687552910487472296153908203143")


def tables(rope: Mapping[str, Any], head_dim: int, positions: int) -> tuple[np.ndarray, np.ndarray]:
    """Return (cos, sin), each float32 [positions, head_dim / 2], computed in float64 and rounded once.

    `rope`: rope_type, rope_theta and the type's own parameters, as `_rope_settings.read_rope` returns them.
    """
    frequency = np.array(_powers(float(rope["rope_theta"]), head_dim))
    if rope["rope_type"] == "linear":
        frequency = frequency / float(rope["factor"])
    if rope["rope_type"] == "llama3":
        frequency = _llama3(frequency, rope)
    if rope["rope_type"] == "yarn":
        frequency = _yarn(frequency, rope)
    if rope["rope_type"] == "longrope":
        frequency = frequency / np.array(rope["divisors"], np.float64)
        frequency[frequency < _MIN_FREQUENCY] = 0
    if rope["rope_type"] == "proportional":
        frequency = frequency / float(rope["factor"])
        frequency[int(rope["rotated"] * head_dim // 2) :] = 0
    magnitude = float(rope.get("attention_factor", 1.0))
    cosine, sine = (np.empty((positions, len(frequency)), np.float32) for _ in range(2))
    for start in range(0, positions, _CHUNK_POSITIONS):
        chunk = np.arange(start, min(start + _CHUNK_POSITIONS, positions), dtype=np.float64)
        rows = slice(start, start + _CHUNK_POSITIONS)
        sine[rows], cosine[rows] = (magnitude * each for each in _sine_and_cosine(chunk[:, None] * frequency[None, :]))
    return cosine, sine


def exact_log(value: float) -> float:
    """Return the natural logarithm, correctly rounded. Raises ArithmeticError unless `value` is positive."""
    return float(_DECIMAL_CONTEXT.ln(Decimal(value)))


@lru_cache
def _powers(theta: float, size: int) -> tuple[float, ...]:
    """Return theta ** -(i / size) for even i, as correctly rounded float64 [size / 2].

    The exponents are float64 values, as in earlier versions.
    """
    base = _DECIMAL_CONTEXT.ln(Decimal(theta))
    exponents = [Decimal(-i / size) for i in range(0, size, 2)]
    return tuple(float(_DECIMAL_CONTEXT.exp(_DECIMAL_CONTEXT.multiply(base, exponent))) for exponent in exponents)


def _llama3(frequency: np.ndarray, rope: Mapping[str, Any]) -> np.ndarray:
    """Apply Llama 3.1's scaling: divide low frequencies by `factor`, keep high ones, and blend those in between."""
    factor, low, high = (float(rope[name]) for name in ("factor", "low_freq_factor", "high_freq_factor"))
    turns = float(rope["original_max_position_embeddings"]) * frequency / (2 * math.pi)
    blend = np.clip((turns - low) / (high - low), 0.0, 1.0)
    return frequency * (blend + (1 - blend) / factor)


def _yarn(frequency: np.ndarray, rope: Mapping[str, Any]) -> np.ndarray:
    """Apply YaRN (Peng et al., 2023): like `_llama3`, but blend linearly over the dimensions."""
    dims = 2 * len(frequency)

    def dimension(turns: float) -> float:
        """Return the pair of dimensions that makes this many turns over the original context."""
        wavelength = rope["original_max_position_embeddings"] / (turns * 2 * math.pi)
        return dims * exact_log(wavelength) / (2 * exact_log(rope["rope_theta"]))

    low = dimension(rope["beta_fast"])
    high = dimension(rope["beta_slow"])
    if rope["truncate"]:
        low, high = math.floor(low), math.ceil(high)
    low, high = max(low, 0), min(high, dims - 1)
    blend = np.clip((np.arange(len(frequency)) - low) / (high - low or 0.001), 0.0, 1.0)
    scaled: np.ndarray = frequency * (1 - blend + blend / rope["factor"])
    return scaled


def _parts(value: Fraction, bits: int, count: int) -> list[float]:
    """Split `value` into `count` summands of `bits` bits each, so that their products with small integers are exact."""
    found = []
    for _ in range(count):
        scale = Fraction(2) ** (bits - 1 - math.floor(math.log2(value)))
        found.append(float(Fraction(int(value * scale)) / scale))
        value -= Fraction(found[-1])
    return found


_HALF_PI_PARTS = _parts(_HALF_PI, 32, 4)


def _sine_and_cosine(angle: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the sine and cosine of float64 angles in 0..10**6, accurate to about one ULP."""
    quarters = np.rint(angle * (2 / math.pi))
    rest = angle
    for part in _HALF_PI_PARTS:
        rest = rest - quarters * part
    square = rest * rest
    sine, cosine = np.ones_like(rest), np.ones_like(rest)
    for power in range(18, 0, -2):  # Taylor series, highest term first; the next term is below 1e-19
        for series, divisor in ((sine, power * (power + 1)), (cosine, power * (power - 1))):
            series *= square
            series *= -1 / divisor
            series += 1
    sine *= rest
    quadrant = quarters.astype(np.int64)
    odd = (quadrant & 1).astype(bool)
    sine_sign = 1 - (quadrant & 2)
    cosine_sign = 1 - ((quadrant + 1) & 2)
    return np.where(odd, cosine, sine) * sine_sign, np.where(odd, sine, cosine) * cosine_sign
