"""The matrix products on other processors: this machine's bits, and few instructions."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from dsdpmodels.own.kernels import compile_product
from tests.models.products import HEIGHTS, multiplied, operands
from tests.platforms.instructions import Product

pytestmark = pytest.mark.platforms
MOST = {3: 0.35, 4: 0.2, 5: 0.35, 6: 0.35, 8: 0.35, 16: 0.35}
"""Instructions for each multiply-add, with four rows."""


@pytest.mark.parametrize("bits", MOST)
@pytest.mark.parametrize(
    ("cpu", "dots"),
    [("cortex-a72", ""), ("cortex-a76", "sdot"), ("apple-m1", "sdot"), ("neoverse-v2", "sdot smmla sudot")],
)
def test_arm(tmp_path: Path, cpu: str, dots: str, bits: int) -> None:
    product, (x, packed) = Product(cpu, bits, tmp_path), operands(bits)
    expected = multiplied(compile_product(bits).function("gemm"), x, packed)
    for rows, found in zip(HEIGHTS, product.of(x, packed, HEIGHTS), strict=True):
        assert found.tobytes() == expected[:rows].tobytes(), f"{rows} rows"
    useful = {4: {"sdot", "smmla"}, 8: {"sdot", "sudot"}, 16: set()}.get(bits, {"sdot"})
    assert set(re.findall(r"\b(sdot|smmla|sudot)\b", product.assembly)) == useful.intersection(dots.split())
    if dots:
        assert product.cost(4)[0] <= MOST[bits]


def test_four_bits_gain_by_vnni(tmp_path: Path) -> None:
    """In 256 bits each value needs a broadcast of its own, and sixteen registers are few."""
    avx2, narrow, wide = (Product(cpu, 4, tmp_path).cost(4)[0] for cpu in ("znver3", "alderlake", "znver4"))
    assert wide <= 2 / 3 * avx2 and narrow <= 5 / 6 * avx2
